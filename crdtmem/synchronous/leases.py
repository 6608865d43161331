"""Lets the adapters of a process that name the same URL share one thread and one connection.

A Streamlit script or a request handler makes its agent anew each time, and never closes it. The
garbage collector may find such an agent only after hundreds more were made.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from os import PathLike
from pathlib import Path
from typing import Any, Final
from weakref import WeakSet, WeakValueDictionary

from crdtmem.client.api_key import chosen_key
from crdtmem.client.client import Client
from crdtmem.common.ownership import in_children
from crdtmem.errors import Closed
from crdtmem.hosting.attach import _names_store
from crdtmem.synchronous.gates import holding
from crdtmem.synchronous.hosted import HostedCalls
from crdtmem.synchronous.loops import LoopHandle
from crdtmem.synchronous.shared import Shared


class _Leased(Shared):
    """A memory with its open leases."""

    def __init__(self, url: str | PathLike[str], **options: Any) -> None:
        super().__init__(url, **options)
        self.leases = WeakSet[Shared]()


class _Pool:
    """The leased memories of this process."""

    def __init__(self) -> None:
        self._memories = WeakValueDictionary[object, _Leased]()
        # It outlives dropped leases, or each request would load the store and its index again.
        self._latest_store: _Leased | None = None
        self.after_fork()
        in_children(self)

    def after_fork(self) -> None:
        self._gate = threading.RLock()

    def join(self, lease: Lease, url: str | PathLike[str], options: dict[str, Any]) -> _Leased:
        folder = None
        with suppress(FileNotFoundError):  # Without a working folder, no relative path opens.
            folder = Path.cwd()
        name = (url, folder, chosen_key(), *options.items())
        memories = self._memories if lease._simulation is None else lease._simulation.leases
        with self._gate:
            memory: _Leased | None = memories.get(name)
            if memory is None or memory._closed:
                memory = memories[name] = _Leased(url, **options)
            memory.leases.add(lease)
            if _names_store(url):
                self._latest_store = memory
            return memory

    def leave(self, lease: Shared, memory: _Leased) -> None:
        with self._gate:
            memory.leases.discard(lease)
            if memory.leases:
                return
            memory._closed = True
        memory.close()


_POOL: Final = _Pool()


class Lease(Shared):
    """An adapter's use of the memory at a URL. Closing the last lease closes the memory."""

    def __init__(self, url: str | PathLike[str], **options: Any) -> None:
        super().__init__(url, **options)
        self._leased: _Leased | None = None

    def _memory(self) -> _Leased:
        return holding(self._gate, self._join_once)

    def _join_once(self) -> _Leased:
        if self._closed:
            raise Closed("this memory is closed", hint="make another one")
        if self._leased is None:
            self._leased = _POOL.join(self, self._urls[0], self._options)
        return self._leased

    @property
    def _hosted(self) -> HostedCalls | None:
        return self._memory()._hosted

    def _started(self) -> LoopHandle:
        return self._memory()._started()

    async def _carry_out[T](self, call: Callable[[Client], Awaitable[T]]) -> T:
        return await self._memory()._carry_out(call)

    def close(self) -> None:
        """End the lease, from any thread. Idempotent."""
        super().close()
        leased, self._leased = self._leased, None
        if leased is not None:
            _POOL.leave(self, leased)
