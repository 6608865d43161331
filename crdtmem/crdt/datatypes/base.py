"""Defines the interface of a datatype: operations that write deltas, and a reading of entries.

All datatypes share one join, which knows nothing of them, and with it persistence, replication and
digests. An *operation* reads the key through a ``WriteView`` and stages deltas: entries and
removals, each with the dots that it supersedes. ``value`` turns live entries into the value of a
reading. ``collect`` stages deltas that remove entries which only guarded against late arrivals.

*Flat* datatypes keep all entries of a key in one slot; *nested* ones keep a slot per field. Fields
are text, canonical bytes, or the dot of the delta that created them (``OWN_DOT``).

For every datatype:

* An operation stages changes only through its view. It raises only ``LocalError``, before it has
  staged anything that would be invalid alone.
* ``value`` is a pure function of entries and reader. It changes nothing, and its result shares no
  objects with the state.
* The operation ``delete`` takes no arguments and removes the observed entries.
* ``collect`` never changes a reading, now or later.
"""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import (
    Callable,
    Collection,
    Container,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from itertools import chain
from typing import Any, ClassVar, Final, Protocol

from crdtmem.crdt.batch import Segment
from crdtmem.crdt.codec import freeze, pack, thaw, unpack
from crdtmem.crdt.entries import (
    Entry,
    Field,
    FieldEntries,
    FieldSlots,
    Siblings,
    Slot,
    SlotEntries,
    without_copies,
)
from crdtmem.crdt.folds import Folds
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.prolonging import PROLONGS, any_prolongs, prolonged
from crdtmem.crdt.schemas.declared import Schemas
from crdtmem.crdt.slices import finish
from crdtmem.errors import Forbidden, InvalidValue, UnknownName

DISPLACED: Final = "displaced value at "
"""In ``also`` of a reading, this precedes the path of a value that lost its name to another."""

MOST_DISPLACED: Final = 100
"""The most paths of displaced values that a reading names."""

Call = tuple[Any, ...]
"""The name of an operation, followed by its arguments."""

Rest = Callable[[], Iterable[Entry]]
Places = Iterable[tuple[Field, Slot]]

OWN_DOT: Final = 0
"""As a field: the dot of the delta that is being staged."""


class WriteView(Protocol):
    """The view that an operation has of one key while its transaction is staged.

    It includes earlier operations of the same transaction.
    """

    @property
    def replica(self) -> int:
        """The id of the replica that writes."""

    @property
    def folds(self) -> Folds:
        """The folds of the published state."""

    @property
    def joined(self) -> Mapping[int, int]:
        """The version vector of the published state."""

    @property
    def outsiders(self) -> Container[int]:
        """The replica ids that are no members: evicted for good, or never admitted."""

    @property
    def author(self) -> str:
        """The author of the transaction; empty if it names none."""

    @property
    def trust(self) -> int:
        """The trust of the transaction."""

    @property
    def trust_ordered(self) -> bool:
        """Whether entries of higher trust are protected from the operation."""

    @property
    def restores(self) -> bool:
        """Whether the operation repeats an earlier write, for an undo, a rescue or an import."""

    @property
    def subjects(self) -> frozenset[str]:
        """The persons whom the operation or its transaction names."""

    @property
    def key(self) -> str:
        """The key that the operation addresses."""

    @property
    def now_us(self) -> int:
        """The physical time of the transaction, in microseconds."""

    @property
    def observed(self) -> frozenset[int] | None:
        """The dots of the operation's ``Observed``, or ``None`` for a blind operation."""

    @property
    def field_count(self) -> int:
        """The approximate number of fields of the key, known without reading them."""

    def next_dot(self) -> int:
        """Return the dot of the next delta that ``put`` or ``remove`` stages."""

    def slot(self, field: Field | None = None) -> tuple[Entry, ...]:
        """Return the entries of one place, in dot order; flat datatypes pass no field."""

    def fields(self, prefixes: tuple[bytes, ...] = ()) -> Iterator[FieldEntries]:
        """Yield the non-empty fields of the key (nested datatypes).

        With prefixes, only the fields that begin with one of them, at a cost that does not depend
        on the other fields. Arrays of one element may then be left out.
        """

    def retried(self, identities: set[bytes]) -> Iterable[FieldEntries]:
        """Return fields of a log: all that hold entries of operations that were carried out twice.

        ``identities`` are the operation ids. Any other field may be among them.
        """

    def supersede(self, entries: Iterable[Entry]) -> tuple[int, ...]:
        """Return the dots of those entries that this operation may supersede.

        With an ``Observed`` only the observed ones; where the space orders trust, none of higher
        trust than the author's.
        """

    def supersede_all(self, entries: Iterable[Entry]) -> tuple[int, ...]:
        """Like ``supersede``, but ignores the caller's ``Observed``."""

    def put(
        self,
        value: Any,
        superseded: Iterable[int] = (),
        field: Field | None = None,
        *,
        lasting: bool = False,
        about: Collection[str] = (),
    ) -> int:
        """Stage an entry with a frozen value; returns its dot.

        A ``lasting`` entry does not get the expiry of the operation. ``about`` are further
        subjects, for an entry that is derived from entries with these subjects.
        """

    def remove(self, superseded: Iterable[int], field: Field | None = None) -> None:
        """Stage a delta that only removes; does nothing if ``superseded`` is empty."""

    def put_each(self, held: Mapping[Field, Any]) -> bool:
        """Stage an entry over that of each field, in bulk; if that cannot be, return ``False``."""

    def remove_each(self, held: Iterable[FieldEntries]) -> None:
        """Stage, for each field, the removal of the entries that the operation may supersede."""


class ClaimView(WriteView, Protocol):
    """The view of an operation that writes a claim of a fact."""

    def put_outlasting(
        self,
        entries: Sequence[Entry],
        value: Any,
        superseded: Iterable[int],
        field: Field,
        about: Collection[str],
    ) -> int:
        """Do as ``put`` with an entry that expires no sooner than any of these."""


class ChangeView(WriteView, Protocol):
    """The view of an operation that changes a part of a value."""

    def live(self, field: Field | None = None) -> tuple[Entry, ...]:
        """Return the entries of one place that readers see, in dot order.

        Where the space orders trust, only those of the highest trust.
        """

    def reader(self) -> Reader:
        """Return the reader of the key or member."""

    def persons_of_edit(self, edited: Sequence[Entry]) -> frozenset[str]:
        """Return the persons of edited entries. Raises ``InvalidValue`` if the write adds any."""

    def put_changes(self, base: Any, value: Any, field: Field | None = None) -> int:
        """Stage the present value with the differences between two others; returns its dot."""

    def last(self) -> Entry | None:
        """Return the last entry of a log that readers see, in canonical order."""

    def from_end(self) -> Iterator[Entry]:
        """Yield the entries of a log that readers see, the last one first."""

    def offer(self, entries: Iterator[Entry], count: int, *, apart: bool) -> list[Entry]:
        """Return the first of some entries; with ``apart``, rather those not offered lately."""

    def prolong(self, until_us: int) -> int:
        """Stage a later expiry for the entries of the key.

        Returns the number of deltas: 0 if no entry expires earlier.
        """


class MapView(ChangeView, Protocol):
    """The view of an operation that writes members of a map: see ``member_forms``."""

    @property
    def holds_paths(self) -> bool:
        """Whether the map may hold more than plain values at its top, known without reading it."""

    def as_read(self, field: Field) -> tuple[Entry, ...]:
        """Return the entries of a place that the writer has observed, even if they are replaced."""

    def is_like(self, entries: tuple[Entry, ...]) -> bool:
        """Return whether a new entry would have the expiry and the subjects of these live ones."""

    def put_like(
        self,
        entries: tuple[Entry, ...],
        value: Any,
        superseded: Iterable[int],
        field: Field,
        part_of: Callable[[Any], Any] | None = None,
    ) -> int:
        """Stage an entry with the expiry and the subjects of these live ones; returns its dot.

        If the value is the ``part_of`` theirs, what has lost a clash in that part stays listed.
        """


class TopicRule(Protocol):
    """How a team's space reads a fact with several live claims: see ``crdt.facts.tally``."""

    def counted(self, claims: tuple[Entry, ...]) -> tuple[Entry, ...]:
        """Return the claims that no settlement overrules."""

    def is_contested(self, claims: tuple[Entry, ...]) -> bool:
        """Return whether the claims are a dispute."""

    def leader(self, claims: tuple[Entry, ...], place: Any) -> Entry | None:
        """Return the leading claim, or ``None`` if a resolver has to make the value."""


class Reader(Protocol):
    """The inputs of a reading besides the entries."""

    @property
    def now_us(self) -> int:
        """The time at which expiries are judged, in microseconds."""

    @property
    def outsiders(self) -> Container[int]:
        """The replica ids that are no members: evicted for good, or never admitted."""

    @property
    def trust_ordered(self) -> bool:
        """Whether readers see only the siblings of the highest trust."""

    @property
    def policy(self) -> Policy:
        """The policy of the space."""

    @property
    def team(self) -> TopicRule | None:
        """The rule for the facts of a team's space, else ``None``."""

    @property
    def lists_one(self) -> bool:
        """Whether the resolver shows a single value as a list."""

    @property
    def schemas(self) -> Schemas:
        """The parts of the space's schema that may describe the value that is read."""

    def of_member(self, field: Field | None) -> Reader:
        """Return the reader of one field of the map that this one reads."""

    def live(self, slot: Slot | None) -> tuple[Entry, ...]:
        """Return the slot's entries that have not expired, in dot order."""

    def hides_any(self, entries: tuple[Entry, ...]) -> bool:
        """Return whether the live entries of a register are a conflict, and did not just merge."""

    def weighs_claims(self, predicate: str | None) -> bool:
        """Return whether the resolver for facts is ``support``, which needs whole claims."""

    def follows_validity(self, predicate: str | None) -> bool:
        """Return whether the resolver for facts is the default, which skips outdated claims."""

    def resolve(self, entries: tuple[Entry, ...], predicate: str | None = None) -> Any:
        """Return the (frozen) value that the space's resolver gives for one or more siblings.

        With a predicate, uses the resolver that the space's policy names for it, if any.
        """


class DataType(ABC):
    """One datatype. Stateless: all replicas of a process share the instance."""

    name: ClassVar[str]
    code: ClassVar[int]
    nested: ClassVar[bool]
    conflicting: ClassVar[bool] = False
    """Whether several entries in one place are a conflict."""
    collectible: ClassVar[bool] = False
    """Whether the datatype implements ``collect``."""

    expiring: ClassVar[bool] = True
    """Whether its entries may carry an expiry; see ``may_expire``."""

    trust_ordered: ClassVar[bool] = False
    """Whether trust limits what a write supersedes in every space, regardless of its policy."""

    operations: ClassVar[Mapping[str, str]]
    """The method of each operation, by operation name."""

    def apply(self, view: WriteView, operation: str, arguments: tuple[Any, ...]) -> Any:
        """Carry out one operation and return its result; raises ``LocalError``."""
        method = self.operations.get(operation)
        if method is None:
            raise UnknownName(
                f"a {self.name} has no operation {operation!r}",
                hint=f"it has {', '.join(sorted(self.operations))}",
            )
        bound = getattr(self, method)
        try:
            return bound(view, *arguments)
        except TypeError as error:
            # Only a wrong number of arguments is the caller's mistake.
            try:
                inspect.signature(bound).bind(view, *arguments)
            except TypeError as misfit:
                raise InvalidValue(
                    f"{self.name}.{operation}: {misfit}", hint="pass the arguments that it takes"
                ) from error
            raise

    @abstractmethod
    def touches(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> tuple[Entry, ...]:
        """Return the entries that the operation addresses, to which an ``Observed`` refers.

        Leaves out entries that no reader notices: see ``noticed``.
        """

    def restate(self, field: Any, value: Any) -> Call:
        """Return the operation that writes an entry with this field and value again.

        Counters have no such operation, since their entries are totals.
        """
        return "set", value

    def retract(self, field: Any, dots: Iterable[int]) -> Call:
        """Return the operation that removes some entries of a field, if it observes them."""
        return ("delete",)

    def prolong(self, view: ChangeView, until_us: Any) -> int:
        """Move an earlier expiry of the entries to ``until_us``: see ``crdt.prolonging``.

        Returns 1 if that wrote a prolongation, else 0.
        """
        if type(until_us) is not int or not 0 <= until_us < 1 << 62:
            raise InvalidValue(
                f"an expiry must be a time in microseconds, not {until_us!r:.40}",
                hint="give a whole number of microseconds since 1970",
            )
        return view.prolong(until_us)

    def unnoticed(self, entries: tuple[Entry, ...]) -> frozenset[int]:
        """Return the dots among one place's entries that only guard against late arrivals.

        ``collect`` may remove them at any time without changing a reading.
        """
        return frozenset()

    def noticed(
        self, entries: tuple[Entry, ...], observed: frozenset[int] | None
    ) -> tuple[Entry, ...]:
        """Return one place's entries without the unnoticed ones, unless such a one was observed."""
        if any(PROLONGS in entry[2].metadata for entry in entries):
            entries = prolonged(entries)
        guards = self.unnoticed(entries)
        if not guards or not guards.isdisjoint(observed or ()):
            return entries
        return tuple([entry for entry in entries if entry[0] not in guards])

    def replaced(
        self, held: tuple[Entry, ...], rest: Rest, dot: int, value: Any, superseded: Iterable[int]
    ) -> Iterable[tuple[int, int]]:
        """Return the dots that a delta replaces without changing a reading, and their successors.

        The delta ``dot`` writes ``value`` (``REMOVED`` if it only removes) to a place that holds
        ``held``; ``rest`` returns all entries of the key. The successor of a dot is ``dot``, or 0
        if the replaced entry needs none.
        """
        return ()

    def contests(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> Iterable[tuple[str, tuple[Entry, ...]]]:
        """Return the places that the operation writes where several entries are a conflict.

        Each comes with its name for messages and its entries. The limit on siblings applies to
        these places.
        """
        return ()

    def in_held_forms(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> tuple[Any, ...]:
        """Return the arguments with names in the Unicode form that the key holds.

        See ``crdt.text.spelling``. Called for local writes only.
        """
        return arguments

    def changes_nothing(
        self,
        view: WriteView,
        operation: str,
        arguments: tuple[Any, ...],
        trust: int,
        is_alike: Callable[[Entry], bool],
    ) -> bool:
        """Return whether an operation only repeats entries of its author, and so writes nothing.

        ``trust`` is the author's. ``is_alike`` returns whether an entry has the author and all
        other properties, except the value, that the operation would give it.
        """
        return False

    @abstractmethod
    def value(self, place: Any, reader: Reader) -> Any:
        """Return the value that a user reads.

        ``place`` is a slot (flat datatypes) or maps fields to slots (nested ones).
        """

    @abstractmethod
    def exists(self, place: Any, reader: Reader) -> bool:
        """Return whether readers see the key.

        Entries that only guard against late arrivals (a baseline, a removal) stay in the state, but
        do not make the key visible.
        """

    @abstractmethod
    def conflicts(self, place: Any, reader: Reader) -> Iterator[SlotEntries]:
        """Yield the places of this key with a conflict, each with its live siblings."""

    def resolved(self, entries: tuple[Entry, ...], reader: Reader) -> Any:
        """Return the (frozen) value that a user reads for a conflict's siblings."""
        return reader.resolve(entries)

    def may_expire(self, operation: str, arguments: tuple[Any, ...]) -> bool:
        """Return whether the entries of an operation may have an expiry.

        Entries that guard against late arrivals may not: if a baseline expired, a counter would
        count the amount again that was reset.
        """
        return self.expiring

    def also(self, place: Any, reader: Reader) -> tuple[str, ...]:
        """Return the places at which ``value`` displaces a value that is no sibling."""
        return ()

    def leaves_behind(self, segment: Segment) -> bool:
        """Return whether a segment may hold entries that ``collect`` will remove.

        ``True`` may be wrong, ``False`` never: only the keys of such segments are examined later.
        """
        return self.collectible and segment.values is not None

    def left_behind(self, segment: Segment) -> Iterator[tuple[str, Field | None]]:
        """Yield the places of a segment that ``collect`` has to examine later.

        A key without a field stands for all its fields.
        """
        if self.leaves_behind(segment):
            for key in segment.written_keys:
                yield key, None

    def collect(self, view: WriteView, stable: Callable[[int], bool]) -> None:
        """Stage deltas that remove entries which no reader can notice any more.

        ``stable`` returns whether a dot is causally stable. Called for one key at a time, and only
        if ``collectible``.
        """
        raise UnknownName(f"a {self.name} has nothing to collect")


class FlatType(DataType):
    """A datatype whose entries share one slot per key."""

    nested = False

    def touches(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> tuple[Entry, ...]:
        """Return all entries of the key."""
        return self.noticed(view.slot(), view.observed)

    def contests(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> Iterable[tuple[str, tuple[Entry, ...]]]:
        """Return the key itself where several entries are a conflict."""
        return ((view.key, view.slot()),) if self.conflicting else ()

    def exists(self, place: Slot | None, reader: Reader) -> bool:
        """Return whether any entry is live."""
        return bool(reader.live(place))

    def conflicts(self, place: Slot | None, reader: Reader) -> Iterator[SlotEntries]:
        """Yield the key itself where several entries are live and that is a conflict."""
        if self.conflicting and is_conflict(entries := reader.live(place)):
            yield None, entries


class NestedType(DataType):
    """A datatype with a slot per field."""

    nested = True

    def value_in_slices(
        self, place: Places, reader: Reader, also: list[str]
    ) -> Generator[None, None, Any]:
        """Return the same as ``value``, in slices; ``place`` yields fields with their slots.

        Adds the names that ``DataType.also`` returns to ``also``.
        """
        held = dict(place)
        also += self.also(held, reader)
        yield
        return self.value(held, reader)

    def is_contested(self, several: FieldSlots, reader: Reader, also: list[str]) -> bool:
        """Return whether a reading is contested, given its fields with siblings and ``also``."""
        is_displaced = any(name.startswith(DISPLACED) for name in also)
        return is_displaced or any(True for _ in self.conflicts(several, reader))

    def touches(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> tuple[Entry, ...]:
        """Return the entries of all fields; operations on one field override this."""
        held = [entries for _, entries in view.fields()]
        together = tuple(chain.from_iterable(held))
        if type(self).unnoticed is DataType.unnoticed and not any_prolongs(together):
            return together
        observed = view.observed
        return tuple([entry for entries in held for entry in self.noticed(entries, observed)])

    def exists(self, place: FieldSlots | None, reader: Reader) -> bool:
        """Return whether any entry of any field is live."""
        return place is not None and any(reader.live(slot) for slot in place.values())

    def conflicts(self, place: FieldSlots | None, reader: Reader) -> Iterator[SlotEntries]:
        """Yield the fields where several entries are live and that is a conflict."""
        if self.conflicting and place is not None:
            for field, slot in place.items():
                if type(slot) is Siblings and is_conflict(entries := reader.live(slot)):
                    yield field, entries


class SlicedType(NestedType):
    """A datatype that overrides ``value_in_slices``, and computes its value only there."""

    def value(self, place: FieldSlots | None, reader: Reader) -> Any:
        """Return the result of ``value_in_slices``, without pauses."""
        return finish(self.value_in_slices(() if place is None else place.items(), reader, []))


def live_entries(slots: list[Any], reader: Reader) -> list[Entry]:
    """Return the live entries of many slots, each in dot order."""
    # Nearly always each slot holds one entry without an expiry.
    held = [slot for slot in slots if type(slot) is tuple and slot[2].expires_at_us is None]
    if len(held) == len(slots):
        return held
    return [entry for slot in slots for entry in reader.live(slot)]


def most_trusted(entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    """Return the entries of the highest trust."""
    highest = max([entry[2].trust for entry in entries], default=0)
    return tuple([entry for entry in entries if entry[2].trust == highest])


def is_conflict(entries: tuple[Entry, ...]) -> bool:
    """Return whether several operations wrote the entries; copies of one are no conflict."""
    return len(without_copies(entries)) > 1


def element_field(element: Any) -> Field:
    """Return the field that stands for a set element: text itself, else canonical bytes.

    So ``1``, ``True``, ``1.0`` and ``"1"`` are four elements. The empty text maps to bytes too,
    since a field is never empty.
    """
    frozen = freeze(element)
    return frozen if type(frozen) is str and frozen else pack(frozen)


def field_element(field: Field) -> Any:
    """Return the element of a field: the inverse of ``element_field``."""
    return thaw(unpack(field)) if type(field) is bytes else field


def require_trust_for(key: str, trust: int, affected: Iterable[Entry]) -> None:
    """Raise ``Forbidden`` if a write of some trust would change or hide more trusted entries."""
    needed = max([entry[2].trust for entry in affected], default=trust)
    if needed > trust:
        raise Forbidden(
            f"{key!r:.80} holds data of trust {needed}, which a write of trust {trust} "
            "may not change or hide",
            hint=f"write with a trust of at least {needed}, or under another name",
            trust=needed,
        )
