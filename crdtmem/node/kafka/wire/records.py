"""Reads and writes batches of records in Kafka's message format 2.

What is read may be hostile: nothing is decompressed or built beyond the bounds that the caller
gives. A batch that was damaged on its way is ``CORRUPT_MESSAGE``, which clients send again. One
whose checksum is right and whose content is wrong is ``INVALID_RECORD``, which they do not.
"""

from __future__ import annotations

import mmap
import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

import cramjam
import google_crc32c
import zstandard

from crdtmem.crdt.codec import varint
from crdtmem.node.kafka.wire.codes import Code, Refusal

type Record = tuple[int, int, bytes | None, bytes | None, Sequence[tuple[str, bytes | None]]]
"""Offset, timestamp in milliseconds, key, value and headers."""

_FRONT: Final = struct.Struct(">qiibI")
"""Base offset, length of all that follows it, leader epoch, format, checksum of the rest."""

_HEAD: Final = struct.Struct(">hiqqqhii")
"""Attributes, last offset delta, base and highest timestamp, producer, epoch, sequence, count."""

_BEFORE_LENGTH_COUNTS: Final = 12
_COMPRESSION, _LOG_APPEND_TIME, _TRANSACTIONAL, _CONTROL = 0x07, 0x08, 0x10, 0x20
_MOST_I32: Final = 2**31 - 1
_LEAST_I64, _MOST_I64 = -(2**63), 2**63 - 1

_HEADERS_PER_RECORD: Final = 4
_MOST_HEADERS: Final = 1_000_000
_SPARE_HEADERS: Final = 1024
_MOST_COMPRESSED_BATCHES: Final = 64
"""Each costs the start of a decompressor. A producer sends one batch for a partition."""

_MOST_ZSTD_WINDOW: Final = 8 << 20
"""Enough for the levels up to 19."""

_XERIAL: Final = b"\x82SNAPPY\0"


@dataclass(slots=True)
class RecordBatch:
    """A decoded batch. ``size_bytes`` is its size without compression, its head included."""

    producer_id: int
    producer_epoch: int
    base_sequence: int
    is_transactional: bool
    is_control: bool
    size_bytes: int
    records: list[Record]


@dataclass(slots=True)
class _Room:
    """What the batches that are not read yet may still have."""

    size_bytes: int
    records: int
    headers: int
    compressed_batches: int


def read_batches(data: bytes, *, most_bytes: int, most_records: int) -> list[RecordBatch]:
    """Decode the batches in ``data``. Offsets may have gaps, and a batch may be empty.

    Args:
        data: Whole batches, one after the other.
        most_bytes: Bounds the sum of their ``size_bytes``.
        most_records: Bounds their records; an empty batch counts as one. All records together may
            have four times as many headers, and 1,024 more, up to a million.

    Raises:
        Refusal: The batches are broken, of another format, or exceed a bound.
    """
    most_headers = min(_HEADERS_PER_RECORD * most_records + _SPARE_HEADERS, _MOST_HEADERS)
    room = _Room(most_bytes, most_records, most_headers, _MOST_COMPRESSED_BATCHES)
    batches, at = [], 0
    while at < len(data):
        if len(data) - at < _FRONT.size:
            raise Refusal(Code.INVALID_RECORD, "a batch is cut off")
        base_offset, length, _, magic, checksum = _FRONT.unpack_from(data, at)
        if magic != 2:
            code = Code.UNSUPPORTED_FOR_MESSAGE_FORMAT if magic in (0, 1) else Code.CORRUPT_MESSAGE
            raise Refusal(code, f"a batch is in message format {magic}, and only 2 is read")
        start, at = at + _FRONT.size, at + _BEFORE_LENGTH_COUNTS + length
        if not start + _HEAD.size <= at <= len(data):
            code = Code.INVALID_RECORD if at > len(data) else Code.CORRUPT_MESSAGE
            raise Refusal(code, f"a batch does not have its length of {length}")
        checked = data[start:at]
        if google_crc32c.value(checked) != checksum:
            raise Refusal(Code.CORRUPT_MESSAGE, "the checksum of a batch is wrong")
        batches.append(_read_batch(checked, base_offset, room))
    return batches


