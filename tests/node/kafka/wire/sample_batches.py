"""Batches of records in each compression, and with any content."""

from __future__ import annotations

import gzip
import struct
from collections.abc import Callable

import cramjam
import google_crc32c
import zstandard

from crdtmem.node.kafka.wire.records import Record, RecordBatch, read_batches, write_batches

RECORDS: list[Record] = [
    (5, 1_700_000_000_000, None, b"v" * 1024, ()),
    (6, 1_700_000_002_000, b"", b"", (("é", b"x" * 200), ("é", None), ("", b""))),
    (90, 1_600_000_000_000, b"k" * 70, None, ()),
    (2**30, 1_700_000_001_000, b"k", b"v" * 9000, ()),
]
PLAIN = write_batches(RECORDS)
HEAD_BYTES = 61


def xerial(data: bytes, block_bytes: int = 4096) -> bytes:
    pieces = [data[at : at + block_bytes] for at in range(0, len(data), block_bytes)]
    blocks = [bytes(cramjam.snappy.compress_raw(piece)) for piece in pieces]
    return b"\x82SNAPPY\0\0\0\0\1\0\0\0\1" + b"".join(len(b).to_bytes(4) + b for b in blocks)


def zstd_stream(data: bytes, window_log: int = 21) -> bytes:
    """Compress without stating the size, as Java does."""
    parameters = zstandard.ZstdCompressionParameters(window_log=window_log)
    stream = zstandard.ZstdCompressor(compression_params=parameters).compressobj()
    return stream.compress(data) + stream.flush()


COMPRESSIONS: dict[str, tuple[int, Callable[[bytes], bytes]]] = {
    "none": (0, bytes),
    "gzip": (1, lambda data: gzip.compress(data, 1, mtime=0)),
    "snappy": (2, lambda data: bytes(cramjam.snappy.compress_raw(data))),
    "xerial": (2, xerial),
    "lz4": (3, lambda data: bytes(cramjam.lz4.compress(data))),
    "zstd": (4, zstandard.compress),
    "zstd stream": (4, zstd_stream),
}


def sealed(content: bytes, attributes: int = 0, count: int = len(RECORDS)) -> bytes:
    """Return a batch like ``PLAIN`` with any content, and the right length and checksum."""
    checked = attributes.to_bytes(2) + PLAIN[23:57] + count.to_bytes(4, signed=True) + content
    return struct.pack(">qiibI", 5, len(checked) + 9, -1, 2, google_crc32c.value(checked)) + checked


def read(data: bytes, most_bytes: int = 1 << 20, most_records: int = 1000) -> list[RecordBatch]:
    return read_batches(data, most_bytes=most_bytes, most_records=most_records)
