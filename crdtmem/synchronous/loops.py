"""Makes the calls of blocking code, and of other event loops, on the event loop of a memory.

Invariants: a blocking call on the event loop of a memory is refused, because it would stop that
loop; after ``close`` every call raises ``Closed``, also one that is under way in another thread.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final, Protocol, cast
from weakref import finalize

from crdtmem.client.simulation import Simulation
from crdtmem.common.event_loops import OwnLoop, cancel_and_wait, refuse_on_own_loop, running_loop
from crdtmem.common.ownership import Owner, forget_forever
from crdtmem.errors import Closed, CrdtmemError, Unreachable
from crdtmem.synchronous.gates import holding

_SIGNAL_POLL_S: Final = 0.2

_log = logging.getLogger("crdtmem.memory")


def _acquire_interruptibly(lock: threading.Lock, timeout_s: float) -> bool:
    """Wait for a lock, and let the handlers of signals run meanwhile; return whether it is held.

    A signal does not end a wait if it arrives just before the wait begins, or at another thread.
    Without a time-out, Ctrl-C would then take effect only when the lock is released.
    """
    until_s = monotonic() + timeout_s
    while not lock.acquire(timeout=max(0, min(timeout_s, _SIGNAL_POLL_S))):
        if (timeout_s := until_s - monotonic()) <= 0:
            return False
    return True


class LoopCaller(Protocol):
    """Makes the calls of blocking code on an event loop."""

    def run(self, call: Callable[[], Any]) -> Any:
        """Make a call on the loop, await its result, and return the outcome."""

    async def ask(self, call: Callable[[], Any]) -> Any:
        """Like ``run``, for a coroutine on any event loop."""

    def check_open(self) -> None:
        """Raise the errors with which ``run`` would refuse a call."""

    def close(self, last: Callable[[], Awaitable[None]] | None = None) -> None:
        """Release the loop, after a ``last`` call on it."""


class LoopCalls:
    """Makes calls on the event loop of another thread."""

    _patience_s = inf
    """How long a blocking call waits for its turn on a loop that is blocked."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._gate = threading.RLock()
        self._owner = Owner("memory", loop)
        self._closed = False

    def run(self, call: Callable[[], Any], timeout_s: float = inf) -> Any:
        """Make a call on the loop's thread, await its result, and return the outcome.

        An interrupt cancels the call, and so does a time-out of gevent. After ``timeout_s`` it is
        cancelled with ``TimeoutError``, also while the loop is blocked. Raises ``Unreachable`` if
        the call has not begun within ``_patience_s``; it then never does.
        """
        self.check_open()
        # An interrupt can leave the lock of a thread's future locked, which would stop the loop.
        # And under gevent a queue does not wake another thread.
        ended, outcome = threading.Lock(), list[tuple[BaseException | None, Any]]()
        ended.acquire()
        tasks, turn = list[asyncio.Task[Any]](), iter([True])

        async def serve() -> None:
            try:
                outcome.append((None, await carry_out(call)))
            except asyncio.CancelledError:
                outcome.append((_closed(), None))  # By ``close``, in another thread.
            except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
                outcome.append((error, None))
            finally:
                tasks.clear()
                ended.release()

        def start() -> None:
            # A call that waits for nothing then takes a single turn of the loop.
            if next(turn, False):
                task = asyncio.Task(serve(), loop=self._loop, eager_start=True)
                if not task.done():
                    tasks.append(task)

        try:
            self._schedule_unless_closed(partial(self._loop.call_soon_threadsafe, start))
            if not _acquire_interruptibly(ended, min(timeout_s, self._patience_s)):
                if timeout_s <= self._patience_s:
                    raise TimeoutError
                if next(turn, False):
                    raise _blocked(self._patience_s)
                if not _acquire_interruptibly(ended, timeout_s - self._patience_s):
                    raise TimeoutError
        except BaseException:
            with suppress(RuntimeError):  # Another thread has closed the loop.
                self._loop.call_soon_threadsafe(lambda: [task.cancel() for task in tasks])
            raise
        error, result = outcome.pop()
        if error is None:
            return result
        try:
            raise error
        finally:
            # Its traceback refers to this frame.
            del error

    async def ask(self, call: Callable[[], Any]) -> Any:
        """Like ``run``, for a coroutine on any event loop."""
        self._owner.check_process()
        begin = partial(asyncio.run_coroutine_threadsafe, loop=self._loop)
        begun = self._schedule_unless_closed(lambda: begin(carry_out(call)))
        try:
            return await asyncio.wrap_future(begun)
        except asyncio.CancelledError:
            caller = asyncio.current_task()
            if self._closed and not (caller is not None and caller.cancelling()):
                # By ``close``; the caller itself was not cancelled.
                raise _closed() from None
            raise

    def check_open(self) -> None:
        """Raise the errors with which ``run`` would refuse a call."""
        refuse_on_own_loop()
        self._owner.check_process()
        if self._closed:
            raise _closed()

    def _schedule_unless_closed[T](self, schedule: Callable[[], T]) -> T:
        """Call ``schedule`` under the lock that guards closing; raise ``Closed`` if closed."""

        def unless_closed() -> T:
            if self._closed:
                raise _closed()
            return schedule()

        return holding(self._gate, unless_closed)

    @property
    def is_current(self) -> bool:
        """Whether the caller runs on the loop's thread."""
        return running_loop() is self._loop

    @property
    def is_forked(self) -> bool:
        """Whether this process is a child, in which the loop does not run."""
        return self._owner.is_forked


