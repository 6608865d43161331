"""Turns the engine's frames into the sealed records of one connection, and back.

Pure: a node's sockets and the simulator's streams both run it, and only move its bytes.

Records are small, so that the receiver opens a part of a large frame as soon as it has arrived.
Bulk frames wait in their lane (``replication.lanes``) while the socket is full. The socket should
then hold little that it has not sent, since urgent frames wait behind that, and yet enough to keep
a fast link busy between two turns of the event loop. So ``unsent_bytes`` follows the time that the
socket takes to drain.
"""

from __future__ import annotations

from typing import Final

from crdtmem.replica.effects import Send
from crdtmem.replication.lanes import PIECE_BYTES, BulkLane
from gossip.wire.sealed_streams import StreamSeal

RECORD_BYTES: Final = PIECE_BYTES + 64
"""The most bytes of frames in one record that this version writes: a piece with its header."""

_LEAST_UNSENT_BYTES: Final = PIECE_BYTES
_MOST_UNSENT_BYTES: Final = 2 << 20
_QUICK_US: Final = 25_000
_SLOW_US: Final = 200_000
_IDLE_US: Final = 2_000_000
_FAST_UNSENT_BYTES: Final = 512 << 10
"""A socket that takes so much carries some tens of megabytes a second: compression is slower."""


class SealedConnection:
    """One end of a connection between two nodes. Times are microseconds of a steady clock."""

    def __init__(self, seal: StreamSeal, *, compresses: bool = True) -> None:
        self.seal = seal
        self._compresses = compresses
        self._lane = BulkLane()
        self._filled_us = self._drained_us = -_IDLE_US
        self._steps = 0
        self.is_full = False
        """Whether the socket has no room for bulk frames."""
        self.unsent_bytes = _LEAST_UNSENT_BYTES
        """How many bytes the socket should hold that it has not sent yet."""

    @property
    def queued_bytes(self) -> int:
        """The bytes that wait in the bulk lane."""
        return self._lane.size

    def receive(self, data: bytes) -> tuple[bytes, int]:
        """Return the frames' bytes in received ones, and how many began an unfinished record.

        Raises ``GossipError``; the connection must then be closed.
        """
        opened = self.seal.receive(data)
        plain = opened[0] if len(opened) == 1 else b"".join(opened)
        return plain, min(len(data), self.seal.unfinished_bytes)

    def has_handshake_advanced(self) -> bool:
        """Return whether the handshake has made progress since the last call.

        Before the proof only whole steps count, so that a stranger gains nothing by sending slowly.
        """
        seal, before = self.seal, self._steps
        self._steps = 2 + seal.unfinished_bytes if seal.proven else int(seal.ready)
        return self._steps > before

    def send(self, effect: Send, now_us: int) -> bytes:
        """Return the bytes to write at once; if there are none, the frame waits for ``take``."""
        frame = effect.frame
        if effect.is_bulk and (self.is_full or self._lane.size or len(frame) > RECORD_BYTES):
            if not (self._lane.size or self.is_full) and now_us > self._drained_us + _IDLE_US:
                # The link may have become slower since the last backlog.
                self.unsent_bytes = _LEAST_UNSENT_BYTES
            self._lane.add(frame, effect.skipped, now_us)
            return b""
        return self._sealed(frame)

    def take(self, now_us: int) -> bytes:
        """Return the next bytes of the bulk lane, which must not be empty."""
        is_slow = now_us < self._drained_us + _IDLE_US and self.unsent_bytes < _FAST_UNSENT_BYTES
        return self._sealed(self._lane.take(now_us, compress=self._compresses and is_slow))

    def drop_queued(self) -> None:
        """Drop the bulk lane, because the connection ends and the peer will request it again."""
        self._lane.clear()

    def filled(self, now_us: int) -> None:
        """Note that the socket has no room."""
        self.is_full, self._filled_us = True, now_us

    def drained(self, now_us: int) -> None:
        """Note that the socket has room again, and adapt ``unsent_bytes``."""
        self.is_full, self._drained_us = False, now_us
        if now_us < self._filled_us + _QUICK_US:
            self.unsent_bytes = min(2 * self.unsent_bytes, _MOST_UNSENT_BYTES)
        elif now_us > self._filled_us + _SLOW_US:
            self.unsent_bytes = max(self.unsent_bytes // 2, _LEAST_UNSENT_BYTES)

    def _sealed(self, frame: bytes) -> bytes:
        if len(frame) <= RECORD_BYTES:
            return self.seal.seal(frame)
        starts = range(0, len(frame), RECORD_BYTES)
        return b"".join([self.seal.seal(frame[at : at + RECORD_BYTES]) for at in starts])
