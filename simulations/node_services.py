"""Runs a simulated node's history reads and searches to completion at one moment.

In production these are coroutines that use an event loop and threads. A simulated world has
neither, and a checker must not let time pass. ``SimulatedRuntime`` provides what the services need
of a runtime (engine, store, and a way to run work elsewhere) and answers at once. So ``finish`` can
run a call to its end. Work that a service would do later by itself is dropped; the service repeats
it in its next call.

Nothing here changes the world. A service lives as long as the process of its node, whatever replica
ids that uses.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any, Final

import numpy as np

from crdtmem.crdt.version_vector import Beginning
from crdtmem.engine import Engine
from crdtmem.history.log_indexer import LogIndexer
from crdtmem.history.time_travel import HistoryReader
from crdtmem.recall.embedders.base import FunctionEmbedder
from crdtmem.recall.indexer import RecallIndexer
from crdtmem.recall.query_terms import words
from crdtmem.recall.search import SearchService
from crdtmem.replica.effects import Alarm
from crdtmem.runtime.executor import Mender, Rewritten
from crdtmem.runtime.history_expiry import SpaceBeginnings
from crdtmem.store import Store
from crdtmem.testing.world.event_heap import Event
from simulations.errors import MachineFailed
from simulations.executor import VirtualExecutor
from simulations.node import Machine

_DIMENSIONS: Final = 8


def finish[T](call: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that waits for nothing external, and return its result."""
    while True:
        try:
            waits_for = call.send(None)
        except StopIteration as done:
            result: T = done.value
            return result
        # ``asyncio.sleep(0)`` only yields to other tasks.
        assert waits_for is None, f"it waits for {waits_for!r}"


class SimulatedRuntime:
    """The runtime of the services, on a running machine without a commit in progress."""

    def __init__(self, executor: VirtualExecutor) -> None:
        self._executor = executor
        self.before_close: list[Callable[[], Awaitable[None]]] = []
        self.on_landed: Callable[[Any], None] | None = None
        self.on_idle: Callable[[], None] | None = None
        self.on_redacted: list[Callable[[int], None]] = []
        self.on_history_changed = executor.on_history_changed
        self.idle_tables = SimpleNamespace(on_round=[])
        self.closed = False

    @property
    def engine(self) -> Engine:
        """The current engine, which is replaced when the replica id changes."""
        return self._executor.engine

    @property
    def store(self) -> Store:
        """The machine's store."""
        return self._executor.store

    @property
    def mender(self) -> Mender:
        """Reports whether log and state may differ."""
        return self._executor.mender

    @property
    def subscriptions(self) -> list[Any]:
        """The subscribers to published batches."""
        return self._executor.subscriptions

    @property
    def history_begins(self) -> Beginning | None:
        """The context where the history begins, once it is known."""
        return self._executor.history_begins

    @history_begins.setter
    def history_begins(self, begins: Beginning) -> None:
        self._executor.history_begins = begins

    @property
    def space_beginnings(self) -> SpaceBeginnings | None:
        """The same for spaces whose policy shortens their history."""
        return self._executor.space_beginnings

    @space_beginnings.setter
    def space_beginnings(self, begin: SpaceBeginnings) -> None:
        self._executor.space_beginnings = begin

    @property
    def rewritten(self) -> Rewritten:
        """The progress of rewriting records."""
        return self._executor.rewritten

    def date_us(self) -> int:
        """Return the true time, so that all nodes answer as of the same moment."""
        return self._executor.machine.world.kernel.now_us

    def steady_us(self) -> int:
        """Return the true time as the steady one, without reading the node's clocks."""
        return self._executor.elapsed_us()

    def elapsed_us(self) -> int:
        """Return the true time."""
        return self._executor.elapsed_us()

    async def in_store[T](self, work: Callable[[], T]) -> T:
        """Run work with the store now."""
        return work()

    @asynccontextmanager
    async def aside(self) -> AsyncIterator[None]:
        """Return at once: there is no concurrent work."""
        yield

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Drop background work: see the module."""
        work.close()

    def after(self, delay_us: int, work: Callable[[], None]) -> Event:
        """Drop a call that is due later."""
        return Event(work, ())

    def note_long_lived(self, count: int) -> None:
        """Do nothing: the garbage collector needs no tuning in a short run."""

    def alarm(self, alarm: Alarm) -> None:
        """End the run: without disk faults, no service may fail."""
        raise MachineFailed(f"{self._executor.machine.name}: {alarm.message}")


class _LogFollower(LogIndexer):
    """Follows the log without a thread."""

    async def on_thread[T](self, work: Callable[[], T]) -> T:
        return work()


class _RecallIndexer(RecallIndexer):
    """Indexes without a thread."""

    async def on_thread[T](self, work: Callable[..., T], *arguments: Any) -> T:
        return work(*arguments)


def histories_of(machine: Machine) -> HistoryReader:
    """Return the history reads of a machine's current process."""
    runtime: Any = _runtime_of(machine)
    return HistoryReader(runtime, _LogFollower(runtime))


def search_services_of(machine: Machine) -> tuple[SearchService, RecallIndexer]:
    """Return the search services of a machine's current process.

    Only ``search_uncached`` works here, since cached answers need concurrent callers.
    """
    beside = _runtime_of(machine)
    runtime: Any = beside
    indexer = _RecallIndexer(runtime)
    indexer.use(FunctionEmbedder(_vectors, "letters", _DIMENSIONS))
    return SearchService(runtime, indexer, clock=beside.date_us), indexer


def _runtime_of(machine: Machine) -> SimulatedRuntime:
    assert machine.executor is not None, f"{machine.name} is down"
    return SimulatedRuntime(machine.executor)


def _vectors(texts: list[str]) -> Any:
    """Return a simple embedding per text: counts of its letters in ``_DIMENSIONS`` classes."""
    letters = ("".join(words(text)).encode() for text in texts)
    return [np.bincount(np.frombuffer(each, np.uint8) % _DIMENSIONS, minlength=_DIMENSIONS) + 1
            for each in letters]  # fmt: skip
