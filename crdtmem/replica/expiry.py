"""Queues entries with an expiry, and writes the deltas that remove them after it.

Each read compares an entry's expiry with the time, so an expired entry is invisible on all
replicas at once, up to clock differences. Its removal is an ordinary delta, so that replicas with
different clocks still converge. The replica that wrote the entry writes the removal. Once its
eviction is final, its *heir* does: the lowest live member (see ``Membership``).

A removal supersedes exactly the expired dot. A concurrent write or a renewal survives, and
removals by two heirs at once do no harm. Where there are other replicas, the removal waits for
``GRACE_US``, since their clocks may be a little behind. ``remover`` decides what else it waits for.

A packed table has one item in the queue for all its entries, at their earliest expiry. Only then is
it read, through a view, and only a removal unpacks it. Likewise a block of shelved entries has one
item, which yields its entries one after the other.
"""

from __future__ import annotations

import heapq
from array import array
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.entries import SEQUENCE_BITS, Entry, Field, as_siblings
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.prolonging import prolonged
from crdtmem.crdt.shelved_entries import Block, ShelvedEntry, block_of, blocks_in, may_shelve
from crdtmem.crdt.table import State, Table
from crdtmem.replica.parked_entries import Item, ParkedEntries
from crdtmem.replica.read_results import SpaceReader
from crdtmem.replica.transaction import Operation, Transaction

_BATCH: Final = 1_000
_LEAST_SWEPT: Final = 1_000
_SWEPT_AT_ONCE: Final = 4
_PACKED_AT_ONCE: Final = 20
"""How many packed tables are read for one transaction."""

_QUEUED_PART: Final = 16
"""When a table's item is due, this part of its later entries is queued too, and it is read less."""

_WHOLE_TABLE: Final = 0
"""The dot of an item that stands for all entries of a table from its time on."""

_BLOCK: Final = 1
"""The dot of an item for shelved entries; it has their ``_Rest`` in place of a field."""

GRACE_US: Final = 2_000_000
"""How long after its expiry an entry is removed where other replicas may prolong it."""

_LOOK_AGAIN_US: Final = 3_600_000_000
"""How long an expired version is kept that is merged with one that does not expire."""

_time_and_dot: Final = itemgetter(0, 1)


class Proof(NamedTuple):
    """The times up to which the prolongations of an entry are known to have arrived."""

    all_us: int
    present_us: int
    """The same, if absent members are left out."""


class _Rest(NamedTuple):
    """The keys of a block's entries by their expiry, and the first that is not due yet."""

    times: Sequence[int]
    keys: Sequence[str]
    at: int

    def item(self, space: SpaceName, datatype: int) -> Item:
        """Return the item for these entries."""
        return self.times[self.at], _BLOCK, space, datatype, "", self


