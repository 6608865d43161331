"""Encodes and decodes the frames between clients and nodes.

A frame is a big-endian u32 length and that many bytes of MessagePack. It holds an array of
messages, so that a pipelining client pays for framing and decoding once per turn of its event loop.
A message is ``[id, kind, body]``: for requests the kind is a verb (text), for answers one of
``RESULT``, ``ERROR`` and ``EVENT`` (a part; more follow). Dots are wider than MessagePack's
integers, so integers of more than 64 bits are sent as extension 1. A WebSocket's binary messages
are payloads without the length.

The first message of a connection is ``[id, "hello", [MAGIC, version]]``. Text of another protocol
is refused at its first four bytes, which read as a length of over a gigabyte.

Clients may be hostile: a length over the limit is refused before memory is reserved, the buffer
never exceeds one frame and one read, and decoding raises only ``MalformedFrame`` and
``FrameTooLarge``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from struct import Struct
from typing import Any, Final

import msgpack

from crdtmem.crdt.batch import array_header
from crdtmem.crdt.codec import UNDECODABLE, pack
from crdtmem.errors import FrameTooLarge, InvalidValue, MalformedFrame

MAGIC: Final = "crdtmem-control"
CONTROL_VERSION: Final = 1

RERANKED_TURNS: Final = 2
"""The value of ``turn`` in a greeting; without it, some clients carry out a step themselves."""

CLIENT_VERSION: Final = "client_version"
"""The message in which a client states its version, to a node whose greeting has ``version``."""

RESULT: Final = 0
ERROR: Final = 1
EVENT: Final = 2

MESSAGES_PER_FRAME: Final = 10_000
"""Limit of the messages in one frame."""

ONE_MESSAGE: Final = b"\x91"
"""How a payload with one message begins."""

ANSWER_BYTES: Final = 64 * 1024 * 1024
"""Largest frame that a client accepts from a node: one answer may hold a whole document."""

_LENGTH_BYTES: Final = 4
_ID_LIMIT: Final = 1 << 63
_length_at: Final = Struct(">I").unpack_from
_SLICE_BYTES: Final = 16 * 1024
_SLICED_DEPTH: Final = 6
"""Levels of nested arrays that are decoded in slices: messages, a body, its transaction, steps,
their arguments."""
_WIDE: Final = 1
_WIDE_BYTES: Final = 17
_WIDE_HEAD: Final = bytes((0xC7, _WIDE_BYTES, _WIDE))
_PLAIN_BITS: Final = 64
_INT_ONLY: Final = {int}
_TUPLE_ONLY: Final = {tuple}
_SEPARATOR_ITEM: Final = os.urandom(8)
_SEPARATOR: Final = pack(_SEPARATOR_ITEM)
"""Stands between payloads that are decoded together. No client can guess it, so no malformed
payload can reach into the next one."""


def wide(number: int) -> msgpack.ExtType:
    """Return an integer as extension 1, so that ``encode_body`` packs it at the first attempt."""
    # The class's own constructor checks its arguments, which takes four times as long.
    return tuple.__new__(msgpack.ExtType, (_WIDE, number.to_bytes(_WIDE_BYTES, "big", signed=True)))


def encode_wide(number: int) -> bytes:
    """Return the encoding of ``wide(number)``."""
    return _WIDE_HEAD + number.to_bytes(_WIDE_BYTES, "big", signed=True)


def _encode_other(value: object) -> msgpack.ExtType:
    """Encode integers of more than 64 bits, which MessagePack does not support."""
    if type(value) is int:
        return wide(value)
    raise TypeError(f"a {type(value).__name__} cannot cross the control socket")


def _decode_other(code: int, data: bytes) -> int:
    if code != _WIDE or len(data) != _WIDE_BYTES:
        raise ValueError(f"extension type {code} of {len(data)} bytes is not part of the protocol")
    return int.from_bytes(data, "big", signed=True)


def encode_body(body: object) -> bytes:
    """Encode one value. Raises ``InvalidValue`` for a type that cannot be sent."""
    try:
        return pack(body)
    except InvalidValue:
        return _encode_carefully(body)


def _encode_carefully(body: object) -> bytes:
    """Encode a value that ``pack`` refused: it may hold integers of more than 64 bits."""
    try:
        packed: bytes = msgpack.packb(body, default=_encode_other)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise InvalidValue(
            f"cannot send: {error}",
            hint="values are None, bool, int, float, valid text, bytes, lists and dicts",
        ) from error
    return packed


def decode_body(data: bytes | memoryview) -> Any:
    """Decode one received value, arrays as tuples. Raises ``MalformedFrame``."""
    try:
        # The library decodes timestamps itself; as datetimes they fail every later check.
        return msgpack.unpackb(data, use_list=False, ext_hook=_decode_other, timestamp=3)
    except UNDECODABLE as error:
        raise _undecodable(error) from error


def _undecodable(error: Exception) -> MalformedFrame:
    return MalformedFrame(
        f"bytes that do not decode: {str(error) or type(error).__name__}",
        hint="is this client of the same version as the node?",
    )


def decode_messages(payload: bytes) -> tuple[tuple[int, Any, Any], ...]:
    """Decode a frame's payload into its messages; raises ``MalformedFrame``."""
    return _checked_messages(decode_body(payload))


