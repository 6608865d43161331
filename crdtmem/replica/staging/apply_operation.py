"""Applies the operations of a transaction to the staged state.

A condition compares dots, not values: the place must hold exactly the dots of the ``Observed``, or
the caller gets the newer siblings. A datatype's operation reads its key through a ``StagedView``,
which includes earlier operations of the transaction. It lets the operation supersede only entries
that the writer observed and that the space's trust order allows.

Limits on siblings bind local writes outside the system space; joins never come here. An operation
that is refused leaves nothing staged: the stage journals every change.
"""

from __future__ import annotations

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
from dataclasses import replace
from itertools import chain
from operator import itemgetter
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import Frozen, freeze, pack
from crdtmem.crdt.datatypes import DATATYPES, DATATYPES_BY_CODE, OWN_DOT, DataType, is_of_counter
from crdtmem.crdt.datatypes.base import most_trusted
from crdtmem.crdt.datatypes.document import DocumentType
from crdtmem.crdt.datatypes.fact import CLAIM, FactType
from crdtmem.crdt.datatypes.log import LogType
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import MemberView, lone_name
from crdtmem.crdt.datatypes.running_totals import RunningTotals
from crdtmem.crdt.datatypes.set import AddWinsSet, RemoveWinsSet
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.edits import (
    MARKS,
    NO_BASE,
    RunMarks,
    has_parts,
    is_same,
    is_stub,
    three_way,
)
from crdtmem.crdt.entries import (
    EMPTY,
    EXPIRY,
    NO_METADATA,
    OPERATION_ID,
    ORIGIN,
    SUBJECTS,
    VECTOR,
    Entry,
    Field,
    Metadata,
    Siblings,
    Stamp,
    as_siblings,
    ascending,
)
from crdtmem.crdt.field_order import begins_with
from crdtmem.crdt.findings import FINDING, mark_in
from crdtmem.crdt.folds import Folds
from crdtmem.crdt.join import is_fresh
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.name_changes import CHANGES, changes_of_write
from crdtmem.crdt.policy import PLAIN_POLICY, SYSTEM_SPACE, Policy
from crdtmem.crdt.prolonging import (
    WHOLE_KEY,
    Span,
    is_prolongation,
    prolongation_metadata,
    prolonged,
    spans_of_key,
)
from crdtmem.crdt.protection import orders_by_trust
from crdtmem.crdt.resolvers import EDITS, MERGE
from crdtmem.crdt.resolvers.pick_one import latest
from crdtmem.crdt.slices import finish, sliced
from crdtmem.crdt.subjects import about_only, persons_of, with_persons
from crdtmem.crdt.table import Overlay, Table
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import (
    ConditionFailed,
    InsufficientRights,
    InvalidValue,
    LimitExceeded,
    SiblingLimit,
)
from crdtmem.replica.log_order import LogOrders
from crdtmem.replica.long_updates import parts_of_update, takes_slices
from crdtmem.replica.read_results import SpaceReader, describe
from crdtmem.replica.staging.edits import (
    Write,
    has_edits,
    is_mergeable,
    require_upgrade,
    stage_edit,
    stage_plain_edits,
    unites,
)
from crdtmem.replica.staging.fast_paths import COUNT_RUN, PUT_RUN
from crdtmem.replica.staging.log import StagedLog, staged_log, uncover_copies
from crdtmem.replica.staging.moves import COPY, SETTLE, stage_move
from crdtmem.replica.staging.policy_writes import with_stored_policy
from crdtmem.replica.staging.stage import TransactionStage
from crdtmem.replica.staging.trust import (
    require_trust,
    require_trust_of_run,
    require_trust_over_values,
)
from crdtmem.replica.staging.user_facts import stage_of_fact
from crdtmem.replica.superseded_dots import SupersededDots, has_expired
from crdtmem.replica.transaction import OVERWRITTEN, CountRun, Operation, Options, PutRun

_WRITES_PER_STEP: Final = 8
"""So many writes of a run take as long as one operation."""

_STEPS_PER_FACT: Final = 3
"""Writing a fact takes as long as so many other operations."""

STAGED_AT_ONCE: Final = 250
"""Operations, or members of one, that are staged in one slice: they take 2 to 5 ms."""

_EDITS_AT_ONCE: Final = 500
"""Writes of a run that are marked in one slice."""

_CHECKED_BY_FIELD: Final = frozenset({AddWinsSet, RemoveWinsSet, LogType})
"""Datatypes in which a condition can be checked field by field."""

_OF_DICTS: Final = frozenset(DATATYPES[name].code for name in ("register", "multi_value", "map"))
"""Datatypes whose entries may be dicts that are merged name by name."""

_DOTS_AT_ONCE: Final = 5_000
"""Entries whose dots are compared in one slice."""

_dot_of: Final = itemgetter(0)

_NO_OPTIONS = Options()
_NO_STAMP: Final = Stamp(0, 0, 0)
_ADDED_METADATA: Final = frozenset({OPERATION_ID, ORIGIN, VECTOR, CHANGES, MARKS})
"""Short names of the metadata that a replica adds to that of the author."""

_OWN: Final = frozenset({EXPIRY, VECTOR})
"""Metadata that belongs to a single entry: its expiry and its embedding."""


