"""Tests each rule by which an introduction is judged."""

from __future__ import annotations

import pytest

from crdtmem.errors import ForkDetected, ProtocolMismatch, WrongCluster
from crdtmem.replication.handshake import (
    DUPLICATE,
    EXCLUDED,
    ClusterCheck,
    StateSource,
    check_hello,
    duplicate_connection,
    eviction_notice,
    keeps_older,
)
from crdtmem.replication.messages import Evicted
from tests.replication.sessions import hello_of, host_at, sent, session_to


def judged(host, hello):
    return check_hello(host, hello, host.hello(0))


@pytest.mark.parametrize(
    ("fields", "kind", "words"),
    [
        ({"cluster": "other"}, WrongCluster, "'other', this node to 'cluster'"),
        ({"versions": (2, 3)}, ProtocolMismatch, "2 to 3"),
        ({"cluster_id": 8}, WrongCluster, f"{8:016x}, this node to one founded by {7:016x}"),
        ({"region": "us"}, WrongCluster, "other shard"),
        ({"identity": "stolen"}, WrongCluster, "excluded"),
    ],
)
def test_refusal_names_its_cause_and_a_way_out(fields, kind, words):
    host = host_at()
    host.founded, host.excludes = 7, lambda hello: bool(hello.identity)
    host.misplacement = lambda hello: "other shard" * (hello.region == "us")
    assert judged(host, hello_of(2, versions=(1, 3))) == (None, [])
    error, _ = judged(host, hello_of(2, **fields))
    assert (type(error), words in error.message) == (kind, True)
    assert error.hint != kind("").hint


@pytest.mark.parametrize(
    ("is_new", "ours", "theirs", "predecessor", "is_accepted"),
    [
        (True, {}, {}, 0, False),
        (True, {8: 1}, {}, 0, True),
        (True, {}, {7: 1}, 0, True),
        (False, {8: 1}, {}, 5, True),
        (False, {8: 1}, {}, 0, False),
        (False, {8: 1}, {2: 1}, 5, False),
        (False, {}, {}, 5, False),
    ],
)
def test_other_founder_is_accepted_only_after_a_restore(
    is_new, ours, theirs, predecessor, is_accepted
):
    host, hello = host_at(ours), hello_of(2, theirs, cluster_id=8, predecessor=predecessor)
    host.founded, host.waits = 7, is_new
    assert (judged(host, hello)[0] is None) is is_accepted
    check, sessions = ClusterCheck(host), {2: session_to(2, hello=hello)}
    assert [len(check.foreign_sessions(sessions)) for _ in range(2)] == [not is_accepted, 0]


def test_open_session_of_an_excluded_member_is_closed():
    host, sessions = host_at(), {2: session_to(2), 3: session_to(3), 4: session_to(4, hello=None)}
    host.excludes = lambda hello: hello.replica == 3
    ((session, error),) = ClusterCheck(host).foreign_sessions(sessions)
    assert (session.replica, error.details) == (3, {"reason": EXCLUDED})


@pytest.mark.parametrize(("held", "node", "yields"), [(3, "a", 1), (1, "z", 0), (3, "node-1", 0)])
def test_clone_with_fewer_deltas_takes_a_new_id(held, node, yields):
    host = host_at({1: 4, 5: 2})
    host.tips[1] = 4, b"h"
    error, (alarm, *rest) = judged(host, hello_of(1, {1: 4, 5: held}, node=node))
    assert (type(error), len(rest)) == (ForkDetected, yields)
    assert (alarm.name, alarm.details) == ("clone", {"replica": 1, "address": ""})
    assert [one[:2] for one in host.questioned] == [(1, 4)] * yields


@pytest.mark.parametrize(
    ("last", "tip", "words"),
    [(3, b"x", ""), (4, b"h", ""), (4, b"x", "another"), (5, b"h", "more")],
)
def test_store_is_an_old_copy_if_a_peer_holds_other_deltas_of_its_id(last, tip, words):
    host = host_at({1: 4})
    host.tips[1] = 4, b"h"
    error, _ = judged(host, hello_of(2, {1: last}, hashes={1: tip}))
    found = [(peer, at, reason.split()[0]) for peer, at, reason in host.questioned]
    assert (error is None, found) == (not words, [(2, last, words)] if words else [])


@pytest.mark.parametrize(
    ("peer", "tip", "lost"), [(2, b"a", [(5, 2)]), (2, b"z", []), (5, b"a", [])]
)
def test_fork_of_equal_length_is_lost_by_the_higher_hash(peer, tip, lost):
    host = host_at({5: 4})
    host.tips[5] = 4, b"h"
    error, (alarm,) = judged(host, hello_of(peer, {5: 4}, hashes={5: tip}))
    assert (alarm.name, alarm.details) == ("fork", {"replica": 5, "sequence": 4, "peer": peer})
    assert (host.lost_forks, f"{5:016x}" in str(error)) == (lost, bool(lost))


@pytest.mark.parametrize(("peer", "last", "lost"), [(2, 5, [(5, 2)]), (2, 4, []), (5, 5, [])])
def test_fenced_history_is_given_up_for_a_longer_one(peer, last, lost):
    host = host_at({5: 4})
    host.tips[5], host.fenced[5] = (4, b"h"), "forked"
    judged(host, hello_of(peer, {5: last}))
    assert host.lost_forks == lost


def test_older_connection_stays_only_if_it_crossed_and_the_higher_id_opened_it():
    ours, theirs, hello = session_to(2), session_to(2, initiator=False), hello_of(2)
    assert [keeps_older(ours, theirs, hello, own) for own in (1, 3)] == [False, True]
    assert [keeps_older(theirs, ours, hello, own) for own in (1, 3)] == [True, False]
    assert not keeps_older(ours, ours, hello, 3)
    assert not keeps_older(ours, theirs, hello_of(2, boot=2), 3)
    assert duplicate_connection(2).details == {"reason": DUPLICATE, "replica": 2}


def test_newcomer_takes_state_from_one_member_at_a_time():
    host = host_at({2: 1})
    host.waits, source = True, StateSource(host)
    _, first, second = sessions = session_to(4), session_to(2, {2: 1}), session_to(3, {3: 1})
    assert not source.holds_all
    assert (source.request_targets(sessions), source.holds_all) == ([first], True)
    source.change_peer()
    assert (source.request_targets(sessions), source.holds_all) == ([second], False)
    source.change_peer()
    assert source.request_targets([second]) == [second]
    assert StateSource(host, lambda: 3).request_targets(sessions) == [second]
    second.closed = True
    assert source.accepts_from(first)


def test_evicted_peer_is_told_its_cut_once():
    host, session = host_at(), session_to(2)
    host.evicted_from[2] = 0
    assert [sent(eviction_notice(host, session)) for _ in range(2)] == [[Evicted(0)], []]


def test_error_of_an_old_copy_names_the_way_out():
    error, _ = judged(host_at(), hello_of(2, {1: 1}))
    assert "needs a new replica id" in error.hint
