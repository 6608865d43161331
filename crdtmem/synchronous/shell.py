"""Runs calls of the asynchronous API on an event loop in a thread of its own.

A ``Shell`` wraps one object of that API. A call runs on the loop's thread, its result is awaited
there, and the outcome is returned, wrapped too if it has asynchronous methods itself.

Invariants: reads and writes happen on the loop's thread, so threads may share a memory; a
call on the event loop of a memory is refused, because it would stop that loop; after
``close`` every call raises ``Closed``, also one that is under way in another thread.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from math import inf
from time import monotonic
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Protocol, Self, cast
from weakref import finalize

from crdtmem.api.facts.facts import Facts
from crdtmem.api.session import MemoryProtocol, OpenTransaction, Session
from crdtmem.api.space import Space
from crdtmem.api.streams.stream import Stream
from crdtmem.api.tasks.tasks import Tasks, meant_error
from crdtmem.api.working import stop_flag
from crdtmem.client.simulation import Simulation
from crdtmem.common.event_loops import (
    OwnLoop,
    cancel_and_wait,
    refuse_on_own_loop,
    retrieve_error,
    running_loop,
)
from crdtmem.common.ownership import Owner, forget_forever
from crdtmem.errors import Closed, CrdtmemError
from crdtmem.synchronous.gates import holding

_SIGNAL_POLL_S: Final = 0.2
_PLAIN: Final = frozenset({type(None), bool, int, float, str, bytes, list, dict})
_UPDATE: Final = inspect.signature(Space.update)

_log = logging.getLogger("crdtmem.memory")

SHELLS: Final[dict[type, type[Shell]]] = {}
"""The synchronous class for each class of the asynchronous API, and for its subclasses."""


def _acquire_interruptibly(lock: threading.Lock, timeout_s: float) -> None:
    """Wait for a lock, and let the handlers of signals run meanwhile. Raises ``TimeoutError``.

    A signal does not end a wait if it arrives just before the wait begins, or at another thread.
    Without a time-out, Ctrl-C would then take effect only when the lock is released.
    """
    until_s = monotonic() + timeout_s
    while not lock.acquire(timeout=max(0, min(timeout_s, _SIGNAL_POLL_S))):
        if (timeout_s := until_s - monotonic()) <= 0:
            raise TimeoutError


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

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._gate = threading.RLock()
        self._owner = Owner("memory", loop)
        self._closed = False

    def run(self, call: Callable[[], Any], timeout_s: float = inf) -> Any:
        """Make a call on the loop's thread, await its result, and return the outcome.

        An interrupt cancels the call, and so does a time-out of gevent. After ``timeout_s`` it is
        cancelled with ``TimeoutError``, also while the loop is blocked.
        """
        self.check_open()
        # An interrupt can leave the lock of a thread's future locked, which would stop the loop.
        # And under gevent a queue does not wake another thread.
        ended, outcome = threading.Lock(), list[tuple[BaseException | None, Any]]()
        ended.acquire()
        tasks = list[asyncio.Task[Any]]()

        def start() -> None:
            tasks.append(self._loop.create_task(carry_out(call)))
            tasks[0].add_done_callback(end)

        def end(task: asyncio.Task[Any]) -> None:
            tasks.clear()
            # Cancelled by ``close``, in another thread.
            error = _closed() if task.cancelled() else task.exception()
            outcome.append((error, None if error else task.result()))
            ended.release()

        try:
            self._schedule_unless_closed(partial(self._loop.call_soon_threadsafe, start))
            _acquire_interruptibly(ended, timeout_s)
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


def _closed() -> Closed:
    return Closed("this memory is closed", hint="open it again")


class Shell:
    """The base of the synchronous classes: it wraps one object of the asynchronous API."""

    def __init__(self, loop: LoopCaller, inner: Any) -> None:
        self._loop = loop
        self._inner = inner

    def _follow_fork(self) -> None:
        """Connect anew in a forked child, if this is a client."""

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Carry out a method on the loop's thread, and return its outcome."""
        self._follow_fork()
        found = getattr(self._inner, name)
        return self._shell(self._loop.run(lambda: found(*args, **kwargs)))

    def _make_handle(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Carry out a method that only names a place or options, without a change of threads."""
        self._follow_fork()
        self._loop.check_open()
        return self._shell(getattr(self._inner, name)(*args, **kwargs))

    def _work(self, *args: Any, stop: Any = None, **kwargs: Any) -> None:
        """Carry out ``work`` of tasks or a stream, which needs the caller's thread for signals.

        Only the main thread may handle SIGTERM. And after an interrupt the call must not return
        before the tasks are given back, since the caller closes the memory next.
        """
        working: list[asyncio.Task[None]] = []

        async def work() -> None:
            working.append(asyncio.create_task(self._inner.work(*args, stop=flag, **kwargs)))
            await asyncio.shield(working[0])

        async def cancel() -> None:
            for task in working:
                task.cancel()
                await asyncio.wait([task])

        with stop_flag(stop) as flag:
            try:
                self._loop.run(work)
            except KeyboardInterrupt, SystemExit:
                self._loop.run(cancel)
                raise

    def _release(self, *args: Any, **kwargs: Any) -> None:
        """Carry out ``Tasks.release``, which needs the exception that the caller is handling."""
        if "error" in kwargs:
            kwargs["error"] = meant_error(kwargs["error"])
        self._call("release", *args[:1], *map(meant_error, args[1:]), **kwargs)

    def _update(self, *args: Any, **kwargs: Any) -> Any:
        """Carry out ``Space.update``, whose function may need the caller's thread."""
        self._follow_fork()
        given = _UPDATE.bind(self._inner, *args, **kwargs)
        given.apply_defaults()
        return Space._update(**given.arguments)._run_blocking(self._loop.run)

    def _shell(self, result: Any) -> Any:
        """Return a shell around a result with asynchronous methods, any other result unchanged."""
        if type(result) in _PLAIN:
            return result
        is_feed = hasattr(result, "__anext__")
        is_block = isinstance(result, AbstractAsyncContextManager) and not is_feed
        if is_block and type(result) not in SHELLS:
            return SyncBlock(self._loop, result)
        for kind in type(result).__mro__:
            if kind in SHELLS:
                return SHELLS[kind](self._loop, result)
        if is_feed:
            return SyncFeed(self._loop, result)
        return result

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """Return an attribute without a typed method here, such as one of clients only."""
            if name.startswith("_"):
                raise AttributeError(name)
            found = getattr(self._inner, name)
            if not callable(found):
                return self._shell(found)

            @functools.wraps(found)
            def call(*args: Any, **kwargs: Any) -> Any:
                return self._call(name, *args, **kwargs)

            return call

        def __getitem__(self, item: Any) -> Any:
            """Refuse ``[…]``, ``in`` and iteration as the asynchronous object does."""
            return self._inner[item]

    def __dir__(self) -> list[str]:
        inner = (name for name in dir(self._inner) if not name.startswith("_"))
        return sorted({*super().__dir__(), *inner})

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._inner!r})"


