"""``HostedCalls``: an adapter's calls of a store that its own process hosts, without a socket.

The calls run on the host's event loop, with the host's ``Memory``. No answer can get lost there, so
writes need no operation id. If a defect ends the hosting, later calls get a client of the next host
on the same loop, to which a learner's tasks are bound.

A host on PostgreSQL is never called in this way: it can be replaced while it is frozen, and only
its connections check the lease.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from weakref import WeakKeyDictionary

from crdtmem.common.callbacks import keep_callbacks_off
from crdtmem.common.event_loops import cancel_and_wait
from crdtmem.common.telemetry import tracer
from crdtmem.hosting.candidate import FileCandidate
from crdtmem.synchronous.shared import Opener
from crdtmem.synchronous.shell import LoopCalls, carry_out

_STORES: Final = WeakKeyDictionary[object, Path]()


def identity_of(memory: object) -> object:
    """Return a key for the memory that a call was given, which outlasts a change of the host."""
    return _STORES.get(memory) or id(memory)


class HostedCalls(LoopCalls):
    """Makes calls on the loop of a candidate, until ``close`` or the candidate's end."""

    def __init__(self, candidate: FileCandidate) -> None:
        super().__init__(candidate.loop)
        keep_callbacks_off(candidate.loop)
        self._candidate = candidate
        self._client = Opener((candidate.store,), {})
        self._calls: set[asyncio.Task[Any]] = set()
        self._closing = asyncio.Event()
        self._ended = asyncio.run_coroutine_threadsafe(self._end_calls_at_close(), self._loop)

    @property
    def is_open(self) -> bool:
        """Whether calls are taken."""
        return not self._closed

    async def with_memory(self, call: Callable[[Any], Any]) -> Any:
        """Call a function with the memory, and await its result. Runs on the candidate's loop."""
        task = asyncio.current_task()
        assert task is not None
        self._calls.add(task)
        try:
            hosted = self._candidate.hosted
            # Only a client and its host make the spans of a write.
            memory = await self._client.memory() if hosted is None or tracer() else hosted
            _STORES[memory] = self._candidate.store
            return await carry_out(lambda: call(memory))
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
