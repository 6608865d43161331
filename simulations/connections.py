"""A connection between two simulated nodes: the production ``SealedConnection`` on a ``Stream``.

It stands for ``node.peers.connections.PeerConnection``: the same handshake, records and lanes, and
a socket that is full while its stream holds more than the link and ``unsent_bytes`` take. Records
carry the checksums of a cluster without keys.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from crdtmem.node.peers.sealed_connection import SealedConnection
from crdtmem.replica.effects import Send
from crdtmem.replication.framing import HEADER_BYTES
from crdtmem.replication.messages import Acknowledge, Digest, Hello, Holders, Piece, Ping, Pong
from crdtmem.testing.world.network import Stream
from gossip.wire.keyring import Keyring
from gossip.wire.sealed_streams import EMBEDDER, SALT_BYTES, StreamSeal
from simulations.environment import Computer
from simulations.protocol_v2 import ProtocolTranslator

_WRAPPING_BYTES: Final = 28
"""What a frame and its record add to the batches in them."""

_RECURRING: Final = frozenset({one.CODE for one in (Acknowledge, Digest, Holders, Ping, Pong)})


def overhead_of(frame: bytes) -> int:
    """Return the bytes of a frame that grow with time or with the writes, and carry no data."""
    is_recurring = frame[HEADER_BYTES + 1] in _RECURRING
    return _WRAPPING_BYTES + (len(frame) - HEADER_BYTES if is_recurring else 0)


def _code_of(frame: bytes) -> int:
    """Return a frame's code, which follows the header of a short or of a long MessagePack array."""
    return frame[HEADER_BYTES + (3 if frame[HEADER_BYTES] == 0xDC else 1)]


class VirtualConnection:
    """One end of a connection. ``translator`` makes it speak the next protocol version."""

    def __init__(
        self,
        machine: Computer,
        stream: Stream,
        translator: ProtocolTranslator | None,
        *,
        initiator: bool,
    ) -> None:
        self.stream = stream
        self.translator = translator
        self.initiator = initiator
        self.is_announced = False
        """Whether the engine was told of it, which needs the peer's proof."""
        self._machine = machine
        salt = stream.number.to_bytes(SALT_BYTES, "big")
        frame_bytes = 2 * machine.world.config.limits.frame_bytes
        ring = Keyring([machine.world.mesh_key]) if machine.world.config.seals_streams else None
        self._sealed = SealedConnection(
            StreamSeal(
                "simulated", ring, salt, initiator=initiator, purpose=EMBEDDER,
                frame_bytes=frame_bytes,
            )
        )  # fmt: skip
        self._put(self._sealed.seal.hello(), Hello.CODE)

    @property
    def is_proven(self) -> bool:
        """Whether the peer's proof has arrived."""
        return self._sealed.seal.proven

    @property
    def queued_bytes(self) -> int:
        """The bytes that were sent from here and have not arrived."""
        return self._sealed.queued_bytes + self.stream.unread_bytes

    def has_handshake_advanced(self) -> bool:
        """See ``SealedConnection``."""
        return self._sealed.has_handshake_advanced()

    def receive(self, data: bytes) -> tuple[bytes, int]:
        """Return the arguments for ``Engine.receive``; raises ``GossipError``."""
        seal = self._sealed.seal
        was_ready = seal.ready
        plain, unopened = self._sealed.receive(data)
        if seal.ready and not was_ready:
            self._put(seal.prove(), Hello.CODE)
        return plain if self.translator is None else self.translator.incoming(plain), unopened

    def send(self, effect: Send) -> None:
        """Write a frame, or queue it in its lane."""
        if self.translator is not None:
            effect = Send(effect.peer, self.translator.outgoing(effect.frame))
        if sealed := self._sealed.send(effect, self._machine.world.kernel.now_us):
            self._write(sealed, _code_of(effect.frame))
        self._write_queued()

    def close(self, *, drops_queued: bool) -> None:
        """End the stream after the written bytes."""
        while self._sealed.queued_bytes and not drops_queued:
            self._put(self._sealed.take(self._machine.world.kernel.now_us), Piece.CODE)
        self._sealed.drop_queued()
        self.stream.close()

    def _put(self, sealed: bytes, code: int) -> None:
        if (meter := self._machine.world.meter) is not None and self.stream.open:
            meter(self.stream, code, len(sealed))
        self.stream.send(sealed)

    def _write(self, sealed: bytes, code: int = Piece.CODE) -> None:
        self._put(sealed, code)
        if not self._sealed.is_full and self.stream.unsent_bytes > self._sealed.unsent_bytes:
            self._sealed.filled(self._machine.world.kernel.now_us)
            self.stream.when_drained(self._sealed.unsent_bytes // 2, self._later(self._drained))

    def _later(self, work: Callable[[], None]) -> Callable[[], None]:
        return lambda: self._machine.enter(work) if self.stream.open else None

    def _drained(self) -> None:
        self._sealed.drained(self._machine.world.kernel.now_us)
        self._write_queued()

    def _write_queued(self) -> None:
        while self._sealed.queued_bytes and not self._sealed.is_full:
            self._write(self._sealed.take(self._machine.world.kernel.now_us))
