"""Stands in for the node that owns sealed connections."""

from __future__ import annotations

import asyncio
import secrets

from crdtmem.node.peers.connections import PeerConnection
from crdtmem.node.peers.sealed_connection import SealedConnection
from gossip.wire.keyring import Keyring
from gossip.wire.sealed_streams import EMBEDDER, SALT_BYTES, StreamSeal

RING = Keyring([b"a" * 32])


class Owner:
    """Records the events of streams, in place of a node."""

    def __init__(self, ring: Keyring | None = RING, *, label: str = "here", most: int = 10) -> None:
        self.ring = ring
        self.label = label
        self.most = most
        self.buffer_bytes = 1 << 16
        self.takes_mesh = True
        self.made: list[PeerConnection] = []
        self.counted: set[PeerConnection] = set()
        self.announced: list[PeerConnection] = []
        self.lost_ones: list[PeerConnection] = []
        self.bytes: dict[PeerConnection, bytes] = {}
        self.adopted: list[tuple[asyncio.Transport, bytes]] = []

    def new(self, dialled: str | None = None) -> PeerConnection:
        self.made.append(PeerConnection(self, len(self.made), dialled))
        return self.made[-1]

    def seal(self, *, initiator: bool) -> StreamSeal:
        salt = secrets.token_bytes(SALT_BYTES)
        return StreamSeal(self.label, self.ring, salt, initiator=initiator, purpose=EMBEDDER)

    def sealed(self, *, initiator: bool) -> SealedConnection:
        return SealedConnection(self.seal(initiator=initiator))

    def admits(self, stream: PeerConnection) -> bool:
        if len(self.counted) >= self.most:
            return False
        self.counted.add(stream)
        return True

    def opened(self, stream: PeerConnection) -> bool:
        self.announced.append(stream)
        return True

    def received(self, stream: PeerConnection, data: bytes, unopened: int) -> None:
        self.bytes[stream] = self.bytes.get(stream, b"") + data

    def lost(self, stream: PeerConnection) -> None:
        self.counted.discard(stream)
        self.lost_ones.append(stream)

    def adopt(self, transport: asyncio.Transport, received: bytes) -> bool:
        if self.takes_mesh:
            self.adopted.append((transport, received))
        return self.takes_mesh