class StagedView:
    """A ``WriteView`` of one key over the stage of a transaction."""

    __slots__ = (
        "_lasting",
        "_metadata",
        "_options",
        "_orders",
        "_policy",
        "_stage",
        "_table",
        "_records_changes",
        "key",
        "trust_ordered",
    )

    def __init__(
        self,
        stage: TransactionStage,
        table: Table,
        key: str,
        options: Options | None,
        metadata: Metadata,
        *,
        trust_ordered: bool,
        policy: Policy = PLAIN_POLICY,
        records_changes: bool = False,
        orders: LogOrders | None = None,
    ) -> None:
        self._stage = stage
        self._table = table
        self._policy = policy
        self._orders = orders
        # Whether entries record which write changed each name of a dict: see ``crdt.name_changes``.
        self._records_changes = records_changes
        self._options = options or _NO_OPTIONS
        self.trust_ordered = trust_ordered
        self._metadata = metadata
        # The same object if nothing is left out: deltas with one object share a segment.
        self._lasting = metadata if _OWN.isdisjoint(metadata) else _shared(metadata)
        self.key = key

    @property
    def replica(self) -> int:
        """The id of the replica that writes."""
        return self._stage.batch.replica

    @property
    def folds(self) -> Folds:
        """The folds of the published state."""
        return self._stage.overlay.state.folds

    @property
    def joined(self) -> Mapping[int, int]:
        """The version vector of the published state."""
        return self._stage.overlay.state.vector

    @property
    def evicted(self) -> Container[int]:
        """The replicas whose eviction is final."""
        return self._stage.overlay.state.evicted

    @property
    def author(self) -> str:
        """The author of the transaction."""
        return self._stage.transaction.author

    @property
    def trust(self) -> int:
        """The trust of the transaction."""
        return self._stage.transaction.trust

    @property
    def restores(self) -> bool:
        """Whether the operation repeats an earlier write."""
        return ORIGIN in self._options.metadata

    @property
    def now_us(self) -> int:
        """The physical time of the transaction."""
        return self._stage.physical_us

    @property
    def observed(self) -> frozenset[int] | None:
        """The dots of the operation's ``Observed``, or ``None`` for a blind one."""
        return self._options.observed

    @property
    def field_count(self) -> int:
        """The approximate number of fields of the key; staged fields may count twice."""
        return sum(map(len, self._stage.overlay.fields(self._table, self.key)))

    @property
    def holds_paths(self) -> bool:
        """Whether a map may hold nested or typed members."""
        return self._stage.overlay.holds_paths(self._table, self.key)

    def _holds_any(self) -> bool:
        """Return whether a key with fields holds any entry, staged changes included."""
        over, base = self._stage.overlay.fields(self._table, self.key)
        # The field that was staged last is the most likely to hold an entry.
        return any(reversed(over.values())) or any(field not in over for field in base)

    def next_dot(self) -> int:
        """Return the dot that the next delta will carry."""
        return self._stage.batch.dot

    def slot(self, field: Field | None = None) -> tuple[Entry, ...]:
        """Return the entries of one place, staged changes included."""
        return as_siblings(self._stage.overlay.slot(self._table, self.key, field))

    def held(self, fields: Iterable[Field]) -> list[tuple[Field, tuple[Entry, ...]]]:
        """Return those of some fields of a nested table that hold entries, with their entries."""
        over, base = self._stage.overlay.fields(self._table, self.key)
        slots = [
            (field, base.get(field) if (slot := over.get(field)) is None else slot)
            for field in fields
        ]
        return [(field, as_siblings(slot)) for field, slot in slots if slot]

    def holds_just(self, dots: frozenset[int]) -> Generator[None, None, bool]:
        """Return whether a key with fields holds one entry in each, with just these dots.

        Works in slices. ``False`` also if that would take longer to find out.
        """
        over, base = self._stage.overlay.fields(self._table, self.key)
        if over or len(base) != len(dots):
            return False
        for slots in sliced(base.values(), _DOTS_AT_ONCE):
            if Siblings in set(map(type, slots)) or not dots.issuperset(map(_dot_of, slots)):
                return False
            yield
        return True

    def live(self, field: Field | None = None) -> tuple[Entry, ...]:
        """Return the entries of one place that readers see, staged changes included."""
        live = self.reader().live(self._stage.overlay.slot(self._table, self.key, field))
        return most_trusted(live) if self.trust_ordered else live

    def reader(self) -> SpaceReader:
        """Return the reader of this key, with prolongations that are staged."""
        return SpaceReader(self.now_us, self._policy, self.spans())

    def spans(self) -> tuple[Span, ...]:
        """Return the prolongations of a key with fields."""
        if not self._table.nested:
            return ()
        slot = self._stage.overlay.slot(self._table, self.key, WHOLE_KEY)
        return spans_of_key({WHOLE_KEY: slot}) if slot else ()

    def prolong(self, until_us: int) -> int:
        """Stage a later expiry for the entries of a key; returns the number of deltas."""
        field = WHOLE_KEY if self._table.nested else None
        since_us: int | None = None
        dots: list[int] = []
        if field is None:
            held = self.reader().live(self._stage.overlay.slot(self._table, self.key, None))
            if self.trust_ordered:
                held = tuple([entry for entry in held if entry[2].trust <= self.trust])
            if not any(_ends_before(stamp, until_us) for _, _, stamp in held):
                return 0
            # Also entries that expire at ``until_us``: their earlier prolongation is superseded.
            dots = [dot for dot, _, stamp in held if _ends_before(stamp, until_us + 1)]
        else:
            lasting = [span for span in self.spans() if span[1] > self.now_us]
            since_us = min([self.now_us, *[since for since, _ in lasting]])
            if not self._holds_any() or any(until >= until_us for _, until in lasting):
                return 0
            if self.trust_ordered and self._has_trusted_expiry(is_prolonged=bool(lasting)):
                return 0
        earlier = [
            entry
            for entry in self.slot(field)
            if is_prolongation(entry) and _ends_before(entry[2], until_us + 1)
        ]
        metadata = prolongation_metadata(until_us, dots, since_us)
        if field is None and len(held) == 1 and (persons := persons_of(held)):
            # Without the entry's subjects, the prolongation would keep the key after an erasure.
            # One for several entries names none, since it has to outlast the erasure of one.
            metadata = self._with_subjects(metadata, persons)
        options = (False, metadata)
        self._stage.append(self._table, self.key, field, None, self.supersede_all(earlier), options)
        return 1

    def _has_trusted_expiry(self, *, is_prolonged: bool) -> bool:
        """Return whether an author of higher trust has set an expiry in a key with fields."""
        places = self.held([WHOLE_KEY]) if is_prolonged else self.fields()
        return any(
            stamp.trust > self.trust and (stamp.expires_at_us or 0) > self.now_us
            for _, entries in places
            for _, _, stamp in entries
        )

    def expired(self, field: Field | None, time_us: int) -> list[int]:
        """Return the dots of one place that had expired at a time, if they are not prolonged."""
        reader = SpaceReader(time_us, self._policy, self.spans())
        live = reader.live(self._stage.overlay.slot(self._table, self.key, field))
        kept = {entry[0] for entry in live}
        held = [entry for entry in self.slot(field) if entry[0] not in kept]
        return [dot for dot, _, stamp in held if _ends_before(stamp, time_us + 1)]

    def last(self) -> Entry | None:
        """Return the last entry of a log that readers see, staged changes included."""
        return self._log().last(self.reader())

    def retried(self, identities: set[bytes]) -> list[tuple[Field, tuple[Entry, ...]]]:
        """Return the fields of a log that may hold what retries of these operations wrote."""
        return self.held(self._log().copies(identities))

    def _log(self) -> StagedLog:
        """Return the log as the transactions of this flight find it."""
        return staged_log(self._orders or LogOrders(), self._stage.overlay, self._table, self.key)

    def fields(self, prefixes: tuple[bytes, ...] = ()) -> Iterator[tuple[Field, tuple[Entry, ...]]]:
        """Yield the key's non-empty fields, staged changes included."""
        if prefixes:
            for name in self._stage.overlay.fields_below(self._table, self.key, prefixes):
                if entries := self.slot(name):
                    yield name, entries
            return
        over, base = self._stage.overlay.fields(self._table, self.key)
        # The published state does not change while a flight is staged.
        for field_name, slot in base.items():
            if field_name not in over:
                yield field_name, as_siblings(slot)
        for field_name, slot in list(over.items()):
            if slot is not EMPTY and slot:
                yield field_name, as_siblings(slot)

    def supersede(self, entries: Iterable[Entry]) -> tuple[int, ...]:
        """Return the dots that the writer observed, among those that it may displace.

        A writer that has observed one copy of a retried write has observed its other copies among
        the entries too.
        """
        observed = self._options.observed
        if observed is None:
            return self.supersede_all(entries)
        held = tuple(entries)
        if len(held) > 1:
            observed = _with_copies(observed, held)
        return tuple(dot for dot in self.supersede_all(held) if dot in observed)

    def supersede_all(self, entries: Iterable[Entry]) -> tuple[int, ...]:
        """Return the dots of the entries that the author's trust may displace."""
        if not self.trust_ordered:
            return tuple([entry[0] for entry in entries])
        trust = self._stage.transaction.trust
        return tuple([entry[0] for entry in entries if entry[2].trust <= trust])

    def is_alike(self, entry: Entry) -> bool:
        """Return whether an entry of this operation would have the same author and metadata.

        An entry that expires, or is trusted less than the author is now, is not alike.
        """
        transaction, stamp = self._stage.transaction, entry[2]
        if stamp.author != transaction.author or stamp.trust < transaction.trust:
            return False
        given = {**transaction.metadata, **self._metadata}
        given.pop(VECTOR, None)
        held = {name: item for name, item in stamp.metadata.items() if name not in _ADDED_METADATA}
        return stamp.expires_at_us is None and pack(ascending(given)) == pack(ascending(held))

    def put(
        self,
        value: Any,
        superseded: Iterable[int] = (),
        field: Field | None = None,
        *,
        lasting: bool = False,
        about: Collection[str] = (),
        base: Any = NO_BASE,
    ) -> int:
        """Stage an entry; returns its dot."""
        dots = tuple(superseded)
        metadata = self._lasting if lasting else self._metadata
        if about and not self._has_subjects(metadata, about):
            metadata = self._stage.interned(self._with_subjects(metadata, about))
        if SUBJECTS in metadata and is_of_counter(self._table.datatype, field):
            # A counter outlasts an erasure, and so would the person's name.
            metadata = {name: item for name, item in metadata.items() if name != SUBJECTS}
        if self._records_changes:
            metadata = self._with_changes(value, dots, field, metadata)
        return self._append(value, dots, field, metadata, base)

    def _append(
        self, value: Any, dots: tuple[int, ...], field: Field | None, metadata: Metadata, base: Any
    ) -> int:
        """Stage an entry with its final metadata, to which an edit adds its marks."""
        place = self._table, self.key, field
        if base is not NO_BASE or (
            (dots or MARKS in metadata) and self._merges(metadata) and is_mergeable(*place, value)
        ):
            write = Write(*place, value, dots, metadata, *self._read(field))
            settles = self._options.observed is not None and base is NO_BASE
            return stage_edit(self._stage, write, settles=settles, base=base)
        return self._stage.append(*place, value, dots, (False, metadata))

    def put_changes(self, base: Any, value: Any, field: Field | None = None) -> int:
        """Stage the present value with the differences between two others; returns its dot."""
        require_upgrade(self._stage)
        if not is_mergeable(self._table, self.key, field, value):
            if live := self.live(field):
                value, _ = three_way(base, latest(live), value)
            base = NO_BASE
        # The result repeats the present value, so an erasure of its persons has to reach it.
        persons = persons_of(self.live(field))
        return self.put(value, self.supersede(self.slot(field)), field, about=persons, base=base)

    def _merges(self, metadata: Metadata) -> bool:
        """Return whether the value of a write is merged by its marks."""
        is_default = self._policy.resolver == EDITS and not self._records_changes
        return is_default or unites(self._stage, metadata)

    def _read(self, field: Field | None) -> tuple[tuple[Entry, ...], tuple[Entry, ...]]:
        """Return the live entries of a place, and the versions that lose there by their trust."""
        slot: Any = self._stage.overlay.slot(self._table, self.key, field)
        if type(slot) is tuple and slot[2].expires_at_us is None:
            return (slot,), ()
        live = self.reader().live(slot)
        shown = most_trusted(live) if self.trust_ordered else live
        return live, tuple([one for one in live if one not in shown and not is_stub(one)])

    def is_like(self, entries: tuple[Entry, ...]) -> bool:
        """Return whether a new entry would have the expiry and the subjects of these live ones."""
        own_us, held_us = self._options.expires_at_us, _last_expiry(entries)
        if own_us and held_us and self._options.whole_key:
            # The write prolongs them.
            held_us = max(held_us, own_us)
        named = self._metadata.get(SUBJECTS) or self._stage.transaction.metadata.get(SUBJECTS, ())
        return own_us == held_us and persons_of(entries) == set(named)

    def put_like(
        self, entries: tuple[Entry, ...], value: Any, superseded: Iterable[int], field: Field
    ) -> int:
        """Stage an entry with the expiry and the subjects of these live ones; returns its dot."""
        expires_at_us = _last_expiry(entries)
        own = NO_METADATA if expires_at_us is None else {EXPIRY: expires_at_us}
        metadata = self._stage.interned(
            about_only(own, persons_of(entries), self._stage.transaction.metadata)
        )
        return self._append(value, tuple(superseded), field, metadata, NO_BASE)

    def _has_subjects(self, metadata: Metadata, persons: Collection[str]) -> bool:
        """Return whether an entry with some metadata names all these persons as its subjects."""
        named = metadata.get(SUBJECTS) or self._stage.transaction.metadata.get(SUBJECTS, ())
        return all(map(named.__contains__, persons))

    def _with_subjects(self, metadata: Metadata, persons: Collection[str]) -> Metadata:
        """Return an entry's metadata with further subjects; it overrides its transaction's."""
        shared = self._stage.transaction.metadata.get(SUBJECTS, ())
        return with_persons(metadata, (*shared, *persons))

    def _with_changes(
        self, value: Any, superseded: tuple[int, ...], field: Field | None, metadata: Metadata
    ) -> Metadata:
        """Return an entry's metadata with the write that changed each name of its value last."""
        if not superseded and (ORIGIN in metadata or CHANGES not in metadata):
            # An entry without predecessors changed all names itself, unless it was imported.
            return metadata
        held = self.slot(field)
        gone = [entry for entry in held if entry[0] in superseded]
        live = [entry for entry in self.live(field) if entry[0] in superseded]
        beside = [entry for entry in held if entry[0] not in superseded]
        changes = changes_of_write(value, self.now_us, gone, live, beside)
        rest = {name: given for name, given in metadata.items() if name != CHANGES}
        return rest if changes is None else ascending({**rest, CHANGES: changes})

    def remove(self, superseded: Iterable[int], field: Field | None = None) -> None:
        """Stage a removal of those dots, if there are any."""
        dots = tuple(superseded)
        if dots:
            self._stage.append(self._table, self.key, field, None, dots, (True, NO_METADATA))

    def put_each(self, held: Mapping[Field, Any]) -> None:
        """Stage an entry in each field; it supersedes the entries there as far as allowed."""
        if self._options.observed is None and not self._records_changes:
            may_edit = self._table.datatype == MapType.code and any(
                has_parts(value) and self.slot(field) for field, value in held.items()
            )
            if not may_edit and self._stage.put_fields(self._table, self.key, held, self._metadata):
                return
        for field, value in held.items():
            self.put(value, self.supersede(self.slot(field)), field)

    def remove_each(self, held: Iterable[tuple[Field, tuple[Entry, ...]]]) -> None:
        """Stage, for each field, the removal of the entries that the operation may supersede."""
        observed, trust = self._options.observed, self.trust
        singles: dict[Field, int] = {}
        for field, entries in held:
            if len(entries) == 1 and entries[0][2].trust <= trust:
                dot = entries[0][0]
                if observed is None or dot in observed:
                    singles[field] = dot
            else:
                self.remove(self.supersede(entries), field)
        self._stage.empty_fields(self._table, self.key, singles)


