"""``SyncMemory`` and ``SyncClient``: an embedded memory or a node's, for code without ``await``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from os import PathLike
from typing import Any, Self, cast

from crdtmem.client.client import connect
from crdtmem.crdt.version_vector import Context
from crdtmem.hosting.attach import attach
from crdtmem.memory import Memory
from crdtmem.synchronous.handles import SyncMemoryProtocol
from crdtmem.synchronous.shell import LoopThread, refuse_on_event_loop


class SyncMemory(SyncMemoryProtocol):
    """A memory with the methods of ``MemoryProtocol``, for scripts and threads without ``await``.

    ```python
    with SyncMemory.open("memory:") as memory:
        notes = memory.session(author="ada").space("notes")
        notes.put("city", "Rome")
        print(notes.get("city"))
    ```

    The memory runs on a thread of its own, and any number of threads may share it. Its spaces,
    handles and feeds are synchronous too. A call on a thread that runs an event loop raises
    ``LocalError``, because it would block that loop.
    """

    @classmethod
    def open(cls, store_url: str | PathLike[str], **options: Any) -> Self:
        """Open an embedded memory, with the arguments and errors of ``Memory.open``."""
        return cls._start(lambda: Memory.open(store_url, **options))

    @classmethod
    def connect(cls, *node_urls: str | PathLike[str], **options: Any) -> Self:
        """Connect to a node, with the arguments and errors of ``connect``."""
        return cls._start(lambda: connect(*node_urls, **options))

    @classmethod
    def attach(cls, *urls: str | PathLike[str], **options: Any) -> Self:
        """Open a store that other processes share, with the arguments and errors of ``attach``."""
        return cls._start(lambda: attach(*urls, **options))

    @classmethod
    def _start(cls, begin: Callable[[], Awaitable[Any]]) -> Self:
        refuse_on_event_loop()
        loop, opened = LoopThread(), list[Any]()

        async def opening() -> Any:
            opened.append(await begin())
            return opened[0]

        async def closing() -> None:
            for memory in opened:
                await memory.close()

        try:
            return cls(loop, loop.run(opening))
        except BaseException:
            # An interrupt may come after the memory was opened.
            loop.close(closing)
            raise

    def close(self) -> None:
        """Close the memory, and end its thread; calls under way raise ``Closed``.

        Closing it again does nothing.
        """
        refuse_on_event_loop()
        self._loop.close(self._inner.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class SyncClient(SyncMemory):
    """A ``Client`` without ``await``, as ``connect_sync`` and ``attach_sync`` return it."""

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

    Use it as ``with connect_sync("node.sock") as memory``. Threads may share the memory. Raises
    ``LocalError`` on a thread that runs an event loop.
    """
    files = {"certificate": certificate, "private_key": private_key, "ca": ca}
    options = {"timeout_ms": timeout_ms, "retry": retry, "seen": seen, "key": key, **files}
    return SyncClient.connect(*node_urls, **options)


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
    Raises ``LocalError`` on a thread that runs an event loop.
    """
    options = {"timeout_ms": timeout_ms, "retry": retry, "seen": seen, "key": key}
    return SyncClient.attach(*urls, model=model, **options)