def messages_of_payloads(payloads: Sequence[bytes]) -> Sequence[tuple[int, Any, Any]]:
    """Decode several payloads into their messages.

    A malformed payload becomes ``(0, None, error)``, and ends the list: its error belongs behind
    the answers to the messages before it.
    """
    if len(payloads) > 1:
        # As one array they are decoded in half the time.
        with suppress(MalformedFrame):
            items = decode_body(encode_array(2 * len(payloads) - 1, (_SEPARATOR.join(payloads),)))
            batches, borders = items[::2], items[1::2]
            is_exact = borders.count(_SEPARATOR_ITEM) == len(borders)
            if is_exact and all(batches) and set(map(type, batches)) == _TUPLE_ONLY:
                return _checked_messages(tuple(chain.from_iterable(batches)))
    messages: list[tuple[int, Any, Any]] = []
    try:
        for payload in payloads:
            messages += decode_messages(payload)
    except MalformedFrame as error:
        messages.append((0, None, error))
    return messages


def decode_messages_in_slices(
    payload: bytes,
) -> Generator[None, None, tuple[tuple[int, Any, Any], ...]]:
    """Decode a long payload like ``decode_messages``, and yield after each slice of the work."""
    unpacker = msgpack.Unpacker(
        use_list=False, ext_hook=_decode_other, timestamp=3, max_buffer_size=len(payload)
    )
    unpacker.feed(payload)
    try:
        batch = yield from unpack_in_slices(unpacker, payload)
    except UNDECODABLE as error:
        raise _undecodable(error) from error
    if unpacker.tell() != len(payload):
        raise _undecodable(ValueError("more follows after the end"))
    return _checked_messages(batch)


def unpack_in_slices(unpacker: msgpack.Unpacker, payload: bytes) -> Generator[None, None, Any]:
    """Return the value in an unpacker, and yield after each slice. Raises the unpacker's errors."""
    return (yield from _unpack_in_slices(unpacker, payload, len(payload), _SLICED_DEPTH))


def _unpack_in_slices(
    unpacker: msgpack.Unpacker, payload: bytes, size_bytes: int, depth: int
) -> Generator[None, None, Any]:
    """Return the next value, of about ``size_bytes``. Only long arrays are decoded in slices."""
    start = unpacker.tell()
    if not depth or size_bytes <= _SLICE_BYTES or not _is_array(payload[start : start + 1]):
        return unpacker.unpack()
    count = unpacker.read_array_header()
    # Items that are short on average are decoded in one call each.
    each_bytes = size_bytes // max(1, count)
    items: list[Any] = []
    for _ in range(count):
        if each_bytes > _SLICE_BYTES:
            items.append((yield from _unpack_in_slices(unpacker, payload, each_bytes, depth - 1)))
        else:
            items.append(unpacker.unpack())
        if unpacker.tell() - start > _SLICE_BYTES:
            start = unpacker.tell()
            yield
    return tuple(items)


def _is_array(head: bytes) -> bool:
    return bool(head) and (head[0] & 0xF0 == 0x90 or head[0] in (0xDC, 0xDD))


def _checked_messages(batch: Any) -> tuple[tuple[int, Any, Any], ...]:
    """Return the decoded messages of a frame. Raises ``MalformedFrame`` for a wrong shape."""
    if type(batch) is not tuple or not 0 < len(batch) <= MESSAGES_PER_FRAME:
        raise MalformedFrame(
            f"a frame holds 1 to {MESSAGES_PER_FRAME} messages in an array",
            hint="is this a client of crdtmem?",
        )
    for message in batch:
        if type(message) is tuple and len(message) == 3:
            number = message[0]
            if type(number) is int and 0 <= number < _ID_LIMIT:
                continue
        raise MalformedFrame(
            "a message is an array of id, kind and body", hint="is this a client of crdtmem?"
        )
    messages: tuple[tuple[int, Any, Any], ...] = batch
    return messages


def frame(payload: bytes | bytearray) -> bytes:
    """Return a payload with its length in front."""
    return len(payload).to_bytes(_LENGTH_BYTES, "big") + payload


def frame_head(size_bytes: int) -> bytes:
    """Return the length field of a payload."""
    return size_bytes.to_bytes(_LENGTH_BYTES, "big")


def encode_array(count: int, encoded: Iterable[bytes | bytearray]) -> bytes:
    """Return the encoding of an array whose ``count`` items are already encoded."""
    return b"".join((array_header(count), *encoded))


