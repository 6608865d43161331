"""Calls a memory from any event loop and thread, as frameworks do with their stores.

A program may construct a store on one loop, run on another, and call it from threads. ``Shared``
allows that. An open ``Memory`` or ``Client`` belongs to one loop, so calls are carried out there.
A ``SyncMemory`` has such a loop too. In place of a memory a program may give a session, whose
author and subjects the writes then have.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial, wraps
from math import inf
from os import PathLike, fspath
from typing import Any, Self, cast

from crdtmem.api.lost_writes import goes_on
from crdtmem.api.session import MemoryBase, MemoryProtocol, Session
from crdtmem.client.client import Client
from crdtmem.client.connection import copy_error
from crdtmem.client.simulation import Simulation
from crdtmem.common.event_loops import is_own_loop, running_loop
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.subjects import subjects_of
from crdtmem.errors import InvalidValue, LocalError
from crdtmem.replica.transaction import WriteOptions, check_durability
from crdtmem.synchronous import Shared
from crdtmem.synchronous.handles import SyncMemoryProtocol, SyncSession
from crdtmem.synchronous.hosted import HostedCalls
from crdtmem.synchronous.hosted_client import HostedClient
from crdtmem.synchronous.leases import Lease
from crdtmem.synchronous.loops import LoopCaller, LoopHandle, carry_out, within

AnyMemory = (
    Shared | MemoryProtocol | Session | SyncMemoryProtocol | SyncSession | str | PathLike[str]
)
"""What a store or saver is made from; a URL or path is opened as ``Shared`` opens it."""

_DEFAULTS = WriteOptions()
_BLOCKED: dict[asyncio.AbstractEventLoop, str] = {}
"""The event loops that wait for a ``sync_method``, each with the name of its coroutine method."""


class _BlockingCallError(LocalError, asyncio.InvalidStateError):
    """A blocking call on a memory's loop; LangGraph's own stores raise ``InvalidStateError``."""


def _refusal(method: str) -> _BlockingCallError:
    example = "" if method.startswith("_") else f", such as {method}"
    return _BlockingCallError(
        "a call without await would stop the event loop of the memory",
        hint=f"await the methods that begin with a{example}",
    )


class _ProgramLoop:
    """Makes calls on an event loop of the program, from any thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    async def ask(self, call: Callable[[], Any]) -> Any:
        if asyncio.get_running_loop() is self._loop:
            return await call()
        return await asyncio.wrap_future(self._submit(call))

    def run(self, call: Callable[[], Any]) -> Any:
        if running_loop() is self._loop:
            raise _refusal(_BLOCKED[self._loop])
        return self._submit(call).result()

    def _submit(self, call: Callable[[], Any]) -> Future[Any]:
        return asyncio.run_coroutine_threadsafe(carry_out(call), self._loop)


class _LoopBoundMemory:
    """Gives an open memory the interface of ``Shared``, by running calls on its event loop."""

    def __init__(self, memory: MemoryProtocol, loop: LoopCaller | None) -> None:
        self._memory = memory
        self._loop = loop or _ProgramLoop(_loop_of(memory))

    async def _ask_directly[T](self, call: Callable[[Any], Awaitable[T]]) -> T:
        return cast("T", await self._loop.ask(lambda: call(self._memory)))

    def _run_directly[T](self, call: Callable[[Any], Awaitable[T]], timeout_s: float = inf) -> T:
        return cast("T", self._loop.run(lambda: within(timeout_s, call(self._memory))))