class _EmptyView(StagedView):
    """The view of a key as if it held nothing; each entry that is put is removed at once."""

    __slots__ = ()

    @classmethod
    def of(cls, view: StagedView) -> _EmptyView:
        """Return an empty view of the key that another one shows."""
        return cls(
            view._stage, view._table, view.key, view._options, view._metadata, trust_ordered=False
        )

    field_count = 0

    def slot(self, field: Field | None = None) -> tuple[Entry, ...]:
        """Return no entries, but a dummy claim of a fact: labels cannot be written without one."""
        is_claim = self._table.datatype == FactType.code and field == CLAIM
        return ((0, {}, _NO_STAMP),) if is_claim else ()

    live = slot

    def last(self) -> Entry | None:
        """Return nothing."""
        return None

    def fields(self, prefixes: tuple[bytes, ...] = ()) -> Iterator[tuple[Field, tuple[Entry, ...]]]:
        """Yield nothing."""
        return iter(())

    def put(
        self,
        value: Any,
        superseded: Iterable[int] = (),
        field: Field | None = None,
        **given: Any,
    ) -> int:
        """Stage an entry and its removal; returns the dot of the entry."""
        dot = super().put(value, (), field, **given)
        super().remove((dot,), dot if type(field) is int and field == OWN_DOT else field)
        return dot

    def put_each(self, held: Mapping[Field, Any]) -> None:
        """Stage an entry in each field, and its removal."""
        for field, value in held.items():
            self.put(value, (), field)

    def remove(self, superseded: Iterable[int], field: Field | None = None) -> None:
        """Do nothing: there is nothing to remove."""

    def remove_each(self, held: Iterable[tuple[Field, tuple[Entry, ...]]]) -> None:
        """Do nothing."""


