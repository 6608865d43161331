"""Runs the executor on asyncio, with one thread for the store.

Reads and new writes continue while the thread commits a flight. When the commit is durable, the
event loop publishes the flight and answers its callers. All writes of one turn of the loop go into
one flight. The executor decides the order of work and handles failures.

Only the event loop uses the engine. The store is used by its thread, and by the loop for a small
commit while the thread has nothing to do; both hold a lock for the sake of ``deferred_chunks``.
Every future that is given out as a ticket is answered, also after a defect.
"""

from __future__ import annotations

import asyncio
import atexit
import gc
import logging
import queue
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from concurrent import futures
from contextlib import asynccontextmanager, suppress
from functools import partial
from random import Random, SystemRandom
from threading import RLock
from typing import Any, Final, Protocol
from weakref import WeakSet, finalize, ref

from crdtmem.common.ownership import Owner
from crdtmem.common.store_urls import is_postgres
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.table import Table
from crdtmem.engine import Engine
from crdtmem.errors import Closed, CrdtmemError, StoreCorrupt
from crdtmem.replica.effects import Alarm, Effect, Reply
from crdtmem.replica.group_commit import Flight
from crdtmem.replica.long_deletes import Interrupted
from crdtmem.runtime.allocator import give_back, give_back_much
from crdtmem.runtime.executor import Done, Executor, Procedure, Timer, answer
from crdtmem.runtime.idle_tables import IdleTables
from crdtmem.runtime.process_tuning import COLLECT_EVERY_US, CollectorTuning
from crdtmem.runtime.replica_id_change import draw_replica_id
from crdtmem.runtime.shared_changes import SharedChanges
from crdtmem.runtime.shelf import DiskShelf
from crdtmem.runtime.signing import Sign, signer_of
from crdtmem.store import Store
from crdtmem.system.uptime import uptime_us

_log = logging.getLogger("crdtmem")
_FREEZE_EVERY_DELTAS: Final = 100_000
_DELTA_BYTES: Final = 100
_WORTH_GIVING_BACK: Final = 16 << 20
_MEASURE_S: Final = 10.0
"""The least time between two measurements of the free memory."""

_TICKETS_KEPT: Final = 1_000
_FREEZE_IDLE_DELTAS: Final = 10_000
_WATCH_US: Final = 1_000_000
_IDLE_S: Final = 0.05
"""The time after the last flight from which on a runtime is idle."""
_GOOD_NEWS: Final = frozenset({"store mended", "clock sane", "eviction_final", "rescued"})
"""Alarms that report a recovery or a completed action, and are logged as information."""


class StoreWorker(Protocol):
    """Runs blocking work with the store, one piece after another, and calls back on the loop."""

    @property
    def is_free(self) -> bool:
        """Whether the event loop may use the store itself."""

    def run(self, work: Callable[[], Any], done: Done) -> None:
        """Run work after all earlier work."""

    def end(self) -> None:
        """Release the worker, after the store was closed."""