class LoopThread(LoopCalls):
    """An event loop in a thread of its own."""

    def __init__(self) -> None:
        self._thread = OwnLoop("crdtmem-loop", self._serve)
        super().__init__(self._thread.loop)
        # Held while the loop runs. After an interrupt, ``Thread.join`` no longer waits for the end.
        self._running, self._has_ended = threading.Lock(), False
        self._running.acquire()
        self._thread.start()
        # The last call, and its error until ``close`` raises it.
        self._ending: asyncio.Task[None] | None = None
        self._error: BaseException | None = None

    def _serve(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()
        self._loop.close()
        self._has_ended = True
        self._running.release()

    def close(self, last: Callable[[], Awaitable[None]] | None = None) -> None:
        """End the loop and its thread, after a ``last`` call on it. Idempotent."""
        if self._owner.is_forked:
            return
        try:
            self._finish(last)
        except KeyboardInterrupt:
            # Otherwise a store stays locked. A second interrupt ends the wait.
            self._finish(last)
            raise
        self._thread.join()
        error, self._error = self._error, None
        if error is not None:
            raise error

    def abandon(self, last: Callable[[], Awaitable[None]]) -> None:
        """Begin to close, without a wait or a lock: the garbage collector calls it anywhere."""

        async def close() -> None:
            try:
                await last()
            except CrdtmemError as error:
                _log.warning("a memory that was dropped could not be closed: %s", error)

        if self.is_forked:
            # Destructors would take the parent's sockets out of the selector that both share.
            forget_forever((self, last))
            return
        with suppress(RuntimeError):  # The loop is closed already.
            self._loop.call_soon_threadsafe(self._end, close)

    def _finish(self, last: Callable[[], Awaitable[None]] | None) -> None:
        holding(self._gate, partial(setattr, self, "_closed", True))
        with suppress(RuntimeError):  # The loop is closed already.
            self._loop.call_soon_threadsafe(self._end, last)
        # An interrupt may leave the lock with a waiter, so the flag decides.
        while not self._has_ended:
            if self._running.acquire(timeout=_SIGNAL_POLL_S):
                self._running.release()

    def _end(self, last: Callable[[], Awaitable[None]] | None) -> None:
        def stop(ending: asyncio.Task[None]) -> None:
            self._error = ending.exception()
            self._loop.stop()

        if self._ending is None:
            self._ending = self._loop.create_task(self._end_all(last))
            self._ending.add_done_callback(stop)

    async def _end_all(self, last: Callable[[], Awaitable[None]] | None) -> None:
        """Make the ``last`` call, then cancel running calls, since threads may wait for them."""
        try:
            if last is not None:
                await last()
        finally:
            await cancel_and_wait(asyncio.all_tasks())
            await self._loop.shutdown_asyncgens()


class LoopHandle:
    """A new ``LoopThread`` that ends, after a ``last`` call, once this handle is dropped."""

    def __init__(self, last: Callable[[], Awaitable[None]]) -> None:
        self.thread = LoopThread()
        finalize(self, self.thread.abandon, last).atexit = False

    def run(self, call: Callable[[], Any]) -> Any:
        """Make a call on the loop, await its result, and return the outcome."""
        return self.thread.run(call)

    async def ask(self, call: Callable[[], Any]) -> Any:
        """Like ``run``, for a coroutine on any event loop."""
        return await self.thread.ask(call)

    def check_open(self) -> None:
        """Raise the errors with which ``run`` would refuse a call."""
        self.thread.check_open()

    def close(self, last: Callable[[], Awaitable[None]] | None = None) -> None:
        """End the loop and its thread, after a ``last`` call on it. Idempotent."""
        self.thread.close(last)


def new_loop_handle(
    last: Callable[[], Awaitable[None]], simulation: Simulation | None
) -> LoopHandle:
    """Return a loop for a new memory: that of its simulated regions, or else a thread's."""
    return LoopHandle(last) if simulation is None else cast("LoopHandle", simulation.loop_handle())


async def carry_out(call: Callable[[], Any]) -> Any:
    """Make a call, and await its result if that is awaitable."""
    result = call()
    return await result if inspect.isawaitable(result) else result


def within[T](timeout_s: float, call: Awaitable[T]) -> Awaitable[T]:
    """Return a call that is cancelled after a time, and then raises ``TimeoutError``."""
    return call if timeout_s == inf else asyncio.wait_for(call, timeout_s)


def _blocked(seconds: float) -> Unreachable:
    return Unreachable(
        f"this process hosts the store, and has not begun the call within {seconds:g} seconds",
        hint="nothing was changed; check whether the store's disk answers, and call again",
        operation_id=None,
    )


def _closed() -> Closed:
    return Closed("this memory is closed", hint="open it again")
