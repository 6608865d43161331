"""Carries bulk frames in pieces, so that urgent frames overtake them and a break loses little.

Between replicas that announce ``PACED_CONNECTIONS``, a connection has two *lanes*. Urgent messages,
such as acknowledgements and probes, are written at once. All others keep their order in the *bulk
lane*: a queue from which a ``Piece`` is cut whenever the socket has room. A small frame that finds
the queue empty and the socket free is written as it is, so a quiet connection pays nothing.

A piece says how long its bytes have waited at the sender. So the receiver knows up to when the lane
has delivered everything, and does not take an answer that is still queued for a lost one (see
``PeerSession.patient``).

When a connection breaks within a large frame, the receiver keeps the beginning, and names it in its
next ``Hello``. A peer that sends the same frame, as any holder of a large batch does, then begins
with ``Resume`` and leaves those bytes out.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from crdtmem.errors import MalformedFrame
from crdtmem.replication.framing import HEADER_BYTES, encode_frame
from crdtmem.replication.messages import MOST_BEGINNINGS, Beginning, Piece, Resume

PIECE_BYTES: Final = 16 * 1_024
"""The usual size of a piece on the wire: half a second at 256 kbit/s."""

_MOST_PLAIN_BYTES: Final = 8 * PIECE_BYTES
"""The most bytes that one compressed piece stands for."""

_LEAST_KEPT_BYTES: Final = 2 * PIECE_BYTES
_KEPT_US: Final = 600_000_000


class BulkLane:
    """The sending end of the bulk lane of one connection."""

    def __init__(self) -> None:
        # Each frame with the time of its arrival here; of the first, ``_sent`` bytes are gone.
        self._frames: deque[tuple[bytes, int, int]] = deque()
        self._sent = 0
        self._plain_bytes = PIECE_BYTES
        self.size = 0
        """The bytes that wait."""

    def add(self, frame: bytes, skipped: int, now_us: int) -> None:
        """Queue a frame, of which the receiver holds the first ``skipped`` bytes."""
        self._frames.append((frame, skipped, now_us))
        self.size += len(frame) - skipped

    def clear(self) -> None:
        """Drop all that waits; the connection must end."""
        self._frames.clear()
        self.size = self._sent = 0

    def take(self, now_us: int, *, compress: bool) -> bytes:
        """Return the next frame for the wire. The lane must not be empty."""
        frame, skipped, _ = self._frames[0]
        if self._sent < skipped:
            self._sent = skipped
            return encode_frame(Resume(frame[:HEADER_BYTES], skipped))
        plain = self._cut(self._plain_bytes if compress else PIECE_BYTES)
        waited_us = max(1, now_us - self._frames[0][2]) if self._frames else 0
        if compress:
            import zstandard

            packed = zstandard.compress(plain, 1)
            fitting = len(plain) * PIECE_BYTES // len(packed)
            self._plain_bytes = min(max(fitting, PIECE_BYTES), _MOST_PLAIN_BYTES)
            if len(packed) < len(plain):
                return encode_frame(Piece(waited_us, len(plain), packed))
        return encode_frame(Piece(waited_us, 0, plain))

    def _cut(self, size: int) -> bytes:
        """Remove up to ``size`` bytes, but none of a frame whose ``Resume`` is still to come."""
        parts: list[bytes] = []
        while size and self._frames and self._sent >= self._frames[0][1]:
            frame = self._frames[0][0]
            part = frame[self._sent : self._sent + size]
            parts.append(part)
            size, self._sent = size - len(part), self._sent + len(part)
            self.size -= len(part)
            if self._sent == len(frame):
                self._frames.popleft()
                self._sent = 0
        return b"".join(parts)


def bytes_of(piece: Piece) -> bytes:
    """Return the bytes of the lane that a piece carries; raises ``MalformedFrame``."""
    if not piece.plain_bytes:
        return piece.data
    import zstandard

    try:
        # The library allocates the size that the data states, whatever limit it is given.
        if zstandard.frame_content_size(piece.data) == piece.plain_bytes <= _MOST_PLAIN_BYTES:
            return zstandard.decompress(piece.data)
    except zstandard.ZstdError as error:
        raise MalformedFrame(f"a piece that cannot be decompressed: {error}") from error
    raise MalformedFrame(f"a piece that does not hold {piece.plain_bytes} bytes, or too many")


def _beginning_of(data: bytes) -> Beginning:
    return Beginning(data[:HEADER_BYTES], len(data), blake2b(data, digest_size=16).digest())


def held_bytes(frame: bytes, beginnings: list[Beginning]) -> int:
    """Return how much of a frame a peer holds; its beginning is then removed from the list."""
    for held in beginnings:
        if held.header == frame[:HEADER_BYTES] and held.size < len(frame):
            if held == _beginning_of(frame[: held.size]):
                beginnings.remove(held)
                return held.size
    return 0


class BrokenFrames:
    """The beginnings of the last few large frames that broke off, each kept for ten minutes."""

    def __init__(self) -> None:
        self._kept: dict[bytes, tuple[bytes, int]] = {}
        self.next_us: int | None = None

    def keep(self, unfinished: Iterable[bytes], now_us: int) -> None:
        """Keep those beginnings that are worth it, unless a longer one of the frame is here."""
        for data in [one for one in unfinished if len(one) >= _LEAST_KEPT_BYTES]:
            before, _ = self._kept.pop(data[:HEADER_BYTES], (b"", 0))
            self._kept[data[:HEADER_BYTES]] = max(data, before, key=len), now_us + _KEPT_US
        self.handle_timeout(now_us)

    def named(self) -> tuple[Beginning, ...]:
        """Return the beginnings for a ``Hello``."""
        return tuple([_beginning_of(data) for data, _ in self._kept.values()])

    def resumed(self, message: Resume) -> bytes:
        """Return the beginning that a peer leaves out; raises ``MalformedFrame`` if it is gone.

        The next connection then does not name it.
        """
        data, _ = self._kept.get(message.header, (b"", 0))
        if len(data) < message.size:
            raise MalformedFrame("the rest of a frame whose beginning is no longer kept")
        return data[: message.size]

    def handle_timeout(self, now_us: int) -> None:
        """Forget the beginnings that are too old, or too many."""
        latest = [*self._kept.items()][-MOST_BEGINNINGS:]
        self._kept = {header: kept for header, kept in latest if kept[1] > now_us}
        self.next_us = min([until_us for _, until_us in self._kept.values()], default=None)
