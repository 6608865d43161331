"""The production runtime with a simulated clock, disk and random numbers, and a way to crash."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future
from random import Random
from typing import Any, Final

from crdtmem.common.daemon_threads import fulfil
from crdtmem.crdt.batch import Batch
from crdtmem.engine import Engine
from crdtmem.errors import Closed, LocalError
from crdtmem.replica.effects import Alarm, Effect
from crdtmem.replica.group_commit import Flight
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.executor import Done
from crdtmem.store import Store
from crdtmem.testing.loop import InlineExecutor
from crdtmem.testing.process import calling_program
from crdtmem.testing.world.devices import Clock, Device
from crdtmem.testing.world.event_heap import EventHeap

_ANSWER_US: Final = 200
"""The time from a commit to its answer. A crash in between keeps a write whose call fails."""


def refuse_program(region: str) -> None:
    """Raise ``LocalError`` if a program reaches for the memory inside a node."""
    if calling_program() is not None:
        raise LocalError(
            "a program is a process of its own, and has no access to the memory in a node",
            hint=f"use the client that it was given, or connect(regions.url({region!r}))",
        )


class _DiskWorker:
    """The ``StoreWorker`` of a simulated disk."""

    is_free = False

    def __init__(self, heap: EventHeap, device: Device) -> None:
        self._heap, self._device = heap, device

    def run(self, work: Callable[[], Any], done: Done) -> None:
        self._heap.after(self._device.delay_us(self._heap.now_us), self._work, work, done)

    def _work(self, work: Callable[[], Any], done: Done) -> None:
        outcome: Future[Any] = Future()
        fulfil(outcome, work)
        error = outcome.exception()
        self._heap.after(_ANSWER_US, done, outcome.result() if error is None else None, error)

    def end(self) -> None:
        """Do nothing: there is no thread."""


class VirtualRuntime(Runtime):
    """One run of a region's process.

    ``committed`` gets its own batches once they are durable. ``published`` is called after each
    commit, when its writes can be read.
    """

    def __init__(
        self,
        engine: Engine,
        store: Store,
        *,
        heap: EventHeap,
        clock: Clock,
        device: Device,
        random: Random,
        committed: Callable[[Batch], None],
        published: Callable[[], None],
    ) -> None:
        self._heap, self._clock, self._committed = heap, clock, committed
        self._has_crashed, self._published = False, published
        worker = _DiskWorker(heap, device)
        super().__init__(engine, store, tune_gc=False, random=random, store_worker=worker)

    def wall_us(self) -> int:
        """Return the time that the region's clock shows."""
        return self._clock.now_us()

    def elapsed_us(self) -> int:
        """Return the true virtual time."""
        return self._heap.now_us

    def new_thread(self, name: str) -> Executor:
        """Return an executor that works at once."""
        return InlineExecutor()

    def run_apart(self, work: Callable[[], Any], done: Done) -> None:
        """Run blocking work in the disk's queue."""
        self.run_in_store(work, done)

    def _trim_heap(self, trim: Callable[[], object]) -> None:
        """Leave the allocator of the test's process alone."""

    def queued(self, effects: list[Effect], writer: int = 0, now_us: int = 0) -> None:
        """Ignore ``writer``: it is a task's address, which a later task gets only in some runs."""
        super().queued(effects, 0, now_us)

    def _write(self, flight: Flight, arrived_at_us: int) -> None:
        super()._write(flight, arrived_at_us)
        for batch in flight.batches:
            if batch.header.replica == self.engine.replica_id:
                self._committed(batch)

    def _written(self, flight: Flight, _: None, error: BaseException | None) -> None:
        if not self._has_crashed:
            super()._written(flight, None, error)
            self._published()

    def log(self, alarm: Alarm, fault: BaseException | None = None) -> None:
        """Write an alarm to the log, unless the process has crashed."""
        if not self._has_crashed:
            super().log(alarm, fault)

    def check_alive(self) -> None:
        """Raise ``LocalError`` in a program, and ``Closed`` after a crash; else as the runtime."""
        refuse_program(self.engine.identity.region)
        if self._has_crashed:
            raise self._crash_error()
        super().check_alive()

    def _crash_error(self) -> Closed:
        name = self.engine.identity.region
        return Closed(
            f"the region {name} has crashed",
            hint=f"after restart({name!r}), take the new memory from regions[{name!r}]",
        )

    def crash(self) -> asyncio.Task[None]:
        """Fail all calls, after the store has crashed; return the task that cleans up."""
        self._has_crashed, error = True, self._crash_error()
        self._begin_close(error)
        self.give_up_procedures(error)
        self._landed.set()
        return self._loop.create_task(self._finish_close(error))