def _with_copies(observed: frozenset[int], held: Sequence[Entry]) -> frozenset[int]:
    """Return observed dots with those that other replicas wrote for the same operations."""
    writers = {
        identity: stamp.replica
        for dot, _, stamp in held
        if dot in observed and type(identity := stamp.metadata.get(OPERATION_ID)) is bytes
    }
    copies = [
        dot
        for dot, _, stamp in (held if writers else ())
        if type(identity := stamp.metadata.get(OPERATION_ID)) is bytes
        and writers.get(identity, stamp.replica) != stamp.replica
    ]
    return observed.union(copies) if copies else observed


def _last_expiry(entries: Iterable[Entry]) -> int | None:
    """Return when the last of some entries expires; ``None`` if one never does."""
    times_us = [stamp.expires_at_us for _, _, stamp in entries]
    return None if None in times_us else max(filter(None, times_us), default=None)


def _ends_before(stamp: Stamp, time_us: int) -> bool:
    """Return whether an entry expires before a time."""
    return stamp.expires_at_us is not None and stamp.expires_at_us < time_us


def _shared(metadata: Metadata) -> Metadata:
    return {name: value for name, value in metadata.items() if name not in _OWN}


def carry_out_all(
    stage: TransactionStage,
    policy_of: Callable[[SpaceName], Policy],
    limits: Limits,
    superseded: SupersededDots | None = None,
    steps: Iterable[PutRun | Operation] | None = None,
    orders: LogOrders | None = None,
) -> list[Any]:
    """Stage the steps of a transaction, or some of them; returns the operations' results.

    Raises ``LocalError``s.
    """
    results: list[Any] = []
    for step in stage.transaction.steps if steps is None else steps:
        policy = policy_of(step.space)
        if isinstance(step, CountRun):
            _count(stage, step, policy, limits)
        elif isinstance(step, PutRun):
            finish(_put_run(stage, step, policy, limits))
        elif step.name in (COPY, SETTLE):
            results.append(stage_move(stage, step))
        else:
            results.append(carry_out(stage, step, policy, limits, superseded, orders))
    return results


