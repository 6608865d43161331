"""``GuestLoop``: the event loop that ``asyncio.run`` makes on a thread of a program."""

from __future__ import annotations

import asyncio
from typing import Any

from crdtmem.testing.loop import SocketlessLoop
from crdtmem.testing.process import Process
from crdtmem.testing.threads.jobs import Job, Scheduler, current_job


class GuestLoop(SocketlessLoop):
    """A loop in virtual time, which parks its job where a real loop would sleep."""

    def __init__(self, scheduler: Scheduler, program: Process) -> None:
        host: Any = scheduler.loop
        super().__init__(scheduler.heap, host.chance)
        self._scheduler = scheduler
        self._job: Job | None = None
        self._program = program

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        """Start a task, whose coroutine is unwound with the program."""
        self._program.suspended[coro] = None
        return super().create_task(coro, **options)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Log an error as asyncio does, unless the program has ended."""
        if not self._program.is_dead:
            super().call_exception_handler(context)

    def select(self, timeout_s: float | None) -> None:
        """Park until the next timer, or until another thread schedules a callback."""
        self._job = job = current_job()
        if job is None:
            raise RuntimeError("an event loop of a program runs only on a thread of that program")
        if timeout_s != 0:
            job.park(self._scheduler.deadline_us(timeout_s))

    def _write_to_self(self) -> None:
        if self._job is not None:
            self._job.wake()
