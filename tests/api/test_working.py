"""Tests the end of the loop that task workers, group workers and learners share."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from crdtmem.api.working import StopFlag, Worker
from tests.support.waiting import eventually


class _IdleWorker(Worker):
    """Waits for work under ``asyncio.timeout``, as ``Stream.work`` and a learner do."""

    def __init__(self) -> None:
        super().__init__(str, 1, 0, logging.getLogger(__name__))
        self.timeouts: asyncio.Queue[asyncio.Timeout] = asyncio.Queue()

    async def _run_slot(self, stop: StopFlag) -> None:
        while not stop.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as timeout:
                    self.timeouts.put_nowait(timeout)
                    await asyncio.Event().wait()


def test_worker_ends_when_cancelled_just_as_a_slot_times_out() -> None:
    async def body() -> None:
        worker = _IdleWorker()
        working = asyncio.create_task(worker.run(asyncio.Event()))
        timeout = await worker.timeouts.get()
        timeout.reschedule(0)
        working.cancel()
        await eventually(working.cancelled, "end of the worker")
        assert timeout.expired()

    asyncio.run(body())
