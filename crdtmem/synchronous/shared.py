"""``Shared``: one memory for every event loop and thread of a process.

Frameworks construct an object on one loop, call it from other loops and threads, and close it
anywhere. The memory of a ``Shared`` lives on a loop of its own, which starts with the first call.

If the process hosts the store, adapters call the host's memory directly (``hosted``). A function of
the program may block, so it always runs on the loop of the ``Shared``, with a client.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from math import inf
from os import PathLike
from typing import TYPE_CHECKING, Any, Self, cast

from crdtmem.client.api_key import chosen_key
from crdtmem.client.client import Client
from crdtmem.client.simulation import simulation_of
from crdtmem.common.event_loops import refuse_on_own_loop
from crdtmem.common.ownership import in_children
from crdtmem.errors import Closed, StoreLocked
from crdtmem.hosting.attach import awaited_lock
from crdtmem.synchronous.gates import holding
from crdtmem.synchronous.hosted import HostedCalls, HostOpener
from crdtmem.synchronous.loops import LoopHandle, carry_out, new_loop_handle, within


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
        self._opener = HostOpener(urls, options)
        # Chosen now, since the program may unset the variable before the first call.
        if not self._opener.is_volatile:
            options["key"] = chosen_key(options.get("key"), is_simulated=bool(self._simulation))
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

    async def _ask_directly[T](self, call: Callable[[Any], Awaitable[T]]) -> T:
        """Do the same as ``ask`` for crdtmem's own code, which may run on the host's loop."""
        if hosted := self._hosted:
            return await hosted._ask_directly(call)
        return cast("T", await self._started().ask(lambda: self._open_and_call(call)))

    def _run_directly[T](self, call: Callable[[Any], Awaitable[T]], timeout_s: float = inf) -> T:
        """Do the same as ``_ask_directly``, and block. Raises ``TimeoutError`` after a time."""
        refuse_on_own_loop("await shared.ask(…)")
        if hosted := self._hosted:
            return hosted._run_directly(call, timeout_s)
        return cast("T", self._started().run(lambda: within(timeout_s, self._open_and_call(call))))

    @property
    def _hosted(self) -> HostedCalls | None:
        return None if self._closed else self._opener.hosted

    async def _open_and_call[T](self, call: Callable[[Any], Awaitable[T]]) -> T:
        return await self._carry_out(
            lambda client: hosted._ask_directly(call) if (hosted := self._hosted) else call(client)
        )

    def _awaited_lock(self) -> StoreLocked | None:
        """Return the error of the lock that keeps the memory from opening, if a lock does."""
        return awaited_lock(self._urls)

    def _is_in_call(self, loop: LoopHandle) -> bool:
        hosted = self._opener.hosted
        return loop.thread.is_current or (hosted is not None and hosted.is_current)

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
        memory = await self._opener.memory()
        # A function may also return a plain value, such as ``memory.region``.
        return cast("T", await carry_out(lambda: call(memory)))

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
            self._loop, self._opener = None, HostOpener(self._urls, self._options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await asyncio.to_thread(self.close)
