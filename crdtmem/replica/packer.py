"""Packs the tables that were used longest ago, while the unpacked ones exceed their allowance.

Within the allowance it packs the tables that have not been used for the idle time. Python
reuses their memory, but seldom returns it to the system: each of its arenas also holds some objects
that stay. So the process must not grow for tables that are filled once, as by an import. A table
that was never packed is therefore packed as soon as its use pauses, and gets the whole idle time
from its next use on. This is the probation of the cache policy 2Q (Johnson and Shasha, 1994).

Tables are packed between calls and slices, a slice of them at a time. One step may unpack many
tables, though: a batch that writes to 10,000 spaces, or a program that reads without ever leaving
the event loop. So once the excess passes ``overshoot_bytes``, unpacking a table packs others at
once. Caches hear of those at the next ``pack``, since they may be in the midst of an update.

Packing never changes an answer. A table whose slots other code refers to is passed over, and a
flight stages its changes apart from the tables, so a table that is packed too early is only
unpacked again.

The table used last always stays unpacked, and so do 8 MiB of idle tables unless you set
``idle_ms``. Once unpacked tables exceed 8 MiB, new tables are packed after a second or two, so
imports do not grow the process. Calls that scan everything leave tables packed, and an erasure
unpacks only those that it changes.

With an idle time, ``crdtmem_table_uses_total`` counts at most one hit per table and second.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain, islice
from sys import getsizeof
from typing import Any, Final
from weakref import WeakMethod

from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.entries import Slot, as_siblings
from crdtmem.crdt.facts.user_spaces import is_user_space, main_space_of
from crdtmem.crdt.pack_tables import is_worth_packing, may_be_packed, pack_table
from crdtmem.crdt.packing import ENTRY_BYTES, TABLE_BYTES
from crdtmem.crdt.shelved_entries import block_of
from crdtmem.crdt.table import State, Table

SLICE_BYTES: Final = 512 << 10
"""The weight of the tables that one slice packs, in some milliseconds."""

OVERSHOOT_BYTES: Final = 32 << 20

IDLE_TABLE_BYTES: Final = 4 << 20
"""A larger table is packed only for the allowance, since that stops other work for too long."""

NEW_BYTES: Final = 8 << 20
"""Beyond this memory of unpacked tables, a new one is packed without waiting for the idle time."""

_WATCHED_AT_ONCE: Final = 2_000

_WATCHED_PART: Final = 4
"""A quarter of the allowance is watched: a table has that many misses' time to show a use."""

_OVERDUE_PART: Final = 16
_VISIT_BYTES: Final = 16 << 10
"""Weighing a table, or passing it over, takes about as long as packing so much."""

_SHELVED_BYTES: Final = 250
_COUNTED_KEYS: Final = 20_000
_SAMPLED_SLOTS: Final = 32
_SAMPLED_MEMBERS: Final = 16
_KEY_BYTES: Final = 250
"""The memory of a key's dictionary of fields."""


