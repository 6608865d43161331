"""Tests the credit of received batches, and what a receiver concludes from them."""

from __future__ import annotations

import pytest

from crdtmem.replication.handshake import HISTORIES_DIFFER
from crdtmem.replication.messages import Batches, Credit, Prune
from crdtmem.replication.receive import FORKED
from tests.replication.sessions import WINDOW, host_at, log_of, sent, session_to, writer


@pytest.fixture(scope="module")
def log():
    return log_of(writer(2, "a", "b", "c"))


def take(host, session, *batches):
    return sent(host.sync.receiver.batches(session, Batches(batches), 0))


def publish(host):
    host.run([])
    host.cluster.settle()
    return sent(host.sync.receiver.return_credit())


def test_ready_batch_returns_its_credit_once_when_it_is_published(log):
    host, session = host_at(), session_to(2, window=1, failures=3)
    assert take(host, session, log[0]) == host.sync.receiver.return_credit() == []
    assert (session.vector, session.failures) == ({2: 1}, 0)
    assert [publish(host), publish(host)] == [[Credit(len(log[0]))], []]
    assert session.credit_in == WINDOW


def test_early_batch_returns_its_credit_at_once_and_shows_a_gap(log):
    host = host_at()
    assert take(host, session_to(2, window=1), log[2]) == [Credit(len(log[2]))]
    assert (host.sync.requests.missing({}), host.sync.receiver.arriving) == (3, {})


def test_batch_that_is_cut_off_after_its_arrival_returns_its_credit(log):
    host = host_at()
    take(host, session_to(2, window=1), *log)
    host.replica.inbox.set_cut(2, 3)
    assert host.sync.receiver.return_credit() == []
    host.replica.inbox.set_cut(2, 2)
    assert sent(host.sync.receiver.return_credit()) == [Credit(sum(map(len, log)))]
    assert host.sync.receiver.arriving == {}


def test_paused_receiver_drops_batches_and_withholds_their_credit(log):
    host, session = host_at(), session_to(2, window=1)
    receiver = host.sync.receiver
    take(host, session, log[0])
    receiver.pause()
    assert take(host, session, *log[1:]) == receiver.grant_withheld_credit([session]) == []
    assert (len(host.replica.inbox), host.sync.requests.missing({})) == (0, 3)
    receiver.is_paused = False
    assert sent(receiver.grant_withheld_credit([session])) == [Credit(sum(map(len, log)))]
    assert not receiver.withholds_credit


def test_second_relay_of_a_batch_is_pruned_once(log):
    host, first, second = host_at(), session_to(3), session_to(4)
    assert [take(host, one, log[0]) for one in (first, second, second)] == [[], [Prune({2})], []]
    assert take(host, origin := session_to(2), log[0]) == [Prune({2})]
    assert (first.pruned, first.lazy, host.sync.broadcast_tree.source(2)) == ({2}, {2}, origin)


def test_acknowledgement_includes_what_the_batches_of_the_peer_have_shown(log):
    host, session = host_at(), session_to(2)
    take(host, session, log[0])
    host.sync.receiver.peer_acknowledged(session, {5: 6}, 0)
    assert (host.known, session.shown) == ({2: {2: 1, 5: 6}}, {})


@pytest.mark.parametrize(
    ("peer", "holds", "reason", "lost"),
    [(2, 2, FORKED, []), (3, 1, HISTORIES_DIFFER, []), (3, 2, HISTORIES_DIFFER, [(2, 3)])],
)
def test_fork_is_lost_only_to_a_third_replica_that_holds_more(log, peer, holds, reason, lost):
    host, session = host_at(), session_to(peer, {2: holds})
    take(host, session_to(4), log[0])
    publish(host)
    take(host, session, *log_of(writer(2, "other")))
    assert (host.sync.receiver.forked.details["reason"], host.lost_forks) == (reason, lost)
    assert peer == 2 or f"{2:016x}" in host.sync.receiver.forked.message
    host.sync.receiver.peer_acknowledged(session, {2: holds}, 0)
    assert host.lost_forks == 2 * lost
