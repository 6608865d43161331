"""Runs calls of the asynchronous API on an event loop in a thread of its own.

A ``Shell`` wraps one object of that API. A call runs on the loop's thread, its result is awaited
there, and the outcome is returned, wrapped too if it has asynchronous methods itself.

Calls that only name a place, or add a step to a transaction, stay on the caller's thread. In the
process that hosts the store, most others run on the host's loop: see ``hosted_client``.

Invariant: reads and writes happen on a loop's thread, so threads may share a memory.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from types import AsyncGeneratorType, TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, cast

from crdtmem.api.facts.facts import Facts
from crdtmem.api.facts.reader import FactsRead
from crdtmem.api.handles import Counter, Document, Flag, Handle, Log, Map, Register, Set
from crdtmem.api.session import MemoryProtocol, OpenTransaction, Session
from crdtmem.api.space import Space
from crdtmem.api.streams.stream import Stream
from crdtmem.api.tasks.tasks import Tasks, meant_error
from crdtmem.api.working import stop_flag
from crdtmem.common.event_loops import retrieve_error
from crdtmem.replica.changes import ChangeReader
from crdtmem.synchronous.hosted_client import TwoLoops, is_data, run_anywhere
from crdtmem.synchronous.loops import LoopCaller
from crdtmem.synchronous.steps import StepCalls

_PLAIN: Final = frozenset({type(None), bool, int, float, str, bytes, list, dict})
_UPDATE: Final = inspect.signature(Space.update)

_ITEMS_AHEAD: Final = 100
_READING_AHEAD_S: Final = 0.002
"""A listing is read ahead by at most so many items, and for at most so long."""

SHELLS: Final[dict[type, type[Shell]]] = {}
"""The synchronous class for each class of the asynchronous API, and for its subclasses."""


class Shell:
    """The base of the synchronous classes: it wraps one object of the asynchronous API."""

    def __init__(self, loop: LoopCaller, inner: Any) -> None:
        self._loop = loop
        self._inner = inner

    def _follow_fork(self) -> None:
        """Connect anew in a forked child, if this is a client."""

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Carry out a method on the memory's own loop, and return its outcome.

        The outcome may hold code of the program, so its calls stay on that loop too.
        """
        self._follow_fork()
        loop = self._loop
        found = loop.run(lambda: getattr(self._inner, name)(*args, **kwargs))
        return _shell(_own(loop), found)

    def _call_anywhere(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Do as ``_call``; on the host's loop if there is one, and the arguments are data."""
        self._follow_fork()
        loop = self._loop
        if type(loop) is TwoLoops and is_data(args) and is_data(kwargs.values()):
            found = loop.run_at_host(lambda: getattr(self._inner, name)(*args, **kwargs))
            return _shell(loop, found)
        return self._call(name, *args, **kwargs)

    def _run_anywhere(self, call: Callable[[], Any]) -> Any:
        """Make a call that runs no code of the program, on the host's loop if there is one."""
        return run_anywhere(self._loop, call)

    def _add_step(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Carry out a plain write, which in a transaction needs no change of threads."""
        if type(self._loop) is not StepCalls:
            return self._call_anywhere(name, *args, **kwargs)
        self._loop.add(partial(getattr(self._inner, name), *args, **kwargs))
        return None

    def _make_handle(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Carry out a method that only names a place or options, without a change of threads."""
        self._follow_fork()
        self._loop.check_open()
        return _shell(self._loop, getattr(self._inner, name)(*args, **kwargs))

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
        return Space._update(**given.arguments)._run_blocking(self._run_anywhere)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """Return an attribute without a typed method here, such as one of clients only."""
            if name.startswith("_"):
                raise AttributeError(name)
            found = getattr(self._inner, name)
            if not callable(found):
                return _shell(self._loop, found)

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


def _own(loop: LoopCaller) -> LoopCaller:
    return loop.own if type(loop) is TwoLoops else loop


def _shell(loop: LoopCaller, result: Any) -> Any:
    """Return a shell around a result with asynchronous methods, any other result unchanged."""
    kind: Any = type(result)
    if kind in _PLAIN:
        return result
    if (shell := _shell_class(kind)) is None:
        return result
    if kind is OpenTransaction:
        return shell(StepCalls(loop), result)
    # These keep tasks, locks or native objects of a loop, and feeds have to outlive a host.
    is_bound = kind is Document or issubclass(shell, SyncBlock | SyncFeed)
    return shell(_own(loop) if is_bound and shell is not SyncListing else loop, result)


@functools.lru_cache(1_024)
def _shell_class(kind: type) -> type[Shell] | None:
    is_feed = hasattr(kind, "__anext__")
    if issubclass(kind, AbstractAsyncContextManager) and not is_feed and kind not in SHELLS:
        return SyncBlock
    for base in kind.__mro__:
        if base in SHELLS:
            return SHELLS[base]
    if kind is AsyncGeneratorType:
        return SyncListing
    return SyncFeed if is_feed else None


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
        return _shell(self._loop, getattr(self._inner, name))

    return read


_STEPS: Final[dict[type, tuple[str, ...]]] = {
    Counter: ("increment", "decrement"),
    Flag: ("enable", "disable"),
    Handle: ("delete",),
    Log: ("append", "extend"),
    Map: ("set", "update", "remove"),
    OpenTransaction: ("put", "put_many", "count_many"),
    Register: ("set",),
    Set: ("add", "update", "remove", "discard"),
    Space: ("put", "put_many", "delete"),
}
"""The writes that read nothing."""

_HANDLES: Final[dict[type, tuple[str, ...]]] = {
    Facts: ("of",),
    MemoryProtocol: ("space", "session", "made_from", "transaction"),
    Session: ("space", "session", "made_from", "transaction"),
    Space: ("handle", "register", "flag", "counter", "set", "map", "log", "stream"),
    OpenTransaction: ("space",),
}

_FORWARDS: Final[dict[tuple[type, str], Callable[..., Any]]] = {
    **{(kind, name): Shell._add_step for kind, names in _STEPS.items() for name in names},
    **{(kind, name): Shell._make_handle for kind, names in _HANDLES.items() for name in names},
    # These open a feed, which belongs to the loop that has opened it.
    (FactsRead, "disagreements"): Shell._call,
    (MemoryProtocol, "changes"): Shell._call,
    (Stream, "subscribe"): Shell._call,
}

_ON_CALLERS_THREAD: Final[dict[tuple[type, str], Callable[..., Any]]] = {
    (Space, "update"): Shell._update,
    (Stream, "work"): Shell._work,
    (Tasks, "work"): Shell._work,
    (Tasks, "release"): Shell._release,
}


def _forwarding_method(kind: type, name: str, declared: Any) -> Callable[..., Any]:
    own = _ON_CALLERS_THREAD.get((kind, name))
    forward: Callable[..., Any] = _FORWARDS.get((kind, name), Shell._call_anywhere)

    @functools.wraps(declared)
    def call(self: Shell, /, *args: Any, **kwargs: Any) -> Any:
        return own(self, *args, **kwargs) if own else forward(self, name, *args, **kwargs)

    return call


class SyncBlock[T](Shell):
    """An asynchronous context manager, for use in a plain ``with`` block."""

    def __enter__(self) -> T:
        if steps := self._steps():
            steps.add(self._inner._calls.check_open)
            return cast("T", self)
        return cast("T", _shell(self._loop, self._loop.run(self._inner.__aenter__)))

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        run = steps.end if (steps := self._steps()) else self._loop.run
        ended: bool | None = run(lambda: self._inner.__aexit__(kind, error, trace))
        return ended

    def _steps(self) -> StepCalls | None:
        return cast("StepCalls", self._loop) if type(self._inner) is OpenTransaction else None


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
        inner = self._inner
        if isinstance(inner, ChangeReader) and self._next_item is None and inner._undelivered:
            # Only the feed's reader touches the changes that have arrived.
            self._loop.check_open()
            return cast("T", inner._next_undelivered())
        found = self._run_anywhere(lambda: self._following(None))
        if found is _END:
            raise StopIteration
        return cast("T", found)

    def poll(self, timeout_ms: int) -> T | None:
        """Return the next item; ``None`` if none comes within ``timeout_ms``, or at the end.

        No item is lost by a time-out.
        """
        found = self._run_anywhere(lambda: self._following(timeout_ms / 1_000))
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


class SyncListing[T](SyncFeed[T]):
    """A feed of what is stored already. It is read ahead, since changing threads takes longer."""

    def __init__(self, loop: LoopCaller, inner: Any) -> None:
        super().__init__(loop, inner)
        self._ahead = deque[T]()
        self._error: Exception | None = None

    def __next__(self) -> T:
        while not self._ahead:
            super().__next__()
        return self._ahead.popleft()

    def poll(self, timeout_ms: int) -> T | None:
        """See ``SyncFeed``."""
        if not self._ahead:
            super().poll(timeout_ms)
        return self._ahead.popleft() if self._ahead else None

    async def _next(self) -> Any:
        """Read some items ahead. The end, or an error, follows when all were taken."""
        if (error := self._error) is not None:
            self._error = None
            raise error
        if (first := await super()._next()) is _END:
            return _END
        self._ahead.append(first)
        clock = asyncio.get_running_loop().time
        until_s = clock() + _READING_AHEAD_S
        try:
            for _ in range(_ITEMS_AHEAD):
                if clock() > until_s or (item := await super()._next()) is _END:
                    break
                self._ahead.append(item)
        except Exception as later:  # noqa: BLE001 - raised after the items before it
            self._error = later
        return None


_END: Final = object()
