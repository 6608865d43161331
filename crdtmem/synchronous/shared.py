"""``Shared``: one memory for every event loop and thread of a process.

Frameworks construct an object on one loop, call it from other loops and threads, and close it
anywhere. The memory of a ``Shared`` lives on a loop of its own, which starts with the first call.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from os import PathLike
from typing import TYPE_CHECKING, Any, Self, cast

from crdtmem.client.client import Client
from crdtmem.client.simulation import simulation_of
from crdtmem.common.event_loops import refuse_on_own_loop
from crdtmem.common.ownership import in_children
from crdtmem.errors import Closed, StoreLocked
from crdtmem.hosting.attach import attach, awaited_lock
from crdtmem.synchronous.gates import holding
from crdtmem.synchronous.shell import LoopHandle, new_loop_handle


async def within[T](timeout_s: float, call: Awaitable[T]) -> T:
    """Return the result of a call, or cancel it after a time and raise ``TimeoutError``."""
    async with asyncio.timeout(timeout_s):
        return await call


class Opener:
    """Opens and closes the memory of a ``Shared``, without keeping the ``Shared`` alive."""

    def __init__(self, urls: tuple[str | PathLike[str], ...], options: dict[str, Any]) -> None:
        self._urls, self._options = urls, options
        self.is_volatile = len(urls) == 1 and str(urls[0]).startswith("memory:")
        self._opening: asyncio.Task[Client] | None = None

    async def memory(self) -> Client:
        """Return the memory, which the first call opens."""
        if self._opening is None:
            self._opening = asyncio.create_task(self._open())
        opening = self._opening
        try:
            # All first calls wait for one opening, and none of them can cancel it.
            return await asyncio.shield(opening)
        except Exception:
            if self._opening is opening:
                self._opening = None
            raise

    async def _open(self) -> Client:
        if self.is_volatile:
            from crdtmem.memory import Memory  # A client needs no engine.

            # It has the same methods, and tests need no file.
            return cast("Client", await Memory.open(self._urls[0], **self._options))
        return await attach(*self._urls, **self._options)

    async def close(self) -> None:
        """Close the memory, or end its opening."""
        if self._opening is None:
            return
        self._opening.cancel()
        await asyncio.wait({self._opening})
        if not self._opening.cancelled() and self._opening.exception() is None:
            await self._opening.result().close()


class Shared:
    """One memory for all event loops and threads of a process, as agent frameworks need it.

    It takes the arguments of ``attach``, or ``"memory:"`` with those of ``Memory.open``, and opens
    the memory on a thread of its own at the first call.

    ```python
    async with Shared("memory:") as shared:
        await shared.ask(lambda memory: memory.space("notes").put("city", "Rome"))
        print(await shared.ask(lambda memory: memory.space("notes").get("city")))
    ```

    The function that is passed to ``ask`` or ``run`` is called with the memory on that thread. It
    should return a value or an awaitable, and never block.

    Calls raise the errors of ``attach`` until it succeeds, and ``Closed`` after ``close``. A
    ``Shared`` that is dropped closes its memory. A forked child connects anew; a ``"memory:"`` that
    was used stays with the parent, and raises ``LocalError`` in the child.
    """

    def __init__(self, *urls: str | PathLike[str], **options: Any) -> None:
        self._urls = urls
        self._options = options
        self._simulation = simulation_of(urls)
        self._gate = threading.RLock()
        self._loop: LoopHandle | None = None
        self._closed = False
        self._opener = self._new_opener()
        in_children(self)
        if self._simulation is not None:
            self._simulation.watch(self)

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            """Raise an ``AttributeError`` that says how to reach the memory."""
            hint = "" if name.startswith("_") else f"; use run(lambda memory: memory.{name}(…))"
            raise AttributeError(f"a Shared has no {name!r}{hint}")

    async def ask[T](self, call: Callable[[Client], Awaitable[T]]) -> T:
        """Call a function with the memory, and return its awaited result; on any event loop."""
        return cast("T", await self._started().ask(lambda: self._carry_out(call)))

    def run[T](self, call: Callable[[Client], Awaitable[T]]) -> T:
        """Do the same as ``ask``, and block until it is done.

        Raises ``LocalError`` on the event loop of a memory, which it would block.
        """
        refuse_on_own_loop("await shared.ask(…)")
        return cast("T", self._started().run(lambda: self._carry_out(call)))

    def _run_within[T](self, call: Callable[[Client], Awaitable[T]], timeout_s: float) -> T:
        """Do the same as ``run``, and raise ``TimeoutError`` after a time."""
        return cast("T", self._started().run(lambda: within(timeout_s, self._carry_out(call))))

    def _awaited_lock(self) -> StoreLocked | None:
        """Return the error of the lock that keeps the memory from opening, if a lock does."""
        return awaited_lock(self._urls)

    def _new_opener(self) -> Opener:
        return Opener(self._urls, self._options)

    def _is_in_call(self, loop: LoopHandle) -> bool:
        return loop.thread.is_current

    def _started(self) -> LoopHandle:
        return holding(self._gate, self._start_once)

    def _start_once(self) -> LoopHandle:
        if self._closed:
            raise Closed("this memory is closed", hint="make another Shared")
        if self._loop is None:
            self._loop = new_loop_handle(self._opener.close, self._simulation)
        return self._loop

    def _give_up_loop(self) -> LoopHandle | None:
        self._closed = True
        loop, self._loop = self._loop, None
        return loop

    async def _carry_out[T](self, call: Callable[[Client], Awaitable[T]]) -> T:
        result = call(await self._opener.memory())
        # A function may also return a plain value, such as ``memory.region``.
        return await result if inspect.isawaitable(result) else cast("T", result)

    def close(self) -> None:
        """Close the memory, from any thread; calls under way raise ``Closed``.

        Closing it again does nothing.
        """
        loop = holding(self._gate, self._give_up_loop)
        if loop is None or loop.thread.is_forked:
            return
        if self._is_in_call(loop):
            # A function that was passed to ``ask`` or ``run`` cannot wait for its own end.
            close = threading.Thread(target=loop.close, args=(self._opener.close,))
            close.start()
        else:
            loop.close(self._opener.close)

    def after_fork(self) -> None:
        """Forget the lock, thread and connection of the parent. Internal: a fork calls it."""
        self._gate = threading.RLock()
        if not self._opener.is_volatile:
            self._loop, self._opener = None, self._new_opener()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await asyncio.to_thread(self.close)
