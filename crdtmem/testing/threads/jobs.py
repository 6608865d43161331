"""``Job``: a real thread that takes turns with the virtual loop.

The loop stands still during a job's turn, which lasts until the job ends or *parks*: to sleep, to
wait for another job, or for a call on the loop. So a seed still gives one run. A turn is a callback
of the job's process, so a frozen or killed process gets none.

A job that waits for anything else, such as a socket, becomes *loose*: the loop goes on beside it,
and the order of their steps is up to the operating system until the job parks again.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from _thread import allocate_lock
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from crdtmem.testing.process import CURRENT, Process, context_of, outside_process
from crdtmem.testing.world.event_heap import EventHeap

__tracebackhide__ = True  # pytest shows only the frames of the application.

_BLOCKED_S: Final = 1.0
_IDLE_PROCESSOR_S: Final = 0.005
"""A job is blocked if the process has computed for less than this within ``_BLOCKED_S``."""

_LONGEST_TURN_S: Final = 30.0
"""The real time after which a job becomes loose although the process computes."""

_CANCELLATIONS_PER_TURN: Final = 5
"""A job that is unwound parks again after so many errors, in case it catches them all."""

_JOB: Final = "_crdtmem_job"

START_THREAD: Final = threading.Thread.start
JOIN_THREAD: Final = threading.Thread.join


class _OfThread(threading.local):
    job: Job | None = None


_OF_THREAD: Final = _OfThread()


def current_job() -> Job | None:
    """Return the job of the calling thread."""
    return _OF_THREAD.job


def job_of(thread: threading.Thread) -> Job | None:
    """Return the job that a thread runs."""
    return vars(thread).get(_JOB)


def scheduler_of_caller() -> Scheduler | None:
    """Return the scheduler whose loop or job runs the caller."""
    job = _OF_THREAD.job
    return getattr(asyncio._get_running_loop(), "jobs", None) if job is None else job.scheduler


class Scheduler:
    """The jobs of a loop. ``failed`` gets the error that has ended a job, and its process."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        heap: EventHeap,
        failed: Callable[[BaseException, Process | None], None],
    ) -> None:
        self.loop, self.heap, self.failed = loop, heap, failed
        self.running: dict[threading.Thread, Job] = {}
        """The jobs that have not ended, oldest first."""
        self.loose: dict[Job, None] = {}
        self.is_closing = False

    def start(self, thread: threading.Thread, *, is_awaited: bool = False) -> Job:
        """Start a thread as a job of the caller's process; its first turn follows the caller's."""
        process = CURRENT.get()
        if process is not None and process.is_dead:
            raise asyncio.CancelledError
        job = Job(self, process, thread, is_awaited)
        vars(thread).update(run=partial(job.run, thread.run), _daemonic=True, **{_JOB: job})
        with outside_process():
            START_THREAD(thread)
        self.running[thread] = job
        job.wake()
        return job

    def of(self, process: Process | None) -> list[Job]:
        """Return the jobs of a process."""
        return [job for job in [*self.running.values()] if job.process is process]

    @property
    def awaits_loose_job(self) -> bool:
        """Whether a task waits for a loose job, so that time must pass no faster than real time."""
        return any(job.is_awaited and not job.is_dead for job in self.loose)

    def deadline_us(self, timeout_s: float | None) -> float:
        """Return the heap's time at the end of a time-out."""
        return math.inf if timeout_s is None else self.heap.now_us + timeout_s * 1e6

    def close(self) -> None:
        """Cancel the jobs that are left. Runs on the loop."""
        self.is_closing = True
        for job in [*self.running.values()]:
            if job not in self.loose:
                job.cancel()


