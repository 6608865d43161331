"""A relay on this machine that carries few bytes a second, and can break or fall silent.

Towards the node it behaves as a proxy does: it takes all bytes at once, so the client's kernel does
not know how far they have come. From the node it takes bytes only as it passes them on, as a link
does.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from math import inf
from typing import Any

from tests.support.waiting import every

_STEP_S = 0.02
_SMALL_BUFFER_BYTES = 16 * 1024


class ThinLink:
    """The state of a relay; ``url`` takes the place of the node's."""

    url: str

    def __init__(self, target: Any, bytes_per_s: int, *, is_proxy: bool) -> None:
        self.bytes_per_s = bytes_per_s
        self.connections = 0
        self.carried = {"up": 0, "down": 0}
        self.is_silent = False
        self.breaks: dict[str, list[float]] = {"up": [], "down": []}
        """The counts of ``carried`` at which the connection breaks."""
        self.held_bytes = 1 << 26 if is_proxy else _SMALL_BUFFER_BYTES
        self.tasks: set[asyncio.Task[None]] = set()
        self._target = target

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        task = asyncio.create_task(self._connect(reader, writer))
        self.tasks.add(task)
        task.add_done_callback(lambda _: writer.transport.abort())

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with _socket_for(self._target) as far, suppress(OSError):
            await asyncio.get_running_loop().sock_connect(far, self._target)
            ends = await asyncio.open_connection(sock=far.dup(), limit=_SMALL_BUFFER_BYTES)
            ends[1].transport.max_size = _SMALL_BUFFER_BYTES
            ways = [
                asyncio.create_task(self._carry("up", reader, ends[1])),
                asyncio.create_task(self._carry("down", ends[0], writer)),
            ]
            try:
                await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
            finally:
                ends[1].transport.abort()
                for way in ways:
                    way.cancel()

    async def _carry(
        self, way: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        async for _ in every(_STEP_S):
            with suppress(OSError):
                if self.is_silent:
                    continue
                data = await reader.read(max(1, int(self.bytes_per_s * _STEP_S)))
                self.carried[way] += len(data)
                if data and self.carried[way] < min(self.breaks[way], default=inf):
                    writer.write(data)
                    await writer.drain()
                    continue
                if data:
                    self.breaks[way].pop(0)
            return


def _socket_for(address: Any) -> socket.socket:
    made = socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SMALL_BUFFER_BYTES)
    made.setblocking(False)
    return made


@asynccontextmanager
async def thin_link(
    url: str, bytes_per_s: int, *, is_proxy: bool = True
) -> AsyncIterator[ThinLink]:
    """Yield a relay to ``unix://PATH``, ``SCHEME://127.0.0.1:PORT`` or ``127.0.0.1:PORT``.

    Without ``is_proxy`` it behaves as a link in both directions.
    """
    path = url.removeprefix("unix://")
    start, _, port = url.rpartition(":")
    link = ThinLink(
        path if path != url else ("127.0.0.1", int(port)), bytes_per_s, is_proxy=is_proxy
    )
    own: Any = f"{path}.thin" if path != url else ("127.0.0.1", 0)
    listener = _socket_for(own)
    listener.bind(own)
    link.url = f"unix://{own}" if path != url else f"{start}:{listener.getsockname()[1]}"
    start_server = asyncio.start_unix_server if path != url else asyncio.start_server
    server = await start_server(link.accept, sock=listener, limit=link.held_bytes)
    try:
        yield link
    finally:
        server.close()
        for task in link.tasks:
            task.cancel()
        ended = await asyncio.gather(*link.tasks, return_exceptions=True)
        assert not [one for one in ended if isinstance(one, Exception)], ended
