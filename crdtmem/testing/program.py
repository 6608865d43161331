"""``Program``: one run of the application's process in a region, with its client and its worker."""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
)
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any, Final

from crdtmem.client.client import Client
from crdtmem.common.callbacks import call_in_thread, run_callback
from crdtmem.common.daemon_threads import fulfil
from crdtmem.synchronous.memory import SyncClient
from crdtmem.testing.calls import ACTOR
from crdtmem.testing.process import Process
from crdtmem.testing.unhandled import NODE_IS_DOWN
from crdtmem.testing.vacuity import require_run

__tracebackhide__ = True  # pytest shows only the frames of the application.

_RESTART_S: Final = 1.0
_BACKGROUND_S: Final = 60
_log = logging.getLogger("crdtmem.testing")


@dataclass(frozen=True, slots=True)
class Application:
    """The functions of the application: see ``Schedule.run``."""

    start: Callable[[str], Any]
    handle: Callable[[Any, Any], Any]
    serve: Callable[[Any], Any] | None


class Program:
    """Starts at once, and runs until its process stops. Its methods are called on the loop.

    ``require_fault`` gets the name of a function, the error by which it has missed its node, and
    the loop's time at its call. It raises if no fault explains the error.
    """

    def __init__(
        self,
        application: Application,
        process: Process,
        require_fault: Callable[[str, BaseException, float], None],
    ) -> None:
        self._application, self.process, self._require_fault = application, process, require_fault
        self._loop = asyncio.get_running_loop()
        self._started: asyncio.Future[Any] = self._loop.create_future()
        self._stop: asyncio.Future[None] = self._loop.create_future()
        self._has_manager = False
        self.lifetime = process.spawn(self._live())
        """Ends after ``shut_down``, or with an error of ``start`` or ``serve``."""

    @property
    def has_started(self) -> bool:
        """Whether the program takes requests."""
        return self._started.done()

    async def _live(self) -> None:
        async with AsyncExitStack() as stack:
            ACTOR.set("start")
            self._started.set_result(await self._patiently("start", lambda: self._start(stack)))
            self.process.is_starting = False
            ACTOR.set("worker")
            working = asyncio.create_task(self._work())
            await asyncio.wait([working, self._stop], return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                working.result()
                await self._stop
            ACTOR.set("shutdown")
            if self.process.background:
                await asyncio.wait(self.process.background, timeout=_BACKGROUND_S)
            self.process.is_stopping = True
            working.cancel()
            await asyncio.wait([working])

    async def _work(self) -> None:
        if (serve := self._application.serve) is not None:
            await self._patiently("serve", lambda: self._call("serve", serve))

    def shut_down(self) -> bool:
        """Begin to leave the context manager of ``start``; return whether the program has one."""
        if self._has_manager and not self._stop.done():
            self._stop.set_result(None)
        return self._has_manager

    async def _start(self, stack: AsyncExitStack) -> Any:
        made = await run_callback(self._application.start, self.process.region)
        require_run(made, "start")
        if isinstance(made, Client):
            return made
        self._has_manager = isinstance(made, AbstractAsyncContextManager | AbstractContextManager)
        if isinstance(made, AbstractAsyncContextManager):
            return await stack.enter_async_context(made)
        if isinstance(made, AbstractContextManager):
            return await stack.enter_async_context(_entered_by_job(made))
        return made

    async def handle(self, request: Any, actor: str) -> None:
        """Serve a request, once the program has started. Runs as a task of the program."""
        ACTOR.set(actor)
        await asyncio.shield(self._started)
        began_s = self._loop.time()
        try:
            result = await self._call("handle", self._application.handle, request)
            if not self.process.is_dead:
                request.result, request.is_answered = result, True
        except* NODE_IS_DOWN as errors:
            self._require_fault(actor, errors.exceptions[0], began_s)

    async def _call(self, name: str, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function with the result of ``start``; a plain function gets a blocking client."""
        made = self._started.result()
        if not isinstance(made, Client) or _is_async(function):
            result = await run_callback(function, made, *arguments)
        else:
            blocking = SyncClient(self.process.simulation, made)
            result = await call_in_thread(function, blocking, *arguments)
            if inspect.iscoroutine(result):
                # A lambda has only passed the client on to an async function, which has not begun.
                result.close()
                result = await function(made, *arguments)
        require_run(result, name)
        return result

    async def _patiently(self, name: str, work: Callable[[], Awaitable[Any]]) -> Any:
        """Return the result of ``work``, which begins again each second while its node is down."""
        while True:
            try:
                return await work()
            except* NODE_IS_DOWN as errors:
                self._require_fault(name, errors.exceptions[0], self._loop.time())
                _log.debug("a program tries again: %r", errors.exceptions[0])
            await asyncio.sleep(_RESTART_S)


@asynccontextmanager
async def _entered_by_job(manager: AbstractContextManager[Any]) -> AsyncIterator[Any]:
    """Enter and leave a context manager on one thread."""
    entered, left = Future[Any](), threading.Event()

    def stay() -> None:
        with ExitStack() as stack:
            fulfil(entered, lambda: stack.enter_context(manager))
            if entered.exception() is None:
                left.wait()

    entered.set_running_or_notify_cancel()
    staying = asyncio.get_running_loop().run_in_executor(None, copy_context().run, stay)
    yield await asyncio.wrap_future(entered)
    left.set()
    await staying


def _is_async(function: Callable[..., Any]) -> bool:
    return any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))
