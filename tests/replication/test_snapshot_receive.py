"""Tests a transfer message by message: its check, its waits, and its resumption."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame
from crdtmem.replication import snapshot_receive
from crdtmem.replication.messages import (
    Credit,
    SnapshotBatches,
    SnapshotProgress,
    SnapshotRefuse,
    SnapshotRequest,
)
from crdtmem.replication.snapshot_send import TOO_FAST
from tests.replication.sessions import (
    SECOND,
    WINDOW,
    hello_of,
    kinds,
    sent,
    session_to,
    write,
    writer,
)


class Transfer:
    """A snapshot of two keys, which replica 1 has requested and was offered at the time 0."""

    def __init__(self, own=(), is_short=False, **state):
        self.host, self.session = writer(1, *own), session_to(2, **state)
        self.source, self.inbound = writer(2, "a", "b"), self.host.sync.inbound
        self.inbound.is_memory_short = is_short
        (request,) = sent(self.inbound.want(self.session, 0))
        answers = self.source.sync.outbound.request(session_to(1), request, 0)
        self.offer, self.chunk, self.end = sent(answers)
        self.inbound.offered(self.session, self.offer, 0)

    def finish(self):
        effects = sent(self.inbound.ended(self.session, self.end, 0))
        while self.inbound.next_us is not None and self.inbound.next_us < SECOND:
            effects += self.inbound.handle_timeout(self.inbound.next_us)
        return effects

    def waits_until(self, at_us):
        return [self.inbound.may_request(at_us - early) for early in (1, 0)] == [False, True]


def test_transfer_lasts_until_its_vector_is_published():
    one = Transfer()
    inbound, session, data = one.inbound, one.session, one.chunk.data
    inbound.chunk(session, replace(one.chunk, last=False, data=data[:5]), 0)
    inbound.chunk(session, replace(one.chunk, data=data[5:]), 0)
    assert (inbound.source, inbound.received_bytes, inbound.is_installing) == (2, len(data), False)
    assert (inbound.receives_from(session), inbound.receives_from(session_to(3))) == (True, False)
    assert one.finish()[0] == SnapshotProgress(1, 4, False)
    assert inbound.ended(session, one.end, 0) == inbound.abandon_for_memory(0) == []
    inbound.closed(session, 0, is_faulty=True)
    inbound.published({2: 1})
    assert (len(one.host.installed), inbound.is_installing) == (1, True)
    assert inbound.received_bytes == len(data)
    inbound.published({2: 2})
    assert (inbound.active, inbound.source, inbound.received_bytes) == (False, 0, 0)


def test_chunk_of_another_transfer_or_before_a_new_offer_is_dropped_and_credited():
    one = Transfer()
    one.inbound.chunk(one.session, one.chunk, 0)
    one.inbound.offered(one.session, one.offer, 0)
    one.inbound.chunk(one.session, replace(one.chunk, transfer=7), 0)
    one.inbound.chunk(session_to(3), one.chunk, 0)
    assert one.session.owed == WINDOW - one.session.credit_in == 2 * len(one.chunk.data)
    with pytest.raises(MalformedFrame, match="digest"):
        one.finish()
    assert one.waits_until(SECOND)


def test_wrong_digest_in_a_later_slice_raises_an_alarm(monkeypatch):
    monkeypatch.setattr(snapshot_receive, "SLICE_ENTRIES", 1)
    one = Transfer()
    one.inbound.chunk(one.session, one.chunk, 0)
    one.inbound.batches(one.session, SnapshotBatches(1, (write(one.source, "c"),)), 0)
    progress, alarm = one.finish()
    assert (progress.messages, alarm.name, alarm.details) == (4, "snapshot refused", {})
    assert (one.host.installed, one.session.failures) == ([], 1)


def test_snapshot_with_unknown_deltas_of_our_id_is_not_installed():
    one = Transfer()
    one.source.state.vector[1] = 1
    request = SnapshotRequest(1, 0, VersionVector())
    one.end = sent(one.source.sync.outbound.request(session_to(1), request, 0))[-1]
    one.finish()
    assert one.host.questioned == [(2, 1, "more of ours than we have")]
    assert one.waits_until(SECOND)


def test_rejected_installation_counts_against_its_sender():
    one = Transfer(failures=1)
    one.inbound.rejected(0)
    one.inbound.chunk(one.session, one.chunk, 0)
    one.finish()
    one.inbound.rejected(5)
    assert (one.session.failures, one.waits_until(SECOND + 5)) == (2, True)


def test_receiver_reports_progress_until_the_sender_is_silent_for_too_long():
    one = Transfer(owed=1, failures=1)
    inbound = one.inbound
    inbound.batches(one.session, SnapshotBatches(1, ()), SECOND)
    assert inbound.handle_timeout(10 * SECOND - 1) == []
    assert sent(inbound.handle_timeout(10 * SECOND)) == [SnapshotProgress(1, 1, False), Credit(1)]
    assert inbound.next_us == 20 * SECOND
    assert kinds(inbound.handle_timeout(31 * SECOND - 1)) == [SnapshotProgress]
    assert sent(inbound.handle_timeout(31 * SECOND)) == [SnapshotRefuse(1, "no progress")]
    assert (one.session.failures, one.waits_until(32 * SECOND)) == (2, True)


@pytest.mark.parametrize(("spent_s", "awaited_s"), [(5, 10), (70, 130)])
def test_broken_transfer_is_awaited_as_long_as_it_ran_and_kept_two_minutes(spent_s, awaited_s):
    one = Transfer(closed=True)
    inbound = one.inbound
    inbound.closed(one.session, spent_s * SECOND)
    assert (inbound.awaited(), inbound.is_arriving, inbound.may_request(0)) == (2, False, False)
    assert inbound.next_us == awaited_s * SECOND
    inbound.handle_timeout(inbound.next_us)
    assert (inbound.awaited(), inbound.active, inbound.may_request(0)) == (0, True, True)
    assert inbound.next_us == (spent_s + 120) * SECOND
    inbound.handle_timeout(inbound.next_us)
    assert not inbound.active


@pytest.mark.parametrize(
    ("boot", "accepted", "resumes"), [(1, True, 1), (2, True, 0), (1, False, 0)]
)
def test_broken_transfer_resumes_only_with_the_same_process(boot, accepted, resumes):
    one = Transfer(closed=True)
    one.inbound.closed(one.session, 1)
    assert one.inbound.greeted(session_to(3), 2, is_accepted=True) == []
    again = session_to(2, hello=hello_of(2, boot=boot))
    effects = one.inbound.greeted(again, 2, is_accepted=accepted)
    assert sent(effects) == [SnapshotProgress(1, 1, True)] * resumes
    assert (one.inbound.active, one.inbound.awaited()) == (resumes, 0)


def test_transfer_of_a_faulty_peer_ends_with_its_connection():
    one = Transfer(closed=True)
    one.inbound.closed(one.session, 0, is_faulty=True)
    assert one.waits_until(SECOND)


@pytest.mark.parametrize(
    ("reason", "is_short", "entries"),
    [("busy", False, 1), (TOO_FAST, False, 0), (TOO_FAST, True, 1)],
)
def test_outrun_receiver_asks_for_the_whole_state_if_it_has_memory(reason, is_short, entries):
    one = Transfer("x", is_short, failures=1)
    one.inbound.refused(one.session, SnapshotRefuse(1, reason), 0)
    assert sent(one.inbound.want(one.session, SECOND)) == [SnapshotRequest(2, entries, {1: 1})]
    assert one.session.failures == 2


@pytest.mark.parametrize(("own", "effects"), [("x", [SnapshotRefuse]), ("xy", [])])
def test_short_memory_takes_no_more_keys_than_it_holds(own, effects):
    one = Transfer(own, is_short=True)
    assert kinds(one.inbound.chunk(one.session, one.chunk, 0)) == effects
    one.inbound.memory_returned(1)
    assert one.waits_until(1) is bool(effects)


def test_wait_for_memory_doubles_up_to_five_minutes():
    one, now_us = Transfer(), 0
    for wait_s in 30, 60, 120, 240, 300, 300:
        assert kinds(one.inbound.abandon_for_memory(now_us)) == [SnapshotRefuse]
        one.inbound.abandon_for_memory(now_us + 1)
        one.inbound.memory_returned(now_us)
        now_us += wait_s * SECOND
        assert (one.waits_until(now_us), one.inbound.next_us) == (True, now_us)
        one.inbound.want(one.session, now_us)
    one.inbound.caught_up()
    assert not one.inbound.lacked_memory


def test_transfer_behind_a_backlog_is_awaited_while_bytes_arrive():
    inbound = Transfer(queued_since_us=0, backlog_us=5 * SECOND).inbound
    inbound.handle_timeout(30 * SECOND)
    assert (inbound.active, inbound.next_us) == (True, 35 * SECOND)