def _read_batch(data: bytes, base_offset: int, room: _Room) -> RecordBatch:
    attributes, _, base_time, _, producer, epoch, sequence, count = _HEAD.unpack_from(data)
    if attributes & _LOG_APPEND_TIME:
        raise Refusal(Code.INVALID_TIMESTAMP, "a producer may not set the type LogAppendTime")
    if count < 0:
        raise Refusal(Code.INVALID_RECORD, f"a batch claims {count} records")
    if max(count, 1) > room.records:
        raise Refusal(Code.MESSAGE_TOO_LARGE, "there are too many records")
    room.records -= max(count, 1)
    before, at = room.size_bytes, _HEAD.size
    room.size_bytes -= _FRONT.size + _HEAD.size
    if attributes & _COMPRESSION and room.size_bytes >= 0:
        data, at = _decompress(attributes & _COMPRESSION, data[at:], room), 0
    room.size_bytes -= len(data) - at
    if room.size_bytes < 0:
        raise _too_large()
    try:
        records = _read_records(data, at, count, base_offset, base_time, room)
    except IndexError:
        raise Refusal(Code.INVALID_RECORD, "a record goes beyond the end of its batch") from None
    transactional, control = bool(attributes & _TRANSACTIONAL), bool(attributes & _CONTROL)
    size_bytes = before - room.size_bytes
    return RecordBatch(producer, epoch, sequence, transactional, control, size_bytes, records)


def _read_records(
    data: bytes, at: int, count: int, base_offset: int, base_time: int, room: _Room
) -> list[Record]:
    """Decode ``count`` records. Varints of one and two bytes are read in place, for speed.

    Numbers are in zigzag form: the lowest bit is the sign. A negative length means null.
    """
    records: list[Record] = []
    for _ in range(count):
        if (size := data[at]) < 0x80:
            at += 1
        elif (high := data[at + 1]) < 0x80:
            size, at = size - 0x80 + high * 0x80, at + 2
        else:
            size, at = _read_varint(data, at)
        end = -1 if size & 1 else at + (size >> 1)
        # The byte of attributes, which comes next, is not in use.
        if (time := data[at + 1]) < 0x80:
            at += 2
        elif (high := data[at + 2]) < 0x80:
            time, at = time - 0x80 + high * 0x80, at + 3
        else:
            time, at = _read_varint(data, at + 1, 10)
        time = base_time + (~(time >> 1) if time & 1 else time >> 1)
        if not _LEAST_I64 <= time <= _MOST_I64:
            time = (time - _LEAST_I64) % 2**64 + _LEAST_I64
        if (delta := data[at]) < 0x80:
            at += 1
        elif (high := data[at + 1]) < 0x80:
            delta, at = delta - 0x80 + high * 0x80, at + 2
        else:
            delta, at = _read_varint(data, at)
        if data[at] == 1:
            key, at = None, at + 1
        else:
            key, at = _read_bytes(data, at)
        if (size := data[at]) < 0x80:
            at += 1
        elif (high := data[at + 1]) < 0x80:
            size, at = size - 0x80 + high * 0x80, at + 2
        else:
            size, at = _read_varint(data, at)
        value = None if size & 1 else data[at : (at := at + (size >> 1))]
        if data[at]:
            headers, at = _read_headers(data, at, room)
        else:
            headers, at = (), at + 1
        if at != end:
            raise Refusal(Code.INVALID_RECORD, "a record does not have the length that it claims")
        if delta & 1:
            raise Refusal(Code.INVALID_RECORD, "a record has an offset before its batch")
        records.append((base_offset + (delta >> 1), time, key, value, headers))
    if at != len(data):
        raise Refusal(Code.INVALID_RECORD, f"a batch does not end after its {count} records")
    return records


