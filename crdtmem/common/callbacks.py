"""Calls a program's function, such as its language model or reranker, from an event loop.

The loop of a store's host serves other processes too. A coroutine that blocks would stop them, and
slow functions would fill the threads that the host needs. So a host's loop passes such calls on to
a *side loop*, which starts with the first call and ends with the host's tasks.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Final, cast
from weakref import WeakKeyDictionary

from crdtmem.common.event_loops import OwnLoop, cancel_and_wait, is_own_loop, running_loop


class _SideLoop:
    def __init__(self) -> None:
        thread = OwnLoop("crdtmem-callbacks", self._serve)
        self.loop = thread.loop
        thread.start()
        self._hosting = asyncio.create_task(asyncio.Event().wait())
        self._hosting.add_done_callback(self._stop)

    def _serve(self) -> None:
        self.loop.run_forever()
        self.loop.run_until_complete(cancel_and_wait(asyncio.all_tasks(self.loop)))
        self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        self.loop.close()

    def _stop(self, hosting: asyncio.Task[Any]) -> None:
        del _SIDE_LOOPS[hosting.get_loop()]
        self.loop.call_soon_threadsafe(self.loop.stop)


_SIDE_LOOPS: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, _SideLoop | None]()


def keep_callbacks_off(loop: asyncio.AbstractEventLoop) -> None:
    """Mark the loop of a host, which has to cancel its tasks before it closes."""
    _SIDE_LOOPS.setdefault(loop, None)


async def run_callback(function: Callable[..., Any], *arguments: Any) -> Any:
    """Await a coroutine function; call any other in a thread, and await an awaitable result."""
    if (loop := asyncio.get_running_loop()) in _SIDE_LOOPS:
        side = _SIDE_LOOPS[loop] = _SIDE_LOOPS[loop] or _SideLoop()
        call = run_callback(function, *arguments)
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call, side.loop))
    # The caller may set a failing function aside. The loop of ``crdtmem.testing`` must know.
    note = getattr(loop, "note_callback", lambda *_: None)
    try:
        # A coroutine that a thread makes is never awaited if this call is cancelled meanwhile.
        if any(map(inspect.iscoroutinefunction, (function, type(function).__call__))):
            answer = await function(*arguments)
        elif inspect.isawaitable(answer := await call_in_thread(function, *arguments)):
            answer = await answer
    except Exception as error:
        note(function, error)
        raise
    except asyncio.CancelledError as error:
        if (task := asyncio.current_task()) is None or task.cancelling():
            raise
        # The function has awaited something else that was cancelled. That must not end its caller.
        raise RuntimeError("a function of the program raised CancelledError") from error
    note(function, None)
    return answer


async def call_off_memory_loop[T](function: Callable[..., T], *arguments: Any) -> T:
    """Call a plain function at once in the program's threads, and in a thread from a memory's."""
    if is_own_loop(running_loop()):
        return cast("T", await run_callback(function, *arguments))
    return function(*arguments)


async def call_in_thread[T](function: Callable[..., T], *arguments: Any) -> T:
    """Call a function in a thread. A future refuses ``StopIteration``, and would never be done."""

    def call() -> T:
        try:
            return function(*arguments)
        except StopIteration as error:
            raise RuntimeError("a function of the program raised StopIteration") from error

    return await asyncio.to_thread(call)


async def await_callback[T](function: Callable[..., Awaitable[T]], *arguments: Any) -> T:
    """Like ``run_callback``, but also call a plain function on a loop: it may create a future."""

    async def call() -> T:
        return await function(*arguments)

    return cast("T", await run_callback(call))
