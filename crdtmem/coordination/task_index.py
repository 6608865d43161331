"""Lists and counts the tasks of a space by state, at the cost of what is returned.

The index of a space is built when it is first read, so a queue that nobody inspects costs nothing.
From then on each write notes its key, and the next read looks only at the noted keys, and at tasks
that have come due or expired since. An index with more noted keys than its space has keys is
dropped, since building it anew is cheaper.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Generator, Iterable, Iterator
from heapq import merge
from itertools import islice
from typing import Any, Final

from sortedcontainers import SortedList

from crdtmem.coordination.decisions import live_entries
from crdtmem.coordination.task_queues import Deadlines
from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import Entry
from crdtmem.crdt.table import State
from crdtmem.replica.subjects.erased import ErasedSubjects
from crdtmem.replica.tasks import STATES, TASK_PREFIX, Record, latest_task, scheduled

_SLICE: Final = 100
_FEW: Final = 1_000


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
        self._rows: dict[str, tuple[str, int | None]] = {}

    def note(self, keys: Iterable[str]) -> None:
        """Note keys as changed; those of requests are left out."""
        self.noted.update([(key, None) for key in keys if key.startswith(TASK_PREFIX)])

    def update(self, space: SpaceName, key: str, entries: list[Entry], now_us: int) -> None:
        """Index a key by its live entries."""
        if key in self._rows:
            state, since_us = self._rows.pop(key)
            self.by_state[state].remove(key)
            if since_us is not None:
                self.due.remove((since_us, key))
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
        self._rows[key] = task["state"], since_us
        self.by_state[task["state"]].add(key)
        if any(times):
            self.deadlines.set((space, key), min(filter(None, times)))


class TaskIndex:
    """The indexes of one replica's tasks. Reads are generators that yield after each slice."""

    def __init__(self, erased: ErasedSubjects) -> None:
        self._erased = erased
        self._spaces: dict[SpaceName, _SpaceIndex] = {}

    def forget(self) -> None:
        """Drop all indexes, after the state was replaced."""
        self._spaces.clear()

    def note(self, segment: Segment, state: State) -> None:
        """Note the keys of a published segment as changed."""
        index = self._spaces.get(segment.space)
        if index is None or segment.datatype != REGISTER:
            return
        index.note((segment.keys,) if type(segment.keys) is str else segment.keys)
        table = state.find(segment.space, REGISTER)
        if table is None or not table.slots or len(index.noted) > 2 * len(table.slots) + _FEW:
            del self._spaces[segment.space]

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
        index.note([key for _, key in index.deadlines.take_reached(now_us)])
        for looked in range(len(index.noted)):
            if not index.noted:
                break
            key, _ = index.noted.popitem(last=False)
            index.update(
                space, key, live_entries(state, (space, key), self._erased, now_us), now_us
            )
            if looked % _SLICE == _SLICE - 1:
                yield
        return index
