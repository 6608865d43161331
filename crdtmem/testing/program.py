"""``Program``: one run of the application's process in a region, with its client and its worker."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack
from dataclasses import dataclass
from typing import Any, Final

from crdtmem.client.client import Client
from crdtmem.common.callbacks import call_in_thread, run_callback
from crdtmem.errors import NotCaughtUp, Unreachable
from crdtmem.synchronous.memory import SyncClient
from crdtmem.testing.calls import ACTOR
from crdtmem.testing.driver import Driver
from crdtmem.testing.process import CURRENT, Process

__tracebackhide__ = True  # pytest shows only the frames of the application.

NODE_IS_DOWN: Final = (Unreachable, NotCaughtUp)
"""The errors that a program need not handle: its supervisor, or its caller, tries again."""

_RESTART_S: Final = 1.0
_log = logging.getLogger("crdtmem.testing")


@dataclass(frozen=True, slots=True)
class Application:
    """The functions of the application: see ``Schedule.run``."""

    start: Callable[[str], Any]
    handle: Callable[[Any, Any], Any]
    serve: Callable[[Any], Any] | None


class Program:
    """Starts at once, and runs until ``kill``. Its methods are called on the loop."""

    def __init__(self, application: Application, driver: Driver, process: Process) -> None:
        self._application, self._driver, self.process = application, driver, process
        self._started: asyncio.Future[Any] = driver.loop.create_future()
        self._entered: AbstractContextManager[Any] | None = None
        self.lifetime = process.spawn(self._live())
        """Ends before ``kill`` only with an error of ``start`` or ``serve``."""

    @property
    def has_started(self) -> bool:
        """Whether the program takes requests."""
        return self._started.done()

    async def _live(self) -> None:
        async with AsyncExitStack() as stack:
            ACTOR.set("start")
            self._started.set_result(await _patiently(lambda: self._start(stack)))
            if (serve := self._application.serve) is not None:
                ACTOR.set("worker")
                await _patiently(lambda: self._call(serve))
            await asyncio.Event().wait()

    async def _start(self, stack: AsyncExitStack) -> Any:
        made = await run_callback(self._application.start, self.process.region)
        if isinstance(made, Client):
            return made
        if isinstance(made, AbstractAsyncContextManager):
            return await stack.enter_async_context(made)
        if isinstance(made, AbstractContextManager):
            entered = await asyncio.to_thread(made.__enter__)
            self._entered = made
            return entered
        return made

    async def handle(self, request: Any, actor: str) -> Any:
        """Serve a request, once the program has started. Runs as a task of the program."""
        ACTOR.set(actor)
        await asyncio.shield(self._started)
        return await self._call(self._application.handle, request)

    async def _call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function with the result of ``start``; a plain function gets a blocking client."""
        made = self._started.result()
        if not isinstance(made, Client) or _is_async(function):
            return await run_callback(function, made, *arguments)
        result = await call_in_thread(function, SyncClient(self._driver, made), *arguments)
        if inspect.iscoroutine(result):
            # A lambda has only passed the client on to an async function, which has not begun.
            result.close()
            return await function(made, *arguments)
        return result

    def kill(self) -> Awaitable[None]:
        """End the process at once, and return the task that clears its remains away."""
        self.process.kill()
        return self._driver.loop.create_task(self._clear_away())

    async def _clear_away(self) -> None:
        await self.process.ended()
        if self._entered is not None:
            await asyncio.to_thread(self._exit, self._entered)

    def _exit(self, entered: AbstractContextManager[Any]) -> None:
        """Leave the block of ``start`` now, or the garbage collector would at any time."""
        CURRENT.set(self.process)
        error = asyncio.CancelledError()
        try:
            entered.__exit__(type(error), error, None)
        except (asyncio.CancelledError, Exception) as failure:  # noqa: BLE001 - it has no node
            _log.debug("a killed program could not clean up: %r", failure)


def _is_async(function: Callable[..., Any]) -> bool:
    return any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))


async def _patiently(work: Callable[[], Awaitable[Any]]) -> Any:
    """Return the result of ``work``, which is begun again after a second while its node is down."""
    while True:
        try:
            return await work()
        except* NODE_IS_DOWN as errors:
            _log.debug("a program tries again: %r", errors.exceptions[0])
        await asyncio.sleep(_RESTART_S)