class Packer:
    """Keeps the unpacked tables of a state within its allowance."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._packing = state.packing
        self.overshoot_bytes = OVERSHOOT_BYTES
        self.on_due: Callable[[], None] | None = None
        """Called when the allowance is exceeded, so that ``pack`` is called soon."""
        self.is_stuck = False
        """Whether the last slice left an excess, and found no table that it could pack."""
        self._unannounced: dict[Table, None] = {}
        # The tables that the last ``watch_all`` has met, and that were never packed.
        self._new: deque[Table] = deque()
        self._next_replay_round_bytes = 0
        self._is_packing = False
        relieve = WeakMethod(self._relieve)
        state.packing.on_excess = lambda: None if (method := relieve()) is None else method()

    def take_over_from(self, before: Packer) -> None:
        """Continue the work of a replaced engine's packer."""
        self.overshoot_bytes, self.on_due = before.overshoot_bytes, before.on_due
        self._packing.follow(before._packing)
        self._packing.hits += before._packing.hits
        self._packing.misses += before._packing.misses
        self._packing.idle_packings += before._packing.idle_packings

    @property
    def has_work(self) -> bool:
        """Whether ``pack`` may have something to do."""
        return self._packing.excess_bytes > 0 or bool(self._unannounced)

    @property
    def is_overdue(self) -> bool:
        """Whether the excess is too large to wait for a pause between commits."""
        packing = self._packing
        return _OVERDUE_PART * packing.excess_bytes > (packing.allowance_bytes or 0)

    def catch_up(self) -> None:
        """Pack tables until the excess is no longer overdue; the rest is left to ``on_due``."""
        if not self.has_work:
            return
        self._announce()
        while self.is_overdue and self.pack():
            continue
        if self.on_due is not None:
            self.on_due()

    def pack(self) -> bool:
        """Pack a slice of the excess; return whether another call would do more."""
        self._announce()
        return self._pack_slice(announce=True)

    def watch_all(self, now_us: int) -> Iterator[None]:
        """Take the time, and watch the tables that were used since the last call, in slices.

        They count as idle since that last call, so call it often within the idle time.
        """
        packing = self._packing
        since_us = packing.idle_since_us
        if not packing.clock_us or now_us < packing.clock_us:
            # The first time, or the clock was set back.
            packing.clock_us = now_us
            since_us.update(dict.fromkeys(since_us, now_us))
        self._new.clear()
        for number in range(1, len(packing.used) + 1):
            if packing.used:
                (table := packing.watch_oldest()).watch()
                if table not in packing.returned:
                    self._new.append(table)
            if number % _WATCHED_AT_ONCE == 0:
                yield
        packing.clock_us = now_us

    def pack_idle(self, before_us: int, packed: list[Table]) -> bool:
        """Pack a slice of the tables that are idle since a time, or new and no longer in use.

        Adds them to ``packed``, and returns whether more may be left.
        """
        packing, left_bytes = self._packing, SLICE_BYTES
        self._announce()
        while (table := self._next_idle(before_us)) is not None:
            if left_bytes <= 0:
                return True
            left_bytes -= _VISIT_BYTES
            if table in packing.doubted:
                self._weigh(table)
            elif (weight_bytes := packing.bytes_of(table)) > IDLE_TABLE_BYTES or not table.size:
                del packing.idle_since_us[table]
            elif pack_table(table):
                left_bytes -= weight_bytes
                packing.idle_packings += 1
                packed.append(table)
            else:
                packing.wake(table, None)
        return False

    def pack_replayed(self) -> None:
        """Pack the new tables that a replay no longer writes to; its growth stands for the time."""
        packing = self._packing
        if packing.idle_us is not None and packing.unpacked_bytes >= self._next_replay_round_bytes:
            while self.pack_idle(-1, []):
                continue
            for _ in self.watch_all(0):
                continue
            self._next_replay_round_bytes = packing.unpacked_bytes + NEW_BYTES // 4

    def _next_idle(self, before_us: int) -> Table | None:
        """Return a table for ``pack_idle``, the same one until it is packed, used or exempted."""
        packing = self._packing
        while self._new and packing.unpacked_bytes > NEW_BYTES:
            if self._new[0] in packing.idle_since_us:
                return self._new[0]
            self._new.popleft()
        if packing.idle_since_us and packing.unpacked_bytes > packing.resting_bytes:
            table, since_us = next(iter(packing.idle_since_us.items()))
            return table if since_us <= before_us else None
        return None

    def _announce(self) -> None:
        """Tell the caches of the tables that were packed within other steps."""
        while self._unannounced:
            table, _ = self._unannounced.popitem()
            for drop in self._packing.on_pack if table.packed is not None else ():
                drop(table)

    def _relieve(self) -> None:
        """Arrange for packing, after a table was unpacked beyond the allowance."""
        if self._is_packing:
            return
        while self._packing.excess_bytes > self.overshoot_bytes:
            if not self._pack_slice(announce=False):
                break
        if self.on_due is not None:
            self.on_due()

    def _pack_slice(self, *, announce: bool) -> bool:
        packing, left_bytes, is_advanced = self._packing, SLICE_BYTES, False
        # The table that was used last stays, even if it alone exceeds the allowance.
        spared = 1 if packing.allowance_bytes else 0
        passed_over = 0
        self._is_packing = True
        try:
            while packing.excess_bytes > 0 and left_bytes > 0:
                left_bytes -= _VISIT_BYTES
                if packing.doubted:
                    self._weigh(next(reversed(packing.doubted)))
                    is_advanced = True
                    continue
                if len(packing.used) + len(packing.watched) <= passed_over + spared:
                    is_advanced = False
                    break
                main_table = self._main_table_in_use() if spared else None
                table = self._next_in_line()
                weight_bytes = packing.bytes_of(table)
                if table is not main_table and pack_table(table, announce=announce):
                    left_bytes, is_advanced = left_bytes - weight_bytes, True
                    if not announce:
                        self._unannounced[table] = None
                elif table.size:
                    packing.wake(table, None)
                    passed_over += 1
                else:
                    packing.exempt(table, 0)
        finally:
            self._is_packing = False
        self.is_stuck = packing.excess_bytes > 0 and not is_advanced
        return is_advanced and packing.excess_bytes > 0

    def _main_table_in_use(self) -> Table | None:
        """Return the facts of the main space if the table that was used last is one of its users'.

        Each use of a user's facts reads the main space too. A main space that alone exceeds the
        allowance, as before a move, would otherwise be packed and unpacked for every fact.
        """
        space = next(reversed(self._packing.used or self._packing.watched)).space
        return self._state.find(main_space_of(space), FACT) if is_user_space(space) else None

    def _next_in_line(self) -> Table:
        """Return the table that was used longest ago, and watch those that follow it."""
        packing = self._packing
        share_bytes = (packing.allowance_bytes or 0) // _WATCHED_PART
        while packing.used and (not packing.watched or packing.watched_bytes < share_bytes):
            packing.watch_oldest().watch()
        return next(iter(packing.watched))

    def _weigh(self, table: Table) -> None:
        """Count a table by its weight, or exempt it."""
        packing = self._packing
        weight_bytes = TABLE_BYTES + 1
        if may_be_packed(table.space, table.datatype):
            weight_bytes = weight_of(table)
        if is_worth_packing(self._state, weight_bytes):
            packing.note_weight(table, weight_bytes)
        elif weight_bytes > TABLE_BYTES:
            packing.exempt(table, min(TABLE_BYTES, packing.allowance_bytes or 0))
        else:
            packing.exempt(table, 0)


