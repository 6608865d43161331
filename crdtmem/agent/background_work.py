"""Runs the learner and the arbiter of an ``AgentMemory`` on the loop of its memory, and stops them.

A Streamlit script makes a new agent in each run, and closes none. So the work *retires* when its
``AgentMemory`` is dropped: it learns the turns that were stored through it, and ends. An extractor
may refer to its agent, which is then never dropped. So work also retires once ``_MOST_ALIKE``
others for the same memory, space and team were used after it. Its next call starts it again.

Retired work hands its turns over to the next such work that is used. Each learner reads every new
fact, so the learners of fast reruns would otherwise pile up and slow each other down.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from crdtmem.agent.team_state import TeamState
from crdtmem.api.jobs.job import start_task
from crdtmem.api.session import Session
from crdtmem.common.event_loops import running_loop
from crdtmem.common.ownership import in_children
from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.facts.turns import LEARNING
from crdtmem.errors import (
    ConditionFailed,
    CrdtmemError,
    Forbidden,
    LocalError,
)
from crdtmem.learning.backlog import is_open, lane_of, open_tasks
from crdtmem.learning.counts import Learned
from crdtmem.learning.extractor import Extractor
from crdtmem.learning.failed_turns import failed_turns, has_failed
from crdtmem.learning.learner import Learner
from crdtmem.learning.own_turns import FreeSlot
from crdtmem.learning.presence import renew_signs
from crdtmem.learning.turns import StoredTurn
from crdtmem.synchronous.reach import AdapterMemory, sync_method
from crdtmem.teams.arbiter import arbitrate

_log = logging.getLogger("crdtmem.agent")

_AWAITED_TASKS: Final = 1_000
_STOP_S: Final = 5.0
_FINISH_S: Final = 10
"""How long ``close``, or the end of a program, waits for the turns that were stored here."""

_LOOK_MS: Final = 50
"""How often that wait checks whether the learner can still learn a turn."""

_MOST_ALIKE: Final = 4
_RETIRING_MS: Final = 60_000

StoreTurns = Callable[[FreeSlot | None], Awaitable[Sequence[StoredTurn]]]


class BackgroundWork:
    """The tasks of an ``AgentMemory``, without a reference to it."""

    def __init__(
        self,
        memory: AdapterMemory,
        space: SpaceName,
        groups: Sequence[SpaceName],
        extractor: Extractor | None,
        calls_per_hour: int,
        team: TeamState | None,
        *,
        is_on_program_loop: bool,
    ) -> None:
        self._memory = memory
        self._is_on_program_loop = is_on_program_loop
        """Whether the program runs the memory's loop; any other loop runs when it is called."""
        self._space = space
        self._groups = groups
        self._extractor = extractor
        self._calls_per_hour = calls_per_hour
        self._team = team
        self._kind = (space, extractor is None, team and team.team.space)
        self._is_closed = self._is_stopped = False
        self._may_claim = True
        self.counts = Learned()
        self.tasks: deque[SpaceKey] = deque(maxlen=_AWAITED_TASKS)
        """The tasks of the turns that were stored here or handed over, until they are awaited."""
        self.old_tasks: deque[SpaceKey] = deque(maxlen=_AWAITED_TASKS)
        """The tasks that ``relearn`` has queued here; a program that ends leaves them waiting."""
        self.unqueued: deque[SpaceKey] = deque(maxlen=_AWAITED_TASKS)
        """The turns that were stored here while their space had no learner."""
        self.after_fork()
        in_children(self)

    def after_fork(self) -> None:
        """Forget the tasks of the parent, which do not run in a forked child."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._opened: object = None
        self._learner: Learner | None = None
        self._learning: asyncio.Task[None] | None = None
        self._retiring: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._ending: set[asyncio.Task[None]] = set()
        self._stop = asyncio.Event()
        self._has_stopped = threading.Event()
        self.tasks.clear()
        self.old_tasks.clear()
        self.unqueued.clear()
        self._has_dropped_tasks = False
        _LEARNING.discard(self)

    def start(self, memory: Any) -> None:
        """Start the learner and the arbiter on the loop of the memory, unless they run."""
        if self._is_closed or (self._extractor is None and self._team is None):
            return
        if self._retiring is not None:
            self._retiring.cancel()
            self._retiring = None
        if memory is not self._opened:
            # After a failover to a standby client, the former learner has no node.
            self._loop, self._opened, self._learner = asyncio.get_running_loop(), memory, None
        if self._extractor is not None:
            self._start_learner(memory, self._extractor)
        if self._team is not None:
            given = self._team.team, self._extractor, self._calls_per_hour
            self._team.start_arbiter(memory, lambda: arbitrate(self._memory.writer(memory), *given))
        self._alike = _ALIKE.setdefault((id(memory), self._kind), WeakKeyDictionary())
        self._alike.pop(self, None)
        self._alike[self] = None
        running = [one for one in self._alike if not one._is_closed]
        for age, former in enumerate(reversed(running)):
            if age >= _MOST_ALIKE or former._retiring is not None:
                del self._alike[former]
                former._hand_over(self)

    def learn_in(self, spaces: Sequence[SpaceName]) -> None:
        """Let the learner go on in other spaces, after the turns that it is learning."""
        if spaces != self._groups:
            self._groups = spaces
            if self._learner is not None and not (self._is_closed or self._stop.is_set()):
                self._stop.set()
                self.start(self._opened)

    async def store(
        self, session: Session, space: SpaceName, user: str, write: StoreTurns
    ) -> Sequence[StoredTurn]:
        """Call a function that stores one turn of a user, with the learner's free slot if any."""
        if self._learner is None or not self._may_claim or self._stop.is_set():
            return await write(None)
        with self._learner.free_slot(session, space, user) as slot:
            if slot is None:
                return await write(None)
            slot.on_learned = partial(self._drop_learned, space)
            try:
                stored = await write(slot)
            except Forbidden as error:
                _log.debug("a turn is stored again, with a task that waits: %s", error)
            else:
                slot.is_stored = bool(stored)
                return stored
        stored = await write(None)
        self._may_claim = False  # The node knows this client by another author than the client.
        return stored

    def note_turn(self, turn_id: str) -> None:
        """Tell the learner of a turn that is about to be stored."""
        if self._learner is not None:
            self._learner.own_writes.note_turn(turn_id)

    def _hand_over(self, successor: BackgroundWork) -> None:
        """End after the turns that are being learned; the successor waits for the other turns."""
        if self._retiring is not None:
            self._retiring.cancel()
        self._stop_arbiter()
        # A full queue drops its first tasks, which must not be the successor's own.
        tasks = dict.fromkeys([*self.tasks, *successor.tasks])
        self.tasks.clear()
        successor.tasks.clear()
        successor.tasks.extend(tasks)
        self._stop.set()

    def _stop_arbiter(self) -> None:
        if self._team is not None:
            self._team.stop_arbiter()

    def _start_learner(self, memory: Any, extractor: Extractor) -> None:
        if self._learning is not None and not self._learning.done():
            is_ending = self._learning.cancelling() or self._stop.is_set()
            if self._learner is not None and not is_ending:
                return
            self._learning.remove_done_callback(self._note_end)
            if self._learner is not None and self._stop.is_set():
                # Five agents in rotation would otherwise cancel each call of a slow model.
                self._ending.add(self._learning)
                self._learning.add_done_callback(self._ending.discard)
            elif not self._learning.cancelling():
                self._learning.cancel()
        if self._learner is None:  # A learner that had retired keeps its counts and its budget.
            session, calls = self._memory.writer(memory), self._calls_per_hour
            self._learner = Learner(
                session, self._space, extractor, calls_per_hour=calls, grace_ms=_RETIRING_MS
            )
            self.counts = self._learner.counts
        self._stop = asyncio.Event()
        self._has_stopped.clear()
        self._learning = start_task(self._learner.keep_running(self._stop, self._groups))
        self._learning.add_done_callback(self._note_end)
        _LEARNING.add(self)
        _finish_at_exit()

    def retire(self) -> None:
        """Let the work end after its own turns. The garbage collector calls this anywhere."""
        if self._loop is not None and not self._is_closed:
            with suppress(RuntimeError):  # The loop is closed, and the tasks have gone with it.
                self._loop.call_soon_threadsafe(self._begin_retiring)

    def _begin_retiring(self) -> None:
        self._retiring = self._retiring or asyncio.create_task(self._end_after_own_turns())

    async def _end_after_own_turns(self) -> None:
        self._stop_arbiter()
        if self._learning is not None and not self._learning.done():
            try:
                await self.wait(_RETIRING_MS, self._opened)
            except CrdtmemError as error:
                _log.info("some turns are left to the next learner: %s", error)
            self._learning.cancel()

    async def wait(self, timeout_ms: int, memory: Any, spaces: Sequence[SpaceName] = ()) -> bool:
        """Wait for the turns of ``tasks`` and of ``spaces``; return whether all are learned.

        The first wait that sees all tasks end reports their failures, and later waits do not.
        """
        clock, own = asyncio.get_running_loop(), (self.tasks, self.old_tasks)
        ends_s = clock.time() + timeout_ms / 1_000
        names, failed = [*self.tasks, *(self.old_tasks if spaces else ())], []
        self._has_dropped_tasks |= any(len(one) == one.maxlen for one in own)
        slots = {} if self._learner is None else self._learner.own_slots()
        if self._learner is not None:  # So the turns that other programs store next get tasks.
            await renew_signs(self._memory.writer(memory), spaces)
        for space in spaces:
            tasks = memory.space(*space, LEARNING).tasks
            names += [(space, task.id) async for task in open_tasks(tasks)]
        for space, name in dict.fromkeys(names):
            if (slot := slots.get((space, name))) is not None:
                with suppress(TimeoutError):  # The task below then tells how far the turn has come.
                    async with asyncio.timeout_at(ends_s):
                        await slot.ended.wait()
                if slot.is_learned:
                    continue
            tasks = memory.space(*space, LEARNING).tasks
            left_ms = max(1, int((ends_s - clock.time()) * 1_000))
            # A task is missing if its slot or an erasure deleted it, or a week after it was done.
            with suppress(ConditionFailed):
                task = await tasks.wait(name, timeout_ms=left_ms)
                if is_open(task):
                    return False
                if await has_failed(memory, space, task):
                    failed.append((space, task))
                    continue
            self._drop(space, name)
        # A later task of this wait may have learned a failed turn.
        is_lacking = any([await has_failed(memory, *one) for one in failed])
        if self._has_dropped_tasks and await failed_turns(memory, spaces, 1):
            is_lacking = True  # That turn may be one whose task a full queue has dropped.
        self._has_dropped_tasks = False
        for space, task in failed:
            self._drop(space, task.id)
        if is_lacking:
            _log.warning("a turn could not be learned: see failed_turns(), and call relearn()")
        return not is_lacking

    def _drop_learned(self, space: SpaceName, name: str) -> None:
        self._has_dropped_tasks |= len(self.tasks) == self.tasks.maxlen
        self._drop(space, name)

    def _drop(self, space: SpaceName, name: str) -> None:
        for tasks in (self.tasks, self.old_tasks):
            if (space, name) in tasks:
                tasks.remove((space, name))

    def _note_end(self, _: asyncio.Task[None]) -> None:
        _LEARNING.discard(self)
        self._has_stopped.set()

    def close(self) -> None:
        """Give the learner some seconds for the turns that were stored here, and stop it.

        On the learner's own loop, which nothing may block, both happen after this call returns.
        """
        loop = self._loop_with_own_turns()
        if loop is None or (self._is_on_program_loop and not loop.is_running()):
            self.stop()
        elif loop is running_loop():
            self._is_closed = True
            self._closing = self._closing or start_task(self.aclose())
        else:
            try:
                self._finish()
            except LocalError as error:
                _log.warning("some turns are left to the next learner: %s", error)
            finally:
                self.stop()

    async def aclose(self) -> None:
        """Do the same as ``close``, on any event loop."""
        try:
            if (loop := self._loop_with_own_turns()) is not None and loop.is_running():
                await self._afinish()
        finally:
            await self.astop()

    def _loop_with_own_turns(self) -> asyncio.AbstractEventLoop | None:
        """Return the learner's loop, if the learner runs and may have turns of this work."""
        learning = self._learning
        if self._is_stopped or not self.tasks or learning is None or learning.done():
            return None
        return learning.get_loop()

    async def _afinish(self) -> None:
        self._is_closed = True
        try:
            reason = await self._memory.ask(self._learn_own_turns, timeout_s=_FINISH_S)
        except TimeoutError:
            reason = f"they were not learned within {_FINISH_S} s"
        except CrdtmemError as error:
            reason = str(error)
        if reason:
            _log.warning("some turns are left to the next learner: %s", reason)

    _finish = sync_method(_afinish)

    async def _learn_own_turns(self, memory: Any) -> str:
        """Wait for each turn of ``tasks`` that can be learned now; return why some cannot."""
        reasons = [await self._learn_own_turn(memory, *one) for one in [*self.tasks]]
        return next(filter(None, reasons), "")

    async def _learn_own_turn(self, memory: Any, space: SpaceName, name: str) -> str:
        tasks = memory.space(*space, LEARNING).tasks
        with suppress(ConditionFailed):  # The commit of the facts has deleted the task.
            task = await tasks.get(name)
            while task is not None and is_open(task) and self._learner:
                if reason := self._learner.obstacle(space, lane_of(task)):
                    return reason
                task = await tasks.wait(name, timeout_ms=_LOOK_MS)
        return ""

    def stop(self) -> None:
        """End the learner and the arbiter for good, from any thread."""
        self._is_closed = self._is_stopped = True
        self._stop_arbiter()
        if self._learning is not None and not self._learning.done():
            loop = self._learning.get_loop()
            with suppress(RuntimeError):  # The loop is closed, and the learner has gone with it.
                for learning in (*self._ending, self._learning):
                    loop.call_soon_threadsafe(learning.cancel)
            if loop.is_running() and running_loop() is not loop:
                self._has_stopped.wait(_STOP_S)

    async def astop(self) -> None:
        """Stop the learner. On its own loop this needs no thread, which virtual time forbids."""
        learning = self._learning
        if learning is not None and learning.get_loop() is not asyncio.get_running_loop():
            await asyncio.to_thread(self.stop)
            return
        self.stop()
        if learning is not None:
            await asyncio.wait([learning, *self._ending], timeout=_STOP_S)


_LEARNING: Final[set[BackgroundWork]] = set()
"""The work whose learner runs."""

_ALIKE: Final = WeakValueDictionary[object, WeakKeyDictionary[BackgroundWork, None]]()
"""The work of each open memory and kind, in the order of its last use."""


@cache
def _finish_at_exit() -> None:
    """Let learners finish when the program ends, while its stores and executors still work.

    Those end before the calls of ``atexit``, in calls of which the last one registered comes first.
    """

    def finish() -> None:
        for work in [*_LEARNING]:
            if work._loop is not None and work._loop.is_running():
                work.close()
            else:
                work.stop()  # The end of a program advances no virtual time.

    with suppress(RuntimeError):  # The program is ending already.
        getattr(threading, "_register_atexit", atexit.register)(finish)