def carry_out_in_slices(
    stage: TransactionStage,
    policy_of: Callable[[SpaceName], Policy],
    limits: Limits,
    superseded: SupersededDots,
    orders: LogOrders | None = None,
) -> Generator[None, None, list[Any]]:
    """Stage the steps of a large transaction like ``carry_out_all``, in slices."""
    results: list[Any] = []
    for part in _parts_of(stage.transaction.steps):
        if not any(map(takes_slices, part)) and not any(map(_is_long_run, part)):
            results += carry_out_all(stage, policy_of, limits, superseded, part, orders)
            yield
            continue
        for step in part:
            if isinstance(step, Operation) and step.name == "_require":
                yield from _require_whole(stage, step.arguments[0], superseded)
            elif isinstance(step, Operation) and takes_slices(step):
                policy = policy_of(step.space)
                work = _update_in_parts(stage, step, policy, limits, superseded)
                results.append((yield from work))
            elif isinstance(step, PutRun) and _is_long_run(step):
                yield from _put_run(stage, step, policy_of(step.space), limits)
                yield
            else:
                results += carry_out_all(stage, policy_of, limits, superseded, (step,), orders)
    return results


def _is_long_run(step: PutRun | Operation) -> bool:
    """Return whether a step is a run of register writes that may have to be staged in slices."""
    return type(step) is PutRun and len(step.keys) > STAGED_AT_ONCE


def _parts_of(steps: Iterable[PutRun | Operation]) -> Iterator[list[PutRun | Operation]]:
    """Yield the steps that are staged in one slice: fewer if they are runs of many writes."""
    part: list[PutRun | Operation] = []
    weight = 0
    for step in steps:
        part.append(step)
        if isinstance(step, PutRun):
            weight += 1 + len(step.keys) // _WRITES_PER_STEP
        else:
            weight += _STEPS_PER_FACT if step.datatype == FactType.code else 1
        if weight >= STAGED_AT_ONCE:
            yield part
            part, weight = [], 0
    if part:
        yield part


def _update_in_parts(
    stage: TransactionStage,
    operation: Operation,
    policy: Policy,
    limits: Limits,
    superseded: SupersededDots,
) -> Generator[None, None, Any]:
    """Stage an operation that writes many members, some at a time; returns its result."""
    results: list[Any] = []
    for part in parts_of_update(operation, STAGED_AT_ONCE):
        results.append(carry_out(stage, part, policy, limits, superseded))
        yield
    # The results are dots, or numbers of members.
    return list(chain(*results)) if type(results[0]) is list else sum(results)


def _writes_only_new_keys(overlay: Overlay, run: PutRun) -> bool:
    """Return whether a run writes each key once, and all keys are empty."""
    table = overlay.state.table(run.space, run.datatype)
    return len(set(run.keys)) == len(run.keys) and is_fresh(
        overlay.flat(table, run.keys), table.slots, run.keys
    )


def _put_run(
    stage: TransactionStage, run: PutRun, policy: Policy, limits: Limits
) -> Generator[None, None, None]:
    """Stage a run of plain writes: at once, or in slices if its entries record their changes."""
    if not PUT_RUN.is_allowed(policy):
        yield from _put_dicts(stage, run, policy, limits)
    elif type(run) is PutRun and has_edits(stage, run, policy):
        yield from _put_edits(stage, run, policy, limits)
    else:
        if run.space != SYSTEM_SPACE:
            check_sibling_limit(stage.overlay, run, limits)
        stage.put_run(run, policy)


