"""Tests a sender message by message: credit, restarts, resumption and limits."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame
from crdtmem.replication.messages import (
    ReconcileExpand,
    ReconcileFetch,
    ReconcileOffer,
    ReconcileRanges,
    SnapshotBatches,
    SnapshotChunk,
    SnapshotEnd,
    SnapshotOffer,
    SnapshotProgress,
    SnapshotRefuse,
    SnapshotRequest,
)
from crdtmem.replication.snapshot_send import TOO_FAST, SnapshotSender
from tests.replication.host import CONFIG
from tests.replication.sessions import SECOND, hello_of, kinds, sent, session_to, write, writer

REQUEST = SnapshotRequest(7, 2, VersionVector())


def sending(session, **config):
    host = writer(1, "a", "b")
    sender = SnapshotSender(host, replace(CONFIG, **config))
    return host, sender, sent(sender.request(session, REQUEST, 0))


def test_chunks_and_new_batches_wait_for_exactly_their_credit():
    chunk = sending(session_to(2))[2][1]
    host, sender, first = sending(session := session_to(2, credit_out=0, serving={3: (1, 2)}))
    data = write(host, "a")
    assert (first, sender.published([host.decode(data)], 0)) == ([SnapshotOffer(7, 2)], [])
    for size, message in (len(chunk.data), chunk), (len(data), SnapshotBatches(7, (data,))):
        session.credit_out += size - 1
        assert sender.pump(session, 0) == []
        session.credit_out += 1
        assert sent(sender.pump(session, 0))[0] == message
    assert (session.own_sent, session.serving, session.is_sent_state) == (3, {}, False)
    assert (session.credit_out, len(sender)) == (0, 0)


def test_transfer_yields_to_other_work_after_a_turn():
    _, sender, first = sending(session_to(2), turn_bytes=1)
    assert (kinds(first), sender.handle_timeout(0)) == ([SnapshotOffer, SnapshotChunk], [])
    assert kinds(sender.handle_timeout(1)) == [SnapshotEnd]


@pytest.mark.parametrize("is_installed", [False, True])
def test_overtaken_transfer_restarts_three_times(is_installed):
    host, sender, _ = sending(session := session_to(2, credit_out=0), capture_bytes=1)
    for expected in [SnapshotOffer(7, 2)] * 3 + [SnapshotRefuse(7, TOO_FAST)]:
        written = host.decode(write(host, "a"))
        assert sent(sender.published([] if is_installed else [written], 0)) == [expected]
        assert sender.published([], 0) == []
    assert not session.is_sent_state


def test_place_of_a_transfer_is_free_once_its_receiver_refuses_it():
    _, sender, _ = sending(session := session_to(2, credit_out=0), transfers=1)
    assert kinds(sender.request(session, REQUEST, 0)) == [SnapshotOffer]
    for transfer, answer in (8, SnapshotRefuse), (7, SnapshotOffer):
        sender.refused(session, transfer)
        assert kinds(sender.request(session_to(3), REQUEST, 0))[0] is answer


@pytest.mark.parametrize(
    ("peer", "boot", "transfer", "arrived", "resumes"),
    [(2, 1, 7, 1, True), (2, 1, 7, 2, True), (2, 1, 7, 0, False), (2, 1, 7, 4, False),
     (2, 1, 8, 1, False), (2, 2, 7, 1, False), (3, 1, 7, 1, False)],
)  # fmt: skip
def test_broken_transfer_repeats_the_unconfirmed_messages(peer, boot, transfer, arrived, resumes):
    _, sender, messages = sending(session := session_to(2))
    assert sender.progress(session, SnapshotProgress(7, 1, False), 0) == []
    assert sender.progress(session, SnapshotProgress(8, 2, False), 0) == []
    session.closed = True
    sender.closed(session, SECOND)
    assert sender.handle_timeout(120 * SECOND) == []
    again = session_to(peer, hello=hello_of(peer, boot=boot), credit_out=len(messages[1].data))
    found = sent(sender.progress(again, SnapshotProgress(transfer, arrived, True), 0))
    refusal = SnapshotRefuse(transfer, "no such transfer")
    assert found == (messages[arrived:] if resumes else [refusal])


def test_confirmed_transfer_leaves_no_timer():
    _, sender, _ = sending(session := session_to(2))
    sender.progress(session, SnapshotProgress(7, 3, False), 0)
    assert (sender.handle_timeout(30 * SECOND), sender.next_us) == ([], None)


def test_transfer_without_progress_is_given_up():
    (_, sender, _), limit_s = sending(session_to(2, credit_out=0)), 30
    while (now_us := sender.next_us) < limit_s * SECOND:
        assert sender.handle_timeout(now_us) == []
    assert now_us == limit_s * SECOND
    assert sent(sender.handle_timeout(now_us)) == [SnapshotRefuse(7, "no progress")]


def test_comparison_is_served_only_between_its_offer_and_its_fetch():
    _, sender, first = sending(session := session_to(2), reconcile_from=2)

    def is_refused(transfer):
        answers = sender.expand(session, ReconcileExpand(transfer, ()), 0)
        answers += sender.fetch(session, ReconcileFetch(transfer), 0)
        return sent(answers) == [SnapshotRefuse(transfer, "no such comparison")] * 2

    assert (first, sender.next_us, is_refused(7)) == ([], 1, True)
    assert sent(sender.handle_timeout(10 * SECOND)) == [SnapshotBatches(7, ())]
    assert sent(sender.handle_timeout(10 * SECOND + 1)) == [ReconcileOffer(7, {1: 2}, {})]
    assert is_refused(8)
    assert kinds(sender.expand(session, ReconcileExpand(7, ((5, 1, 1),) * 512), 0)) == [
        ReconcileRanges
    ]
    with pytest.raises(MalformedFrame):
        sender.expand(session, ReconcileExpand(7, ((5, 1, 1),) * 513), 0)
    assert kinds(sender.fetch(session, ReconcileFetch(7), 0)) == [SnapshotChunk, SnapshotEnd]
    assert is_refused(7)


def test_published_batch_goes_to_every_transfer():
    host, sender, _ = sending(session_to(2), turn_bytes=1)
    sender.request(session_to(3), REQUEST, 0)
    assert [one.peer for one in sender.published([host.decode(write(host, "a"))], 0)] == [2, 3]


def test_first_write_after_a_snapshot_without_own_writes_is_still_due():
    sender, session = SnapshotSender(writer(1), CONFIG), session_to(2)
    assert (kinds(sender.request(session, REQUEST, 0))[-1], session.own_sent) == (SnapshotEnd, 0)
