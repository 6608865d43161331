"""Measures the message that a WebSocket is receiving, from the heads of its frames.

aiohttp returns a message when it is complete. Until then it takes memory that no limit counts: a
few hundred clients that send all but the last byte of the largest message would hold gigabytes. A
frame's head contains its length, so ``MessageMeter`` follows the same bytes and reads only the
heads. Room can then be requested before the message is received, as on the Unix socket. The total
of a fragmented message is unknown: above a small size it counts as the largest possible.

Invariants: bytes may be split anywhere; payloads are not kept; violations of the protocol are left
to aiohttp to refuse, and count nothing.

Source: RFC 6455, section 5.2.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from crdtmem.runtime.admission import SMALL_BYTES

_LEAST_HEAD: Final = 2
_MASK_BYTES: Final = 4
_LENGTH_BYTES: Final = {126: 2, 127: 8}
_MOST_HEAD: Final = 14
_LAST: Final = 0x80
_CONTROL: Final = 0x08
_MASKED: Final = 0x80
_BINARY: Final = 0x82
"""The first byte of a binary message in one frame."""

_LONGER: Final = 126
_SHORT_HEAD: Final = _LEAST_HEAD + _MASK_BYTES
_LENGTH: Final = 0x7F


class MessageMeter:
    """Follows the frames of one direction. ``most_bytes`` is the limit of a message."""

    __slots__ = (
        "_head",
        "_is_last",
        "_missing_bytes",
        "_most_bytes",
        "_message_bytes",
        "awaited_bytes",
        "messages",
    )

    def __init__(self, most_bytes: int) -> None:
        self._most_bytes = most_bytes
        self._head = b""
        # Of the current frame: the bytes still to come, and whether it ends the message.
        self._missing_bytes = 0
        self._is_last = False
        # The total length of the message's frames so far, including the current one.
        self._message_bytes = 0
        self.awaited_bytes = 0
        """The greatest possible size of the incomplete message; 0 if there is none."""
        self.messages = 0
        """The number of complete messages."""

    @property
    def arrived_bytes(self) -> int:
        """The bytes of the incomplete message that have arrived; control frames add none."""
        return max(0, self._message_bytes - self._missing_bytes)

    def feed(self, data: bytes) -> None:
        """Follow received bytes."""
        position, end = 0, len(data)
        while position < end:
            if end - position > _SHORT_HEAD and not (self._missing_bytes or self._head):
                first, length = data[position], data[position + 1] - _MASKED
                after = position + _SHORT_HEAD + length
                if first == _BINARY and 0 <= length < _LONGER and after <= end:
                    # The usual case: a whole message in a short frame.
                    position = after
                    self.messages += 1
                    continue
            if self._missing_bytes:
                step = min(self._missing_bytes, end - position)
                self._missing_bytes -= step
                position += step
            else:
                kept = len(self._head)
                head = self._head + data[position : position + _MOST_HEAD - kept]
                size = _size_of_head(head)
                if len(head) < size:
                    self._head = head
                    return
                self._head = b""
                position += size - kept
                self._begin(head, size)
            if not self._missing_bytes and self._is_last:
                self._is_last = False
                self.messages += 1
                self._message_bytes = self.awaited_bytes = 0

    def _begin(self, head: bytes, size: int) -> None:
        first, length = head[0], head[1] & _LENGTH
        if length in _LENGTH_BYTES:
            length = int.from_bytes(head[2 : 2 + _LENGTH_BYTES[length]])
        self._missing_bytes = length
        if first & _CONTROL:
            # Control frames may come between the fragments of a message, and are not part of it.
            return
        self._message_bytes += length
        self._is_last = bool(first & _LAST)
        in_pieces = not self._is_last and self._message_bytes > SMALL_BYTES
        self.awaited_bytes = min(
            self._most_bytes if in_pieces else self._message_bytes, self._most_bytes
        )


def _size_of_head(head: bytes) -> int:
    """Return the length of a frame's head, as far as its first bytes determine it."""
    if len(head) < _LEAST_HEAD:
        return _LEAST_HEAD
    masked = _MASK_BYTES if head[1] & _MASKED else 0
    return _LEAST_HEAD + _LENGTH_BYTES.get(head[1] & _LENGTH, 0) + masked


class MeteredParser:
    """A WebSocket parser of aiohttp that also measures its input.

    ``on_data`` is called after each piece.
    """

    __slots__ = ("_meter", "_on_data", "_parser")

    def __init__(self, parser: Any, meter: MessageMeter, on_data: Callable[[], None]) -> None:
        self._parser = parser
        self._meter = meter
        self._on_data = on_data

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        """Parse bytes, and measure them unless the parser has refused them."""
        result: tuple[bool, bytes] = self._parser.feed_data(data)
        if result[0]:
            self._meter.awaited_bytes = 0
        else:
            self._meter.feed(data)
            self._on_data()
        return result

    def feed_eof(self) -> None:
        """Record the end of the stream."""
        self._parser.feed_eof()
