"""``HostedCalls``: the calls of a store that its own process hosts, without a socket.

The calls run on the host's event loop, with the host's ``Memory``. No answer can get lost there, so
writes need no operation id. If a defect ends the hosting, later calls get a client of the next host
on the same loop, to which a learner's tasks are bound. The loop serves other processes too, so only
crdtmem's own code may run there.

Three kinds of memories keep their connection:

- One with a ``timeout_ms``: only a request with an operation id can be given up and repeated.
- One whose process takes over later, since its learners and feeds are bound to its own loop.
- One on PostgreSQL, whose frozen host can be replaced: only connections check the lease.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, Final, cast
from weakref import WeakKeyDictionary

from crdtmem.client.client import Client
from crdtmem.client.failover import SILENCE_MS
from crdtmem.common.callbacks import keep_callbacks_off
from crdtmem.common.event_loops import cancel_and_wait
from crdtmem.common.telemetry import tracer
from crdtmem.hosting.attach import hosting_candidate
from crdtmem.hosting.candidate import FileCandidate
from crdtmem.synchronous.loops import LoopCalls, carry_out
from crdtmem.synchronous.opener import Opener

_STORES: Final = WeakKeyDictionary[object, Path]()


def identity_of(memory: object) -> object:
    """Return a key for the memory that a call was given, which outlasts a change of the host."""
    return _STORES.get(memory) or id(memory)


class HostedCalls(LoopCalls):
    """Makes calls on the loop of a candidate, until ``close`` or the candidate's end."""

    _patience_s = SILENCE_MS / 1_000

    def __init__(self, candidate: FileCandidate) -> None:
        super().__init__(candidate.loop)
        keep_callbacks_off(candidate.loop)
        self._candidate = candidate
        self._client = Opener((candidate.store,), {})
        self.memory: Any = None
        """The memory of the latest call. It is for the candidate's loop only."""
        self._calls: set[asyncio.Task[Any]] = set()
        self._closing = asyncio.Event()
        self._ended = asyncio.run_coroutine_threadsafe(self._end_calls_at_close(), self._loop)

    @property
    def is_open(self) -> bool:
        """Whether calls are taken."""
        return not self._closed

    async def _ask_directly[T](self, call: Callable[[Any], Awaitable[T]]) -> T:
        """Call a function with the memory, and return its awaited result; on any event loop."""
        return cast("T", await self.ask(partial(self._with_memory, call)))

    def _run_directly[T](self, call: Callable[[Any], Awaitable[T]], timeout_s: float = inf) -> T:
        """Do the same as ``_ask_directly``, and block. Raises ``TimeoutError`` after a time."""
        return cast("T", self.run(partial(self._with_memory, call), timeout_s))

    async def _with_memory(self, call: Callable[[Any], Any]) -> Any:
        task = asyncio.current_task()
        assert task is not None
        self._calls.add(task)
        try:
            hosted = self._candidate.hosted
            # Only a client and its host make the spans of a write.
            memory = await self._client.memory() if hosted is None or tracer() else hosted
            if memory is not self.memory:
                self.memory, _STORES[memory] = memory, self._candidate.store
            return await carry_out(partial(call, memory))
        finally:
            self._calls.discard(task)

    async def close(self) -> None:
        """Let the calls under way raise ``Closed``. Runs on another loop than the candidate's."""
        with suppress(RuntimeError):  # The candidate has ended, at the program's exit.
            self._loop.call_soon_threadsafe(self._closing.set)
            await asyncio.wait([asyncio.wrap_future(self._ended)])

    async def _end_calls_at_close(self) -> None:
        try:
            await self._closing.wait()
        finally:
            with self._gate:
                self._closed = True
            # A call that is scheduled already gets its task in one turn, and starts in the next.
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            await cancel_and_wait(self._calls)
            await self._client.close()
            self.memory = None


class HostOpener(Opener):
    """Also opens the direct way to the memory, if this process is its host."""

    _hosted: HostedCalls | None = None

    @property
    def hosted(self) -> HostedCalls | None:
        """The direct way to the memory, while it is open."""
        return self._hosted if self._hosted is not None and self._hosted.is_open else None

    async def _open(self) -> Client:
        client = await super()._open()
        if candidate := hosting_candidate(client):
            self._hosted = HostedCalls(candidate)
        return client

    async def close(self) -> None:
        """Close the direct way, and then the memory."""
        if self._hosted is not None:
            await self._hosted.close()
        await super().close()
