"""Runs the calls that a program submits to a ``ThreadPoolExecutor`` on jobs of that program.

Each program gets its own threads and queue, also of a global executor.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any
from weakref import WeakKeyDictionary

from crdtmem.common.daemon_threads import fulfil
from crdtmem.testing.process import Process
from crdtmem.testing.threads.jobs import Job, Scheduler, current_job

__tracebackhide__ = True  # pytest shows only the frames of the application.


class WatchedFuture[T](Future[T]):
    """A future that knows whether any code has asked for its outcome."""

    is_retrieved = False

    def result(self, timeout: float | None = None) -> T:
        """Return the result, or raise the error."""
        self.exception(timeout)
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Return the error."""
        error = super().exception(timeout)
        self.is_retrieved = True
        return error

    def _get_snapshot(self) -> Any:
        """Return the outcome for ``asyncio.wrap_future``, which asks so from Python 3.15 on."""
        self.is_retrieved = True
        return super()._get_snapshot()  # type: ignore[misc]


class Pool:
    """The threads and the waiting calls of one executor in one program."""

    def __init__(self, executor: Any, scheduler: Scheduler, program: Process) -> None:
        self._scheduler, self._program = scheduler, program
        self._most, self._name = executor._max_workers, executor._thread_name_prefix
        self._new_worker_context = executor._create_worker_context
        self._calls: deque[tuple[Future[Any], Callable[[], Any], object]] = deque()
        self._idle: list[Job] = []
        self._jobs: list[Job] = []
        self._is_shut_down = False

    @classmethod
    def of(cls, executor: ThreadPoolExecutor, scheduler: Scheduler, program: Process) -> Pool:
        """Return a program's pool for an executor."""
        pools: WeakKeyDictionary[ThreadPoolExecutor, Pool]
        pools = program.own.setdefault(cls, WeakKeyDictionary())
        if executor not in pools:
            pools[executor] = cls(executor, scheduler, program)
        pool: Pool = pools[executor]
        return pool

    def submit(self, outcome: Future[Any], call: Callable[[], Any], origin: object) -> None:
        """Queue a call, with its ``Origin``. Raises ``RuntimeError`` after ``shut_down``."""
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        self._calls.append((outcome, call, origin))
        if (idle := next((job for job in self._idle if not job.is_due), None)) is not None:
            idle.wake()
        elif len(self._jobs) < self._most:
            thread = threading.Thread(target=self._work, name=f"{self._name}_{len(self._jobs)}")
            self._jobs.append(self._scheduler.start(thread, is_awaited=True))

    def _work(self) -> None:
        job = current_job()
        assert job is not None
        self._new_worker_context().initialize()
        while True:
            job.wait(lambda: bool(self._calls) or self._is_shut_down, self._idle, math.inf)
            if job.is_dead or not self._calls:
                return
            outcome, call, job.origin = self._calls.popleft()
            if outcome.set_running_or_notify_cancel():
                fulfil(ended := Future[Any](), call)
                if not job.is_dead:
                    fulfil(outcome, ended.result)

    def shut_down(self, *, wait: bool, cancel_futures: bool) -> None:
        """Do the same as ``Executor.shutdown``."""
        self._is_shut_down = True
        while cancel_futures and self._calls:
            self._calls.popleft()[0].cancel()
        for job in self._idle:
            job.wake()
        for job in self._jobs if wait and not self._program.is_dead else ():
            job.thread.join()
