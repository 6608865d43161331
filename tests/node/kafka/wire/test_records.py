"""Batches of records: against kio, with each compression, with gaps, broken and as bombs."""

from __future__ import annotations

import tracemalloc
from datetime import UTC, datetime
from io import BytesIO
from random import Random

import cramjam
import pytest
from kio.records import schema
from kio.records.readers import read_batch
from kio.records.writers import write_batch

from crdtmem.node.kafka.wire.codes import Code, Refusal
from crdtmem.node.kafka.wire.records import RecordBatch, write_batches
from tests.node.kafka.wire.sample_batches import (
    COMPRESSIONS,
    HEAD_BYTES,
    PLAIN,
    RECORDS,
    read,
    sealed,
    xerial,
    zstd_stream,
)

each_compression = pytest.mark.parametrize("compression", COMPRESSIONS)


def compressed(compression: str, content: bytes = PLAIN[HEAD_BYTES:]) -> bytes:
    attributes, compress = COMPRESSIONS[compression]
    return sealed(compress(content), attributes)


def refusal(data: bytes, **bounds: int) -> Refusal:
    with pytest.raises(Refusal) as caught:
        read(data, **bounds)
    return caught.value


def spans(data: bytes) -> list[tuple[int, int, int]]:
    """Return the first offset, the last offset and the count of each batch, as kio reads them."""
    found = []
    while data:
        batch, size = read_batch(data, 0)
        last = batch.base_offset + batch.last_offset_delta
        found.append((batch.base_offset, last, len(batch.records)))
        data = data[size:]
    return found


