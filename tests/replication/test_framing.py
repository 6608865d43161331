"""Frames: encoding, reading in arbitrary pieces, and refusal of malformed input."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.crdt.codec import pack
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import CrdtmemError, FrameTooLarge, MalformedFrame, RemoteError
from crdtmem.replication.framing import (
    HEADER_BYTES,
    MESSAGES,
    FrameReader,
    decode_payload,
    encode_frame,
)
from crdtmem.replication.messages import OPTIONAL_FROM, Acknowledge, Batches, Ping
from tests.replication.fuzz_receive import attack, corpus, kinds
from tests.support.depth import deep

LIMIT = 1 << 20
SLOW = (pytest.mark.deep, pytest.mark.timeout(600))


def test_corpus_contains_every_message() -> None:
    assert kinds(corpus()) == set(MESSAGES)


@given(st.integers(0, 1 << 32))
def test_reader_gives_same_messages_for_any_split_of_stream(seed: int) -> None:
    draw = Random(seed)
    frames = draw.sample(corpus(), 5)
    stream = b"".join(frames)
    reader, found = FrameReader(LIMIT), []
    start = 0
    while start < len(stream):
        size = draw.choice((1, 3, 17, 1_000))
        found += list(reader.feed(stream[start : start + size]))
        start += size
    assert found == [decode_payload(frame[HEADER_BYTES:]) for frame in frames]
    assert len(reader) == 0


@pytest.mark.parametrize("code", sorted(MESSAGES))
def test_message_is_encoded_to_same_bytes_after_decoding(code: int) -> None:
    for frame in corpus():
        message = decode_payload(frame[HEADER_BYTES:])
        assert message is not None
        if code == message.CODE:
            assert encode_frame(message) == frame
            assert type(message) is MESSAGES[code]


@given(st.binary(max_size=200))
def test_reader_refuses_noise_or_waits_for_more(noise: bytes) -> None:
    reader = FrameReader(64)
    try:
        list(reader.feed(noise))
    except RemoteError:
        assert len(reader) == 0
    else:
        assert len(reader) <= 64 + HEADER_BYTES


def test_reader_refuses_length_over_limit_before_payload() -> None:
    reader = FrameReader(100)
    with pytest.raises(FrameTooLarge):
        list(reader.feed((101).to_bytes(4, "big") + bytes(4)))
    assert len(reader) == 0
    with pytest.raises(MalformedFrame):
        list(reader.feed(encode_frame(Ping(1))))


def test_reader_refuses_frame_with_any_flipped_bit() -> None:
    frame = encode_frame(Acknowledge(VersionVector({7: 9})))
    for bit in range(len(frame) * 8):
        flipped = bytearray(frame)
        flipped[bit // 8] ^= 1 << bit % 8
        reader = FrameReader(1 << 10)
        try:
            assert list(reader.feed(bytes(flipped))) == [], "a shorter length must not pass"
        except RemoteError:
            continue


def test_reader_yields_messages_before_malformed_frame() -> None:
    messages = FrameReader(LIMIT).feed(encode_frame(Ping(5)) + b"\0\0\0\1\0\0\0\0x")
    assert next(messages) == Ping(5)
    with pytest.raises(MalformedFrame):
        next(messages)


def test_unknown_optional_message_is_skipped() -> None:
    assert decode_payload(pack((OPTIONAL_FROM + 63, "news", [1]))) is None
    with pytest.raises(MalformedFrame, match="unknown type"):
        decode_payload(pack((OPTIONAL_FROM - 1, "news")))


@pytest.mark.parametrize(
    "body",
    [(), 5, ["x"], [3, 5], [3, [5]], [3, [b""], 1], [4, [1], []], [5, [[1, 0, 1]]],
     [5, [[1, 3, 2]]], [9, -1], [9, 1 << 63, 1], [8, b"short", bytes(16)], [9, True]],
)  # fmt: skip
def test_payload_with_wrong_shape_is_refused(body: object) -> None:
    with pytest.raises(MalformedFrame):
        decode_payload(pack(body))


def test_batches_arrive_byte_for_byte() -> None:
    (message,) = FrameReader(LIMIT).feed(encode_frame(Batches((b"a", b"", b"\xff" * 300))))
    assert message == Batches((b"a", b"", b"\xff" * 300))


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds",
    [range(150), pytest.param(range(150, deep(10_000, usually=2_500)), marks=SLOW)],
    ids=str,
)
def test_hostile_stream_changes_nothing(seeds: range) -> None:
    for seed in seeds:
        try:
            attack(seed)
        except CrdtmemError as error:
            raise AssertionError(f"seed {seed}") from error
