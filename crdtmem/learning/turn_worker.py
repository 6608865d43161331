"""Claims the tasks of turns: users take turns, and each user's turns keep their order.

A claim cannot name a task, only its person. So a claim serves as the lock of a user among all
learners: the holder of the user's only claim learns that user's oldest turns at the same home,
usually from the claimed turn on. A turn that has to wait stays in the queue, and holds no slot.
New turns go before the old turns that ``relearn`` has queued.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

from crdtmem.api.tasks.tasks import Task, TaskCounts, Tasks
from crdtmem.api.tasks.worker import TaskWorker
from crdtmem.common.backoff import Backoff
from crdtmem.crdt.datatypes.bounded import parse_replica
from crdtmem.crdt.features import FOR_PERSON
from crdtmem.errors import ConditionFailed, Unreachable
from crdtmem.learning.backlog import Backlog, Lane, QueuedTurn, lane_of, user_of
from crdtmem.learning.extractor import MOST_TURNS
from crdtmem.learning.pacing import Pacing
from crdtmem.learning.turn_facts import AUTHOR
from crdtmem.replica.tasks import TASK_PREFIX, person_hash

_LEASE_MS: Final = 30_000
_FIRST_LOOK_S, _SLOWEST_LOOK_S = 0.02, 1.0
_COUNT_S: Final = 0.05
_NEAR_MS, _FAR_MS = 250, 3_000
"""The wait for a listed task of this node and of another node; a rival may have taken the task."""

_SILENT_S: Final = 10.0
"""The tasks of a home that has not answered are passed over for so long."""

_RIVAL_LOOKS: Final = 5
_SHARE_S: Final = 1.0
_MOST_PER_CLAIM: Final = 2 * MOST_TURNS
"""A claim serves for further calls within this time and number of turns."""


class Postponed(NamedTuple):
    """The outcome of a turn that stays in the queue; an ``error`` is noted in the task."""

    error: str = ""


Outcome = dict[str, Any] | Postponed
Outcomes = dict[str, Outcome]
"""The outcomes by the ids of their tasks."""


class TurnWorker(TaskWorker):
    """Calls ``learn`` for the tasks of a queue, and tells ``held_back`` how many lack calls.

    ``learn`` gets a user's oldest tasks, at most ``width()``, and attempts the first in any case.
    """

    def __init__(
        self,
        tasks: Tasks[Any],
        learn: Callable[[Sequence[Task]], Awaitable[Outcomes]],
        width: Callable[[], int],
        pacing: Pacing,
        concurrency: int,
        held_back: Callable[[int], None],
        grace_ms: int,
    ) -> None:
        super().__init__(tasks, self._learn_oldest, (), concurrency, _LEASE_MS, AUTHOR, grace_ms)
        self._queue = tasks
        self._learn = learn
        self._width = width
        self._pacing = pacing
        self._held_back = held_back
        self._backlog = Backlog(tasks)
        self._choosing = asyncio.Lock()
        self._has_finished = asyncio.Event()
        self._claiming: set[str] = set()
        self._silent_until_s: dict[str, float] = {}

    async def _claim(self) -> Any:
        async with self._choosing:
            wanted = await self._choose()
            if wanted is None:
                return await super()._claim()
        self._claiming.add(user := user_of(wanted))
        try:
            return await self._claim_like(wanted)
        finally:
            self._claiming.discard(user)

    async def _choose(self) -> Task | None:
        """Wait for a turn that may be learned; return ``None`` as soon as no task waits at all."""
        backlog, pacing = self._backlog, self._pacing
        looks = Backoff(_FIRST_LOOK_S, _SLOWEST_LOOK_S)
        while True:
            self._has_finished.clear()
            busy, counts = set(self._claiming), await self._queue.counts()
            if not (counts.waiting or backlog.size) and counts.claimed <= 1:
                self._held_back(0)
                return None  # The learner keeps up, so the lists would show nothing to choose from.
            claimed = await self._live_claims()
            busy.update(map(user_of, claimed))
            silent = self._silent_homes()
            idle = [lane for lane in backlog.by_lane if lane.user not in busy]
            held = sum(len(backlog.by_lane[lane]) for lane in idle if pacing.lacks_calls(lane))
            # Other learners may have finished some of these tasks.
            self._held_back(min(held, counts.waiting))
            for lane in filter(pacing.allows, sorted(idle, key=pacing.rank)):
                if task := await backlog.oldest(lane, avoided=silent):
                    return task
            # A claim for any task would at once get back each task that is about to be postponed.
            if backlog.size <= sum(map(pacing.allows, {*map(lane_of, claimed)})):
                return None
            await self._pause(looks.take_s(), counts)

    def _silent_homes(self) -> set[str]:
        now_s = asyncio.get_running_loop().time()
        return {home for home, end_s in self._silent_until_s.items() if end_s > now_s}

    async def _pause(self, pause_s: float, counts: TaskCounts) -> None:
        """Wait for a time, or until a turn has ended or the queue has changed.

        Counting is cheap, and keeps a new turn from waiting behind another user's backlog.
        """
        steps = math.ceil(pause_s / _COUNT_S) if counts.claimed else 1
        for _ in range(steps):
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s / steps):
                    await self._has_finished.wait()
            if self._has_finished.is_set():
                return
            if replace(await self._queue.counts(), oldest_ms=counts.oldest_ms) != counts:
                return

    async def _live_claims(self) -> list[Task]:
        """Return the claims whose lease runs; a home that is away cannot end its leases."""
        claimed, own = await self._backlog.refresh(), await self._queue._replica_id()
        now_us = self._queue._backend.now_us()
        return [one for one in claimed if one.until_us > now_us or parse_replica(one.home) == own]

    async def _claim_like(self, wanted: Task) -> Task | None:
        """Claim a task of the same user; where that is impossible, the next task of the queue."""
        queue, home, clock = self._queue, wanted.home, asyncio.get_running_loop().time
        is_near = parse_replica(home) == await queue._replica_id()
        if home in self._silent_until_s:
            self._silent_until_s[home] = clock() + _SILENT_S  # One slot tries it, not all slots.
        user, task = QueuedTurn.of(wanted.value).scopes.get("user"), None
        for whose in ({FOR_PERSON: person_hash(user)}, {}) if user else ({},):
            with suppress(ConditionFailed):  # Members before 0.5.0 know no claims for a person.
                wait_ms = _NEAR_MS if is_near else _FAR_MS
                task = await queue._claim(
                    wait_ms, kinds=(), for_ms=_LEASE_MS, worker=AUTHOR, **whose
                )
            if (task and task.home == home) or await queue.get(wanted.id) != wanted:
                self._silent_until_s.pop(home, None)
                return task
            if task:
                break
        if not (is_near or (task and user_of(task) == user_of(wanted))):
            self._silent_until_s[home] = clock() + _SILENT_S
        return task

    async def _learn_oldest(self, claim: Task) -> Outcomes:
        user, clock = user_of(claim), asyncio.get_running_loop().time
        outcomes: Outcomes = {}
        if not (self._pacing.allows(Lane(user)) and await self._is_only_claim(claim)):
            await asyncio.sleep(_FIRST_LOOK_S)
            return outcomes
        ends_s, silent = clock() + _SHARE_S, self._silent_homes()
        while tasks := await self._backlog.beside(claim, self._width(), outcomes, silent):
            outcomes |= await self._learn(tasks)
            has_failed = isinstance(first := outcomes[tasks[0].id], Postponed) or "error" in first
            if has_failed or clock() >= ends_s or len(outcomes) >= _MOST_PER_CLAIM:
                break
        return outcomes

    async def _is_only_claim(self, claim: Task) -> bool:
        """Return whether the user has no other claim. Of two claims, the later task's gives way."""
        looks, user = Backoff(_FIRST_LOOK_S, _SLOWEST_LOOK_S), user_of(claim)
        for _ in range(_RIVAL_LOOKS):
            claimed = await self._live_claims()
            rivals = [one.id for one in claimed if one.id != claim.id and user_of(one) == user]
            if not rivals or min(rivals) < claim.id:
                return not rivals
            await looks.wait()
        return False

    async def _finish(self, task: Any, result: Outcomes, _and_claim: bool) -> None:
        """Report all outcomes at once. The claim comes last, since it is the user's lock."""
        done = {name: one for name, one in result.items() if not isinstance(one, Postponed)}
        reports = [self._end_other(task, *one) for one in done.items() if one[0] != task.id]
        if task.id in done:
            reports.append(self._queue.done(task, done[task.id]))
        else:
            errors = [one.error for one in result.values() if isinstance(one, Postponed)]
            reports.append(self._release(task, "".join(errors)))
        for error in await asyncio.gather(*reports, return_exceptions=True):
            if error is not None:
                raise error
        for name in done:
            self._backlog.discard(user_of(task), name)
        self._has_finished.set()

    async def _release(self, claim: Task, error: str) -> None:
        with suppress(ConditionFailed):  # The holder of the user's earlier claim has learned it.
            await self._queue.release(claim, error or None)

    async def _end_other(self, claim: Task, name: str, outcome: dict[str, Any]) -> None:
        """Finish a task of a claim's user, whichever worker has it."""
        home = self._backlog.home_of(user_of(claim), name) or claim.home
        request = await self._queue._request(
            "done", task=TASK_PREFIX + name, number=None, home=home, result=outcome
        )
        try:
            with suppress(ConditionFailed):  # Another learner or an erasure has ended that task.
                await request.send(_FAR_MS)
        except Unreachable:
            if home != claim.home:
                self._silent_until_s[home] = asyncio.get_running_loop().time() + _SILENT_S
            raise