def test_batch_is_that_of_kio() -> None:
    records = tuple(
        schema.Record(
            attributes=0,
            timestamp=datetime.fromtimestamp(time // 1000, UTC),
            offset=offset,
            key=key,
            value=value,
            headers=tuple(schema.RecordHeader(key=k.encode(), value=v) for k, v in headers),
        )
        for offset, time, key, value, headers in RECORDS
    )
    producer = {"producer_id": 2**62, "producer_epoch": 3, "base_sequence": 4}
    buffer = BytesIO()
    write_batch(
        buffer,
        schema.NewRecordBatch(**producer, partition_leader_epoch=-1, records=records, attributes=0),
    )
    assert write_batches(RECORDS, producer=(2**62, 3, 4)) == buffer.getvalue()
    assert read(buffer.getvalue()) == [RecordBatch(2**62, 3, 4, False, False, len(PLAIN), RECORDS)]


def test_any_offsets_and_timestamps_are_read_as_written() -> None:
    chance = Random(1)
    for _ in range(200):
        records, offset = [], -1
        for _ in range(chance.randrange(12)):
            offset += chance.choice([1, 1, 63, 8191, 2**31 - 1, 2**31, 2**50])
            time = chance.choice([0, -1, 63, 64, -65, 8191, 8192, 2**41, 2**63 - 1, -(2**63)])
            key, value = (chance.choice([None, *map(bytes, (0, 63, 64, 8192))]) for _ in "kv")
            records.append((offset, time, key, value, chance.choice([(), (("h", key),)])))
        assert [r for batch in read(write_batches(records)) for r in batch.records] == records


@pytest.mark.parametrize(
    ("offsets", "through", "expected"),
    [
        ([], None, []),
        ([], 0, [(0, 0, 0)]),
        ([3, 5], 5, [(3, 5, 2)]),
        ([3, 5], 9, [(3, 9, 2)]),
        ([1, 2**31, 2**31 + 1], None, [(1, 2**31, 2), (2**31 + 1, 2**31 + 1, 1)]),
        ([1], 2**31, [(1, 2**31, 1)]),
        ([1], 2**31 + 1, [(1, 1, 1), (2**31 + 1, 2**31 + 1, 0)]),
    ],
)
def test_batches_span_gaps(offsets: list[int], through: int | None, expected: object) -> None:
    records = [(offset, 0, None, b"v", ()) for offset in offsets]
    assert spans(write_batches(records, through=through)) == expected


def test_timestamp_wraps_around_as_in_java() -> None:
    [batch] = read(sealed(b"\x1e\0\xfe" + b"\xff" * 8 + b"\1\0\1\1\0", count=1))
    assert batch.records[0][1] == RECORDS[0][1] - 1 - 2**63


def test_transactions_and_control_are_told() -> None:
    batches = read(sealed(PLAIN[HEAD_BYTES:], 0x10) + sealed(PLAIN[HEAD_BYTES:], 0x20))
    assert [(b.is_transactional, b.is_control) for b in batches] == [(True, False), (False, True)]


@each_compression
def test_batches_are_read_up_to_exactly_their_bounds(compression: str) -> None:
    data, size = compressed(compression) * 2, 2 * len(PLAIN)
    assert read(data, size, 8) == read(data, 2**60, 2**60) == read(PLAIN) * 2
    for most_bytes in (0, HEAD_BYTES, len(PLAIN), size - 2, size - 1):
        assert refusal(data, most_bytes=most_bytes).code == Code.MESSAGE_TOO_LARGE
    assert refusal(data, most_records=7).code == Code.MESSAGE_TOO_LARGE


@pytest.mark.sampled
@pytest.mark.parametrize("compression", list(COMPRESSIONS)[1:])
def test_bomb_is_not_unpacked(compression: str) -> None:
    bomb = compressed(compression, bytes(16 << 20))
    tracemalloc.start()
    try:
        assert refusal(bomb, most_bytes=100_000).code == Code.MESSAGE_TOO_LARGE
        assert tracemalloc.get_traced_memory()[1] < 2 * len(bomb) + 400_000
    finally:
        tracemalloc.stop()


@each_compression
def test_content_that_is_cut_off_or_is_noise_is_invalid(compression: str) -> None:
    attributes, compress = COMPRESSIONS[compression]
    content = compress(PLAIN[HEAD_BYTES:])
    for broken in (b"", content[:9], content[: len(content) // 2], b"\x10noise" * 9):
        assert refusal(sealed(broken, attributes)).code == Code.INVALID_RECORD


REFUSED = {
    "cut off": (PLAIN + PLAIN[:20], Code.INVALID_RECORD),
    "its length": (PLAIN[:-1], Code.INVALID_RECORD),
    "length of -12": (PLAIN[:8] + b"\xff\xff\xff\xf4" + PLAIN[12:], Code.CORRUPT_MESSAGE),
    "checksum": (PLAIN[:-2] + b"w\0", Code.CORRUPT_MESSAGE),
    "format 3": (PLAIN[:16] + b"\3" + PLAIN[17:], Code.CORRUPT_MESSAGE),
    "format 1": (PLAIN[:16] + b"\1" + PLAIN[17:], Code.UNSUPPORTED_FOR_MESSAGE_FORMAT),
    "compression 5": (sealed(b"", 5), Code.UNSUPPORTED_COMPRESSION_TYPE),
    "LogAppendTime": (sealed(b"", 8), Code.INVALID_TIMESTAMP),
    "-1 records": (sealed(b"", count=-1), Code.INVALID_RECORD),
    "after its 3 records": (sealed(PLAIN[HEAD_BYTES:], count=3), Code.INVALID_RECORD),
    "beyond the end": (sealed(PLAIN[HEAD_BYTES:], count=5), Code.INVALID_RECORD),
    "that it claims": (sealed(b"\x0e\0\0\0\1\1\0", count=1), Code.INVALID_RECORD),
    "before its batch": (sealed(b"\x0c\0\0\1\1\1\0", count=1), Code.INVALID_RECORD),
    "more than 5 bytes": (sealed(b"\x80" * 5 + bytes(9)), Code.INVALID_RECORD),
    "more than 10 bytes": (sealed(b"\2\0" + b"\x80" * 10 + bytes(9)), Code.INVALID_RECORD),
    "negative number": (sealed(b"\x0c\0\0\0\1\1\1", count=1), Code.INVALID_RECORD),
    "no name": (sealed(b"\x10\0\0\0\1\1\2\1\1", count=1), Code.INVALID_RECORD),
    "UTF-8": (sealed(b"\x12\0\0\0\1\1\2\2\xff\1", count=1), Code.INVALID_RECORD),
    "too much memory": (sealed(zstd_stream(bytes(99), 24), 4), Code.INVALID_RECORD),
    "too small": (sealed(xerial(bytes(99), 1), 2), Code.INVALID_RECORD),
    "compressed batches": (compressed("lz4") * 65, Code.INVALID_RECORD),
    "too many records": (write_batches([], through=0) * 1001, Code.MESSAGE_TOO_LARGE),
    "too many headers": (
        write_batches([(0, 0, None, None, [("", None)] * 3000)]) * 2,
        Code.MESSAGE_TOO_LARGE,
    ),
}


@pytest.mark.parametrize("cause", REFUSED)
def test_refusal_has_its_code_and_names_its_cause(cause: str) -> None:
    data, code = REFUSED[cause]
    refused = refusal(data)
    assert refused.code == code
    assert cause in refused.message


def test_panic_of_a_library_is_a_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    def panic(data: bytes) -> int:
        raise type("PanicException", (BaseException,), {})

    monkeypatch.setattr(cramjam.snappy, "decompress_raw_len", panic)
    assert refusal(compressed("snappy")).code == Code.INVALID_RECORD