def _read_varint(data: bytes, at: int, most_bytes: int = 5) -> tuple[int, int]:
    value = shift = 0
    while (byte := data[at]) > 0x7F:
        value |= (byte & 0x7F) << shift
        at, shift = at + 1, shift + 7
        if shift == 7 * most_bytes:
            raise Refusal(Code.INVALID_RECORD, f"a varint has more than {most_bytes} bytes")
    return value | byte << shift, at + 1


def _read_bytes(data: bytes, at: int) -> tuple[bytes | None, int]:
    size, at = (data[at], at + 1) if data[at] < 0x80 else _read_varint(data, at)
    if size & 1:
        return None, at
    end = at + (size >> 1)
    return data[at:end], end


def _read_headers(
    data: bytes, at: int, room: _Room
) -> tuple[Sequence[tuple[str, bytes | None]], int]:
    count, at = _read_varint(data, at)
    if count & 1:
        raise Refusal(Code.INVALID_RECORD, "a record has a negative number of headers")
    room.headers -= count >> 1
    if room.headers < 0:
        raise Refusal(Code.MESSAGE_TOO_LARGE, "there are too many headers")
    headers = []
    for _ in range(count >> 1):
        name, at = _read_bytes(data, at)
        value, at = _read_bytes(data, at)
        if name is None:
            raise Refusal(Code.INVALID_RECORD, "a header has no name")
        try:
            headers.append((name.decode(), value))
        except UnicodeDecodeError:
            raise Refusal(Code.INVALID_RECORD, "the name of a header is not UTF-8") from None
    return tuple(headers), at


# ------------------------------------------------------------------ compression


def _too_large() -> Refusal:
    return Refusal(Code.MESSAGE_TOO_LARGE, "the records have too many bytes without compression")


def _decompress(compression: int, data: bytes, room: _Room) -> bytes:
    """Return the records' bytes, or one more than there is room for."""
    if compression not in _DECOMPRESSORS:
        raise Refusal(Code.UNSUPPORTED_COMPRESSION_TYPE, f"compression {compression} is unknown")
    room.compressed_batches -= 1
    if room.compressed_batches < 0:
        raise Refusal(Code.INVALID_RECORD, "there are too many compressed batches")
    name, decompress = _DECOMPRESSORS[compression]
    try:
        return decompress(data, room.size_bytes + 1)
    except BaseException as error:
        # A panic in Rust is no ``Exception``, and its class cannot be imported.
        if isinstance(error, _BROKEN) or type(error).__name__ == "PanicException":
            raise Refusal(Code.INVALID_RECORD, f"{name} cannot be read: {error}") from None
        raise


def _gzip(data: bytes, most_bytes: int) -> bytes:
    stream = zlib.decompressobj(16 + zlib.MAX_WBITS)
    plain = stream.decompress(data, most_bytes)
    if len(plain) < most_bytes and not stream.eof:
        raise ValueError("it is cut off")
    return plain


def _snappy(data: bytes, most_bytes: int) -> bytes:
    """Decompress one raw block, or the blocks of the framing that Java's library adds."""
    if not data.startswith(_XERIAL):
        return _snappy_block(data, most_bytes)
    blocks: list[bytes] = []
    size, at = 0, len(_XERIAL) + 8  # two numbers of versions follow the mark
    while at < len(data):
        # Writers fill blocks of 1 KiB at least. Millions of tiny ones would take seconds.
        if len(blocks) > 16 + size // 512:
            raise ValueError("its blocks are too small")
        start, at = at + 4, at + 4 + int.from_bytes(data[at : at + 4])
        if at > len(data):
            raise ValueError("it is cut off")
        blocks.append(_snappy_block(data[start:at], most_bytes - size))
        size += len(blocks[-1])
    return b"".join(blocks)


def _snappy_block(data: bytes, most_bytes: int) -> bytes:
    if cramjam.snappy.decompress_raw_len(data) >= most_bytes:
        raise _too_large()
    return bytes(cramjam.snappy.decompress_raw(data))