class SelfEncoded:
    """A value that encodes itself, so that many connections can share one encoding.

    ``packed`` returns the value as ``encode_body`` would. The class is no ``ABC``: each answer is
    tested for it, and ABCs answer ``isinstance`` slowly.
    """

    __slots__ = ()
    packed: Callable[[], bytes]


class WideNumbers(SelfEncoded):
    """An array with many integers of more than 64 bits, such as dots."""

    __slots__ = ("_value",)

    def __init__(self, value: Sequence[Any]) -> None:
        """``value`` holds such integers, or arrays of them down to two levels."""
        self._value = value

    def packed(self) -> bytes:
        """Return the same as ``encode_body``, in a tenth of the time."""
        return _packed_array(self._value, 2)


def _packed_array(value: Sequence[Any], depth: int) -> bytes:
    """Encode an array, and quickly if it holds only integers of more than 64 bits."""
    if value and set(map(type, value)) == _INT_ONLY and min(value) >> _PLAIN_BITS > 0:
        return encode_array(len(value), map(encode_wide, value))
    if not depth:
        return encode_body(value)
    parts = [
        _packed_array(item, depth - 1) if type(item) in (list, tuple) else encode_body(item)
        for item in value
    ]
    return encode_array(len(value), parts)


def encode_event(number: int, event: object) -> bytes:
    """Return the message with one part of an answer. Raises ``InvalidValue``."""
    return encode_answer(number, EVENT, event)


def encode_answer(number: int, kind: int, body: object) -> bytes:
    """Return the message with an answer or one part of it. Raises ``InvalidValue``."""
    if isinstance(body, SelfEncoded):
        return encode_array(3, (encode_body(number), encode_body(kind), body.packed()))
    return encode_body((number, kind, body))


def payload_of_messages(messages: Sequence[bytes]) -> bytes:
    """Return the payload of one frame that holds several already encoded messages."""
    return encode_array(len(messages), messages)


class FrameDecoder:
    """Splits a stream of bytes into frames of at most ``limit_bytes``.

    A caller without room for more messages stops calling ``next_payload`` and ``feed``.
    """

    __slots__ = ("_buffer", "_limit_bytes", "_position")

    def __init__(self, limit_bytes: int) -> None:
        # The last read itself, without a copy, or a bytearray if a frame spans several reads.
        self._buffer: bytes | bytearray = b""
        self._position = 0
        self._limit_bytes = limit_bytes

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes that are not yet returned as frames."""
        return len(self._buffer) - self._position

    @property
    def awaited_bytes(self) -> int:
        """The length of the frame that has partly arrived, or 0."""
        start = self._position + _LENGTH_BYTES
        if len(self._buffer) < start:
            return 0
        (length,) = _length_at(self._buffer, self._position)
        return int(length) if len(self._buffer) < start + length else 0

    def feed(self, data: bytes) -> None:
        """Add received bytes."""
        if self._position == len(self._buffer):
            self._buffer = data
        else:
            if type(self._buffer) is bytearray:
                del self._buffer[: self._position]
            else:
                self._buffer = bytearray(memoryview(self._buffer)[self._position :])
            self._buffer += data
        self._position = 0

    def next_payloads(self, most_bytes: int) -> list[bytes]:
        """Return the payloads of as many complete frames as fit into ``most_bytes``.

        A first frame that is larger is returned alone. Raises ``FrameTooLarge``.
        """
        buffer, start = self._buffer, self._position
        most = min(len(buffer), start + min(most_bytes, self._limit_bytes))
        last = most - _LENGTH_BYTES
        payloads: list[Any] = []
        while start <= last:
            (length,) = _length_at(buffer, start)
            end = start + _LENGTH_BYTES + length
            if end > most:
                break
            payloads.append(buffer[start + _LENGTH_BYTES : end])
            start = end
        if not payloads:
            payload = self.next_payload()
            return [] if payload is None else [payload]
        self._position = start
        return payloads if type(buffer) is bytes else list(map(bytes, payloads))

    def next_payload(self) -> bytes | None:
        """Return the payload of the next complete frame, or ``None``. Raises ``FrameTooLarge``."""
        buffer, start = self._buffer, self._position + _LENGTH_BYTES
        size = len(buffer)
        if size < start:
            return None
        (length,) = _length_at(buffer, start - _LENGTH_BYTES)
        if length > self._limit_bytes:
            raise FrameTooLarge(
                f"a frame of {length} bytes, the limit is {self._limit_bytes}",
                hint="split the transaction; or this is not the control protocol",
            )
        end = start + length
        if size < end:
            return None
        self._position = end
        # A slice of a bytearray would be one more copy.
        return buffer[start:end] if type(buffer) is bytes else bytes(memoryview(buffer)[start:end])