class ExpiryQueue:
    """The entries that this replica must remove after their expiry.

    An entry that is deleted or overwritten first would stay queued until its expiry, which may be
    weeks away. So whenever the queue has doubled it is swept, a few entries for each new one.
    """

    def __init__(self, batch_deltas: int) -> None:
        # A larger transaction would be refused, and nothing would queue its removals again.
        self._most_removals = min(_BATCH, batch_deltas)
        self._heap: list[Item] = []
        # A second heap, with the entries that the running sweep has not looked at yet.
        self._unswept: list[Item] = []
        self._sweep_at = _LEAST_SWEPT
        # The time of each table's item; other items for that table are outdated.
        self._tables: dict[tuple[SpaceName, int], int] = {}
        self._origins: set[int] = set()
        # Marks the blocks that have an item.
        self._token = object()
        self.parked = ParkedEntries()

    def __len__(self) -> int:
        return len(self._heap) + len(self._unswept)

    def review_parked(self) -> None:
        """Queue the parked entries; each stays parked until ``due`` has judged it again."""
        for item in self.parked:
            heapq.heappush(self._heap, item)

    def note(self, segment: Segment, state: State) -> None:
        """Queue the entries of a segment with an expiry, which was published to the state."""
        expires_at_us = segment.stamp.expires_at_us
        if expires_at_us is None or segment.values is None:
            return
        for dot, key, field, _, _ in segment.deltas():
            self.add(expires_at_us, dot, (segment.space, segment.datatype, key, field))
            if self._unswept:
                self._sweep_stale_items(state)
            elif len(self._heap) >= self._sweep_at:
                self._heap, self._unswept = [], self._heap

    def _sweep_stale_items(self, state: State) -> None:
        """Move a few items from ``_unswept`` to the heap, dropping those whose entry is gone."""
        for _ in range(min(_SWEPT_AT_ONCE, len(self._unswept))):
            item = self._unswept.pop()
            at_us, dot, space, datatype, _, _ = item
            table = state.find(space, datatype)
            if dot == _WHOLE_TABLE:
                if self._tables.get((space, datatype)) == at_us:
                    heapq.heappush(self._heap, item)
            elif dot == _BLOCK:
                if table is not None and not table.view().slots.keys().isdisjoint(item[5].keys):
                    heapq.heappush(self._heap, item)
            elif table is not None and table.packed is not None:
                self._origins.add(dot >> SEQUENCE_BITS)
                if table.packed.expires_us is not None:
                    self._add_table(table, min(at_us, table.packed.expires_us))
            elif table is not None:
                self._keep_if_held(item, table.view())
        self._sweep_at = max(_LEAST_SWEPT, 2 * len(self._heap))

    def _keep_if_held(self, item: Item, table: Table) -> None:
        """Queue the item of a live entry again, or in its place one for the entry's block."""
        slot: Any = table.slots.get(item[4])
        if type(slot) is ShelvedEntry and slot.block.expiries[slot.at] == item[0]:
            if (origin := item[1] >> SEQUENCE_BITS) in self._origins:
                if slot.block.queued_in is not self._token:
                    self._add_block(table, slot.block, self._origins)
                return
            self._origins.add(origin)
            self._token = object()
        if _entry_of(item, table) is not None:
            heapq.heappush(self._heap, item)

    def _add_block(self, table: Table, block: Block, origins: Collection[int]) -> None:
        """Queue one item for the entries with an expiry that some replicas have in a block."""
        if self._origins.issubset(origins):
            block.queued_in = self._token
        times, keys = block.expiries, block.keys
        own = [at for at in range(len(keys)) if times[at] and block.replica(at) in origins]
        own.sort(key=times.__getitem__)
        if own != list(range(len(keys))):
            times, keys = array("Q", [times[at] for at in own]), tuple([keys[at] for at in own])
        if own:
            heapq.heappush(self._heap, _Rest(times, keys, 0).item(table.space, table.datatype))

    def _next_of_block(self, item: Item, table: Table) -> Item | None:
        """Queue the rest of a block's item; return the item of its first entry, if that is live."""
        at_us, _, space, datatype, _, rest = item
        if rest.at + 1 < len(rest.keys):
            heapq.heappush(self._heap, rest._replace(at=rest.at + 1).item(space, datatype))
        key = rest.keys[rest.at]
        for dot, _, stamp in as_siblings(table.slot(key)):
            ends_us = stamp.expires_at_us
            if ends_us is not None and max(1, ends_us) == at_us and stamp.replica in self._origins:
                return at_us, dot, space, datatype, key, None
        return None

    def _heap_expiring_first(self) -> list[Item]:
        """Return ``_heap`` or ``_unswept``, whichever holds the item that expires first."""
        heap, unswept = self._heap, self._unswept
        return unswept if unswept and (not heap or unswept[0][:2] < heap[0][:2]) else heap

    def add(
        self, expires_at_us: int, dot: int, place: tuple[SpaceName, int, str, Field | None]
    ) -> None:
        """Queue one entry."""
        heapq.heappush(self._heap, (expires_at_us, dot, *place))

    def _add_table(self, table: Table, at_us: int) -> None:
        """Queue an item for the entries of a table, unless it has an earlier one."""
        place = table.space, table.datatype
        if at_us < self._tables.get(place, at_us + 1):
            self._tables[place] = at_us
            heapq.heappush(self._heap, (at_us, _WHOLE_TABLE, *place, "", None))

    def _queue_entries(self, view: Table, now_us: int) -> None:
        """Replace the item of a table by its expired entries, some more, and one for the rest."""
        del self._tables[view.space, view.datatype]
        items = sorted(_expiring(view, self._origins), key=_time_and_dot)
        count = sum([item[0] <= now_us for item in items]) + len(items) // _QUEUED_PART
        for item in items[:count]:
            heapq.heappush(self._heap, item)
        if count < len(items):
            self._add_table(view, items[count][0])

    def recover(self, state: State, replica: int) -> None:
        """Replace the queue by all entries with an expiry that this replica wrote.

        For a recovery: entries from a checkpoint are in the state, but come in no segment.
        """
        self._heap, self._unswept, self._tables, self._origins = [], [], {}, set()
        self._token, self.parked = object(), ParkedEntries()
        self.inherit(state, (replica,))

    def inherit(self, state: State, origins: Collection[int]) -> None:
        """Queue also the entries with an expiry that these evicted replicas wrote."""
        self._origins.update(origins)
        for table in state.tables.values():
            packed = table.packed
            if packed is None:
                self._heap += _expiring(view := table.view(), origins)
                if may_shelve(table.space, table.datatype):
                    for block in blocks_in(view.slots.values()):
                        self._add_block(table, block, origins)
            elif packed.expires_us is not None:
                if any(dot >> SEQUENCE_BITS in origins for dot in packed.highest):
                    self._add_table(table, packed.expires_us)
        heapq.heapify(self._heap)

    def next_us(self) -> int | None:
        """Return when the next entry expires, or ``None``."""
        heap = self._heap_expiring_first()
        return heap[0][0] if heap else None

    def due(
        self,
        now_us: int,
        state: State,
        policy_of: Callable[[SpaceName], Policy],
        proof_of: Callable[[SpaceName, int, Entry], Proof | None],
    ) -> tuple[Transaction | None, bool]:
        """Take entries that have expired by the believed time ``now_us``, for one batch.

        Returns the transaction that removes them, if any is still live, and whether the next entry
        needs a later proof. ``proof_of`` takes space, datatype and entry, and returns ``None`` for
        one that needs none.
        """
        transaction = Transaction()
        grace_us = GRACE_US if len(state.vector) > 1 else 0
        views: dict[Table, Table] = {}
        # An entry may be queued twice: by itself, and through its table.
        seen: set[int] = set()
        decoded, needs_proof = 0, False
        while len(seen) < self._most_removals and not needs_proof:
            heap = self._heap_expiring_first()
            if not heap or heap[0][0] > now_us:
                break
            at_us, dot, space, datatype, key, field = item = heap[0]
            table = state.find(space, datatype)
            is_outdated = dot == _WHOLE_TABLE and self._tables.get((space, datatype)) != at_us
            if table is not None and table not in views and not is_outdated:
                decoded += table.packed is not None
                if decoded > _PACKED_AT_ONCE:
                    break
                views[table] = table.view()
            heapq.heappop(heap)
            if table is None or is_outdated or dot in seen:
                continue
            view = views[table]
            if dot == _WHOLE_TABLE:
                self._queue_entries(view, now_us)
                continue
            if dot == _BLOCK:
                if (first := self._next_of_block(item, view)) is None or first[1] in seen:
                    continue
                _, dot, _, _, key, field = item = first
            if (entry := _entry_of(item, view)) is None:
                self.parked.discard((space, datatype, key), dot)
                continue
            seen.add(dot)
            slots, proof = view.slots.get(key), proof_of(space, datatype, entry)
            later_at = partial(_later_us, item, view, policy_of(space), grace_us)
            time_us = now_us if proof is None else proof.all_us
            if (later_us := later_at(time_us)) <= time_us:
                arguments = (field, frozenset((dot,)), time_us)
                transaction.add(Operation(space, datatype, key, "_remove", arguments))
            elif proof is None or (later_us := later_at(now_us)) > now_us:
                self.parked.discard((space, datatype, key), dot)
                self.add(later_us, dot, (space, datatype, key, field))
            elif later_at(proof.present_us) > proof.present_us:
                heapq.heappush(self._heap, item)
                needs_proof = True
            else:
                self.parked.add(item, entry, slots)
        return transaction if transaction.steps else None, needs_proof