def _lz4(data: bytes, most_bytes: int) -> bytes:
    # Only a buffer of fixed size stops the library. Pages that it does not reach cost nothing.
    # A byte of LZ4 stands for 255 at most.
    with mmap.mmap(-1, min(most_bytes, 255 * len(data) + 1), access=mmap.ACCESS_COPY) as buffer:
        try:
            return buffer[: cramjam.lz4.decompress_into(data, buffer)]
        except cramjam.DecompressionError as error:
            if "whole buffer" in str(error):
                raise _too_large() from None
            raise


def _zstd(data: bytes, most_bytes: int) -> bytes:
    decompressor = zstandard.ZstdDecompressor(max_window_size=_MOST_ZSTD_WINDOW)
    pieces = []
    with decompressor.stream_reader(data, read_across_frames=True) as stream:
        while most_bytes and (piece := stream.read(min(most_bytes, 1 << 20))):
            pieces.append(piece)
            most_bytes -= len(piece)
    return b"".join(pieces)


_BROKEN: Final = (ValueError, zlib.error, cramjam.DecompressionError, zstandard.ZstdError)
_DECOMPRESSORS: Final = {
    1: ("gzip", _gzip),
    2: ("snappy", _snappy),
    3: ("lz4", _lz4),
    4: ("zstd", _zstd),
}

# ------------------------------------------------------------------ writing


def write_batches(
    records: Sequence[Record],
    *,
    through: int | None = None,
    producer: tuple[int, int, int] = (-1, -1, -1),
) -> bytes:
    """Encode records whose offsets rise, without compression and with their own timestamps.

    Another batch begins where the distance from the first record does not fit its field.

    Args:
        records: Their offsets may have gaps.
        through: The last offset of the last batch, if that is beyond the last record. A client
            goes on after it, also when there are no records.
        producer: The producer's id, its epoch, and the first sequence number.
    """
    batches: list[bytes] = []
    parts: list[bytes] = []
    base = last = base_time = latest = count = 0
    for offset, time, key, value, headers in records:
        if not count or offset - base > _MOST_I32 or abs(time - base_time) > _MOST_I64:
            if count:
                batches += _batch(parts, count, base, last, base_time, latest, producer)
            parts, count, base, base_time, latest = [], 0, offset, time, time
        elif time > latest:
            latest = time
        front = b"".join(
            (
                b"\0",
                _varint(time - base_time),
                _varint(offset - base),
                b"\1" if key is None else _varint(len(key)) + key,
                b"\1" if value is None else _varint(len(value)),
            )
        )
        value = value or b""
        back = _headers(headers) if headers else b"\0"
        parts += (_varint(len(front) + len(value) + len(back)), front, value, back)
        count, last = count + 1, offset
    if count:
        if through is not None and last < through <= base + _MOST_I32:
            last = through
        batches += _batch(parts, count, base, last, base_time, latest, producer)
    if through is not None and (not count or through > last):
        batches += _batch([], 0, through, through, -1, -1, producer)
    return b"".join(batches)


def _batch(
    parts: list[bytes],
    count: int,
    base: int,
    last: int,
    base_time: int,
    latest: int,
    producer: tuple[int, int, int],
) -> tuple[bytes, bytes]:
    checked = b"".join([_HEAD.pack(0, last - base, base_time, latest, *producer, count), *parts])
    length = _FRONT.size - _BEFORE_LENGTH_COUNTS + len(checked)
    return _FRONT.pack(base, length, -1, 2, google_crc32c.value(checked)), checked


def _headers(headers: Sequence[tuple[str, bytes | None]]) -> bytes:
    parts = [_varint(len(headers))]
    for name, value in headers:
        encoded = name.encode(errors="replace")
        parts += (_varint(len(encoded)), encoded)
        parts += (b"\1",) if value is None else (_varint(len(value)), value)
    return b"".join(parts)


@lru_cache(maxsize=1 << 14)
def _varint(value: int) -> bytes:
    """Encode a signed number. Most recur, and to look one up is quicker than to encode it."""
    return varint(value << 1 ^ value >> 63)
