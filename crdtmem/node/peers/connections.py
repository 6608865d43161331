"""Dials, accepts and closes the connections to peers, and carries out the engine's effects on them.

``replication`` makes all decisions. This module reports to the engine when a connection
opens, receives bytes or ends, and carries out ``Send`` and ``Disconnect``. Each target has a task
that dials it, and dials again after a doubling, jittered pause. Targets are the peers of the
settings, and the members that ``topology`` chooses. If two nodes dial each other, ``replication``
keeps one of the connections, and the other dialler waits until a connection ends.

Both sides of a connection begin with a hello (``sealed_connection``). A connection is
announced to the engine only after the peer has proven that it holds a key of the cluster. The first
bytes name the purpose of a connection: connections for the mesh are handed over to it, so that a
node needs one port.

Invariants: each connection that was announced as opened is announced as lost once; unsent data is
bounded, by the peer's credit, and by ``buffer_bytes``, beyond which a connection is dropped; at
most ``_MOST_CONNECTIONS`` connections are open, proven or not; before the proof, only a hello and a
proof of bounded size are read; a connection whose handshake makes no progress for ``SILENT_S`` is
dropped, so that port scanners hold no resources; no connection outlives the removal of the key that
seals it.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any, Final, cast

from crdtmem.common.backoff import Backoff
from crdtmem.common.wall_clock import elapsed_us, now_us
from crdtmem.errors import ConfigError, CrdtmemError, Overloaded, Unreachable
from crdtmem.node.peers.sealed_connection import RECORD_BYTES, SealedConnection
from crdtmem.node.settings import Settings, parse_address
from crdtmem.replica.effects import Disconnect, Send
from crdtmem.replication.handshake import DUPLICATE, LINK_FULL
from crdtmem.replication.session import SessionInfo
from crdtmem.runtime.asyncio_runtime import Runtime
from gossip.errors import GossipError
from gossip.transport.base import format_address
from gossip.transport.tcp import connect, stop_accepting
from gossip.wire.keyring import Keyring
from gossip.wire.sealed_streams import (
    EMBEDDER,
    KEYS,
    MESH,
    PREFIX_BYTES,
    SALT_BYTES,
    StreamSeal,
    purpose_of,
)

SILENT_S: Final = 10.0
"""How long a handshake may make no progress, until the proof and the first frame have arrived."""

_log = logging.getLogger("crdtmem.peers")
_HINT: Final = "nodes of a cluster need the same cluster name and key ring, and compatible versions"
_DIAL_S: Final = 5.0
_STABLE_S: Final = 10.0
_FLUSH_S: Final = 2.0
_MOST_CONNECTIONS: Final = 2_000
_RECORD_BYTES: Final = 1 << 20
_ANY_UNSENT_BYTES: Final = 1 << 30
_TURN_BYTES: Final = 128 << 10
"""After a read of this size, other work gets a turn. Otherwise uvloop reads up to 8 MB in a row."""

_OVERHEARD_S: Final = 1.0

Adopter = Callable[[asyncio.Transport, bytes], None]
Overhearer = Callable[["PeerConnection", bytes], None]


class _Target:
    """A peer to hold a connection with; ``replica`` is 0 if only the address is known."""

    __slots__ = ("address", "attempts", "error", "replica", "connection", "task")

    def __init__(self, address: str, replica: int = 0) -> None:
        self.address = address
        self.replica = replica
        self.attempts = 0
        self.error: str | None = None
        self.connection: PeerConnection | None = None
        self.task: asyncio.Task[None] | None = None


class PeerConnection(asyncio.Protocol):
    """One TCP connection. ``dialled`` is the peer's address, ``None`` if the peer dialled."""

    def __init__(self, owner: PeerConnections, number: int, dialled: str | None) -> None:
        self._owner = owner
        self.number = number
        self.dialled = dialled
        self.address = dialled or ""
        self.received_bytes = 0
        self.sent_bytes = 0
        self.error: str | None = None
        self.duplicate = False
        self.open = False
        self.greeted = False
        self.ended = asyncio.Event()
        self._sealed: SealedConnection | None = None
        self._unsent_bytes = 0
        self._is_ending = False
        self._prefix = b""
        self._handed_over = False
        self._silence_timer: asyncio.TimerHandle | None = None

    # ------------------------------------------------------------------ called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Prepare the socket; the side that dialled sends the first hello."""
        # uvloop's transports do not inherit from asyncio.Transport.
        self._transport = transport = cast("asyncio.Transport", transport)
        if not self._owner.admits(self):
            transport.abort()
            return
        _set_socket_options(transport.get_extra_info("socket"))
        transport.set_write_buffer_limits(high=RECORD_BYTES, low=0)
        name = transport.get_extra_info("peername")
        if self.dialled is None and name:
            self.address = f"{name[0]}:{name[1]}"
        self._silence_timer = asyncio.get_running_loop().call_later(SILENT_S, self._silence_expired)
        if self.dialled is not None:
            self._send_hello(initiator=True)

    def data_received(self, data: bytes) -> None:
        """Decrypt received bytes, and pass them to the owner."""
        self.received_bytes += len(data)
        if self._sealed is None:
            data = self._prefix + data
            self._prefix = b""
            if not self._read_purpose(data):
                return
        assert self._sealed is not None
        seal = self._sealed.seal
        was_ready = seal.ready
        try:
            plain, unopened = self._sealed.receive(data)
        except GossipError as error:
            self.drop(Unreachable(f"no stream of this cluster: {error.args[0]}", hint=_HINT))
            return
        if seal.ready and not was_ready:
            self._transport.write(seal.prove())
        if seal.proven and not self.open:
            # Set before the announcement, upon which the engine sends at once.
            self.open = True
            if not self._owner.opened(self):
                self.open = False
                self._transport.abort()
                return
        if plain and self._silence_timer is not None and not self._transport.is_closing():
            self._silence_timer.cancel()
            self._silence_timer = None
        if self.open and (plain or unopened):
            self._owner.received(self, plain, unopened)
        if len(data) >= _TURN_BYTES and not self._transport.is_closing():
            self._transport.pause_reading()
            asyncio.get_running_loop().call_soon(self._resume_reading)

    def _resume_reading(self) -> None:
        if not self._transport.is_closing():
            self._transport.resume_reading()

    def pause_writing(self) -> None:
        """Let bulk frames wait in their lane, so that urgent ones can overtake them."""
        if self._sealed is not None:
            self._sealed.filled(elapsed_us())

    def resume_writing(self) -> None:
        """Go on with the bulk lane."""
        if self._sealed is not None:
            self._sealed.drained(elapsed_us())
            # Not at once: uvloop calls this within a write of its own.
            asyncio.get_running_loop().call_soon(self._write_queued)

    def connection_lost(self, error: Exception | None) -> None:
        """Announce the end to the owner."""
        if self._silence_timer is not None:
            self._silence_timer.cancel()
        if self._handed_over:
            return
        if self.error is None and error is not None:
            self.error = str(error)
        self._owner.lost(self)
        self.ended.set()

    # ------------------------------------------------------------------ called by the owner

    @property
    def key(self) -> int | None:
        """The id of the ring key that seals the connection; ``None`` before it is negotiated."""
        return None if self._sealed is None else self._sealed.seal.key

    @property
    def queued_bytes(self) -> int:
        """The bytes that wait for room in the socket."""
        if self._sealed is None or self._transport.is_closing():
            return 0
        return self._sealed.queued_bytes + self._transport.get_write_buffer_size()

    def send(self, effect: Send) -> None:
        """Write a frame or queue it; drop a peer that does not read, although it granted credit."""
        assert self._sealed is not None
        if self._is_ending or self._transport.is_closing():
            return
        if sealed := self._sealed.send(effect, elapsed_us()):
            self._write(sealed)
        else:
            self._write_queued()
        if self._sealed.is_full and self.queued_bytes > self._owner.buffer_bytes:
            self.drop(
                Overloaded(
                    f"the peer left over {self._owner.buffer_bytes} bytes unread",
                    hint="it will connect again and request the changes that it lacks",
                )
            )

    def _write(self, sealed: bytes) -> None:
        self.sent_bytes += len(sealed)
        self._transport.write(sealed)

    def _write_queued(self) -> None:
        """Write pieces of the bulk lane while the socket has room; all if the connection ends."""
        sealed = self._sealed
        if sealed is None or self._transport.is_closing():
            return
        unsent_bytes = _ANY_UNSENT_BYTES if self._is_ending else sealed.unsent_bytes
        if unsent_bytes != self._unsent_bytes:
            self._unsent_bytes = unsent_bytes
            _limit_unsent(self._transport.get_extra_info("socket"), unsent_bytes)
        while sealed.queued_bytes and (self._is_ending or not sealed.is_full):
            if self._transport.is_closing():
                return
            self._write(sealed.take(elapsed_us()))

    def _write_last(self) -> None:
        """Hand all that is queued to the operating system, which delivers it after the close."""
        self._is_ending = True
        self._write_queued()

    def drop(self, error: CrdtmemError) -> None:
        """End the connection at once, and keep the reason in ``error``."""
        if self.error is None:
            self.error = str(error)
            _log.info("connection to %s dropped: %s", self.address, error)
        self._transport.abort()

    def finish(self, error: CrdtmemError, *, drops_queued: bool = False) -> None:
        """End the connection after all written bytes, which may contain the reason.

        If the socket does not take them soon, it ends without them, and a new one is dialled.
        """
        if self.error is None:
            self.error = str(error)
            self.duplicate = error.details.get("reason") == DUPLICATE
            is_routine = error.details.get("reason") in (DUPLICATE, LINK_FULL)
            level = logging.DEBUG if is_routine else logging.INFO
            _log.log(level, "connection to %s ended: %s", self.address, error)
        if drops_queued and self._sealed is not None:
            self._sealed.drop_queued()
        self._write_last()
        self._transport.close()
        if self._silence_timer is not None:
            self._silence_timer.cancel()
        self._silence_timer = asyncio.get_running_loop().call_later(_FLUSH_S, self._transport.abort)

    def close_sending_side(self, error: CrdtmemError) -> None:
        """Close only the sending side; the peer ends the connection once it has read everything.

        Closing the socket while the peer still sends would reset it, and bytes that the peer has
        not read would be lost.
        """
        if self.error is None:
            self.error = str(error)
        if self.open and self._transport.can_write_eof():
            self._write_last()
            self._transport.write_eof()
        else:
            self._transport.abort()

    # ------------------------------------------------------------------ handshake

    def _send_hello(self, *, initiator: bool) -> None:
        self._sealed = self._owner.sealed(initiator=initiator)
        self._transport.write(self._sealed.seal.hello())

    def _read_purpose(self, data: bytes) -> bool:
        """Read the purpose of an accepted connection; return whether it is for the engine."""
        if len(data) < PREFIX_BYTES:
            self._prefix = data
            return False
        purpose = purpose_of(data)
        if purpose == EMBEDDER:
            self._send_hello(initiator=False)
            return True
        if purpose in (MESH, KEYS) and self._hand_over(data):
            return False
        self.drop(Unreachable("the connection is not from a node of this version", hint=_HINT))
        return False

    def _hand_over(self, data: bytes) -> bool:
        if self._silence_timer is not None:
            self._silence_timer.cancel()
            self._silence_timer = None
        self._handed_over = self._owner.adopt(self._transport, data)
        if self._handed_over:
            self._owner.lost(self)
            self.ended.set()
        return self._handed_over

    def _silence_expired(self) -> None:
        if self._sealed is not None and self._sealed.has_handshake_advanced():
            loop = asyncio.get_running_loop()
            self._silence_timer = loop.call_later(SILENT_S, self._silence_expired)
            return
        self._silence_timer = None
        self.drop(Unreachable("the peer said nothing", hint="is it a node of this cluster?"))