def weight_of(table: Table) -> int:
    """Return the approximate memory of an unpacked table, or less if it is too large to pack."""
    held = table.view().slots
    count = len(held)
    if table.nested and ENTRY_BYTES * count <= TABLE_BYTES:
        count = sum(map(len, held.values()))
    return ENTRY_BYTES * count if ENTRY_BYTES * count > TABLE_BYTES else sampled_weight(table)


def sampled_weight(table: Table) -> int:
    """Return the approximate memory of an unpacked table; values are weighed by a sample."""
    held = table.view().slots
    slots: Iterable[Slot] = held.values()
    count, keys_bytes = len(held), 0
    if table.nested:
        keys: Collection[Any] = (
            held.values() if count <= _COUNTED_KEYS else _sample(slots, count, _COUNTED_KEYS)
        )
        count, keys_bytes = sum(map(len, keys)), _KEY_BYTES * len(held)
        sample = _sample(chain.from_iterable(map(dict.values, keys)), count, _SAMPLED_SLOTS)
        count = count * len(held) // max(1, len(keys))
    else:
        sample = _sample(slots, count, _SAMPLED_SLOTS)
    return keys_bytes + sum(map(_slot_bytes, sample)) * count // max(1, len(sample))


def _slot_bytes(slot: Slot) -> int:
    if block_of(slot) is not None:
        return _SHELVED_BYTES
    return sum(
        [
            ENTRY_BYTES + _value_bytes(value) + (_value_bytes(named) if named else 0)
            for _, value, stamp in as_siblings(slot)
            for named in (stamp.metadata,)
        ]
    )


def _sample(items: Iterable[Any], count: int, most: int) -> list[Any]:
    """Return evenly spaced items. The step is odd, since the fields of keys often come in pairs."""
    return list(islice(items, 0, None, count // most | 1))


def _value_bytes(value: Any) -> int:
    """Return the approximate memory of a value; the names of dictionaries are shared."""
    kind = type(value)
    if (kind is not dict and kind is not tuple) or not value:
        return getsizeof(value)
    members: Collection[Any] = value.values() if kind is dict else value
    count = len(members)
    sample = members if count < _SAMPLED_MEMBERS else _sample(members, count, _SAMPLED_MEMBERS)
    return getsizeof(value) + sum(map(_value_bytes, sample)) * count // len(sample)
