"""``SyncMemory`` and ``SyncClient``: an embedded memory or a node's, for code without ``await``."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from os import PathLike
from typing import Any, Self, cast

from crdtmem.client.client import connect
from crdtmem.client.simulation import Simulation, simulation_of
from crdtmem.common.event_loops import refuse_on_own_loop
from crdtmem.common.ownership import call_in_children
from crdtmem.crdt.version_vector import Context
from crdtmem.hosting.attach import attach, hosting_candidate
from crdtmem.synchronous.handles import SyncMemoryProtocol
from crdtmem.synchronous.hosted import HostedCalls
from crdtmem.synchronous.hosted_client import HostedClient, TwoLoops
from crdtmem.synchronous.loops import new_loop_handle


class SyncMemory(SyncMemoryProtocol):
    """A memory with the methods of ``MemoryProtocol``, for scripts and threads without ``await``.

    ```python
    with SyncMemory.open("memory:") as memory:
        notes = memory.session(author="ada").space("notes")
        notes.put("city", "Rome")
        print(notes.get("city"))
    ```

    The memory runs on a thread of its own, and any number of threads may share it. Its spaces,
    handles and feeds are synchronous too. A call in a coroutine blocks its event loop; on the loop
    of a memory, as in an ``async`` task handler, it raises ``LocalError``. The memory closes once
    it and all its handles are dropped.
    """

    @classmethod
    def open(cls, store_url: str | PathLike[str], **options: Any) -> Self:
        """Open an embedded memory, with the arguments and errors of ``Memory.open``."""
        from crdtmem.memory.memory import Memory

        return cls._start(lambda: Memory.open(store_url, **options))

    @classmethod
    def connect(cls, *node_urls: str | PathLike[str], **options: Any) -> Self:
        """Connect to a node, with the arguments and errors of ``connect``."""
        return cls._start(lambda: connect(*node_urls, **options), simulation_of(node_urls))

    @classmethod
    def attach(cls, *urls: str | PathLike[str], **options: Any) -> Self:
        """Open a store that other processes share, with the arguments and errors of ``attach``."""
        return cls._start(lambda: attach(*urls, **options), simulation_of(urls))

    @classmethod
    def _start(
        cls, begin: Callable[[], Awaitable[Any]], simulation: Simulation | None = None
    ) -> Self:
        refuse_on_own_loop()
        opened = list[Any]()

        async def opening() -> Any:
            opened.append(await begin())
            if candidate := hosting_candidate(opened[0]):
                opened[0] = HostedClient(opened[0], HostedCalls(candidate))
            return opened[0]

        async def closing() -> None:
            for memory in opened:
                await memory.close()

        loop = new_loop_handle(closing, simulation)
        try:
            memory = loop.run(opening)
            is_hosted = isinstance(memory, HostedClient)
            return cls(TwoLoops(loop, memory._calls) if is_hosted else loop, memory)
        except BaseException:
            # An interrupt may come after the memory was opened.
            loop.close(closing)
            raise

    def close(self) -> None:
        """Close the memory, and end its thread; calls under way raise ``Closed``.

        Closing it again does nothing.
        """
        refuse_on_own_loop()
        self._loop.close(self._inner.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class SyncClient(SyncMemory):
    """A ``Client`` without ``await``, as ``connect_sync`` and ``attach_sync`` return it.

    In a forked child it connects anew at its first call. Sessions, spaces and other handles that
    the parent has made raise ``LocalError`` there.
    """

    _begin: Callable[[], Awaitable[Any]] | None = None
    _is_inherited = False

    @classmethod
    def _start(
        cls, begin: Callable[[], Awaitable[Any]], simulation: Simulation | None = None
    ) -> Self:
        client = super()._start(begin, simulation)
        client._begin = begin
        call_in_children(client, cls._note_fork)
        return client

    def _note_fork(self) -> None:
        self._gate, self._is_inherited = threading.Lock(), True

    def _follow_fork(self) -> None:
        if self._is_inherited:
            with self._gate:
                if self._is_inherited and self._begin is not None:
                    own = SyncMemory._start(self._begin)
                    self._loop, self._inner, self._is_inherited = own._loop, own._inner, False

    def close(self) -> None:
        """Close the client, and end its thread; calls under way raise ``Closed``. Idempotent."""
        super().close()
        self._begin = None

    @property
    def seen(self) -> Context:
        """The context of everything that this client and its sessions have read and written."""
        return cast("Context", self._inner.seen)

    def forget_seen(self) -> None:
        """Allow the client to use nodes that lack what it has seen: see ``Client.forget_seen``."""
        self._call("forget_seen")


def connect_sync(
    *node_urls: str,
    timeout_ms: int | None = None,
    retry: bool = True,
    seen: Context | None = None,
    key: str | None = None,
    certificate: str | PathLike[str] | None = None,
    private_key: str | PathLike[str] | None = None,
    ca: str | PathLike[str] | None = None,
) -> SyncClient:
    """Connect to a node without ``await``, with the arguments and errors of ``connect``.

    Use it as ``with connect_sync("node.sock") as memory``. Threads may share the memory.
    """
    return SyncClient.connect(
        *node_urls, timeout_ms=timeout_ms, retry=retry, seen=seen, key=key,
        certificate=certificate, private_key=private_key, ca=ca,
    )  # fmt: skip


def attach_sync(
    *urls: str | PathLike[str],
    timeout_ms: int | None = None,
    retry: bool = True,
    seen: Context | None = None,
    key: str | None = None,
    model: str | PathLike[str] | None = None,
) -> SyncClient:
    """Open a store that other processes share, with the arguments and errors of ``attach``.

    Use it as ``with attach_sync("sqlite:///agents.db") as memory``. Threads may share the memory.
    """
    return SyncClient.attach(
        *urls, timeout_ms=timeout_ms, retry=retry, seen=seen, key=key, model=model
    )