def _put_edits(
    stage: TransactionStage, run: PutRun, policy: Policy, limits: Limits
) -> Generator[None, None, None]:
    """Stage a run of register writes with their marks, a slice at a time."""
    if policy.trust_ordered:
        require_trust_of_run(stage.overlay, stage.transaction, run)
    table = stage.overlay.state.table(run.space, run.datatype)
    marks = RunMarks(stage.batch.replica, stage.order)
    for first in range(0, len(run.keys), _EDITS_AT_ONCE):
        part = slice(first, first + _EDITS_AT_ONCE)
        for key, value in stage_plain_edits(stage, table, run.keys[part], run.values[part], marks):
            step = Operation(run.space, run.datatype, key, "set", (Frozen(value),))
            carry_out(stage, step, policy, limits)
        yield


def _put_dicts(
    stage: TransactionStage, run: PutRun, policy: Policy, limits: Limits
) -> Generator[None, None, None]:
    """Stage a run of register writes in a space where dicts are merged.

    Keys that hold a value are written one by one, a slice at a time, so that each entry says which
    names it changed.
    """
    if _writes_only_new_keys(stage.overlay, run):
        stage.put_run(run, policy)
        return
    for part in sliced(zip(run.keys, run.values, strict=True), STAGED_AT_ONCE):
        for key, value in part:
            step = Operation(run.space, run.datatype, key, "set", (Frozen(value),))
            carry_out(stage, step, policy, limits)
        yield


def _count(stage: TransactionStage, run: CountRun, policy: Policy, limits: Limits) -> None:
    if COUNT_RUN.is_allowed(policy):
        stage.count_run(run)
        return
    for key, amount in zip(run.keys, run.values, strict=True):
        step = Operation(run.space, run.datatype, key, "increment", (amount,))
        carry_out(stage, step, policy, limits)


def carry_out(
    stage: TransactionStage,
    operation: Operation,
    policy: Policy,
    limits: Limits,
    superseded: SupersededDots | None = None,
    orders: LogOrders | None = None,
) -> Any:
    """Stage one operation; returns its result. Raises ``LocalError``s."""
    kind = DATATYPES_BY_CODE[operation.datatype]
    table = stage.overlay.state.table(operation.space, operation.datatype)
    options = operation.options
    repeats = options is not None and ORIGIN in options.metadata
    if superseded is not None and options is not None and options.observed:
        renewed = superseded.renewed(options.observed)
        if renewed is not options.observed:
            options = replace(options, observed=renewed)
    metadata = NO_METADATA if options is None else stage.interned(options.entry_metadata())
    flat = None if kind.nested else stage.overlay.slot(table, operation.key)
    ordered = orders_by_trust(policy, operation.space, kind.code, operation.key, flat)
    whole = stage_of_fact(stage, operation) if operation.datatype == FactType.code else stage
    if whole is None:
        return None
    view = StagedView(
        whole, table, operation.key, options, metadata, trust_ordered=ordered, policy=policy,
        records_changes=_records_name_changes(operation, policy), orders=orders,
    )  # fmt: skip
    if options is not None and options.observed is not None and kind.code == LogType.code:
        uncover_copies(stage.overlay, table, operation.key)
    if operation.name.startswith("_") or operation.name == OVERWRITTEN:
        return _internal_operation(kind, view, operation)
    if operation.space == SYSTEM_SPACE and stage.policies is not None:
        operation = with_stored_policy(operation, view, stage.policies, stage.physical_us)
    if not repeats:
        operation = _in_held_forms(kind, view, operation)
    if policy.trust_ordered:
        require_trust(stage.overlay, stage.transaction, view, operation)
    elif ordered and kind.nested:
        require_trust_over_values(view, operation)
    if options is not None and options.expires_at_us is not None:
        _require_expirable(kind, operation)
    if options is not None and options.conditional:
        _require_observed(kind, view, operation, superseded or SupersededDots())
    elif (
        kind.conflicting
        and operation.space != SYSTEM_SPACE
        and stage.overlay.contested(table, (operation.key,))
    ):
        for name, held in kind.contests(view, operation.name, operation.arguments):
            if len(held) >= limits.siblings and _is_limited(held, options):
                raise _sibling_limit(name, held)
    if kind.nested and operation.name in ("delete", "clear"):
        _refuse_long_delete(stage.overlay, table, operation, limits)
    if operation.name == "change" and options is None and _is_no_change(*operation.arguments):
        return None
    given, trust = (operation.name, operation.arguments), stage.transaction.trust
    if not repeats and kind.changes_nothing(view, *given, trust, view.is_alike):
        return None
    try:
        result = kind.apply(view, operation.name, operation.arguments)
    except InsufficientRights as error:
        if operation.name == "consume":
            # The replica then asks others for rights of this counter.
            error.details["counter"] = [operation.space, operation.key]
        raise
    if kind.nested and operation.name in ("delete", "clear") and not operation.arguments:
        # Prolongations of the deleted entries must not apply to later writes.
        view.remove(view.supersede(view.slot(WHOLE_KEY)), WHOLE_KEY)
    return result


def _in_held_forms(kind: DataType, view: StagedView, operation: Operation) -> Operation:
    """Return an operation with its names in the Unicode forms that the key holds."""
    arguments = kind.in_held_forms(view, operation.name, operation.arguments)
    if arguments is operation.arguments:
        return operation
    # ``replace`` would take several times as long.
    place = operation.space, operation.datatype, operation.key
    return Operation(*place, operation.name, arguments, operation.options)


def _is_no_change(names: Any = None, *value_and_base: Any) -> bool:
    """Return whether the arguments of ``change`` show no difference."""
    if len(value_and_base) == 2:
        return is_same(*map(freeze, value_and_base))
    return bool(names == [])


