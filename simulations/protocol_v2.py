"""Simulates the next protocol version, to test clusters of two versions.

A rolling upgrade can be tested only with a second version that has frames which version 1 cannot
parse. So a machine of the next version runs the current engine behind a ``ProtocolTranslator``.
Its hello offers versions 1 to 2 and has an additional field. If the peer also offers version 2,
batches travel in frames with another code and shape: compressed, with separate lengths. Other peers
get version 1. A machine may also have dropped version 1 (``lowest`` 2), and then cannot talk to
peers that are not upgraded.

The engine receives only whole frames of version 1, in order. Damaged bytes are forwarded unchanged
for the engine to reject. No frame of version 2 is sent before the peer has offered that version.
"""

from __future__ import annotations

import zlib
from struct import Struct
from typing import Any, Final
from zlib import crc32

from crdtmem.crdt.codec import pack, unpack
from crdtmem.errors import MalformedFrame
from crdtmem.replication.messages import Batches, Hello

PACKED_CODE: Final = 48
"""The code of packed batches: unknown to version 1, and not in the range of optional codes."""

_HEADER: Final = Struct(">II")
_VERSIONS_AT: Final = 2
"""The index of the versions in a hello, after the code and the magic word."""

_UNPACKED_BYTES: Final = 1 << 26
_FRAME_BYTES: Final = 1 << 26


def _frame(body: tuple[Any, ...]) -> bytes:
    payload = pack(body)
    return _HEADER.pack(len(payload), crc32(payload)) + payload


class ProtocolTranslator:
    """Translates between the current engine and one stream, in version 2 if the peer offers it."""

    def __init__(self, lowest: int = 1) -> None:
        self.lowest = lowest
        self._theirs = 0
        self.packed_out = 0
        self.packed_in = 0
        self._buffer = b""
        self._broken = False

    @property
    def agreed(self) -> int:
        """The highest version that both ends offer, 0 before the peer's hello."""
        return min(2, self._theirs)

    def outgoing(self, frame: bytes) -> bytes:
        """Translate one frame of the engine."""
        code, *rest = body = unpack(frame[_HEADER.size :])
        if code == Hello.CODE:
            named = list(body)
            named[_VERSIONS_AT] = (self.lowest, 2)
            return _frame((*named, "packed"))
        if code == Batches.CODE and self.agreed >= 2:
            self.packed_out += 1
            batches = rest[0]
            lengths = [len(batch) for batch in batches]
            return _frame((PACKED_CODE, lengths, zlib.compress(b"".join(batches), 1)))
        return frame

    def incoming(self, data: bytes) -> bytes:
        """Translate received bytes, as far as they form whole frames."""
        if self._broken:
            return data
        buffer, found = self._buffer + data, b""
        while len(buffer) >= _HEADER.size:
            length, checksum = _HEADER.unpack_from(buffer)
            end = _HEADER.size + length
            if length > _FRAME_BYTES:
                break
            if len(buffer) < end:
                self._buffer = buffer
                return found
            frame, payload = buffer[:end], buffer[_HEADER.size : end]
            if crc32(payload) != checksum:
                break
            buffer = buffer[end:]
            found += self._translated(frame, payload)
        else:
            self._buffer = buffer
            return found
        # Damaged: the engine rejects the bytes and ends the stream.
        self._broken = True
        return found + buffer

    def _translated(self, frame: bytes, payload: bytes) -> bytes:
        try:
            body = unpack(payload)
            code = body[0]
            if code == Hello.CODE:
                self._theirs = body[_VERSIONS_AT][1]
                if self.lowest > self._theirs:
                    # No common version: the engine refuses a peer that offers only version 3.
                    named = list(body)
                    named[_VERSIONS_AT] = (3, 3)
                    return _frame(tuple(named))
            elif code == PACKED_CODE:
                self.packed_in += 1
                return _frame((Batches.CODE, _unpacked(*body[1:])))
        except MalformedFrame, ValueError, TypeError, IndexError, zlib.error:
            # Malformed: the engine rejects the frame.
            return frame
        return frame


def _unpacked(lengths: Any, compressed: bytes) -> list[bytes]:
    """Return the batches of a packed frame. Raises ``ValueError`` and ``zlib.error``."""
    unpacker = zlib.decompressobj()
    joined = unpacker.decompress(compressed, _UNPACKED_BYTES)
    if unpacker.unconsumed_tail or sum(lengths) != len(joined):
        raise ValueError("the lengths of packed batches")
    found: list[bytes] = []
    at = 0
    for length in lengths:
        found.append(joined[at : at + length])
        at += length
    return found
