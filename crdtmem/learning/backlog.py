"""Keeps a learner's view of the open tasks of one queue, by user and in the order of their turns.

Lists only add to the view, because a task that changes its state between two lists is in neither.
A task leaves the view when a read of that task shows that it has ended.

Each user has two *lanes*: one for new turns, and one for the *old* turns that ``relearn`` queues.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Container, Mapping
from typing import Any, Final, NamedTuple

from crdtmem.api.tasks.tasks import LARGEST_PAGE, Task, Tasks
from crdtmem.crdt.slices import sliced

AGAIN: Final = "again"
"""The flag in the value of a task whose turn was learned before."""

RELEARN: Final = "relearn"
FAILED_TURNS, ALL_TURNS = "failed", "all"
"""The name in the value of an old turn's task, and its values: the turns that were asked for."""

_MOST_TASKS: Final = 100_000
"""Later tasks enter the view when earlier tasks have ended. Old and new turns count separately."""

_LISTED_PER_S: Final = 50
"""A longer backlog is listed whole only as often as this rate allows, and otherwise at its end."""


class QueuedTurn(NamedTuple):
    """The turn that a task names; the id is empty if the task's value is malformed."""

    id: str
    scopes: Mapping[str, str]
    is_again: bool = False
    relearn: str = ""
    """``FAILED_TURNS`` or ``ALL_TURNS`` for an old turn; empty for a new turn."""

    @classmethod
    def of(cls, value: Any) -> QueuedTurn:
        """Read the value of a task, which any client may have written."""
        match value:
            case {"turn": str(turn_id), "scopes": dict(scopes)}:
                if all(isinstance(one, str) for one in scopes.values()):
                    if value.get(AGAIN) is True:
                        return cls(turn_id, scopes, True, ALL_TURNS)
                    return cls(turn_id, scopes, False, str(value.get(RELEARN, "")))
        return cls("", {})

    @property
    def owner(self) -> Mapping[str, str]:
        """The scopes of the facts that the extractor gets with the turn."""
        scopes = self.scopes
        return {name: scopes[name] for name in ("user", "agent") if name in scopes} or scopes


def user_of(task: Task) -> str:
    """Return the user of a task; for a turn without a user, a text of its other scopes."""
    return user_of_owner(QueuedTurn.of(task.value).owner)


def user_of_owner(owner: Mapping[str, str]) -> str:
    """Return ``user_of`` the tasks whose turns have an ``owner``."""
    return owner.get("user") or repr(owner)


class Lane(NamedTuple):
    """The new or the old turns of a user."""

    user: str
    is_old: bool = False


def lane_of(task: Task) -> Lane:
    """Return the lane in which a task waits."""
    return Lane(user_of(task), bool(QueuedTurn.of(task.value).relearn))


def is_open(task: Task) -> bool:
    """Return whether a task has not ended."""
    return task.state in ("waiting", "claimed")


async def tasks_in(tasks: Tasks[Any], *states: str, after: str = "") -> AsyncIterator[Task]:
    """Yield all tasks of some states, page by page."""
    for state in states:
        last: str | None = after
        while last is not None:
            page = await tasks.list(state, after=last, limit=LARGEST_PAGE)
            for task in page:
                yield task
            last = page[-1].id if len(page) == LARGEST_PAGE else None


def open_tasks(tasks: Tasks[Any]) -> AsyncIterator[Task]:
    """Yield the open tasks, some twice, so that a task that is given back meanwhile is included."""
    return tasks_in(tasks, "waiting", "claimed", "waiting")


async def claimed_tasks(tasks: Tasks[Any]) -> list[Task]:
    """Return the tasks that workers hold."""
    return [task async for task in tasks_in(tasks, "claimed")]


class Backlog:
    """The open tasks of a queue."""

    def __init__(self, tasks: Tasks[Any]) -> None:
        self.by_lane: dict[Lane, dict[str, str]] = {}
        """For each lane, the ids of the tasks with their homes."""
        self._sizes = Counter[bool]()
        self._tasks = tasks
        self._last = ""
        self._listed_s = 0.0

    @property
    def size(self) -> int:
        """The number of tasks in all lanes."""
        return self._sizes.total()

    async def refresh(self) -> list[Task]:
        """Add the new tasks, and return the claimed tasks."""
        # At a busy node each round trip waits behind the users' prompts, so the lists share one.
        _, claimed = await asyncio.gather(self._add_waiting(), claimed_tasks(self._tasks))
        for task in claimed:
            self.add(task)
        return claimed

    async def _add_waiting(self) -> None:
        now_s = asyncio.get_running_loop().time()
        if self.size <= _LISTED_PER_S * max(1, now_s - self._listed_s):
            self._last, self._listed_s = "", now_s
        async for task in tasks_in(self._tasks, "waiting", after=self._last):
            is_old = lane_of(task).is_old
            if self._sizes[is_old] < _MOST_TASKS:
                self.add(task)
            elif not is_old:
                break
            self._last = task.id

    async def oldest(self, lane: Lane, avoided: Container[str]) -> Task | None:
        """Return a lane's oldest open task at any home that is not ``avoided``."""
        for name, at in sorted(self.by_lane.get(lane, {}).items()):
            if at not in avoided:
                task = await self._tasks.get(name)
                if task is not None and is_open(task):
                    return task
                self.discard(lane.user, name)
        return None

    async def beside(
        self, claim: Task, most: int, skipped: Container[str], avoided: Container[str]
    ) -> list[Task]:
        """Return the next open tasks of a claim's user, all of one lane and home.

        The claim of an old turn serves the new turns first, at any home that is not ``avoided``.
        """
        lane, new = lane_of(claim), Lane(user_of(claim))
        places = [(new, claim.home)]
        if lane.is_old:
            homes = sorted({*self.by_lane.get(new, {}).values()} - {claim.home})
            places += [*[(new, at) for at in homes if at not in avoided], (lane, claim.home)]
        for place in places:
            if found := await self._oldest_at(*place, claim, most, skipped):
                return found
        return []

    async def _oldest_at(
        self, lane: Lane, home: str, claim: Task, most: int, skipped: Container[str]
    ) -> list[Task]:
        user, found = lane.user, list[Task]()
        own = {claim.id: claim.home} if lane == lane_of(claim) else {}
        homes = self.by_lane.get(lane, {}) | own
        names = sorted([one for one, at in homes.items() if at == home and one not in skipped])
        for some in sliced(names, most):
            unread = [name for name in some if name != claim.id]
            read = dict(
                zip(unread, await asyncio.gather(*map(self._tasks.get, unread)), strict=True)
            )
            for name in some:
                if (task := read.get(name, claim)) and is_open(task):
                    found.append(task)
                else:
                    self.discard(user, name)
            if found:
                break
        return found

    def home_of(self, user: str, name: str) -> str | None:
        """Return the home of a new turn's task, if the view has that task."""
        return self.by_lane.get(Lane(user), {}).get(name)

    def add(self, task: Task) -> None:
        """Add an open task."""
        homes = self.by_lane.setdefault(lane := lane_of(task), {})
        self._sizes[lane.is_old] += task.id not in homes
        homes[task.id] = task.home

    def discard(self, user: str, name: str) -> None:
        """Remove a task that has ended."""
        for lane in (Lane(user), Lane(user, is_old=True)):
            if self.by_lane.get(lane, {}).pop(name, None) is not None:
                self._sizes[lane.is_old] -= 1
                if not self.by_lane[lane]:
                    del self.by_lane[lane]
