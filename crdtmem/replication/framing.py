"""Encodes messages as frames, and reads frames from the pieces that a connection delivers.

``frame = length (u32) · crc32 of the payload (u32) · payload``, numbers big-endian, and
``payload = MessagePack [code, field, …]``.

A peer may be broken, so ``feed`` yields only whole, checked messages, in the order of arrival. It
refuses a length above the limit before it stores any of the payload, and holds at most one
unfinished frame. After ``FrameTooLarge`` or ``MalformedFrame`` a reader accepts nothing more.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Any, Final
from zlib import crc32

from crdtmem.crdt.codec import pack, unpack
from crdtmem.errors import FrameTooLarge, MalformedFrame
from crdtmem.replication import messages
from crdtmem.replication.messages import Message

_HEADER: Final = Struct(">II")
HEADER_BYTES: Final = _HEADER.size

_KINDS: Final = [
    kind
    for kind in vars(messages).values()
    if isinstance(kind, type) and issubclass(kind, Message) and kind is not Message
]

MESSAGES: Final[dict[int, type[Message]]] = {kind.CODE: kind for kind in _KINDS}
"""Every message type by its code. Codes are never reused."""

assert len(MESSAGES) == len(_KINDS), "two messages share a code"


def encode_frame(message: Message) -> bytes:
    """Return the message as one frame."""
    payload = pack((message.CODE, *message.body()))
    return _HEADER.pack(len(payload), crc32(payload)) + payload


def decode_payload(payload: bytes) -> Message | None:
    """Return the message in a payload; ``None`` for an optional message of a later version.

    Raises ``MalformedFrame``.
    """
    body: Any = unpack(payload)
    if type(body) is not tuple or not body or type(body[0]) is not int:
        raise MalformedFrame("a payload that is not a message")
    code = body[0]
    kind = MESSAGES.get(code)
    if kind is None:
        if code >= messages.OPTIONAL_FROM:
            return None
        raise MalformedFrame(
            f"a message of the unknown type {code}", hint="upgrade the older of the two nodes"
        )
    try:
        return kind.parse(body[1:])
    except (TypeError, ValueError, IndexError) as error:
        raise MalformedFrame(f"a {kind.__name__} message with the wrong shape: {error}") from error


class FrameReader:
    """Turns pieces of a connection into messages."""

    __slots__ = ("_buffer", "_failed", "limit_bytes")

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._buffer = bytearray()
        self._failed = False

    def __len__(self) -> int:
        """Return how many bytes of an unfinished frame are held."""
        return len(self._buffer)

    def unfinished(self) -> bytes:
        """Return the bytes of the unfinished frame."""
        return bytes(self._buffer)

    def feed(self, data: bytes) -> Iterator[Message]:
        """Take the next piece and yield the messages that it completes.

        Raises ``FrameTooLarge`` or ``MalformedFrame``; after that nothing more is taken.
        """
        if self._failed:
            raise MalformedFrame("the stream was malformed before")
        # Most pieces are whole frames; these are parsed without a copy into the buffer.
        buffer: bytes | bytearray = data
        if self._buffer:
            self._buffer += data
            buffer = self._buffer
        start, size = 0, len(buffer)
        try:
            while size - start >= HEADER_BYTES:
                length, checksum = _HEADER.unpack_from(buffer, start)
                if length > self.limit_bytes:
                    raise FrameTooLarge(
                        f"a frame of {length} bytes, the limit is {self.limit_bytes}",
                        hint="every node of a cluster needs the same limits.frame_bytes",
                    )
                end = start + HEADER_BYTES + length
                if size < end:
                    break
                payload = bytes(memoryview(buffer)[start + HEADER_BYTES : end])
                if crc32(payload) != checksum:
                    raise MalformedFrame("a frame whose checksum does not match")
                start = end
                message = decode_payload(payload)
                if message is not None:
                    yield message
        except FrameTooLarge, MalformedFrame:
            self._failed = True
            start = size
            raise
        finally:
            if buffer is self._buffer:
                del self._buffer[:start]
            elif start < size:
                self._buffer += data[start:]
