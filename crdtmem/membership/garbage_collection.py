"""Removes entries that only guard against late arrivals, once they are stable.

Such entries are baselines, removals and small document updates. Replicas must stay equal, so they
are removed by ordinary transactions. Only the member with the lowest id writes these; if two do so
for a while, they supersede the same dots, which is harmless.

The replica records the keys in which a published batch may leave such entries. Each round checks a
bounded number of these keys. A key leaves the queue when nothing can be collected from it any more;
otherwise it moves to the end. Each transaction stays well below the limit on deltas. It has the
highest trust of the entries that it replaces, so that authors of lower trust cannot delete more.

A fact with a claim is not queued, since only the labels of a deleted or expired fact are collected.
They wait until the removal of its claims is stable: before that, a concurrent claim may arrive,
which needs them. A packed table is unpacked only by a transaction that collects from it: a round
reads a few such tables through views, and only those whose summary shows work and whose entries are
all stable.

In spaces that order writes by trust, removals stay, because they still reject additions of lower
trust.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final

from crdtmem.crdt.batch import KeyPlace, SpaceName
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.codes import DOCUMENT, FACT
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.entries import Entry, Field, FieldEntries, as_siblings, pack_dot
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.folds import Folds
from crdtmem.crdt.limits import DEFAULT_LIMITS, Limits
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.membership.members import Epoch
from crdtmem.replica.derived_state import WHOLE_TABLE, Collectible, note_collectible_table
from crdtmem.replica.facts.users import UserSpaces
from crdtmem.replica.transaction import Operation, Transaction

KEYS_PER_LOOK: Final = 200
"""How many keys one round checks."""

_PACKED_PER_LOOK: Final = 10
"""How many packed tables one round decodes to queue their keys, and again to check keys."""

_KEYS_PER_TRANSACTION: Final = 50
_PLACES_PER_KEY: Final = 2_000
_PLACES_PER_LOOK: Final = 5_000
_DELTA_BYTES: Final = 20
"""About the most bytes of a delta besides its field and value."""


class Collector:
    """The queue of keys in which entries may become collectible."""

    def __init__(self) -> None:
        # Per key the fields to check, or ``None`` for all.
        self._queue: dict[KeyPlace, dict[Field, None] | None] = {}
        # The tables whose keys are still to be queued.
        self._tables: OrderedDict[tuple[SpaceName, int], None] = OrderedDict()
        # By main space and id of a queued fact: a vector that covers the removal of its claims.
        self._unclaimed_at: dict[tuple[SpaceName, str], VersionVector] = {}
        self.has_more = False
        """Whether the last round has left keys or tables that it did not look at."""

    def __len__(self) -> int:
        return len(self._queue) + len(self._tables)

    def take_over(self, candidates: Collectible, state: State) -> None:
        """Move the places that a replica has recorded into the queue, and clear ``candidates``."""
        for (space, datatype), keys in sorted(candidates.items()):
            if keys.pop(WHOLE_TABLE, False) is None:
                self._tables[space, datatype] = None
            for key in keys if datatype == FACT and self._unclaimed_at else ():
                self._unclaimed_at.pop((main_space_of(space), key), None)
            table = state.find(space, datatype)
            if table is None or _is_settled(table):
                continue
            wanted: Iterable[str] = keys
            if datatype == FACT and table.packed is None:
                wanted = _without_claim(table.view(), keys)
            for key in sorted(wanted):
                self._add((space, datatype, key), keys[key])
        candidates.clear()

    def note_installed(self, state: State) -> None:
        """Queue the tables of facts: a snapshot may remove a claim whose labels it never knew."""
        self._unclaimed_at.clear()
        for space in state.index.spaces(FACT):
            if not _is_settled(state.tables[space, FACT]):
                self._tables[space, FACT] = None

    def _queue_tables(self, views: _Views, most_keys: int) -> None:
        """Queue the keys of the next tables, while the round has room."""
        for _ in range(min(most_keys, len(self._tables))):
            place = next(iter(self._tables))
            table = views.state.tables[place]
            if not views.has_room(table):
                return
            del self._tables[place]
            if _is_settled(table):
                continue
            view = views.of(table)
            found: Collectible = {}
            if table.datatype == FACT:
                found[place] = dict.fromkeys(_without_claim(view, view.slots))
            else:
                list(note_collectible_table(found, view))
            self.take_over(found, views.state)

    def _add(self, candidate: KeyPlace, fields: dict[Field, None] | None) -> None:
        """Add a key to the end of the queue; if it is there already, add only the fields."""
        held = self._queue.setdefault(candidate, fields)
        if fields is None:
            self._queue[candidate] = None
        elif held is not None and held is not fields:
            held.update(fields)

    def transactions(
        self,
        epoch: Epoch,
        state: State,
        policy_of: Callable[[SpaceName], Policy],
        *,
        keys_per_round: int = KEYS_PER_LOOK,
        limits: Limits = DEFAULT_LIMITS,
        users: UserSpaces | None = None,
    ) -> list[Transaction]:
        """Check the next ``keys_per_round`` keys; return the transactions to write, not finalized.

        Every member may call this, but only the live member with the lowest id gets transactions.
        A key stays in the queue until nothing can be collected from it, so a transaction that
        fails is made again. So does a fact whose claim lies in another table: see ``users``.
        """
        stable = epoch.stable_vector(state.vector)
        writes = epoch.lowest_live_member() == epoch.own
        made: list[Transaction] = []
        latest: dict[int, Transaction] = {}
        most_places = min(_PLACES_PER_KEY, max(1, limits.batch_deltas // 2))
        views = _Views(state)
        self._queue_tables(views, keys_per_round)
        views.room += _PACKED_PER_LOOK
        self.has_more = bool(self._tables) or len(self._queue) > keys_per_round
        joined = state.vector.copy()
        for candidate in list(islice(self._queue, keys_per_round)):
            table = state.find(*candidate[:2])
            if table is None or _is_settled(table):
                del self._queue[candidate]
                self._forget_removal(candidate)
                continue
            if (table.packed is not None and not table.packed.covered_by(stable)) or (
                table.datatype == FACT and self._may_be_claimed(candidate, joined, stable, users)
            ):
                self._queue[candidate] = self._queue.pop(candidate)
                continue
            if not views.has_room(table):
                self.has_more = True
                continue
            fields = self._queue.pop(candidate)
            trust_ordered = policy_of(candidate[0]).trust_ordered
            operation, trial, left = _look_at(
                candidate[2], fields, views.of(table), stable, trust_ordered, most_places
            )
            if left is None or left:
                self._add(candidate, left)
            else:
                self._forget_removal(candidate)
            if operation is not None and trial is not None and writes:
                transaction = latest.get(trial.trust)
                if transaction is None or not _has_room(transaction, trial, limits):
                    transaction = latest[trial.trust] = Transaction(trust=trial.trust)
                    made.append(transaction)
                transaction.add(operation)
                transaction.weight += min(trial.deltas, most_places)
                transaction.size += trial.size_bytes
        return made

    def _may_be_claimed(
        self,
        candidate: KeyPlace,
        joined: VersionVector,
        stable: VersionVector,
        users: UserSpaces | None,
    ) -> bool:
        """Return whether another table, or a write that has not arrived yet, may claim a fact.

        The state does not tell which delta removed the claims. So the first round after a change
        of the fact notes all that is ``joined``, and the fact waits until that is stable.
        """
        space, _, key = candidate
        if users is not None and users.is_claimed_elsewhere(space, key):
            return True
        return not stable.dominates(
            self._unclaimed_at.setdefault((main_space_of(space), key), joined)
        )

    def _forget_removal(self, candidate: KeyPlace) -> None:
        if candidate[1] == FACT:
            self._unclaimed_at.pop((main_space_of(candidate[0]), candidate[2]), None)


class _Views:
    """The views of the tables that one round reads; ``room`` is how many more it may decode."""

    def __init__(self, state: State) -> None:
        self.state = state
        self.room = _PACKED_PER_LOOK
        self._views: dict[Table, Table] = {}

    def has_room(self, table: Table) -> bool:
        """Return whether the round may read a table."""
        return table.packed is None or self.room > 0 or table in self._views

    def of(self, table: Table) -> Table:
        """Return the view of a table."""
        if table not in self._views:
            self._views[table] = table.view()
            self.room -= table.packed is not None
        return self._views[table]


def _is_settled(table: Table) -> bool:
    """Return whether a table is packed, and its summary shows nothing to collect."""
    return table.packed is not None and not table.packed.collectible


def _without_claim(table: Table, keys: Iterable[str]) -> list[str]:
    """Return those of some facts that have only labels."""
    slots = table.slots
    return [key for key in keys if key in slots and CLAIM not in slots[key]]


def _has_room(transaction: Transaction, trial: _Trial, limits: Limits) -> bool:
    """Return whether the deltas of one more key fit a transaction, well below its limits."""
    return (
        len(transaction.steps) < _KEYS_PER_TRANSACTION
        and transaction.weight + trial.deltas <= limits.batch_deltas // 2
        and transaction.size + trial.size_bytes <= limits.batch_bytes // 2
    )


def _look_at(
    key: str,
    fields: dict[Field, None] | None,
    table: Table,
    stable: VersionVector,
    trust_ordered: bool | None,
    most_places: int,
) -> tuple[Operation | None, _Trial | None, dict[Field, None] | None]:
    """Return the operation for one key, its trial, and the fields to check again.

    ``None`` stands for all fields, an empty dictionary for none.
    """
    space, datatype, place = table.space, table.datatype, table.slots.get(key)
    if place is None:
        return None, None, {}
    kind = DATATYPES_BY_CODE[datatype]
    slots = place if kind.nested else {None: place}
    shown: dict[Any, Any] = slots
    if fields is not None:
        now = list(islice(fields, _PLACES_PER_LOOK))
        for field in now:
            del fields[field]
        shown = {field: slots[field] for field in now if field in slots}
    is_settled: Callable[[int], bool] = stable.covers
    if trust_ordered or (trust_ordered is None and datatype not in (FACT, DOCUMENT)):
        # A removal guards against writers of lower trust. By default only a trusted author's stays.
        ripe = {
            dot
            for slot in shown.values()
            for dot, value, stamp in as_siblings(slot)
            if (value is not False or (stamp.trust <= 0 and not trust_ordered))
            and stable.covers(dot)
        }
        is_settled = ripe.__contains__
    trial = _Trial(table, key, shown)
    kind.collect(trial, is_settled)
    if trial.touched:
        settled = _first_places(trial.touched, slots, is_settled, most_places)
        only = None if fields is None else tuple(shown)
        operation = Operation(space, datatype, key, "_collect", (settled, only))
        if fields is not None:
            fields.update(dict.fromkeys(shown))
        return operation, trial, fields
    if fields is None:
        return None, None, {} if all(stable.covers(dot) for dot, _ in _entries(slots)) else None
    # Fields with entries that are not stable yet are checked after the remaining ones.
    for name, slot in shown.items():
        if not all(stable.covers(entry[0]) for entry in as_siblings(slot)):
            fields[name] = None
    return None, None, fields


def _entries(slots: dict[Any, Any]) -> Iterator[tuple[int, Any]]:
    """Yield the dot and the value of every entry of one key."""
    for slot in slots.values():
        for dot, value, _ in as_siblings(slot):
            yield dot, value


def _first_places(
    touched: dict[Any, None], slots: dict[Any, Any], is_settled: Callable[[int], bool], most: int
) -> Callable[[int], bool]:
    """Return a test whether a dot may be collected, which selects at most ``most`` places.

    To leave stable dots out is safe.
    """
    if len(touched) <= most:
        return is_settled
    # A key with very many places is collected in parts.
    chosen = {
        entry[0]
        for field in islice(touched, most)
        for entry in as_siblings(slots.get(field))
        if is_settled(entry[0])
    }
    return chosen.__contains__


class _Trial:
    """A ``WriteView`` of one key that records which places would be written, and writes nothing."""

    observed: frozenset[int] | None = None
    replica = 1
    author = ""
    restores = False
    subjects = frozenset[str]()
    trust_ordered = False
    outsiders = frozenset[int]()
    folds = Folds()
    joined: Mapping[int, int] = {}
    now_us = 0

    def __init__(self, table: Table, key: str, slots: dict[Any, Any]) -> None:
        self.key = key
        self.touched: dict[Any, None] = {}
        self.deltas = 0
        self.size_bytes = 0
        self._writes = False
        self._replaced: list[int] = []
        self._table = table
        self._slots = slots

    @property
    def trust(self) -> int:
        """The trust that the written entries need: the highest of the replaced ones."""
        return max(self._replaced, default=0) if self._writes else 0

    def _note(self, superseded: Iterable[int], field: Field | None, size_bytes: int) -> None:
        """Note a delta, with the size of its value."""
        gone = set(superseded)
        self.touched[field] = None
        self._replaced += [entry[2].trust for entry in self.slot(field) if entry[0] in gone]
        self.deltas += 1
        self.size_bytes += size_bytes + _DELTA_BYTES
        if isinstance(field, str):
            field = field.encode()
        if isinstance(field, bytes):
            self.size_bytes += len(field)

    @property
    def field_count(self) -> int:
        return len(self._slots)

    def next_dot(self) -> int:
        return pack_dot(self.replica, 1)

    def slot(self, field: Field | None = None) -> tuple[Entry, ...]:
        return as_siblings(self._table.slot(self.key, field))

    def fields(self, prefixes: tuple[bytes, ...] = ()) -> Iterator[FieldEntries]:
        for field in self._table.fields_below(self.key, prefixes) if prefixes else self._slots:
            if entries := self.slot(field):
                yield field, entries

    def retried(self, _: set[bytes]) -> Iterator[FieldEntries]:
        """Yield all fields."""
        return self.fields()

    def supersede(self, entries: Iterable[Entry]) -> tuple[int, ...]:
        return tuple(entry[0] for entry in entries)

    def supersede_all(self, entries: Iterable[Entry]) -> tuple[int, ...]:
        return self.supersede(entries)

    def put(
        self,
        value: Any,
        superseded: Iterable[int] = (),
        field: Field | None = None,
        *,
        lasting: bool = False,
        about: Collection[str] = (),
    ) -> int:
        self._writes = True
        self._note(superseded, field, len(pack(value)))
        return self.next_dot()

    def remove(self, superseded: Iterable[int], field: Field | None = None) -> None:
        if gone := tuple(superseded):
            self._note(gone, field, 0)

    def put_each(self, held: Mapping[Field, Any]) -> bool:
        return False

    def remove_each(self, held: Iterable[FieldEntries]) -> None:
        for field, entries in held:
            self.remove(self.supersede(entries), field)