class Job:
    """One thread. With ``is_awaited``, it works for a task or for another job."""

    def __init__(
        self,
        scheduler: Scheduler,
        process: Process | None,
        thread: threading.Thread,
        is_awaited: bool,
    ) -> None:
        self.scheduler, self.process, self.thread = scheduler, process, thread
        self.is_awaited = is_awaited
        self.is_due = self.has_ended = False
        self._until_us = math.inf
        self.joiners: list[Job] = []
        self.origin: Any = None
        """The application's call for which a pool's job works."""
        self._context = context_of(process, is_off_loop=True)
        self._timer: asyncio.TimerHandle | None = None
        self._has_turn = self._is_loose = False
        self._cancellations = _CANCELLATIONS_PER_TURN
        # The job waits for the first lock, and the loop for the second.
        self._turn, self._pause, self._gate = allocate_lock(), allocate_lock(), allocate_lock()
        self._turn.acquire()
        self._pause.acquire()

    @property
    def is_dead(self) -> bool:
        """Whether the job's process has ended, or the regions close."""
        return self.scheduler.is_closing or (self.process is not None and self.process.is_dead)

    @property
    def is_unwound(self) -> bool:
        """Whether each wait of the job raises ``CancelledError``."""
        return self.scheduler.is_closing or (self.process is not None and self.process.is_unwinding)

    def wake(self) -> None:
        """Let the job have a turn soon. Any thread may call this."""
        self.is_due = True
        self._on_loop(self._resume)

    def _on_loop(self, call: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # The regions are closed.
            self.scheduler.loop.call_soon_threadsafe(call, context=self._context)

    # ------------------------------------------------------------------ on the job's thread

    def run(self, work: Callable[[], object]) -> None:
        """Wait for the first turn, and work."""
        _OF_THREAD.job = self
        CURRENT.set(self.process)
        self._turn.acquire()
        try:
            if not self.is_dead:
                work()
        except BaseException as error:  # noqa: BLE001 - the test raises it
            if not (self.is_dead or isinstance(error, SystemExit)):
                self.scheduler.failed(error, self.process)
        finally:
            del vars(self.thread)["run"], vars(self.thread)[_JOB]
            self.has_ended = True
            for job in self.joiners:
                job.wake()
            self._end_turn()

    def park(self, until_us: float = math.inf) -> None:
        """End the turn, until ``wake`` or a time; another turn may come earlier.

        Raises ``CancelledError`` when the job is unwound.
        """
        self._raise_if_unwound()
        self._until_us = until_us
        self._end_turn()
        self._turn.acquire()
        self._raise_if_unwound()

    def _raise_if_unwound(self) -> None:
        if self.is_unwound and self._cancellations:
            self._cancellations -= 1
            raise asyncio.CancelledError

    def wait(self, is_met: Callable[[], bool], waiters: list[Job], until_us: float) -> bool:
        """Park among ``waiters`` until a condition holds or a time comes; return if it holds."""
        waiters.append(self)
        try:
            while not is_met():
                if self.scheduler.heap.now_us >= until_us:
                    return False
                self.park(until_us)
            return True
        finally:
            waiters.remove(self)

    def sleep(self, seconds: float) -> None:
        """Park for at least a microsecond."""
        self.wait(bool, [], self.scheduler.deadline_us(max(seconds, 1e-6)))

    def _end_turn(self) -> None:
        with self._gate:
            if self._is_loose:
                self._is_loose = False
                self._on_loop(self._note_pause)
            else:
                self._pause.release()

    # ------------------------------------------------------------------ on the loop

    def _resume(self) -> None:
        if self.is_due:
            self.give_turn()

    def cancel(self) -> None:
        """Give an unwound job a turn in which its waits raise ``CancelledError``."""
        self._cancellations = _CANCELLATIONS_PER_TURN
        self.give_turn()

    def resume_now(self) -> None:
        """Give a parked job its turn, and a loose one another turn once it has parked."""
        self.is_due = True
        self.give_turn()

    def give_turn(self) -> None:
        """Let a parked job run, and stand still until it parks, ends or is blocked."""
        if self._has_turn:
            return
        if self._timer is not None:
            self._timer.cancel()
        self.is_due, self._has_turn = False, True
        self._turn.release()
        has_paused = False
        try:
            has_paused = self._await_pause()
        finally:
            with self._gate:
                self._is_loose = not (has_paused or self._pause.acquire(blocking=False))
                if is_loose := self._is_loose:
                    self.scheduler.loose[self] = None
        if not is_loose:
            self._note_pause()

    def _await_pause(self) -> bool:
        for _ in range(round(_LONGEST_TURN_S / _BLOCKED_S)):
            began_s = time.process_time()
            if self._pause.acquire(timeout=_BLOCKED_S):
                return True
            if time.process_time() - began_s < _IDLE_PROCESSOR_S:
                break
        return False

    def _note_pause(self) -> None:
        scheduler = self.scheduler
        was_loose = self in scheduler.loose
        scheduler.loose.pop(self, None)
        if self.has_ended:
            del scheduler.running[self.thread]
            # Otherwise the operating system would decide what ``is_alive`` says next.
            JOIN_THREAD(self.thread, _BLOCKED_S)
            return
        self._has_turn = False
        if self.is_due and was_loose:
            self.wake()
        elif self._until_us < math.inf:
            delay_s = (self._until_us - scheduler.heap.now_us) / 1e6
            self._timer = scheduler.loop.call_later(delay_s, self.give_turn, context=self._context)