class _StoreThread:
    """The ``StoreWorker`` of a real store.

    Each durable write waits for it, and a ``ThreadPoolExecutor`` takes twice as long.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, lock: RLock) -> None:
        # Both classes are looked up now: gevent may replace them after this module was imported.
        self._queue: queue.SimpleQueue[_Work | None] = queue.SimpleQueue()
        self._unfinished = 0
        # A daemon without a reference to this object, since a program may end, or forget a memory,
        # without closing it. ``_finish_all`` awaits it at the end of the program.
        self._thread = threading.Thread(
            target=_serve, args=(self._queue, loop, lock), name="crdtmem-store", daemon=True
        )
        self._thread.start()
        self._end = finalize(self, self._queue.put, None)
        self._end.atexit = False
        _running.add(self)

    @property
    def is_free(self) -> bool:
        """Whether all work is finished and its ``done`` was called."""
        return not self._unfinished and self._end.alive

    def run(self, work: Callable[[], Any], done: Done) -> None:
        """Run work after all earlier work. Raises ``Closed`` after ``end``."""
        if not self._end.alive:
            raise Closed("this memory is closed", hint="open it again")
        self._unfinished += 1
        self._queue.put((work, partial(self._finish_one, done)))

    def _finish_one(self, done: Done, result: Any, error: BaseException | None) -> None:
        self._unfinished -= 1
        done(result, error)

    def finish(self) -> None:
        """Finish all work, and end the thread; it ignores later work."""
        self._queue.put(None)
        self._thread.join()

    def end(self) -> None:
        """Finish all work, and refuse any more. Idempotent."""
        self._end.detach()
        self.finish()


_Work = tuple[Callable[[], Any], Done]
_running: Final[WeakSet[_StoreThread]] = WeakSet()


@atexit.register
def _finish_all() -> None:
    """Finish the writes of memories that the program leaves open at its end."""
    for thread in list(_running):
        thread.finish()


def _serve(
    waiting: queue.SimpleQueue[_Work | None], loop: asyncio.AbstractEventLoop, lock: RLock
) -> None:
    while (item := waiting.get()) is not None:
        work, done = item
        result, error = None, None
        try:
            with lock:
                result = work()
        except BaseException as fault:  # noqa: BLE001 - ``done`` gets it
            error = fault
        try:
            loop.call_soon_threadsafe(done, result, error)
        except RuntimeError:
            # A program may end its loop with a memory open; then no caller waits.
            if not loop.is_closed():
                raise
        # The thread must not keep them alive while it waits.
        del item, work, done, result, error


class Runtime(Executor):
    """Runs one engine on the current event loop.

    A memory takes its clocks, random numbers and threads from its runtime, so that
    ``crdtmem.testing`` can give it simulated ones.
    """

    def __init__(
        self,
        engine: Engine,
        store: Store,
        *,
        tune_gc: bool = True,
        random: Random | None = None,
        store_worker: StoreWorker | None = None,
    ) -> None:
        super().__init__(engine, store)
        self.random = random or SystemRandom()
        # Weak references, so that the ticket of an immediately refused command is freed.
        self._tickets: list[ref[asyncio.Future[Any]]] = []
        self._tickets_kept = _TICKETS_KEPT
        self._tuning = CollectorTuning(is_allowed=tune_gc)
        self._deltas_since_freeze = 0
        # An upper estimate of the bytes replaced or removed since memory was last given back.
        self._replaced_bytes = 0
        self._measured_at_s = -_MEASURE_S
        self._give_back_timer: asyncio.TimerHandle | None = None
        self._landed_at_s = 0.0
        self._idle_timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        self._owner = Owner("memory", self._loop)
        shelf = engine.state.packing.shelf
        self.shelf = shelf if isinstance(shelf, DiskShelf) else None
        self._store_lock = RLock() if self.shelf is None else self.shelf.store_lock
        self._thread: StoreWorker = store_worker or _StoreThread(self._loop, self._store_lock)
        self._computing: futures.Executor | None = None
        # Cleared while the store commits a flight.
        self._landed = asyncio.Event()
        self._landed.set()
        self._aside = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()
        self._signer: Sign | None = None
        self.shared_changes = SharedChanges()
        self.interrupted = Interrupted()
        # Called for each flight after its commit has succeeded or failed.
        self.on_landed: Callable[[Flight], None] | None = None
        # Called when nothing was committed for a while.
        self.on_idle: Callable[[], None] | None = None
        # Called by ``close`` before the store is closed.
        self.before_close: list[Callable[[], Awaitable[None]]] = []
        self.on_checkpoint = self._give_back
        self._is_packing_due = False
        engine.replica.packer.on_due = self.pack_soon
        if self.shelf is not None:
            self.shelf.on_lost = self._note_lost_chunk
        self.pack_soon()
        self.idle_tables = IdleTables(self, self._note_packed_idle)
        self._tuning.begin_if_due(engine.replica.state)
        self._collect_timer = self.after(COLLECT_EVERY_US, self._collect)
        self._watch_error = ""
        self._put_back = 0
        self._report_put_back()
        self._watch_timer = self.after(_WATCH_US, self._watch) if is_postgres(store.url) else None

    # ------------------------------------------------------------------ provided to the executor
    wall_us = staticmethod(now_us)
    elapsed_us = staticmethod(uptime_us)

    def draw_id(self) -> int:
        """Return a new random replica id."""
        return draw_replica_id(self.random.getrandbits)

    def sign(self, statement: bytes) -> tuple[bytes, bytes]:
        """Sign a statement with the replica's key, which is derived at the first call."""
        if self._signer is None:
            self._signer = signer_of(self.store, self.random.randbytes)
        return self._signer(statement)

    def after(self, delay_us: int, work: Callable[[], None]) -> Timer:
        """Schedule a call; without a delay it runs in the next turn of the loop."""
        if delay_us <= 0:
            return self._loop.call_soon(work)
        return self._loop.call_later(delay_us / 1e6, work)

    def run_in_store(self, work: Callable[[], Any], done: Done) -> None:
        """Run blocking work on the store's thread; ``done`` is called on the loop."""
        self._thread.run(work, done)

    def run_at_once(self, work: Callable[[], Any], done: Done) -> None:
        """Run short work with the store on the event loop, unless the store's thread has some."""
        if not self._thread.is_free:
            self._thread.run(work, done)
            return
        try:
            with self._store_lock:
                result = work()
        except BaseException as fault:
            # ``done`` also learns of a ``KeyboardInterrupt``: the work may or may not be done.
            done(None, fault)
            if not isinstance(fault, Exception):
                raise
        else:
            done(result, None)

    def read_store[T](self, work: Callable[[], T]) -> T:
        """Run short work with the store on this thread, once the store's thread has paused."""
        with self._store_lock:
            return work()

    def run_apart(self, work: Callable[[], Any], done: Done) -> None:
        """Run blocking work on a thread of its own; ``done`` is called on the loop."""

        def end(ended: asyncio.Future[Any]) -> None:
            fault = ended.exception()
            done(ended.result() if fault is None else None, fault)

        self._loop.run_in_executor(None, work).add_done_callback(end)

    def new_thread(self, name: str) -> futures.Executor:
        """Return an executor with one thread, for work that never waits for the event loop."""
        return futures.ThreadPoolExecutor(1, thread_name_prefix=name)

    def _trim_heap(self, trim: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # The program is ending, which frees all its memory.
            self._loop.run_in_executor(None, trim)

    def log(self, alarm: Alarm, fault: BaseException | None = None) -> None:
        """Write an alarm to the log."""
        if fault is None:
            has_retired = alarm.name == "halted" and self.engine.departure.ends_process
            level = logging.INFO if has_retired or alarm.name in _GOOD_NEWS else logging.WARNING
            _log.log(level, "%s: %s", alarm.name, alarm.message, extra={"event": alarm.name})
        else:
            _log.critical("%s: %s", alarm.name, alarm.message, exc_info=fault)

    def note_landed(self, flight: Flight) -> None:
        """Freeze the objects that flights add to the state, so that the collector skips them."""
        self._landed.set()
        self._landed_at_s = self._loop.time()
        if self.on_landed is not None:
            self.on_landed(flight)
        self._tuning.note_deltas(flight.weight)
        self._deltas_since_freeze += flight.weight
        self._replaced_bytes += _DELTA_BYTES * flight.weight + flight.size
        # The size of the state is checked more often than a tuned collector needs a freeze.
        due = _FREEZE_EVERY_DELTAS if self._tuning.is_active else _FREEZE_IDLE_DELTAS
        if self._deltas_since_freeze > due:
            self._deltas_since_freeze = 0
            self._tuning.freeze()
            self._tuning.begin_if_due(self.engine.replica.state)
        if self.store.needs_tidying:
            # The store's thread tidies while the event loop stages the next flight.
            self.run_in_store(self.store.tidy, self._tidied)
        if self._idle_timer is None:
            self._tidy_soon()

    def pack_soon(self) -> None:
        """Pack the tables beyond the allowance, a slice in each turn of the event loop."""
        if self.engine.replica.packer.has_work and not self._is_packing_due:
            if not (self.closed or self._loop.is_closed()):
                self._is_packing_due = True
                self._loop.call_soon(self._pack)

    def _pack(self) -> None:
        self._is_packing_due = False
        if not self.closed and self.defect is None:
            self.attempt(self._pack_slice)

    def _pack_slice(self) -> list[Effect]:
        if self.engine.replica.pack():
            self.pack_soon()
        return []

    def _note_packed_idle(self, tables: list[Table]) -> None:
        """Return the memory of packed tables to the system, and keep them packed at a start."""
        self._trim_heap(give_back_much)
        if self.checkpointer is not None:
            self.checkpointer.note_idle(tables)

    def _note_lost_chunk(self, error: StoreCorrupt) -> None:
        """Stop, since the state lacks a table. May be called on any thread, within any step."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self.stop_for, error)

    def note_long_lived(self, count: int) -> None:
        """Count new long-lived objects, such as index entries, towards the next ``gc.freeze``."""
        self._deltas_since_freeze += count
        self._tidy_soon()

    def freeze_objects(self) -> None:
        """Exclude all present objects from garbage collections, after many were created."""
        self._tuning.freeze()

    def _collect(self) -> None:
        self._collect_timer = self.after(COLLECT_EVERY_US, self._collect)
        self._tuning.collect()

    def _watch(self) -> None:
        """Let a store on a server reconnect while it is idle, before a standby node takes it."""
        self.run_in_store(self.store.tidy, self._watched)

    def _watched(self, _: Any, error: BaseException | None) -> None:
        if self.closed or self.defect is not None:
            return
        if isinstance(error, CrdtmemError) and error.details.get("taken_over"):
            self.stop_for(error)
            return
        if error is not None and str(error) != self._watch_error:
            # The next write meets the same error, and raises the alarm.
            _log.warning("the store is not usable: %s", error)
        self._watch_error = "" if error is None else str(error)
        self._watch_timer = self.after(_WATCH_US, self._watch)
        if self._report_put_back() and self.engine.replica.erased.erasures:
            # The server may have lost a scrub too.
            self.engine.replica.erased.late_arrivals += 1
            if self.checkpointer is not None:
                self.checkpointer.note_written()

    def _report_put_back(self) -> bool:
        """Log the records that the store has put back since the last call; return if it has."""
        before, self._put_back = self._put_back, self.store.boot.put_back
        if count := self._put_back - before:
            words = f"the server of {self.store.where} had lost {count} records, which are back"
            self.alarm(Alarm("writes put back", words, {"records": count}))
        return bool(count)

    def _tidy_soon(self) -> None:
        if self._idle_timer is None and not self.closed:
            self._idle_timer = self._loop.call_later(_IDLE_S, self._tidy)

    def _tidy(self) -> None:
        """Collect garbage, give back memory and tidy the store, once the runtime is idle."""
        self._idle_timer = None
        if self.closed or self.broken is not None or self.defect is not None:
            return
        busy = self._advancing or not self._landed.is_set()
        pause_s = self._landed_at_s + _IDLE_S - self._loop.time()
        if busy or pause_s > 0:
            self._idle_timer = self._loop.call_later(_IDLE_S if busy else pause_s, self._tidy)
            return
        if self._tuning.is_active and self._deltas_since_freeze > _FREEZE_IDLE_DELTAS:
            self._deltas_since_freeze = 0
            # Young garbage is collected first: frozen, it would wait for a full collection.
            gc.collect(0)
            gc.freeze()
        if self._replaced_bytes > _WORTH_GIVING_BACK:
            self._give_back()
        elif self._give_back_timer is None:
            # Small values may have replaced large ones.
            due_s = self._measured_at_s + _MEASURE_S - self._loop.time()
            self._give_back_timer = self._loop.call_later(due_s, self._release_free_memory_if_idle)
        self.run_in_store(self.store.tidy, self._tidied)
        if self.on_idle is not None:
            self.on_idle()

    def _give_back(self) -> None:
        """Return the memory of replaced and removed values to the system, on a thread."""
        self._replaced_bytes = 0
        self.engine.replica.state.shrink()
        self._trim_heap(give_back)

    def _release_free_memory_if_idle(self) -> None:
        """Return free memory to the system if there is much, and the runtime is still idle."""
        self._give_back_timer, now_s = None, self._loop.time()
        if self.closed:
            return
        if not self._landed.is_set() or now_s < self._landed_at_s + _IDLE_S:
            self._tidy_soon()
            return
        self._measured_at_s = now_s
        self._trim_heap(give_back_much)

    def _tidied(self, _: Any, error: BaseException | None) -> None:
        if error is not None and not self.closed:
            self.alarm(Alarm("store", f"tidying the store failed: {error!r:.500}", {}))

    def _persist(self, flight: Flight) -> None:
        self._landed.clear()
        super()._persist(flight)

    # ------------------------------------------------------------------ for coroutines

    def in_store[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Run blocking work on the store's own thread, unless the caller is cancelled before."""
        outcome: asyncio.Future[T] = self._loop.create_future()
        self._thread.run(lambda: None if outcome.cancelled() else work(), partial(_settle, outcome))
        return outcome

    async def compute[T](self, work: Callable[[], T]) -> T:
        """Run long computations on a thread, one at a time, so that the loop stays responsive.

        ``work`` must not use the engine.
        """
        self.check_alive()
        if self._computing is None:
            self._computing = self.new_thread("crdtmem-compute")
        computing = self._loop.run_in_executor(self._computing, work)
        try:
            return await computing
        except asyncio.CancelledError:
            if self.closed and computing.cancelled():
                raise Closed("this memory was closed", hint="open it again") from None
            raise

    @asynccontextmanager
    async def aside(self) -> AsyncIterator[None]:
        """Wait until a piece of background work may run: one at a time, after the current flight.

        So a commit waits for at most one piece, on the loop or on the store's thread, and one piece
        runs per commit.
        """
        async with self._aside:
            await asyncio.sleep(0)
            await self._landed.wait()
            yield

    @asynccontextmanager
    async def quiet(self) -> AsyncIterator[None]:
        """Hold back new flights and wait until none is out; log and state then agree.

        One caller at a time; not reentrant.
        """
        granted = asyncio.Event()
        hold = self.hold(lambda _: granted.set())
        try:
            await granted.wait()
            if self.defect is not None:
                raise self.defect
            yield
        finally:
            self.release(hold)

    async def perform[T](self, procedure: Procedure[T]) -> T:
        """Run a procedure; returns its result or raises its error."""
        outcome: asyncio.Future[T] = self._loop.create_future()
        self.start(procedure, partial(_settle, outcome))
        try:
            return await outcome
        finally:
            self.give_up(procedure)

    def ticket(self) -> asyncio.Future[Any]:
        """Return a future that is always answered, also after a defect."""
        ticket: asyncio.Future[Any] = self._loop.create_future()
        self._tickets.append(ref(ticket))
        if len(self._tickets) > self._tickets_kept:
            # Answered tickets are removed together, which is cheaper than one by one.
            self._tickets = [ref(waiting) for waiting in self._unanswered()]
            self._tickets_kept = _TICKETS_KEPT + 2 * len(self._tickets)
        return ticket

    def _unanswered(self) -> list[asyncio.Future[Any]]:
        """Return the tickets without an answer."""
        held = (held() for held in self._tickets)
        return [ticket for ticket in held if ticket is not None and not ticket.done()]

    def spawn(self, work: Any) -> None:
        """Run a coroutine in the background, with a reference until it ends."""
        task: asyncio.Task[None] = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._forget)

    def purge(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a task that removes redacted data from an index; a scrub waits for its end.

        A failure is kept in ``purge_failure``. Closing the runtime cancels the task.
        """

        async def purge() -> None:
            try:
                await work()
            except CrdtmemError as error:
                self.purge_failure = error
            finally:
                self.running_purges -= 1

        self.running_purges += 1
        self.spawn(purge())

    def _forget(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        fault = None if task.cancelled() else task.exception()
        if fault is None:
            return
        if self.closed:
            _log.error("a background task failed", exc_info=fault)
        else:
            self.stop_for(fault)

    # ------------------------------------------------------------------ life

    def check_alive(self) -> None:
        """Raise ``LocalError`` in a forked child or on another event loop, else as the executor."""
        self._owner.check()
        super().check_alive()

    def stop_for(self, fault: BaseException) -> None:
        """Stop for good; also answers tickets that the engine no longer knows."""
        if self.defect is not None:
            return
        super().stop_for(fault)
        for ticket in self._unanswered():
            answer(Reply(ticket, error=self.defect))
        for task in list(self._tasks):
            task.cancel()

    async def close(self, first: Callable[[], Awaitable[None]] | None = None) -> None:
        """Wait for the current flight, refuse queued writes, and close the store.

        ``first`` is awaited before that, on the event loop that opened the memory, if that runs.
        After a failed commit, callers get its error; the next open finds out whether the store
        holds the flight.
        """
        if self.closed:
            return
        if self._owner.is_foreign:
            await self._close_from_elsewhere(first)
            return
        try:
            if first is not None:
                await first()
        finally:
            await self._close_now()

    async def _close_now(self) -> None:
        if not self.closed:
            error = Closed("this memory was closed", hint="open it again")
            self._begin_close(error)
            await self._finish_close(error)

    def _begin_close(self, error: Closed) -> None:
        self.closed = True
        self._tuning.end()
        self.attempt(lambda: self.engine.refuse_everyone(error))

    async def _finish_close(self, error: Closed) -> None:
        await self._landed.wait()
        periodic = self._collect_timer, self._watch_timer
        for timer in (self._timer, self._idle_timer, self._give_back_timer, *periodic):
            if timer is not None:
                timer.cancel()
        self.idle_tables.close()
        if self.checkpointer is not None:
            self.checkpointer.close()
        self.give_up_procedures(error)
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        stranded = self.engine.replica.flight
        if stranded is not None and self.defect is None:
            self.apply(self.engine.persist_failed(stranded, self.broken or error))
        for subscription in self.subscriptions:
            subscription.close()
        for end in self.before_close:
            await end()
        await self.in_store(self.store.close)
        self._thread.end()
        self._close_shelf()
        if self._computing is not None:
            self._computing.shutdown(wait=False, cancel_futures=True)

    async def _close_from_elsewhere(self, first: Callable[[], Awaitable[None]] | None) -> None:
        """Close on the event loop that opened the memory, or without it if it has ended."""
        await self._owner.close_there(partial(self.close, first))
        # In a forked child, store, lock and thread are the parent's.
        if self.closed or self._owner.is_forked:
            return
        self.closed = True
        self._tuning.end()
        for end in self.before_close:
            await end()
        await asyncio.to_thread(self._end_store)
        if self._computing is not None:
            self._computing.shutdown(wait=False, cancel_futures=True)

    def _end_store(self) -> None:
        """Finish a commit in progress, and close the store. One call, which cannot be cancelled."""
        self._thread.end()
        self._close_shelf()
        with self._store_lock:
            self.store.close()

    def _close_shelf(self) -> None:
        if self.shelf is not None:
            self.shelf.close()


def _settle[T](outcome: asyncio.Future[T], value: T, error: BaseException | None) -> None:
    if outcome.done():
        return
    if error is not None:
        outcome.set_exception(error)
    else:
        outcome.set_result(value)