def shell_of[S: Shell](kind: type) -> Callable[[type[S]], type[S]]:
    """Return a class decorator that makes a class the synchronous twin of ``kind``.

    The twin only declares its methods and properties. The decorator replaces each by a call of the
    member with the same name on the wrapped object.
    """

    def complete(shell: type[S]) -> type[S]:
        for name, member in list(vars(shell).items()):
            if isinstance(member, property):
                setattr(shell, name, property(_reading(name, member.fget)))
            elif not name.startswith("_"):
                setattr(shell, name, _forwarding_method(kind, name, member))
        SHELLS[kind] = shell
        return shell

    return complete


def _reading(name: str, declared: Any) -> Callable[[Shell], Any]:
    @functools.wraps(declared)
    def read(self: Shell) -> Any:
        self._follow_fork()
        return self._shell(getattr(self._inner, name))

    return read


_ON_CALLERS_THREAD: Final[dict[tuple[type, str], Callable[..., Any]]] = {
    (Space, "update"): Shell._update,
    (Stream, "work"): Shell._work,
    (Tasks, "work"): Shell._work,
    (Tasks, "release"): Shell._release,
}

_HANDLE_METHODS: Final[dict[type, tuple[str, ...]]] = {
    Facts: ("of",),
    MemoryProtocol: ("space", "session", "made_from"),
    Session: ("space", "session", "made_from"),
    Space: ("handle", "register", "flag", "counter", "set", "map", "log"),
    OpenTransaction: ("space",),
}


def _forwarding_method(kind: type, name: str, declared: Any) -> Callable[..., Any]:
    own = _ON_CALLERS_THREAD.get((kind, name))
    forward = Shell._make_handle if name in _HANDLE_METHODS.get(kind, ()) else Shell._call

    @functools.wraps(declared)
    def call(self: Shell, /, *args: Any, **kwargs: Any) -> Any:
        return own(self, *args, **kwargs) if own else forward(self, name, *args, **kwargs)

    return call


class SyncBlock[T](Shell):
    """An asynchronous context manager, for use in a plain ``with`` block."""

    def __enter__(self) -> T:
        return cast("T", self._shell(self._loop.run(self._inner.__aenter__)))

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        ended: bool | None = self._loop.run(lambda: self._inner.__aexit__(kind, error, trace))
        return ended


class SyncFeed[T](Shell):
    """An asynchronous iterator, for use in a plain ``for`` loop, by one thread at a time."""

    def __init__(self, loop: LoopCaller, inner: Any) -> None:
        super().__init__(loop, inner)
        self._next_item: asyncio.Future[Any] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        if hasattr(self._inner, "__aexit__"):
            self._call("__aexit__", *error)
        else:
            self._call("close")

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        found = self._loop.run(lambda: self._following(None))
        if found is _END:
            raise StopIteration
        return cast("T", found)

    def poll(self, timeout_ms: int) -> T | None:
        """Return the next item; ``None`` if none comes within ``timeout_ms``, or at the end.

        No item is lost by a time-out.
        """
        found = self._loop.run(lambda: self._following(timeout_ms / 1_000))
        return None if found is _END else found

    async def _following(self, timeout_s: float | None) -> Any:
        if hasattr(self._inner, "take"):
            # A subscription would commit an event that an open request has taken and not returned.
            if timeout_s is None:
                return await self._next()
            taken = await self._inner.take(1, timeout_ms=round(timeout_s * 1_000))
            return taken[0] if taken else None
        # After a time-out the request stays open, because cancelling it could end the iterator.
        if self._next_item is None:
            self._next_item = asyncio.ensure_future(self._next())
            # Closing fails the open request, which asyncio would log unless another poll follows.
            self._next_item.add_done_callback(retrieve_error)
        done, _ = await asyncio.wait({self._next_item}, timeout=timeout_s)
        if not done:
            return None
        next_item, self._next_item = self._next_item, None
        return next_item.result()

    async def _next(self) -> Any:
        try:
            return await anext(self._inner)
        except StopAsyncIteration:
            return _END


_END: Final = object()
