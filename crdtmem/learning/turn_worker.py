"""Claims the tasks of turns: users take turns, and each user's turns keep their order.

A claim cannot name a task, only its person. So a claim serves as the lock of a user among all
learners: the holder of the user's only claim learns that user's oldest turns at the same home,
usually from the claimed turn on. A turn that has to wait stays in the queue, and holds no slot.
New turns go before the old turns that ``relearn`` has queued.

One idle slot asks the queue for work. While that finds no backlog, the other idle slots take the
turns that this process stores: see ``own_turns``.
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
from crdtmem.api.working import CLEAN_UP_S, GIVE_BACK_S, Attempt, StopFlag
from crdtmem.common.backoff import Backoff
from crdtmem.crdt.datatypes.bounded import parse_replica
from crdtmem.crdt.table_index import TASK_PREFIX
from crdtmem.errors import ConditionFailed, CrdtmemError, Unreachable
from crdtmem.learning.backlog import Backlog, Lane, QueuedTurn, claimed_tasks, lane_of, user_of
from crdtmem.learning.extractor import MOST_TURNS
from crdtmem.learning.own_turns import LEASE_MS, FreeSlot
from crdtmem.learning.pacing import Pacing
from crdtmem.learning.turn_facts import AUTHOR
from crdtmem.replica.tasks import FOR_PERSON, person_hash

_FIRST_LOOK_S, _SLOWEST_LOOK_S = 0.02, 1.0
_COUNT_S: Final = 0.05
_NEAR_MS, _FAR_MS = 250, 3_000
"""The wait for a listed task of this node and of another node; a rival may have taken the task."""

_SILENT_S: Final = 10.0
"""The tasks of a home that has not answered are passed over for so long."""

_UNSAFE_S: Final = 600.0
"""No turn is stored as claimed for so long after such a claim has proved unsafe."""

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
    With a ``FreeSlot`` it gets that slot's task alone, and may delete it. ``holder`` is the author
    of the API key, if there is one.
    """

    def __init__(
        self,
        tasks: Tasks[Any],
        learn: Callable[[Sequence[Task], FreeSlot | None], Awaitable[Outcomes]],
        width: Callable[[], int],
        pacing: Pacing,
        concurrency: int,
        held_back: Callable[[int], None],
        grace_ms: int,
        holder: str,
    ) -> None:
        super().__init__(tasks, self._learn_oldest, (), concurrency, LEASE_MS, AUTHOR, grace_ms)
        self._queue = tasks
        self._learn = learn
        self._width = width
        self._pacing = pacing
        self._held_back = held_back
        self._backlog = Backlog(tasks)
        self._holder = holder or AUTHOR
        self._is_choosing = self._is_keeping_up = False
        self._free: list[FreeSlot] = []
        self._unsafe_until_s = float("-inf")
        self._working: list[str] = []
        """The user of each task that a slot works on."""
        self.own: dict[str, FreeSlot] = {}
        """The slots that work on a turn of this process, by the id of its task."""
        self._has_finished = asyncio.Event()
        self._claiming: set[str] = set()
        self._silent_until_s: dict[str, float] = {}

    def keep_slot(self, user: str) -> FreeSlot | None:
        """Keep a slot free for a user's next turn, if that could be learned at once.

        The caller has to pass the slot to ``start_slot``, whether or not it has stored the turn.
        """
        is_safe = asyncio.get_running_loop().time() >= self._unsafe_until_s
        if not (is_safe and self._is_keeping_up and self._free):
            return None
        if user in self._claiming or user in self._working or not self._pacing.allows(Lane(user)):
            return None
        slot = self._free.pop()
        slot.user = user
        self._claiming.add(user)
        return slot

    def works_for(self, user: str) -> bool:
        """Return whether a slot works on a turn of a user."""
        return user in self._working

    def start_slot(self, slot: FreeSlot) -> None:
        """Let a kept slot go on, with its turn if that was stored."""
        if slot.task is not None and not slot.ended.is_set():
            self.own[slot.task.id] = slot
        slot.called.set()

    async def _wait_as_free(self) -> Task | None:
        """Return the task of a turn of this process, or ``None`` to look for other work."""
        self._free.append(slot := FreeSlot(self._queue, self._holder))
        task = None
        try:
            await slot.called.wait()
            # A commit may have taken place although its caller got an error.
            if slot.task and (slot.is_stored or slot.holds(await self._queue.get(slot.task.id))):
                task = slot.task
        except asyncio.CancelledError:
            if slot.user is not None:
                await self._give_back_unseen(slot)
            raise
        finally:
            if slot in self._free:
                self._free.remove(slot)
            if slot.user is not None:
                self._claiming.discard(slot.user)
            if task is None:
                self._end_own(slot)
        return task

    async def _give_back_unseen(self, slot: FreeSlot) -> None:
        """Release the task of a kept slot whose worker ends before it has begun the turn."""
        try:
            async with asyncio.timeout(CLEAN_UP_S):
                await slot.called.wait()
            if slot.task is not None:
                async with asyncio.timeout(GIVE_BACK_S):
                    await self._release(slot.task, "")
        except (CrdtmemError, TimeoutError) as error:
            self._log.warning("a turn waits for the end of its task's lease: %r", error)

    def _end_own(self, slot: FreeSlot) -> None:
        if slot.task is not None:
            self.own.pop(slot.task.id, None)
            if slot.is_learned:
                slot.on_learned(slot.task.id)
        if slot.is_unsafe:
            self._unsafe_until_s = asyncio.get_running_loop().time() + _UNSAFE_S
        slot.ended.set()

    async def _work_on(self, task: Any, stop: StopFlag) -> Any:
        slot = self._slot_of(task)
        self._working.append(user := user_of(task))
        try:
            return await super()._work_on(task, stop)
        finally:
            self._working.remove(user)
            if slot is not None:
                self._end_own(slot)

    def _slot_of(self, claim: Task) -> FreeSlot | None:
        """Return the slot for which a claim was written together with its turn."""
        slot = self.own.get(claim.id)
        return slot if slot is not None and slot.holds(claim) else None

    async def _keep_lease(self, task: Any) -> str:
        reason = await super()._keep_lease(task)
        if (slot := self._slot_of(task)) is not None and slot.is_ending:
            await slot.ended.wait()  # The slot's own commit may have deleted the task.
        return reason

    async def _give_back(self, attempt: Attempt[Any]) -> None:
        if (slot := self._slot_of(attempt.item)) is not None and slot.is_ending:
            await asyncio.wait([attempt.running], timeout=CLEAN_UP_S)
        await super()._give_back(attempt)

    async def _claim(self) -> Any:
        while self._is_choosing:
            if task := await self._wait_as_free():
                return task
        self._is_choosing = True
        try:
            if (wanted := await self._choose()) is None:
                self._is_keeping_up = True
                return await super()._claim()
        finally:
            self._is_choosing = self._is_keeping_up = False
            if self._free:
                self._free.pop(0).called.set()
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
            with suppress(ConditionFailed):  # The claim has ended before its answer came.
                wait_ms = _NEAR_MS if is_near else _FAR_MS
                task = await queue._claim(
                    wait_ms, kinds=(), for_ms=LEASE_MS, worker=AUTHOR, **whose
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
        if (slot := self._slot_of(claim)) is not None:
            # The briefing reads the queue, and mostly finds nothing else there.
            learned = await self._learn([claim], slot)
            if slot.is_alone is not False:
                return learned
            # This list bypasses the backlog, which would later read each task of other learners.
            if not any(map(slot.holds, await claimed_tasks(self._queue))):
                slot.is_unsafe = True
                return outcomes
        if not (self._pacing.allows(Lane(user)) and await self._is_only_claim(claim)):
            await asyncio.sleep(_FIRST_LOOK_S)
            return outcomes
        ends_s, silent = clock() + _SHARE_S, self._silent_homes()
        while tasks := await self._backlog.beside(claim, self._width(), outcomes, silent):
            if slot is not None and not outcomes and tasks == [claim]:
                return await self._learn(tasks, slot)
            outcomes |= await self._learn(tasks, None)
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
        if task.id not in done:
            self._backlog.add(task)  # Otherwise a claim for any task would get it back at once.
            errors = [one.error for one in result.values() if isinstance(one, Postponed)]
            reports.append(self._release(task, "".join(errors)))
        elif not ((slot := self._slot_of(task)) and slot.is_learned):
            reports.append(self._queue.done(task, done[task.id]))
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