def _entry_of(item: Item, table: Table) -> Entry | None:
    """Return a queued entry, if its table still has it."""
    _, dot, _, _, key, field = item
    return next((one for one in as_siblings(table.slot(key, field)) if one[0] == dot), None)


def _later_us(item: Item, table: Table, policy: Policy, grace_us: int, now_us: int) -> int:
    """Return when an entry may be removed, as seen at a time; for most that is past."""
    _, dot, _, _, key, field = item
    slot, reader = table.slot(key, field), SpaceReader(now_us, policy).of_key(table.slots.get(key))
    for entry in prolonged(as_siblings(slot), reader.spans):
        if entry[0] == dot:
            end_us = entry[2].expires_at_us or 0
            live = reader.live(slot) if end_us <= now_us else ()
            if any(one[0] == dot for one in live):
                # Only a merged version outlives its own end: it expires with the others, or never.
                end_us = max([one[2].expires_at_us or now_us + _LOOK_AGAIN_US for one in live])
            return end_us + grace_us
    # A prolongation, which nothing prolongs.
    return max([one[2].expires_at_us or 0 for one in as_siblings(slot) if one[0] == dot])


def _expiring(table: Table, origins: Collection[int]) -> Iterator[Item]:
    for key, field, slot in table.places():
        for dot, _, stamp in () if block_of(slot) else as_siblings(slot):
            if stamp.expires_at_us is not None and stamp.replica in origins:
                yield stamp.expires_at_us, dot, table.space, table.datatype, key, field
