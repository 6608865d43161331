"""Runs the virtual loop for blocking callers, and ends the calls that are stuck.

The loop has no thread of its own, and no time passes between two calls. The caller's thread runs
the loop until its call has ended. Further threads that call meanwhile wait, and one of them takes
the loop over if its call is still open then.

Regions always have timers, so a deadlock does not show as an idle loop. Each call therefore has a
limit in virtual time.
"""

from __future__ import annotations

import asyncio
import math
import queue
import sys
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextvars import Context, copy_context
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import Any, Final, cast

from crdtmem.common.event_loops import (
    on_system_thread,
    refuse_on_own_loop,
    retrieve_error,
    running_loop,
)
from crdtmem.errors import Closed
from crdtmem.synchronous.loops import carry_out
from crdtmem.testing.failures import Stuck
from crdtmem.testing.loop import NumberedTask, VirtualLoop
from crdtmem.testing.origins import Origin, origin_of_caller
from crdtmem.testing.process import CURRENT, IS_OFF_LOOP, context_of, outside_process
from crdtmem.testing.threads.jobs import Job, current_job

__tracebackhide__ = True  # pytest shows only the frames of the application.


TIMEOUT_MS: Final = 600_000
_SILENT_S: Final = 60
"""The real time that loose jobs may take without a call of the loop."""

_CHECK_MS: Final = 1_000
_CLEAN_UP_S: Final = 60
_LISTED_WAITS: Final = 10
_LIBRARIES: Final = (
    f"{Path(__file__).parents[1]}/", f"{Path(asyncio.__file__).parent}/",
    f"{Path(threading.__file__).parent}/concurrent/", threading.__file__, queue.__file__,
)  # fmt: skip


class _Finished:
    """The result of a wait that has blocked its caller; awaiting it does nothing."""

    def __await__(self) -> Generator[Any]:
        yield from ()


class _Call:
    """One call on the loop, with its time limit. ``ended`` is called on the loop, once."""

    def __init__(
        self, driver: Driver, call: Callable[[], Any], timeout_ms: int, ended: Callable[[], None]
    ) -> None:
        self._driver, self._loop, self._ended = driver, driver.loop, ended
        self._timeout_ms, self._waited_ms = timeout_ms, 0
        self._seen_advances = self._loop.begun_advances
        self._stuck: Stuck | None = None
        self._timer = self._loop.call_later(min(timeout_ms, _CHECK_MS) / 1_000, self._check)
        self.task = cast("NumberedTask", self._loop.create_task(carry_out(call)))
        self.task.add_done_callback(self._end)

    def _check(self) -> None:
        # The first second of an advance counts, so that endless polling by ``advance`` is stuck.
        if not self._loop.advances or self._loop.begun_advances != self._seen_advances:
            self._waited_ms += _CHECK_MS
        self._seen_advances = self._loop.begun_advances
        if self._loop.silent_s >= _SILENT_S:
            self._loop.silent_s = 0
            self._give_up(f"a thread has been blocked for {_SILENT_S} s of real time.")
        elif self._waited_ms >= self._timeout_ms:
            self._give_up(
                f"the call has not ended within {self._timeout_ms / 1_000:g} s of virtual time. If "
                "this is not a deadlock, let time pass with advance(), or raise the timeout_ms of "
                "Regions.run."
            )
        else:
            self._timer = self._loop.call_later(_CHECK_MS / 1_000, self._check)

    def _give_up(self, reason: str) -> None:
        self._stuck = Stuck("\n".join([reason, self._driver.situation(), *_waits(self._loop)]))
        self.task.cancel()
        # The task may ignore its cancellation.
        self._timer = self._loop.call_later(1, self._end)

    def _end(self, _task: object = None) -> None:
        self._timer.cancel()
        self.task.remove_done_callback(self._end)
        self._ended()

    def result(self) -> Any:
        if self._stuck is not None:
            raise self._stuck
        return self.task.result()