class AdapterMemory:
    """A framework adapter's handle on a memory, usable from any thread.

    It closes the memory only if it opened the memory itself.
    """

    def __init__(
        self,
        memory: Any,
        about: str | Sequence[str] = (),
        *,
        key: str | None = None,
        durability: str | None = None,
    ) -> None:
        check_durability(durability)
        self._options: dict[str, Any] = {}
        loop = None
        if isinstance(memory, SyncMemoryProtocol | SyncSession):
            memory._follow_fork()
            loop, memory = memory._loop, memory._inner
        if isinstance(memory, Session) and not isinstance(memory, MemoryBase | HostedClient):
            given = {name: getattr(memory.options, name) for name in WriteOptions.__slots__}
            changed = {name: one for name, one in given.items() if one != getattr(_DEFAULTS, name)}
            self._options, memory = changed, memory._backend
        if about:
            self._options["about"] = (*self._options.get("about", ()), *subjects_of(about))
        if durability is not None:
            self._options["durability"] = durability
        self._own = _own_memory(memory, key)
        shared = self._own or memory
        self._simulation = _simulation_of(shared)
        has_thread = isinstance(shared, Shared) and self._simulation is None
        is_hosted = isinstance(memory, HostedClient)
        self.has_own_thread = has_thread or is_hosted or isinstance(loop, LoopHandle)
        # A blocking memory closes once its loop is dropped.
        self._loop = loop
        self._reach: Shared | HostedCalls | _LoopBoundMemory
        if is_hosted:
            self._reach = memory._calls
        else:
            self._reach = shared if isinstance(shared, Shared) else _LoopBoundMemory(memory, loop)

    def _of_process[T](self, make: Callable[[], T]) -> T:
        """Make state that one process keeps, and that simulated programs therefore cannot share."""
        return make() if self._simulation is None else self._simulation.follow(make(), make)

    async def ask[T](
        self,
        call: Callable[[Any], Awaitable[T]],
        timeout_s: float | None = None,
        *,
        space: SpaceName | None = None,
    ) -> T:
        """Call a function with the memory. If ``can_block``, this blocks the thread.

        After the loss of a node the function may get a standby (``client.standby``), which lacks
        that node's last writes: a call that depends on earlier writes needs ``ask_for``. With
        shards, only a call that names its ``space`` is sure to notice the loss before it begins.

        Raises ``TimeoutError`` after ``timeout_s``, which includes the opening of the memory.
        """

        async def serve(memory: Any) -> T:
            is_client = isinstance(memory, Client)
            return await call(await memory._standbys.connected(space) if is_client else memory)

        return await self._with_memory(serve, timeout_s)

    async def ask_for[T](
        self,
        name: str | None,
        space: SpaceName,
        call: Callable[[Any], Awaitable[T]],
        timeout_s: float | None = None,
    ) -> T:
        """Do the same as ``ask``, with a memory that has the writes of a user, thread or session.

        These are the writes of earlier calls with the same ``name`` and ``space``, which must lie
        on one shard. With ``None``, as for a listing, they are those of all names at or below it.

        Raises ``NotCovered`` while they exist only on a lost node. Raises it also in place of
        ``TimeoutError`` if a node that is behind is the cause, and ``StoreLocked`` if the store's
        lock is.
        """
        client: Client | None = None

        def serve(memory: Any) -> Awaitable[T]:
            nonlocal client
            if isinstance(memory, Client):
                client = memory._standbys.in_use()  # For the error, if connecting takes too long.
            return call_for(memory, name, space, call)

        try:
            return await self._with_memory(serve, timeout_s)
        except TimeoutError:
            if isinstance(self._reach, Shared) and (locked := self._reach._awaited_lock()):
                raise locked from None
            for nodes in () if client is None else client._all_nodes:
                if refusal := nodes.behind:
                    raise copy_error(refusal) from None
            raise

    async def _with_memory[T](
        self, call: Callable[[Any], Awaitable[T]], timeout_s: float | None
    ) -> T:
        call, bound_s = partial(_serve, call), inf if timeout_s is None else timeout_s
        if can_block():
            return self._reach._run_directly(call, bound_s)
        return await within(bound_s, self._reach._ask_directly(call))

    def writer(self, memory: Any, *, author: str = "", about: Sequence[str] = ()) -> Any:
        """Return a session with the adapter's write options, plus ``author`` and ``about``."""
        options = {**self._options, **({"author": author} if author else {})}
        if about:
            options["about"] = (*options.get("about", ()), *about)
        return memory.session(**options) if options else memory

    def close(self) -> None:
        """Close the memory if it was opened here. Idempotent, and allowed anywhere."""
        if self._own is not None:
            self._own.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._own is not None:
            await asyncio.to_thread(self.close)


def call_for[T](
    memory: Any, name: str | None, space: SpaceName, call: Callable[[Any], Awaitable[T]]
) -> Awaitable[T]:
    """Do the same as ``AdapterMemory.ask_for``, on the event loop of an open memory."""
    return memory._standbys.serve(name, space, call) if isinstance(memory, Client) else call(memory)


@goes_on
async def _serve[T](call: Callable[[Any], Awaitable[T]], memory: Any) -> T:
    return await call(memory)


def _own_memory(memory: Any, key: str | None) -> Shared | None:
    """Return a ``Shared`` for a URL or path, and ``None`` for a memory of the program."""
    is_url = isinstance(memory, str | PathLike)
    if is_url and not fspath(memory).startswith("memory:"):
        return Lease(memory, key=key)
    if key is not None:
        raise InvalidValue(
            "an adapter takes an API key only with the URL of a node",
            hint="leave the key out, or pass it where the memory is opened: Shared(url, key=…)",
        )
    return Shared(memory) if is_url else None


def _simulation_of(memory: object) -> Simulation | None:
    if isinstance(memory, Client):
        return memory.nodes.addresses[0].simulation
    return memory._simulation if isinstance(memory, Shared) else None


def _loop_of(memory: object) -> asyncio.AbstractEventLoop:
    """Return the loop of an open memory, on which the caller runs. Raises ``InvalidValue``."""
    if not isinstance(memory, MemoryProtocol) or not inspect.iscoroutinefunction(memory.commit):
        raise InvalidValue(
            f"expected a memory for the adapter, got {type(memory).__name__}",
            hint='pass a URL such as "sqlite:///agents.db", a Shared, an open memory or a session',
        )
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        raise InvalidValue(
            "an open memory belongs to its event loop, and none runs here",
            hint="pass a Shared, or construct the store on the loop of the memory",
        ) from None


def can_block() -> bool:
    """Return whether a call may block: no event loop runs here, or it was made without await."""
    return (loop := running_loop()) is None or loop in _BLOCKED


@contextmanager
def outside_blocking_call(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Let a simulated loop run other coroutines while one of them waits in a ``sync_method``."""
    method = _BLOCKED.pop(loop, None)
    try:
        yield
    finally:
        if method is not None:
            _BLOCKED[loop] = method


def sync_method[T](method: Callable[..., Coroutine[Any, Any, T]]) -> Callable[..., T]:
    """Wrap a coroutine method as a synchronous method.

    The coroutine must finish without suspending if ``can_block``. On the event loop of a memory,
    the wrapper raises a ``LocalError`` that is also an ``InvalidStateError``.
    """

    @wraps(method)
    def call(self: object, *args: Any, **options: Any) -> T:
        loop = None if can_block() else running_loop()
        if loop is not None:
            if is_own_loop(loop):
                raise _refusal(method.__name__)
            _BLOCKED[loop] = method.__name__
        try:
            method(self, *args, **options).send(None)
        except StopIteration as done:
            result: T = done.value
            return result
        finally:
            if loop is not None:
                del _BLOCKED[loop]
        raise AssertionError(f"{method.__name__} awaits where it may block")

    return call
