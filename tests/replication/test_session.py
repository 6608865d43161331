"""Tests the accounts of a session: credit, queued batches, deadlines and clock offsets."""

from __future__ import annotations

from dataclasses import astuple

import pytest

from crdtmem.errors import MalformedFrame
from crdtmem.replication.messages import Batches, Credit
from crdtmem.replication.session import SyncConfig, certain_offset_us, clock_offsets_us
from tests.replication.sessions import WINDOW, sent, session_to


def test_credit_is_taken_to_the_byte_and_granted_by_eighths():
    session = session_to(2)
    session.take_credit(WINDOW)
    with pytest.raises(MalformedFrame):
        session.take_credit(1)
    session.return_credit(999)
    assert session.granted() == []
    session.return_credit(1)
    assert sent(session.granted()) == [Credit(1_000)]
    session.return_credit(1)
    assert sent(session.granted(at_once=True)) == [Credit(1)]
    assert session.credit_in == 1_001
    assert session_to(2, closed=True, owed=WINDOW).granted() == []


@pytest.mark.parametrize(
    ("asked", "served"), [((1, 3), (1, 3)), ((1, 4), (1, 7)), ((8, 9), (5, 9)), ((9, 9), (9, 9))]
)
def test_requested_range_is_merged_only_with_one_that_it_touches(asked, served):
    session = session_to(2, serving={1: (5, 7)})
    session.serve(1, *asked)
    assert session.serving == {1: served}


def test_flush_sends_within_credit_and_only_own_batches_acknowledge_themselves():
    session = session_to(2, credit_out=5)
    for queued in (1, 4, b"aa"), (3, 7, b"bbb"), (1, 5, b"c"):
        session.queue(1, *queued)
    assert sent(session.flush()) == [Batches((b"aa", b"bbb"))]
    assert (session.credit_out, session.outbox_bytes, session.own_sent) == (0, 1, 5)
    assert (session.flushed, session.forwarded) == ({1: 4, 3: 7}, {3: 7})
    assert (session.acknowledged, session.owes_own) == ({1: 4}, True)


def test_frame_exceeds_256_kib_only_for_a_single_batch():
    session = session_to(2, credit_out=1 << 20)
    for size in 1 << 17, 1 << 17, 1, 1 << 19:
        session.queue(1, 1, 1, bytes(size))
    assert [len(frame.batches) for frame in sent(session.flush())] == [2, 1, 1]


@pytest.mark.parametrize("since", ["queued_since_us", "unfinished_since_us"])
def test_deadline_is_extended_only_by_bytes_queued_before_it(since):
    session = session_to(2, backlog_us=20, **{since: 10})
    assert [session.patient(deadline, 5) for deadline in (10, 11, 30)] == [10, 25, 30]


def test_round_trip_is_smoothed_and_offset_comes_from_the_last_probe():
    session = session_to(2, {2: 3}, received_bytes=6, backlog_us=7, peer_connections={8})
    session.measured(100, 0, 180)
    session.measured(200, 1_000, 361)
    assert clock_offsets_us([session, session_to(3)]) == {2: 720}
    assert astuple(session.info()) == (
        2, True, 2, "node-2", "eu", "", 90, 720, WINDOW, 0, {2: 3}, 6, 7, {8},
    )  # fmt: skip


@pytest.mark.parametrize("sign", [1, -1])
def test_slow_probe_shrinks_an_offset_towards_zero(sign):
    trips = 0, 400_000, 400_021, 900_000
    assert [sign * certain_offset_us(sign * 50, trip) for trip in trips] == [50, 50, 40, 0]


def test_transfer_is_kept_alive_three_times_within_its_limit():
    config = SyncConfig(transfer_us=31)
    assert (config.keep_alive_us, config.resume_us) == (10, 124)
