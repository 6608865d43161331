"""The Kafka listeners of a node: one for its own region, and one for each that it stands in for.

A client asks any broker that it knows for metadata, so all of them must name the same leaders. A
listener therefore belongs to one *client region*, whichever node it runs on: see ``placement``.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import StreamReader, StreamWriter
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from crdtmem.errors import ConfigError, CrdtmemError
from crdtmem.node.access.gate import no_key_yet
from crdtmem.node.access.owner import OwnerCheck
from crdtmem.node.http.tls import Certificate, TlsServer
from crdtmem.node.kafka.connection import Connection
from crdtmem.node.kafka.service import Service
from crdtmem.node.kafka.shards import told_apart
from crdtmem.node.settings import parse_address
from gossip.transport.base import format_address
from gossip.transport.tcp import stop_accepting

if TYPE_CHECKING:
    from crdtmem.node.parts import NodeParts

_TICK_S: Final = 0.1
_CLAIMS_PER_S: Final = 2_000
"""Each record has all claims, so a node with many groups writes it less often."""

_STRANGERS_PART: Final = 8
"""Beyond ``kafka.connections``, this part of it may be open for clients that still show a key."""

_HANDSHAKE_S: Final = 10.0
_BUFFER_BYTES: Final = 128 << 10
_log = logging.getLogger("crdtmem.kafka")


class _Protocol(asyncio.StreamReaderProtocol):
    """Tells its connection when the client leaves, which a request that waits would not notice."""

    def __init__(self, connect: Callable[[StreamReader, StreamWriter], Connection | None]) -> None:
        # A list, so that the callback does not refer to this object.
        made = self._made = list[Connection | None]()
        self._reader = StreamReader(_BUFFER_BYTES)
        super().__init__(self._reader, lambda *ends: made.append(connect(*ends)))

    def eof_received(self) -> bool | None:
        self._tell()
        return super().eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._tell()
        super().connection_lost(exc)

    def _tell(self) -> None:
        if self._made and (connection := self._made.pop()) is not None:
            connection.note_departure()


class KafkaFace:
    """The Kafka listeners of one node: see ``crdtmem.node.parts.Face``."""

    name = "kafka"

    def __init__(self, node: NodeParts) -> None:
        self._node, self._settings = node, node.settings.kafka
        self.service = Service(node)
        self.requests, self.errors = self.service.requests, self.service.errors
        self._needs_key = node.settings.needs_key(self._settings)
        self._owner = None if self._needs_key or self._settings.allow_keyless else OwnerCheck()
        tls = self._settings.tls
        self._certificate = Certificate(tls) if tls.certificate else None
        self._servers: list[asyncio.Server | TlsServer] = []
        self._connections: dict[asyncio.Task[None], Connection] = {}
        self._loops: list[asyncio.Task[None]] = []
        self._due = asyncio.Event()
        self._lacking: set[str] = set()

    @property
    def url(self) -> str:
        """The address for the clients of this node's region, as ``bootstrap.servers`` takes it."""
        listener = self.service.listeners.get(self._node.settings.region)
        if listener is None:
            # The control socket and HTTP answer before this face has started.
            return self._settings.listen
        return format_address(*listener)

    async def start(self) -> None:
        """Listen. Raises ``ConfigError``."""
        node, settings = self._node, self._settings
        if self._needs_key and not node.settings.join and not node.gate.has_valid_key:
            raise no_key_yet(settings.listen, "kafka.listen")
        for region, port in {**settings.stand_in_ports(), node.settings.region: None}.items():
            await self._listen(region, port)
        if self._certificate is not None:
            self._load_certificate()
            node.gate.watch_files(self._load_certificate)
        self._loops = [asyncio.create_task(one()) for one in (self._advance, self._announce)]
        for task in self._loops:
            task.add_done_callback(_log_defect)

    async def _listen(self, client_region: str, own_port: int | None) -> None:
        """Open a client region's listener, at ``own_port`` or else that of ``kafka.listen``."""
        settings = self._settings
        host, port = parse_address(settings.listen, lowest_port=0)
        # localhost binds IPv4 and IPv6, which would get two different free ports.
        host, port = host.replace("localhost", "127.0.0.1"), port if own_port is None else own_port
        connect = partial(_Protocol, partial(self._connected, client_region))
        server: asyncio.Server | TlsServer
        try:
            if self._certificate is None:
                loop = asyncio.get_running_loop()
                server = await loop.create_server(connect, host, port, backlog=1_024)
            else:
                server = TlsServer(
                    self._certificate.context,
                    connect,
                    most=settings.connections,
                    timeout_s=_HANDSHAKE_S,
                    on_abort=self._count_refusal,
                )
                await server.start(host, port)
        except OSError as error:
            raise ConfigError(
                f"cannot listen on {host}:{port} for Kafka's clients: {error.strerror or error}",
                hint="choose another port in kafka.listen or kafka.stand_ins",
            ) from error
        self._servers.append(server)
        port = server.sockets[0].getsockname()[1]
        if settings.advertise:
            host, told = parse_address(settings.advertise)
            port = told if own_port is None else port
        self.service.listeners[client_region] = host, port
        _log.info("the Kafka clients of %s reach this node at %s:%d", client_region, host, port)

    def _connected(
        self, client_region: str, reader: StreamReader, writer: StreamWriter
    ) -> Connection | None:
        """Serve a client. At the limit it may only show its key, or is refused.

        If too many others are about to show theirs, it replaces the oldest of them.
        """
        settings = self._settings
        is_full = len(self._connections) >= settings.connections
        if not self._loops or (is_full and settings.allow_keyless):
            self._count_refusal()
            writer.transport.abort()
            return None
        if is_full:
            strangers = [task for task, one in self._connections.items() if one.is_stranger]
            if len(strangers) > settings.connections // _STRANGERS_PART:
                self._drop(strangers[0]).cancel()
        connection = Connection(
            self.service, client_region, reader, writer, self._find_room, self._owner
        )
        self._connections[connection.task] = connection
        connection.task.add_done_callback(lambda task: self._connections.pop(task, None))
        return connection

    def _find_room(self, new: Connection) -> bool:
        """Return whether a client may stay. At the limit, a key that has more gives one up."""
        if len(self._connections) <= self._settings.connections:
            return True
        known = {task: one for task, one in self._connections.items() if not one.is_stranger}
        if len(known) <= self._settings.connections:
            return True
        counts = Counter([one.key_id for one in known.values()])
        ((key_id, most),) = counts.most_common(1)
        if most == counts[new.key_id]:
            self._drop(new.task)
            return False
        theirs = [task for task in reversed(known) if known[task].key_id == key_id]
        self._drop(min(theirs, key=lambda task: known[task].activity)).cancel()
        return True

    def _drop(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        """Stop counting a connection that is about to end, and return its task."""
        self._count_refusal()
        self._connections.pop(task, None)
        return task

    def _count_refusal(self) -> None:
        self._node.admission.connections_refused["kafka.connections"] += 1

    async def _advance(self) -> None:
        while not self._node.runtime.closed:
            self.service.advance()
            self._due.set()
            await asyncio.sleep(_TICK_S)

    async def _announce(self) -> None:
        """Keep this node's record up to date; apart from ``_advance``, since a commit may hang."""
        service = self.service
        while await self._due.wait():
            self._due.clear()
            engine = self._node.memory.engine
            if not (engine.epoch.is_member and engine.replica.writable):
                continue
            try:
                await self._open_stand_ins()
                await service.directory.announce(dict(service.listeners), service.claims.held)
            except CrdtmemError as error:
                _log.debug("the Kafka listeners are not announced yet: %s", error)
            await asyncio.sleep(len(service.claims.held) / _CLAIMS_PER_S)

    async def _open_stand_ins(self) -> None:
        """Give each further client region a free port, or say which one the settings lack."""
        service = self.service
        needed = told_apart(self._node) - service.listeners.keys()
        if self._settings.opens_stand_ins:
            for region in sorted((service.directory.regions | needed) - service.listeners.keys()):
                await self._listen(region, 0)
        elif needed - self._lacking:
            self._lacking = needed
            _log.warning(
                "kafka.stand_ins has no port for %s: Kafka's clients from there count as clients "
                "of %s at this node, and cannot use a shard that is not open to %s",
                ", ".join(sorted(needed)), *[self._node.settings.region] * 2,
            )  # fmt: skip

    def reload(self) -> None:
        """Load a renewed certificate."""
        self._load_certificate(force=True)

    def _load_certificate(self, *, force: bool = False) -> None:
        if self._certificate is not None:
            self._certificate.reload(force=force)
            if not self._node.settings.http.tls.certificate:
                self._node.health.certificate = self._certificate.lifetime

    def stop_accepting(self) -> None:
        """Accept no more connections; open ones stay."""
        if self._owner is not None:
            self._owner.end_proofs()
        for task in self._loops:
            task.cancel()
        for server in self._servers:
            if isinstance(server, TlsServer):
                server.close()
            else:
                stop_accepting(server)

    def end_connections(self) -> None:
        """End all connections: clients ask for metadata again, and repeat their requests."""
        for task in self._connections:
            task.cancel()

    async def close(self) -> None:
        """End every connection. Idempotent."""
        self.stop_accepting()
        loops, self._loops = self._loops, []
        self.end_connections()
        await asyncio.gather(*loops, *self._connections, return_exceptions=True)
        self.service.logs.ahead.close()
        while self._servers:
            await self._servers.pop().wait_closed()


def _log_defect(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and task.exception() is not None:
        _log.error("the Kafka listeners no longer follow the cluster", exc_info=task.exception())