def _set_socket_options(sock: Any) -> None:
    """Send small frames at once, and detect a vanished peer within a minute."""
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, seconds in (("TCP_KEEPIDLE", 20), ("TCP_KEEPINTVL", 10), ("TCP_KEEPCNT", 3)):
        if hasattr(socket, option):
            with suppress(OSError):  # Python may know an option that the system lacks.
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), seconds)


def _limit_unsent(sock: Any, size: int) -> None:
    """Let a socket hold about so many bytes that it has not sent, where the system offers that."""
    if sock is not None and sock.family in (socket.AF_INET, socket.AF_INET6):
        if hasattr(socket, "TCP_NOTSENT_LOWAT"):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, size)


class PeerConnections:
    """All peer connections of one node."""

    def __init__(self, settings: Settings, runtime: Runtime, ring: Keyring | None = None) -> None:
        """``ring`` is ``None`` for plain text."""
        self._settings = settings
        self._runtime = runtime
        self._ring = ring
        self._connections: dict[int, PeerConnection] = {}
        self._admitted: set[PeerConnection] = set()
        self._last_number = 0
        self._server: asyncio.Server | None = None
        self._configured_targets = [_Target(address) for address in settings.peers]
        self._mesh_targets: dict[int, _Target] = {}
        self._routes = dict(route.split("=", 1) for route in settings.mesh.routes)
        self._diallers: set[asyncio.Task[None]] = set()
        self._closing = False
        self._paused = False
        self._overhear: Overhearer | None = None
        self._connection_ended = asyncio.Event()
        self.buffer_bytes = settings.streams.credit_window_bytes + 2 * settings.limits.frame_bytes
        self.address = settings.listen
        # ``adopter`` takes over connections for the mesh. ``on_change`` is called after a peer has
        # completed the handshake or its connection has ended.
        self.adopter: Adopter | None = None
        self.on_change: Callable[[], None] = lambda: None
        # Called with the number of bytes after the engine has received them.
        self.on_received: Callable[[int], None] = lambda _: None

    # ------------------------------------------------------------------ start and stop

    async def listen(self) -> None:
        """Listen for peers, and register the effect handlers. Raises ``ConfigError``."""
        handlers: dict[type, Callable[[Any], None]] = {
            Send: self._send,
            Disconnect: self._disconnect,
        }
        self._runtime.handlers.update(handlers)
        host, port = parse_address(self._settings.listen, lowest_port=0)
        loop = asyncio.get_running_loop()
        try:
            self._server = await loop.create_server(lambda: self._new_connection(None), host, port)
        except OSError as error:
            raise ConfigError(
                f"cannot listen on {self._settings.listen}: {error.strerror or error}",
                hint="use the node that runs there, or choose another address of this machine",
            ) from error
        bound = self._server.sockets[0].getsockname()
        self.address = format_address(*bound[:2])

    async def unlisten(self) -> None:
        """Release the port, after its number turned out to be in use for datagrams."""
        if self._server is not None:
            stop_accepting(self._server)
            await self._server.wait_closed()
            self._server = None

    def start(self) -> None:
        """Begin to dial the peers of the settings."""
        for target in self._configured_targets:
            self._start_dialling(target)

    def stop_accepting(self) -> None:
        """Stop accepting and dialling; open connections stay."""
        self._closing = True
        if self._server is not None:
            stop_accepting(self._server)
        for target in (*self._configured_targets, *self._mesh_targets.values()):
            self._stop_dialling(target)

    def pause(self, overhear: Overhearer | None = None) -> None:
        """End every connection, and refuse new ones until ``resume``, while the engine changes.

        ``overhear`` gets the bytes that a caller sends in its first second. Nothing is answered.
        """
        self._paused, self._overhear = True, overhear
        for connection in list(self._connections.values()):
            connection.drop(Unreachable("the node continues under a new replica id"))

    def resume(self) -> None:
        """Accept connections again; the diallers never stopped."""
        self._paused, self._overhear = False, None

    async def close(self) -> None:
        """End every connection, after its written data if the peer reads it in time. Idempotent."""
        self.stop_accepting()
        await asyncio.gather(*self._diallers, return_exceptions=True)
        connections = list(self._admitted)
        for connection in connections:
            connection.close_sending_side(Unreachable("the node stops"))
        ends = [asyncio.ensure_future(connection.ended.wait()) for connection in connections]
        if ends:
            await asyncio.wait(ends, timeout=_FLUSH_S)
        for connection in connections:
            if not connection.ended.is_set():
                connection.drop(Unreachable("the node stops"))
        await asyncio.gather(*ends)
        if self._server is not None:
            await self._server.wait_closed()
            self._server = None

    # ------------------------------------------------------------------ targets

    def dial(self, targets: Mapping[int, str]) -> None:
        """Replace the targets that the mesh found, by replica id and address.

        Open connections stay.
        """
        for replica, target in list(self._mesh_targets.items()):
            if targets.get(replica) != target.address:
                self._stop_dialling(target)
                del self._mesh_targets[replica]
        if self._closing:
            return
        for replica, address in targets.items():
            if replica not in self._mesh_targets:
                self._mesh_targets[replica] = target = _Target(address, replica)
                self._start_dialling(target)

    def hang_up(self, replicas: Collection[int]) -> None:
        """End the connections with these replicas, except those to peers of the settings."""
        if not replicas:
            return
        kept = {target.connection for target in self._configured_targets}
        for replica, session in list(self._runtime.engine.sync.by_replica.items()):
            connection = self._connections.get(session.peer)
            if replica in replicas and connection is not None and connection not in kept:
                connection.finish(Unreachable("the mesh needs no connection between these nodes"))

    def end_removed_keys(self) -> None:
        """End the connections that are sealed with a removed key; the diallers open new ones.

        If the key's grace period is over too, the peer may be an attacker: the connection is
        dropped at once, without a reason.
        """
        if self._ring is None:
            return
        opening = {key.id for key in self._ring.for_streams(now_us())}
        for connection in list(self._admitted):
            if connection.key is None or connection.key in self._ring.ids:
                continue
            error = Unreachable("the key that sealed this connection was removed")
            if connection.key in opening:
                connection.finish(error)
            else:
                connection.drop(error)

    def _start_dialling(self, target: _Target) -> None:
        target.task = asyncio.get_running_loop().create_task(self._keep_dialling(target))
        self._diallers.add(target.task)
        target.task.add_done_callback(self._diallers.discard)

    @staticmethod
    def _stop_dialling(target: _Target) -> None:
        if target.task is not None:
            target.task.cancel()

    def status(self) -> list[dict[str, Any]]:
        """Return one row per target, and per accepted connection, as plain values."""
        sessions = {info.peer: info for info in self._runtime.engine.sync.info()}
        rows = []
        for peer in (*self._configured_targets, *self._mesh_targets.values()):
            if peer.connection is None and peer.replica in self._runtime.engine.sync.by_replica:
                # The peer dialled this node: the accepted connection has a row.
                continue
            row = _describe(peer.connection, sessions)
            row |= {"address": peer.address, "attempts": peer.attempts}
            row["configured"] = peer in self._configured_targets
            row["error"] = row["error"] or peer.error
            rows.append(row)
        targets = {
            peer.connection for peer in (*self._configured_targets, *self._mesh_targets.values())
        }
        rows += [
            _describe(connection, sessions)
            for connection in self._connections.values()
            if connection not in targets
        ]
        return rows

    # ------------------------------------------------------------------ connections

    def sealed(self, *, initiator: bool) -> SealedConnection:
        """Return the state of a new connection, with a seal of its own."""
        seal = StreamSeal(
            self._settings.cluster,
            self._ring,
            secrets.token_bytes(SALT_BYTES),
            initiator=initiator,
            purpose=EMBEDDER,
            frame_bytes=self._settings.limits.frame_bytes + _RECORD_BYTES,
            wall_us=now_us(),
        )
        return SealedConnection(seal, compresses=self._settings.streams.compress)

    def unproven(self) -> int:
        """Return how many connections that this node has dialled wait for the peer's proof."""
        return sum(one.dialled is not None and not one.open for one in self._admitted)

    def admits(self, connection: PeerConnection) -> bool:
        """Count a connection; return ``False`` at the limit, or if the node stops."""
        if self._closing or len(self._admitted) >= _MOST_CONNECTIONS:
            return False
        self._admitted.add(connection)
        return True

    def adopt(self, transport: asyncio.Transport, received: bytes) -> bool:
        """Hand a connection over to the mesh; return ``False`` if there is none."""
        if self.adopter is None:
            return False
        self.adopter(transport, received)
        return True

    def _new_connection(self, dialled: str | None) -> PeerConnection:
        self._last_number += 1
        return PeerConnection(self, self._last_number, dialled)

    async def _keep_dialling(self, target: _Target) -> None:
        """Dial one target whenever there is no connection to it, until the task is cancelled."""
        loop = asyncio.get_running_loop()
        reconnect = self._settings.reconnect
        pauses = Backoff(
            reconnect.minimum_ms / 1_000, reconnect.maximum_ms / 1_000, jitter=(0.5, 1.0)
        )
        while not self._closing:
            if target.replica and target.replica in self._runtime.engine.sync.by_replica:
                # The connection that the peer dialled stays: check again after a connection has
                # ended.
                await self._connection_ended.wait()
                continue
            target.attempts += 1
            began_s = loop.time()
            try:
                host, port = parse_address(self._routes.get(target.address, target.address))
                async with asyncio.timeout(_DIAL_S):
                    connection = await connect(
                        lambda: self._new_connection(target.address), host, port
                    )
                target.connection, target.error = connection, None
                await connection.ended.wait()
                target.error = None if connection.duplicate else connection.error
                if connection.duplicate:
                    # The connection that the peer dialled stays: dial again after a connection has
                    # ended.
                    await self._connection_ended.wait()
            except (OSError, TimeoutError, ValueError) as error:
                # ValueError: a member may advertise an invalid address.
                target.error = str(error) or "no answer"
            target.connection = None
            if loop.time() - began_s > _STABLE_S:
                pauses.reset()
            await pauses.wait()

    def opened(self, connection: PeerConnection) -> bool:
        """Announce a proven connection to the engine; return whether it may stay."""
        if self._overhear is not None and connection.dialled is None:
            refusal = Unreachable("this node replicates with no other yet")
            asyncio.get_running_loop().call_later(_OVERHEARD_S, connection.drop, refusal)
            return True
        if self._closing or self._paused:
            return False
        self._connections[connection.number] = connection
        initiator = connection.dialled is not None
        runtime, engine = self._runtime, self._runtime.engine
        runtime.attempt(
            lambda: engine.connected(connection.number, runtime.steady_us(), initiator=initiator)
        )
        return True

    def received(self, connection: PeerConnection, data: bytes, unopened: int) -> None:
        """Pass bytes to the engine, and the number of those that cannot be opened yet."""
        runtime, engine = self._runtime, self._runtime.engine
        if connection.number not in self._connections:
            if self._overhear is not None:
                self._overhear(connection, data)
            return
        if runtime.closed:
            return
        runtime.attempt(
            lambda: engine.receive(connection.number, data, runtime.steady_us(), unopened)
        )
        self.on_received(len(data))
        if not connection.greeted:
            session = engine.sync.sessions.get(connection.number)
            if session is not None and session.open:
                connection.greeted = True
                self.on_change()

    def lost(self, connection: PeerConnection) -> None:
        """Announce the end of a connection to the engine, if its opening was announced."""
        self._admitted.discard(connection)
        if self._connections.pop(connection.number, None) is None:
            return
        connection.open = False
        if not connection.duplicate:
            # Wakes only the diallers that wait now.
            self._connection_ended.set()
            self._connection_ended.clear()
        runtime, engine = self._runtime, self._runtime.engine
        if not runtime.closed:
            runtime.attempt(lambda: engine.disconnected(connection.number, runtime.steady_us()))
        if connection.greeted:
            self.on_change()

    # ------------------------------------------------------------------ effects

    def _send(self, effect: Send) -> None:
        connection = self._connections.get(effect.peer)
        if connection is not None and connection.open:
            connection.send(effect)

    def _disconnect(self, effect: Disconnect) -> None:
        connection = self._connections.get(effect.peer)
        if connection is not None:
            connection.finish(effect.error, drops_queued=True)


def _describe(
    connection: PeerConnection | None, sessions: Mapping[int, SessionInfo]
) -> dict[str, Any]:
    """Return the status of one connection; ``replica`` is empty before the peer's greeting."""
    info = None if connection is None else sessions.get(connection.number)
    return {
        "address": "" if connection is None else connection.address,
        "configured": False,
        "connected": connection is not None and connection.open and info is not None,
        "attempts": 0,
        "error": None if connection is None else connection.error,
        "replica": "" if info is None else f"{info.replica:016x}",
        "node": "" if info is None else f"{info.region}/{info.node}",
        "round_trip_us": None if info is None else info.round_trip_us,
        "clock_offset_us": None if info is None else info.clock_offset_us,
        "queued_bytes": (0 if info is None else info.queued_bytes)
        + (0 if connection is None else connection.queued_bytes),
        "received_bytes": 0 if connection is None else connection.received_bytes,
        "sent_bytes": 0 if connection is None else connection.sent_bytes,
    }
