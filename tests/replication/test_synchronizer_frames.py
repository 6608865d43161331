"""Tests how one connection answers single frames: lanes, digests, refusals and duplicates."""

from __future__ import annotations

import pytest

from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.effects import Disconnect, FillHistory, ReadHistory, ReadLog, Send
from crdtmem.replication import messages as m
from crdtmem.replication.framing import encode_frame
from crdtmem.replication.handshake import DUPLICATE, EXCLUDED
from crdtmem.replication.receive import FORKED
from crdtmem.replication.replica_names import ReplicaNames
from tests.replication.sessions import SECOND, WINDOW, hello_of, kinds, sent, writer


def tell(host, *messages, peer="link", at_us=0):
    return sent(host.sync.receive(peer, b"".join(map(encode_frame, messages)), at_us))


def connected(**fields):
    host = writer(1, "a", "b")
    host.sync.connected("link", 0, initiator=False)
    host.greeting = tell(host, hello_of(2, **fields))
    return host, host.sync.sessions["link"]


@pytest.mark.parametrize(("requested", "firsts"), [({}, [1]), ({1: 1}, [2]), ({1: 9}, [])])
def test_peer_is_not_sent_what_it_fetches_elsewhere(requested, firsts):
    host, _ = connected(requested=VersionVector(requested))
    assert [one.first for one in host.greeting if type(one) is ReadLog] == firsts


@pytest.mark.parametrize(
    "wrong",
    [hello_of(2), m.Credit(1), m.Piece(0, 0, encode_frame(m.Ping(1))), m.Resume(bytes(8), 1)],
)
def test_wrong_frame_closes_the_connection_and_keeps_earlier_answers(wrong):
    host, _ = connected()
    pong, refusal, end = tell(host, m.Credit((1 << 40) - WINDOW), m.Ping(1), wrong, m.Ping(2))
    assert (pong, refusal) == (m.Pong(1, 0), m.Refuse("malformed_frame", str(end.error)))
    assert (end.peer, host.sync.info(), host.sync.by_replica) == ("link", [], {})


@pytest.mark.parametrize("code", [EXCLUDED, FORKED, DUPLICATE])
def test_refusal_is_reported_with_its_consequence(code):
    host, _ = connected()
    error = tell(host, m.Refuse(code, "why"))[0].error
    assert (error.details, "why" in error.message, code in error.hint) == ({"reason": code}, 1, 1)
    assert host.sync.is_excluded is (code == EXCLUDED)
    assert host.questioned == [(2, 2, "another history of our id")] * (code == FORKED)


@pytest.mark.parametrize(("initiator", "stays"), [(True, "link"), (False, "second")])
def test_one_of_two_connections_is_closed(initiator, stays):
    host, _ = connected()
    host.sync.connected("second", 0, initiator=initiator)
    assert tell(host, hello_of(2), peer="second")[0].code == DUPLICATE
    assert [*host.sync.sessions] == [host.sync.by_replica[2].peer] == [stays]


def test_comparison_on_request_sends_each_digest_once_and_other_tips_close():
    host, session = connected()
    vector, digest, tips = host.sync.fingerprint()
    assert sent(host.sync.compare_with([2, 3], 1)) == [m.Hurry(), m.Digest(vector, digest, tips)]
    assert (host.sync.compare_with([2], 2), session.expedited_until_us) == ([], 2 * SECOND + 2)
    assert tell(host, m.Digest(bytes(8), digest, bytes(8))) == []
    assert kinds(tell(host, m.Digest(vector, digest, bytes(8)))) == [m.Refuse, Disconnect]


def test_trickling_frame_extends_the_deadline_only_by_the_time_of_its_bytes():
    (host, session), frame = connected(), encode_frame(m.Ping(1))
    before = session.received_bytes
    host.sync.receive("link", frame[:1], 5)
    host.sync.receive("link", frame[1:3], SECOND, unopened=1)
    assert (session.backlog_us, session.unfinished_since_us) == (5 + 3 * 256, 5)
    host.sync.receive("link", frame[3:], SECOND)
    assert (session.received_us, session.unfinished_since_us) == (SECOND, None)
    assert session.received_bytes == before + len(frame)


@pytest.mark.parametrize("is_closed", [False, True])
def test_broken_frame_goes_on_over_the_next_connection(is_closed):
    (host, session), chunk = connected(), m.SnapshotChunk(9, True, bytes(50_000))
    frame = encode_frame(chunk)
    tell(host, m.Piece(3, 0, frame[:40_000]), at_us=10)
    assert (session.queued_since_us, session.backlog_us) == (7, 10)
    if is_closed:
        host.sync.disconnected("link", 10)
    (hello,) = sent(host.sync.connected("next", 10, initiator=False))
    _, far_end = connected(beginnings=hello.beginnings)
    assert [far_end.send(chunk) for _ in range(2)] == [
        Send("link", frame, True, size) for size in (40_000, 0)
    ]
    rest = m.Resume(frame[:8], 40_000), m.Piece(0, 0, frame[40_000:])
    assert tell(host, hello_of(2), *rest, peer="next")[-1] == m.Credit(50_000)
    assert host.sync.sessions["next"].queued_since_us is None
    host.sync.handle_timeout(600 * SECOND + 10)
    assert sent(host.sync.connected("last", 0, initiator=False))[0].beginnings == ()


def test_forwarded_acknowledgements_count_except_our_own():
    host, session = connected()
    forwarded = ReplicaNames().merge({1: {5: 1}, 3: {5: 2}})
    tell(host, m.Acknowledge(VersionVector({1: 1})), forwarded, m.Evicted(4))
    assert (host.known, session.own_sent, host.halts) == ({2: {1: 1}, 3: {5: 2}}, 1, [4])
    assert session.forwarded_vectors[3] == {5: 2}


def test_fork_of_an_accepted_peer_raises_its_alarm():
    host, _ = connected()
    host.tips[3] = 1, bytes(16)
    host.sync.connected("forked", 0, initiator=True)
    assert tell(host, hello_of(3, {3: 1}, hashes={3: b"x" * 16}), peer="forked")[0].name == "fork"


def test_history_is_passed_to_the_store_with_its_connection():
    request, part = m.HistoryRequest(1, *[VersionVector()] * 3, 0, b"", 9), m.HistoryPart(1, 0)
    assert tell(connected()[0], request, part) == [
        ReadHistory("link", request),
        FillHistory("link", part),
    ]