def _require_expirable(kind: DataType, operation: Operation) -> None:
    """Refuse an expiry for entries that have to last."""
    if not kind.may_expire(operation.name, operation.arguments):
        raise InvalidValue(
            f"a {kind.name} cannot expire, because its entries guard against late writes",
            hint="write it without an expiry, and delete it later",
        )


def _write_overwritten(kind: DataType, view: _EmptyView, arguments: tuple[Any, ...]) -> None:
    """Write an entry and remove it at once, so that only the history holds it."""
    name = arguments[0] if arguments else None
    if type(name) is not str:
        raise InvalidValue(
            f"{name!r:.60} names no operation", hint="pass what wrote the value, such as set"
        )
    member = next(iter(arguments[2:3]), None) if name == "apply" else None
    written = DATATYPES.get(member) if type(member) is str else kind
    # Events never leave their stream, and the rules that admit them are not seen here.
    if isinstance(written, StreamType | RunningTotals):
        raise InvalidValue(
            f"a {written.name} has no overwritten versions", hint="leave them out of the import"
        )
    kind.apply(view, name, arguments[1:])


def _records_name_changes(operation: Operation, policy: Policy) -> bool:
    """Return whether entries of an operation record which write changed each name of a dict."""
    if operation.datatype not in _OF_DICTS:
        return False
    if policy.resolver == MERGE:
        return True
    # A member of a map: the arguments begin with its path and its datatype.
    call = (
        operation.arguments[2:]
        if operation.name == "apply"
        else (operation.name, *operation.arguments)
    )
    # A change with a base, its third argument, gets marks instead.
    return call[:1] == ("change",) and len(call) < 4


def _refuse_long_delete(
    overlay: Overlay, table: Table, operation: Operation, limits: Limits
) -> None:
    """Refuse a delete that exceeds a transaction, before it reads the entries."""
    over, base = overlay.fields(table, operation.key)
    if not operation.arguments and len(base) - len(over) > limits.batch_deltas:
        raise LimitExceeded(
            f"a delete of {len(base)} entries of {operation.key!r:.80} among other writes; the "
            f"limit of a transaction is {limits.batch_deltas}",
            hint="delete it in a transaction of its own, which is carried out in parts",
        )


def check_sibling_limit(overlay: Overlay, run: PutRun, limits: Limits) -> None:
    """Refuse a run of register writes if any of its keys already has the most siblings allowed.

    Only keys that are known to have siblings are examined.
    """
    table = overlay.state.table(run.space, run.datatype)
    contested = overlay.contested(table, run.keys)
    if not contested:
        return
    for key in run.keys:
        is_contested = any((key, None) in places for places in contested)
        slot = overlay.slot(table, key) if is_contested else None
        if type(slot) is Siblings and len(slot) >= limits.siblings:
            raise _sibling_limit(key, slot)


def _internal_operation(kind: DataType, view: StagedView, operation: Operation) -> Any:
    """Carry out an internal operation: a removal, a part of a delete, a collection, a settlement.

    Clients may only write overwritten versions.
    """
    if operation.name == "_rights":
        path, method, *amounts = operation.arguments
        budget = DATATYPES["bounded_counter"]
        own = view if path is None else MemberView(view, path, budget.code)
        return getattr(budget, method)(own, *amounts)
    if operation.name == "_remove":
        field, dots, time_us = operation.arguments
        view.remove([dot for dot in view.expired(field, time_us) if dot in dots], field)
    elif operation.name == "_erase":
        field, dots = operation.arguments
        view.remove([entry[0] for entry in view.slot(field) if entry[0] in dots], field)
    elif operation.name == "_restore":
        field, value = operation.arguments
        view.put(value, (), field)
    elif operation.name == OVERWRITTEN:
        _write_overwritten(kind, _EmptyView.of(view), operation.arguments)
    elif operation.name == "_collect":
        stable, *fields = operation.arguments
        only = fields[0] if fields else None
        kind.collect(view if only is None else _ChosenFieldsView(view, only), stable)
    elif operation.name == "_delete":
        kind.apply(_ChosenFieldsView(view, operation.arguments[0]), "delete", ())
    elif operation.name == "_merge":
        _merge_updates(kind, _ChosenFieldsView(view, operation.arguments[0]))
    else:
        raise InvalidValue(f"no operation is called {operation.name!r}")
    return None


def _merge_updates(kind: DataType, view: _ChosenFieldsView) -> None:
    """Merge updates of a document, which may be a member of a map."""
    if isinstance(kind, MapType):
        for datatype, member in kind.members_below(view):
            if isinstance(datatype, DocumentType):
                datatype.merge(member)
    elif isinstance(kind, DocumentType):
        kind.merge(view)


def _require_observed(
    kind: DataType, view: StagedView, operation: Operation, superseded: SupersededDots
) -> None:
    """Refuse a conditional write unless the place holds exactly the observed entries.

    An expired entry, which is stored until its removal arrives, may be observed or not. Observed
    dots of other places of the key do not matter.
    """
    held = kind.touches(view, operation.name, operation.arguments)
    if spans := view.spans():
        held = prolonged(held, spans)
    observed, now_us = view.observed or frozenset(), view.now_us
    dots = {entry[0] for entry in held}
    live = {
        dot for dot, _, stamp in held if stamp.expires_at_us is None or stamp.expires_at_us > now_us
    }
    if not live <= observed or (
        not observed <= dots and _is_gone(kind, view, operation, observed - dots, superseded)
    ):
        raise ConditionFailed(
            f"{operation.key!r} does not hold exactly the observed entries",
            hint="decide again from the attached siblings, and write with their Observed",
            siblings=_described(held),
            observed=str(Observed(dots)),
        )


