"""Lists and counts the tasks of a space by state, at the cost of what is returned.

The index of a space is built when it is first read, so a queue that nobody inspects costs nothing.
From then on each write notes its key, and the next read looks only at the noted keys, and at tasks
that have come due or expired since. Beyond a thousand noted keys, writes look at the
oldest. An index that holds far more keys than its space is dropped, and built anew.

Ended tasks are by far the most. Each takes two references to its key: in the list of its state, and
in that of the period in which it expires. It gets an exact deadline only once that period begins.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Generator, Iterable, Iterator
from heapq import merge
from itertools import islice
from typing import Any, Final

from sortedcontainers import SortedDict, SortedList

from crdtmem.coordination.decisions import live_entries
from crdtmem.coordination.task_queues import Deadlines
from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import Entry
from crdtmem.crdt.table import State
from crdtmem.crdt.table_index import ENDED, TASK_PREFIX
from crdtmem.replica.subjects.erased import ErasedSubjects
from crdtmem.replica.tasks import STATES, Record, latest_task, scheduled

_SLICE: Final = 100
_FEW: Final = 1_000
_PERIOD_US: Final = 600_000_000


def waiting_since_us(task: Record, entries: list[Entry]) -> int:
    """Return when a waiting task was added or given back, or its due time if that is later."""
    return max(scheduled(task, "due_us"), min(entry[2].physical_us for entry in entries))


class _SpaceIndex:
    """The keys of one space's tasks by state."""

    def __init__(self) -> None:
        # The keys that the space had when the index was made, until they are noted.
        self.unnoted: list[str] = []
        self.noted: OrderedDict[str, None] = OrderedDict()
        self.by_state: dict[str, Any] = {state: SortedList() for state in STATES}
        # The due tasks that wait, as pairs of the time since when, and the key.
        self.due: Any = SortedList()
        # The tasks that come due or expire.
        self.deadlines = Deadlines()
        # Of the tasks that have not ended: the state, and since when one is due.
        self._rows: dict[str, tuple[str, int | None]] = {}
        # By the begin of a period: ended tasks that expire in it, or were removed since.
        self._expiring: Any = SortedDict()
        self.expiring_count = 0

    def note(self, keys: Iterable[str]) -> None:
        """Note keys as changed; those of requests are left out."""
        for key in keys:
            if key.startswith(TASK_PREFIX):
                # The text of the latest write is the one that a shelved entry keeps too.
                self.noted.pop(key, None)
                self.noted[key] = None

    def note_reached(self, now_us: int) -> None:
        """Note the keys whose deadline has come, or whose period has begun."""
        self.note([key for _, key in self.deadlines.take_reached(now_us)])
        while self._expiring and self._expiring.peekitem(0)[0] <= now_us:
            keys = self._expiring.popitem(0)[1]
            self.expiring_count -= len(keys)
            self.note(keys)

    def update(self, space: SpaceName, key: str, entries: list[Entry], now_us: int) -> None:
        """Index a key by its live entries."""
        if key in self._rows:
            state, since_us = self._rows.pop(key)
            self.by_state[state].remove(key)
            if since_us is not None:
                self.due.remove((since_us, key))
        else:
            for state in ENDED:
                self.by_state[state].discard(key)
        self.deadlines.discard((space, key))
        task = latest_task([entry[1] for entry in entries])
        if task is None:
            return
        since_us, times = None, [entry[2].expires_at_us for entry in entries]
        if task["state"] == "waiting" and scheduled(task, "due_us") > now_us:
            times.append(task["due_us"])
        elif task["state"] == "waiting":
            since_us = waiting_since_us(task, entries)
            self.due.add((since_us, key))
        if task["state"] not in ENDED:
            self._rows[key] = task["state"], since_us
        self.by_state[task["state"]].add(key)
        at_us = min(filter(None, times), default=0)
        if key not in self._rows and (begin_us := at_us - at_us % _PERIOD_US) > now_us:
            self._expiring.setdefault(begin_us, []).append(key)
            self.expiring_count += 1
        elif at_us:
            self.deadlines.set((space, key), at_us)


class TaskIndex:
    """The indexes of one replica's tasks. Reads are generators that yield after each slice."""

    def __init__(self, erased: ErasedSubjects) -> None:
        self._erased = erased
        self._spaces: dict[SpaceName, _SpaceIndex] = {}

    def forget(self) -> None:
        """Drop all indexes, after the state was replaced."""
        self._spaces.clear()

    def note(self, segment: Segment, state: State, now_us: int) -> None:
        """Note the keys of a published segment as changed."""
        index = self._spaces.get(segment.space)
        if index is None or segment.datatype != REGISTER:
            return
        index.note(segment.written_keys)
        table = state.find(segment.space, REGISTER)
        held = max(len(index.noted), index.expiring_count)
        if table is None or not table.slots or held > 2 * len(table.slots) + _FEW:
            del self._spaces[segment.space]
        elif len(index.noted) > _FEW:
            # A noted key takes more memory than an ended task, and the next read may never come.
            for _ in range(min(len(index.noted) - _FEW, 2 * segment.count)):
                key, _ = index.noted.popitem(last=False)
                entries = live_entries(state, (segment.space, key), self._erased, now_us)
                index.update(segment.space, key, entries, now_us)

    def counts(
        self, state: State, space: SpaceName, now_us: int
    ) -> Generator[None, None, dict[str, int]]:
        """Return the number of tasks per state, of ``delayed`` ones, and ``oldest_ms``."""
        index = yield from self._current(state, space, now_us)
        counts = {name: len(keys) for name, keys in index.by_state.items()}
        oldest_us = now_us - index.due[0][0] if index.due else 0
        delayed = counts["waiting"] - len(index.due)
        return {**counts, "delayed": delayed, "oldest_ms": max(oldest_us, 0) // 1_000}

    def keys(
        self, state: State, space: SpaceName, wanted: str, after: str, limit: int, now_us: int
    ) -> Generator[None, None, list[str]]:
        """Return the first keys after ``after`` of tasks in the state ``wanted``, or in any."""
        index = yield from self._current(state, space, now_us)
        lists: list[Iterator[str]] = [
            index.by_state[name].irange(after, inclusive=(False, True))
            for name in ((wanted,) if wanted else STATES)
        ]
        return list(islice(merge(*lists), limit))

    def _current(
        self, state: State, space: SpaceName, now_us: int
    ) -> Generator[None, None, _SpaceIndex]:
        """Return the index of a space, once it has looked at the keys that are noted by now.

        Keys that are noted meanwhile wait for the next read, so writers cannot keep it from ending.
        """
        index = self._spaces.get(space)
        if index is None:
            table = state.find(space, REGISTER)
            if table is None or not table.slots:
                return _SpaceIndex()
            index = self._spaces[space] = _SpaceIndex()
            index.unnoted = list(table.slots)
        while index.unnoted:
            index.note(index.unnoted[-_FEW:])
            del index.unnoted[-_FEW:]
            if index.unnoted:
                yield
        index.note_reached(now_us)
        for looked in range(len(index.noted)):
            if not index.noted:
                break
            key, _ = index.noted.popitem(last=False)
            index.update(
                space, key, live_entries(state, (space, key), self._erased, now_us), now_us
            )
            if looked % _SLICE == _SLICE - 1:
                yield
        if not index.noted:
            # An emptied dictionary keeps its size.
            index.noted.clear()
        return index
