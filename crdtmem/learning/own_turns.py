"""Hands a turn to the learner of the process that stores it, without requests about its task.

The turn's commit writes the task as claimed by a ``FreeSlot`` of that learner. The commit of the
turn's facts deletes the task. In between it is an ordinary claim: it is the user's lock among all
learners, it is extended and released by requests, and its lease ends after a crash.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from crdtmem.api.tasks.tasks import Task, Tasks
from crdtmem.replica.transaction import Operation

LEASE_MS: Final = 30_000
MOST_CLAIMS: Final = 1_000

TURN_ATTEMPTS: Final[dict[str, Any]] = {"max_claims": MOST_CLAIMS, "retry_ms": 0}
"""The options of a turn's task. Learners pace themselves, and keep the order of a user's turns."""

_MOST_SKEW_US: Final = 10_000_000
"""A lease that is shorter by this time still lasts until its first extension."""


class ClocksDiffer(Exception):
    """Leaves a turn to an ordinary claim, since its home may judge the written lease otherwise."""


class NotAlone(Exception):
    """Ends the first attempt at a slot's turn, since other tasks may have to go first."""


class FreeSlot:
    """A slot of a ``TurnWorker`` that has no work, and can be kept free for one turn."""

    def __init__(self, queue: Tasks[Any], worker: str) -> None:
        self.user: str | None = None
        """The user for whose turn the slot is kept."""
        self.task: Task | None = None
        """The task of the latest attempt to store the turn."""
        self.is_stored = False
        """Whether that attempt is known to have succeeded."""
        self.is_alone: bool | None = None
        """Whether the queue had no waiting task and no other claim of the user, once it is read."""
        self.is_unsafe = False
        """Whether the lease has ended at once, or its home's clock differs from this process's."""
        self.is_ending = False
        """Whether a commit that deletes the task has been sent."""
        self.is_learned = False
        """Whether that commit has succeeded."""
        self.on_learned: Callable[[str], object] = lambda _: None
        """Gets the id of the deleted task."""
        self.called = asyncio.Event()
        """Wakes the slot: its turn's commit has ended, or it has to ask the queue for work."""
        self.ended = asyncio.Event()
        """Set once the slot has done with its turn all that it will do."""
        self._queue = queue
        self._worker = worker

    async def add_task(self, tasks: Tasks[Any], value: Any) -> Task:
        """Add the turn's task to a transaction, as claimed by this slot."""
        self.task = await tasks._add_claimed(value, MOST_CLAIMS, self._worker, LEASE_MS)
        return self.task

    @property
    def unchecked_claim(self) -> str:
        """The claim for which the turn's briefing has to read the queue; empty if that is done."""
        return str(self.task) if self.is_alone is None else ""

    def check_queue(self, *, is_alone: bool) -> None:
        """Note what a briefing has found in the queue; raises ``NotAlone``."""
        if self.is_alone is None:
            self.is_alone = is_alone
        if not is_alone:
            raise NotAlone

    def check_clock(self, stored_us: int) -> None:
        """Raise ``ClocksDiffer`` unless the node has stored the turn about when the lease began."""
        assert self.task is not None
        if abs(self.task.until_us - LEASE_MS * 1_000 - stored_us) > _MOST_SKEW_US:
            self.is_unsafe = True
            raise ClocksDiffer

    def ending(self) -> Operation:
        """Return the deletion of the task, for the commit that is about to store the facts."""
        assert self.task is not None
        self.is_ending = True
        return self._queue._deletion(self.task)

    def holds(self, task: Task | None) -> bool:
        """Return whether a task that was read still has the claim of this slot."""
        if task is None or self.task is None:
            return False
        return task.state == "claimed" and str(task) == str(self.task)