def _require_whole(
    stage: TransactionStage, operation: Operation, superseded: SupersededDots
) -> Generator[None, None, None]:
    """Refuse to delete a large value that is not the observed one, a slice at a time.

    Like ``_require_observed``, but the error lists no siblings, which would be too many.
    """
    kind, options = DATATYPES_BY_CODE[operation.datatype], operation.options or _NO_OPTIONS
    observed = superseded.renewed(options.observed or frozenset())
    options = replace(options, observed=observed)
    table = stage.overlay.state.table(operation.space, operation.datatype)
    view = StagedView(stage, table, operation.key, options, NO_METADATA, trust_ordered=False)
    now_us, known = view.now_us, 0
    if operation.arguments:
        # The members of a part of a map know which entries the delete addresses.
        _require_observed(kind, view, operation, superseded)
        return
    if (yield from view.holds_just(observed)):
        return
    for fields in _fields_in_slices(kind, view):
        held = prolonged(
            kind.touches(_ChosenFieldsView(view, fields), operation.name, ()), view.spans()
        )
        seen = [entry for entry in held if entry[0] in observed]
        known += len(seen)
        if len(seen) < len(held) and any(
            entry[0] not in observed and not has_expired(entry, now_us) for entry in held
        ):
            raise _changed(operation)
        yield
    if known < len(observed):
        missing = set(observed)
        for part in sliced(view.fields()):
            missing.difference_update([entry[0] for _, entries in part for entry in entries])
            yield
        if missing and _was_any_dot_at_target(kind, view, operation, missing, superseded):
            raise _changed(operation)


def _fields_in_slices(kind: DataType, view: StagedView) -> Iterator[list[Field]]:
    """Yield the fields of a key in parts that can be checked separately."""
    together: list[Field] = []
    for part in sliced(view.fields()):
        alone = [
            field
            for field, _ in part
            if type(kind) in _CHECKED_BY_FIELD or (isinstance(kind, MapType) and lone_name(field))
        ]
        if len(alone) < len(part):
            judged = set(alone)
            together += [field for field, _ in part if field not in judged]
        yield alone
    yield together


def _changed(operation: Operation) -> ConditionFailed:
    return ConditionFailed(
        f"{operation.key!r:.80} does not hold exactly the observed entries",
        hint="read it again, decide again, and write with the Observed of that reading",
    )


def _is_gone(
    kind: DataType,
    view: StagedView,
    operation: Operation,
    missing: frozenset[int],
    superseded: SupersededDots,
) -> bool:
    """Return whether any missing dot was in the place that an operation addresses."""
    if not kind.nested:
        return not missing.issubset([entry[0] for entry in view.slot()])
    gone = set(missing).difference([e[0] for _, entries in view.fields() for e in entries])
    return bool(gone) and _was_any_dot_at_target(kind, view, operation, gone, superseded)


def _was_any_dot_at_target(
    kind: DataType,
    view: StagedView,
    operation: Operation,
    gone: set[int],
    superseded: SupersededDots,
) -> bool:
    """Return whether any dot in ``gone`` belonged to a field that the operation touches.

    Also returns true if the former field of any of these superseded dots is unknown.
    """
    fields = superseded.fields(operation.space, operation.datatype, operation.key, gone)
    if sum(map(len, fields.values())) < len(gone):
        return True
    return bool(kind.touches(_SupersededView(view, fields), operation.name, operation.arguments))


class _ChosenFieldsView:
    """A ``WriteView`` that shows only some fields of a key."""

    def __init__(self, view: StagedView, fields: Iterable[Field]) -> None:
        self._view = view
        self._fields = fields

    def __getattr__(self, name: str) -> Any:
        return getattr(self._view, name)

    def fields(self, prefixes: tuple[bytes, ...] = ()) -> Iterator[tuple[Field, tuple[Entry, ...]]]:
        """Yield the fields that are shown and hold anything; with prefixes all of the key's."""
        return self._view.fields(prefixes) if prefixes else iter(self._view.held(self._fields))


class _SupersededView:
    """A ``WriteView`` that shows superseded dots as placeholder entries in their former fields."""

    def __init__(self, view: StagedView, fields: Mapping[Field, Iterable[int]]) -> None:
        self._view = view
        # Their values are unknown and not read; this value has a form that no datatype hides.
        self._fields = {
            field: tuple([(dot, (0,), _NO_STAMP) for dot in dots]) for field, dots in fields.items()
        }

    def __getattr__(self, name: str) -> Any:
        return getattr(self._view, name)

    def slot(self, field: Field | None = None) -> tuple[Entry, ...]:
        """Return the superseded dots of one place."""
        return () if field is None else self._fields.get(field, ())

    def fields(self, prefixes: tuple[bytes, ...] = ()) -> Iterator[tuple[Field, tuple[Entry, ...]]]:
        """Yield the fields with superseded dots."""
        for field, entries in self._fields.items():
            if begins_with(field, prefixes):
                yield field, entries


def _is_limited(held: tuple[Entry, ...], options: Options | None) -> bool:
    """Return whether a write is blind, or observed none of the present entries.

    An undo, a rescue or an import may repeat a team's findings, which a join would have kept too.
    """
    if options is None or options.observed is None:
        return True
    metadata = options.metadata
    if FINDING in metadata and (ORIGIN in metadata or mark_in(metadata).at_us):
        return False
    return options.observed.isdisjoint(entry[0] for entry in held)


def _described(held: Sequence[Entry]) -> list[dict[str, Any]]:
    """Return siblings for an error."""
    return [describe(entry).as_value() for entry in SpaceReader(0).as_listed(tuple(held))]


def _sibling_limit(key: str, held: Sequence[Entry]) -> SiblingLimit:
    return SiblingLimit(
        f"{key!r} holds {len(held)} concurrent values, which is the limit",
        hint="read them, and write with their Observed to settle them",
        siblings=_described(held),
        observed=str(Observed(entry[0] for entry in held)),
    )
