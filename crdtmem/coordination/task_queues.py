"""Orders the due tasks that wait, and the times at which a home must look at a task again.

Both structures drop a task as soon as it changes, so their size is that of the work that is open,
not of the work that was done.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from sortedcontainers import SortedList

from crdtmem.crdt.batch import SpaceKey, SpaceName


class Waiting(NamedTuple):
    """A due task in its queue. Tuples sort in the order in which tasks are handed out."""

    rank: int
    """The negative of the task's priority."""
    since_us: int
    """When the task was added, came due or was given back."""
    key: str
    home: str
    kind: str
    persons: tuple[str, ...] = ()
    """The hashes of the persons whom the task is about."""


class Due(NamedTuple):
    """The due tasks of a kind: their number, and wait and persons of the one that is next."""

    tasks: int
    since_us: int
    persons: tuple[str, ...] = ()


_NOBODY: Final = "nobody"
_SOMEBODY: Final = "somebody"


class TaskQueues:
    """The due tasks that wait, by space, audience, home and kind.

    The audience of a task is ``_NOBODY`` if it is about no person. Any other task is queued for
    ``_SOMEBODY``, and also for each of its persons.
    """

    def __init__(self) -> None:
        self._queues: dict[tuple[SpaceName, str], dict[str, dict[str, Any]]] = {}
        self._queued: dict[SpaceKey, Waiting] = {}

    def add(self, space: SpaceName, task: Waiting) -> None:
        """Queue a task that is in no queue."""
        self._queued[space, task.key] = task
        for audience in _audiences(task):
            kinds = self._queues.setdefault((space, audience), {}).setdefault(task.home, {})
            if task.kind not in kinds:
                kinds[task.kind] = SortedList()
            kinds[task.kind].add(task)

    def discard(self, place: SpaceKey) -> None:
        """Take a task out of its queues, if it is in any."""
        task = self._queued.pop(place, None)
        if task is None:
            return
        for audience in _audiences(task):
            homes = self._queues[place[0], audience]
            kinds = homes[task.home]
            kinds[task.kind].remove(task)
            if not kinds[task.kind]:
                del kinds[task.kind]
                if not kinds:
                    del homes[task.home]
                    if not homes:
                        del self._queues[place[0], audience]

    def firsts(
        self, space: SpaceName, kinds: Iterable[str], person: str | None = None
    ) -> Iterator[Waiting]:
        """Yield the first task of each queue of some kinds, or of all if ``kinds`` is empty.

        With the hash of a ``person``, tasks that are only about other persons are left out.
        """
        for audience in (_NOBODY, _SOMEBODY if person is None else person):
            for queues in self._queues.get((space, audience), {}).values():
                for kind in kinds or queues:
                    if kind in queues:
                        yield queues[kind][0]

    def by_kind(self, space: SpaceName) -> dict[str, Due]:
        """Return the due tasks of each kind; of its queues' first tasks, the oldest is next."""
        found: dict[str, Due] = {}
        for audience in (_NOBODY, _SOMEBODY):
            for queues in self._queues.get((space, audience), {}).values():
                for kind, queue in queues.items():
                    first = queue[0].since_us, queue[0].persons
                    due = found.get(kind, Due(0, *first))
                    found[kind] = Due(due.tasks + len(queue), *min(first, due[1:]))
        return found


def _audiences(task: Waiting) -> tuple[str, ...]:
    return (_SOMEBODY, *task.persons) if task.persons else (_NOBODY,)


class Deadlines:
    """At most one time per register, such as the end of a lease or a due time."""

    def __init__(self) -> None:
        self._times: dict[SpaceKey, int] = {}
        self._order: Any = SortedList()

    def __len__(self) -> int:
        return len(self._times)

    def set(self, place: SpaceKey, at_us: int) -> None:
        """Set the time of a register, in place of an earlier one."""
        self.discard(place)
        self._times[place] = at_us
        self._order.add((at_us, place))

    def discard(self, place: SpaceKey) -> None:
        """Remove the time of a register, if it has one."""
        at_us = self._times.pop(place, None)
        if at_us is not None:
            self._order.remove((at_us, place))

    def next_us(self) -> int | None:
        """Return the earliest time."""
        return int(self._order[0][0]) if self._times else None

    def take_reached(self, now_us: int) -> Iterator[SpaceKey]:
        """Remove and yield the registers whose time has come, the earliest first."""
        while self._times and self._order[0][0] <= now_us:
            place = self._order.pop(0)[1]
            del self._times[place]
            yield place