class Driver:
    """Makes calls on a virtual loop. ``situation`` describes the faults, for messages."""

    def __init__(self, loop: VirtualLoop, situation: Callable[[], str]) -> None:
        self.loop, self.situation = loop, situation
        self._changed = threading.Condition()
        self._driving_thread: int | None = None

    def run(self, call: Callable[[], Any], timeout_ms: int = TIMEOUT_MS) -> Any:
        """Make a call on the loop, await its result, and return the outcome. Raises ``Stuck``."""
        refuse_on_own_loop("await a client of connect(regions.url(name)), or regions[name],")
        self.check_open()
        context, origin, job = copy_context(), origin_of_caller(), current_job()
        context.run(IS_OFF_LOOP.set, True)
        if self.loop.is_current:
            task = cast("NumberedTask", self.loop.create_task(carry_out(call), context=context))
            task.origin = origin
            task.add_done_callback(retrieve_error, context=self.loop.own_context)
            self.loop.block(task.done)
            return task.result()
        if job is not None and job.scheduler is self.loop.jobs:
            if CURRENT not in context:  # A new context does not leave the process.
                context.run(CURRENT.set, job.process)
            return self._run_for_job(job, call, context, origin)
        thread, has_ended, begun = threading.get_ident(), threading.Event(), list[_Call]()

        def begin() -> None:
            begun.append(context.run(_Call, self, call, timeout_ms, end))
            begun[0].task.origin = origin

        def end() -> None:
            with self._changed:
                has_ended.set()
                self._changed.notify_all()
            if self._driving_thread == thread:
                self.loop.stop()

        self.loop.call_soon_threadsafe(begin, context=Context())
        with outside_process():
            self._drive_until(has_ended)
        return begun[0].result()

    def _run_for_job(
        self, job: Job, call: Callable[[], Any], context: Context, origin: Origin | None
    ) -> Any:
        """Park a job during its call. It never runs the loop, and only the test has time limits."""
        ended = list[asyncio.Task[Any]]()

        def begin() -> None:
            task = cast("NumberedTask", self.loop.create_task(carry_out(call)))
            task.origin = origin
            task.add_done_callback(end, context=context_of(job.process, is_off_loop=True))

        def end(task: asyncio.Task[Any]) -> None:
            ended.append(task)
            job.resume_now()

        if job.is_unwound:
            job.park()
        self.loop.call_soon_threadsafe(begin, context=context)
        job.wait(lambda: bool(ended), [], math.inf)
        return ended[0].result()

    def wait(self, wait: Callable[[], Awaitable[None]], takes_ms: float = 0) -> Awaitable[None]:
        """Return a wait for a coroutine on the loop to await; elsewhere, block until it ends."""
        if self.loop.is_current:
            return wait()
        self.run(wait, TIMEOUT_MS + math.ceil(takes_ms))
        return _Finished()

    def at_once[T](self, call: Callable[[], T]) -> T:
        """Make a call that takes no time on the loop, outside the caller's process."""
        if self.loop.is_current:
            return context_of(None).run(call)
        return cast("T", context_of(None).run(self.run, call))

    async def ask(self, call: Callable[[], Any]) -> Any:
        """Like ``run``, for a coroutine on any event loop."""
        if self.loop.is_current:
            return await carry_out(call)
        return await asyncio.to_thread(self.run, call)

    def check_open(self) -> None:
        """Raise ``Closed`` after the regions were closed."""
        if self.loop.is_closed():
            raise Closed("these regions are closed", hint="use them within their with block")

    def _drive_until(self, has_ended: threading.Event) -> None:
        with self._changed:
            self._changed.wait_for(lambda: has_ended.is_set() or self._driving_thread is None)
            if has_ended.is_set():
                return
            self._driving_thread = threading.get_ident()
        try:
            while not has_ended.is_set():
                self._run_loop()
        finally:
            with self._changed:
                self._driving_thread = None
                self._changed.notify_all()

    def _run_loop(self) -> None:
        """Run the loop until it stops; on another thread if this one has a loop, as in Jupyter."""
        if running_loop() is None:
            # The heap's events belong to no process, whichever thread runs them.
            Context().run(self.loop.run_forever)
            return
        stopped = on_system_thread("crdtmem-regions", self.loop.run_forever)
        try:
            stopped.result()
        finally:
            if not stopped.done():  # The caller was interrupted.
                self.loop.call_soon_threadsafe(self.loop.stop)
                stopped.result()

    async def cancel_tasks(self) -> None:
        """Cancel all other tasks, and give them some time to end, without a wait for loose jobs."""
        others = [task for task in _live_tasks(self.loop) if task is not asyncio.current_task()]
        for task in others:
            task.cancel()
        if others:
            with self.loop.advancing():
                await asyncio.wait(others, timeout=_CLEAN_UP_S)


def _live_tasks(loop: VirtualLoop) -> list[asyncio.Task[Any]]:
    """Return the tasks of the test and of the living processes, oldest first."""
    tasks = sorted(asyncio.all_tasks(loop), key=hash)
    return [one for one in tasks if not getattr(getattr(one, "process", None), "is_dead", False)]


def _waits(loop: VirtualLoop) -> list[str]:
    """Describe the innermost line of the application in each task and job."""
    stacks = [("task", [*_frames(task.get_coro())][::-1]) for task in _live_tasks(loop)]
    threads = {job.thread.ident for job in loop.jobs.running.values() if not job.is_dead}
    for thread, innermost in sys._current_frames().items():
        if thread in threads:
            stacks.append(("thread", [frame for frame, _ in walk_stack(innermost)]))
    lines: Counter[str] = Counter()
    for kind, frames in stacks:
        for frame in frames:
            if not (path := frame.f_code.co_filename).startswith(_LIBRARIES):
                lines[f"  a {kind} waits in {frame.f_code.co_name}, {path}:{frame.f_lineno}"] += 1
                break
    listed = [line if times == 1 else f"{line} ({times} times)" for line, times in lines.items()]
    return listed[:_LISTED_WAITS]


def _frames(coroutine: Any) -> Iterator[FrameType]:
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await
