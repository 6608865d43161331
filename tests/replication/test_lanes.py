"""The two lanes of a connection: order, overtaking, compression, and frames that break off."""

from __future__ import annotations

from random import Random

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.errors import MalformedFrame
from crdtmem.node.peers.sealed_connection import RECORD_BYTES, SealedConnection
from crdtmem.replica.effects import Send
from crdtmem.replication.framing import FrameReader, encode_frame
from crdtmem.replication.lanes import PIECE_BYTES, BrokenFrames, BulkLane, bytes_of, held_bytes
from crdtmem.replication.messages import MOST_BEGINNINGS, Batches, Piece, Ping, Resume
from gossip.wire.keyring import Keyring
from gossip.wire.sealed_streams import EMBEDDER, SALT_BYTES, StreamSeal

SECOND = 1_000_000
LIMIT = 1 << 23


def frame_of(seed, size, *, is_text=False):
    data = (b"the same words " * size)[:size] if is_text else Random(seed).randbytes(size)
    return encode_frame(Batches((seed.to_bytes(4, "big") + data,)))


def carried(lane, broken, *, compress=False, pieces=1 << 30):
    """Return the bytes that a receiver has after so many pieces, and their size on the wire."""
    whole, wire, reader = b"", 0, FrameReader(LIMIT)
    while lane.size and pieces:
        sent, pieces = lane.take(0, compress=compress), pieces - 1
        (message,) = reader.feed(sent)
        whole += broken.resumed(message) if isinstance(message, Resume) else bytes_of(message)
        wire += len(sent)
    return whole, wire


@given(
    st.lists(st.tuples(st.integers(0, 150_000), st.booleans(), st.floats(0, 1)), max_size=4),
    st.booleans(),
)
def test_lane_delivers_frames_in_order_and_leaves_out_held_beginnings(drawn, compress):
    frames = [frame_of(n, size, is_text=is_text) for n, (size, is_text, _) in enumerate(drawn)]
    broken, lane = BrokenFrames(), BulkLane()
    broken.keep([one[: int((len(one) - 1) * drawn[n][2])] for n, one in enumerate(frames)], 0)
    named = [*broken.named()]
    lacking = sum(map(len, frames)) - sum(one.size for one in named)
    for frame in frames:
        lane.add(frame, held_bytes(frame, named), 0)
    assert (named, lane.size) == ([], lacking)
    whole, wire = carried(lane, broken, compress=compress)
    assert whole == b"".join(frames)
    assert wire <= lacking * 1.01 + 200


def test_frame_that_breaks_off_repeatedly_crosses_once():
    frame, broken, whole, total = frame_of(1, 1_000_000), BrokenFrames(), b"", 0
    while whole != frame:
        broken.keep([whole], 0)
        lane = BulkLane()
        lane.add(frame, held_bytes(frame, [*broken.named()]), 0)
        whole, wire = carried(lane, broken, pieces=5)
        total += wire
        assert total < 1.01 * len(frame)


def test_frame_with_the_same_header_and_other_bytes_is_sent_whole():
    frame, broken = frame_of(1, 100_000), BrokenFrames()
    broken.keep([frame[:50_000] + b"other"], 0)
    assert held_bytes(frame, [*broken.named()]) == 0


def test_beginnings_are_limited_in_number_and_age():
    broken, frames = BrokenFrames(), [frame_of(n, 100_000) for n in range(10)]
    broken.keep([frame[:50_000] for frame in frames], 0)
    assert [one.header for one in broken.named()] == [one[:8] for one in frames[-MOST_BEGINNINGS:]]
    broken.handle_timeout(broken.next_us)
    assert (broken.named(), broken.next_us) == ((), None)
    with pytest.raises(MalformedFrame, match="no longer kept"):
        broken.resumed(Resume(frames[-1][:8], 50_000))


@pytest.mark.parametrize(
    "piece",
    [
        Piece(0, 10, b"not compressed"),
        Piece(0, 10, zstandard.compress(bytes(1 << 24))),
        Piece(0, 1 << 24, zstandard.compress(bytes(1 << 24))),
        Piece(0, 1_000, zstandard.compress(Random(1).randbytes(1_000))[:-5]),
    ],
    ids=["other bytes", "larger than stated", "too large", "cut"],
)
def test_wrongly_compressed_piece_is_malformed(piece):
    with pytest.raises(MalformedFrame):
        bytes_of(piece)


def test_piece_says_how_long_the_next_bytes_have_waited():
    lane = BulkLane()
    lane.add(bytes(PIECE_BYTES), 0, 1 * SECOND)
    lane.add(bytes(PIECE_BYTES), 0, 3 * SECOND)
    sent = b"".join(lane.take(10 * SECOND, compress=False) for _ in range(2))
    assert [piece.waited_us for piece in FrameReader(LIMIT).feed(sent)] == [7 * SECOND, 0]


def connected(**options):
    ring = Keyring([b"a" * 32])
    seals = [
        StreamSeal("here", ring, bytes([n]) * SALT_BYTES, initiator=not n, purpose=EMBEDDER)
        for n in range(2)
    ]
    here, there = (SealedConnection(seal, **options) for seal in seals)
    hellos = [seal.hello() for seal in seals]
    here.receive(hellos[1])
    there.receive(hellos[0])
    here.receive(there.seal.prove())
    there.receive(here.seal.prove())
    return here, there


def test_urgent_frame_overtakes_queued_bulk_frames():
    (here, there), reader = connected(), FrameReader(LIMIT)
    assert here.send(Send(1, frame_of(1, 1_000_000), True), 0) == b""
    assert here.send(Send(1, frame_of(2, 10), True), 0) == b"", "bulk frames keep their order"
    wire = here.take(0) + here.send(Send(1, encode_frame(Ping(7))), 0)
    assert [type(one) for one in reader.feed(there.receive(wire)[0])] == [Piece, Ping]
    assert len(wire) < 2 * PIECE_BYTES


def test_small_bulk_frame_on_an_idle_connection_is_written_as_it_is():
    (here, there), frame = connected(), frame_of(1, 100)
    assert there.receive(here.send(Send(1, frame, True), 0)) == (frame, 0)


def test_every_received_byte_is_reported_before_its_frame_is_whole():
    """A peer without lanes gets the frame as it is, and opens it record by record."""
    (here, there), frame = connected(), frame_of(1, 200_000)
    wire, whole = here.send(Send(1, frame), 0), b""
    for at in range(0, len(wire), 1_000):
        plain, unopened = there.receive(wire[at : at + 1_000])
        whole += plain
        assert plain or unopened
        assert len(whole) > 0.99 * at - RECORD_BYTES
    assert whole == frame


@pytest.mark.parametrize(
    ("drain_us", "compresses", "is_compressed"),
    [(300_000, True, True), (300_000, False, False), (1_000, True, False)],
    ids=["slow link", "turned off", "fast link"],
)
def test_only_a_link_that_drains_slowly_is_compressed(drain_us, compresses, is_compressed):
    (here, _), now_us = connected(compresses=compresses), 0
    here.send(Send(1, frame_of(1, 1_000_000, is_text=True), True), now_us)
    for _ in range(10):
        here.filled(now_us)
        here.drained(now_us := now_us + drain_us)
    assert (len(here.take(now_us)) < PIECE_BYTES // 2) == is_compressed
