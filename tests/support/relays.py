"""Relays and misbehaving servers for the tests of the client."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from aiohttp import web

from crdtmem.api.wire.framing import FrameDecoder
from crdtmem.client.client import Client
from crdtmem.crdt.limits import DEFAULT_LIMITS, Limits
from crdtmem.memory.memory import Memory
from crdtmem.node.handlers.memory import memory_verbs, quick_verbs
from crdtmem.node.handlers.request import Handler
from crdtmem.node.http.connection import HttpConnections
from crdtmem.node.http.websocket import serve_socket
from crdtmem.node.rpc.connection import ControlService
from crdtmem.node.rpc.server import ControlServer
from crdtmem.node.rpc.socket_path import SocketPath
from tests.support.client_frames import next_frame


class Gate:
    """A way to a node's Unix socket: answers can be swallowed, and all connections cut."""

    def __init__(self, path: Path, target: Path) -> None:
        self.url = f"unix://{path}"
        self.connections = 0
        self.swallowing = False
        self.forwarded = 0
        """Bytes of answers that were passed on."""
        self.limit = -1
        """So many bytes of answers more are passed on, then every connection is cut."""
        self.verbs: list[str] = []
        """What was asked, in order."""
        self._path = path
        self._target = target
        self._ends: list[asyncio.StreamWriter] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None

    async def open(self) -> None:
        """Let connections through, from now on."""
        self._server = await asyncio.start_unix_server(self._accept, self._path)

    def cut(self, count: int | None = None) -> None:
        """End all connections, or the ``count`` oldest; new ones are still let through."""
        for end in self._ends[: None if count is None else 2 * count]:
            end.transport.abort()

    async def shut(self) -> None:
        """Close every connection, and accept no new one."""
        if self._server is not None:
            self._server.close()
            self._path.unlink(missing_ok=True)
            self._server = None
        self.cut()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        self._ends.append(writer)
        try:
            node_reader, node_writer = await asyncio.open_unix_connection(self._target)
        except OSError:
            writer.transport.abort()
            return
        self._ends.append(node_writer)
        for way in (
            self._carry(reader, node_writer, answers=False),
            self._carry(node_reader, writer, answers=True),
        ):
            task = asyncio.ensure_future(way)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, answers: bool
    ) -> None:
        decoder = FrameDecoder(1 << 28)
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                if not answers:
                    decoder.feed(data)
                    while (frame := next_frame(decoder)) is not None:
                        self.verbs += [verb for _, verb, _ in frame[1]]
                else:
                    if self.swallowing:
                        continue
                    if 0 <= self.limit <= self.forwarded + len(data):
                        self.limit = -1
                        self.cut()
                        break
                    self.forwarded += len(data)
                writer.write(data)
                await writer.drain()
        writer.transport.abort()
        if writer in self._ends:
            self._ends.remove(writer)


@contextlib.contextmanager
def hurried(client: Client, timeout_ms: int) -> Iterator[None]:
    """Shorten a client's time-out for a block whose calls are meant to end by it.

    A short time-out in ``connect`` would also bound the greeting and the calls that must succeed.
    """
    nodes = client.nodes
    usual = client._timeout_ms, nodes.timeout_ms, nodes._catch_up_ms
    client._timeout_ms = nodes.timeout_ms = timeout_ms
    nodes._catch_up_ms = timeout_ms // (len(nodes.addresses) + 1)
    try:
        yield
    finally:
        client._timeout_ms, nodes.timeout_ms, nodes._catch_up_ms = usual


def service_of(
    memory: Memory,
    verbs: Mapping[str, Handler] | None = None,
    *,
    greeting: Callable[[dict[str, Any]], dict[str, Any]] = dict,
) -> ControlService:
    """Return a node's service over a memory; ``verbs`` replace the usual ones."""
    replaced = verbs or {}
    limits = {name: getattr(DEFAULT_LIMITS, name) for name in Limits.__slots__}
    fields = {"region": memory.region, "replica": memory.replica_id, "limits": limits}
    return ControlService(
        {**memory_verbs(memory), **replaced},
        greeting=lambda: greeting({**fields, "time": [*memory._times()]}),
        frame_bytes=limits["frame_bytes"],
        quick={k: quick for k, quick in quick_verbs(memory).items() if k not in replaced},
    )


@contextlib.asynccontextmanager
async def serve(service: ControlService, carrier: str, folder: Path) -> AsyncIterator[str]:
    """Serve over a ``unix`` socket or a ``websocket``; yield the URL."""
    if carrier == "unix":
        path = folder / "served.sock"
        server = ControlServer(SocketPath(str(path)), service)
        await server.start()
        try:
            yield f"unix://{path}"
        finally:
            await server.close()
        return

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        return await serve_socket(service, request)

    connections = HttpConnections(
        handle,
        admission=service.admission,
        most_connections=256,
        receive_s=30.0,
        stalled_s=30.0,
    )
    runner = web.ServerRunner(connections, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    host, port = runner.addresses[0][:2]
    try:
        yield f"http://{host}:{port}"
    finally:
        await service.close()
        await runner.cleanup()
