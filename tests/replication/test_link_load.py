"""What a replica observes of its link, and how it greets and requests while that is full."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replication.framing import FrameReader, encode_frame
from crdtmem.replication.requests import Requests
from crdtmem.replication.session import DEFAULT_SYNC, PeerSession
from tests.replication.host import Cluster

SECOND = 1_000_000


def test_load_counts_backlog_of_both_sides_until_it_is_exchanged() -> None:
    cluster = Cluster()
    a, b = cluster.node(1), cluster.node(2)
    for node in (a, b):
        node.put(key=1)
    cluster.pass_s(1)
    cluster.connect(a, b)
    assert a.sync.link_load(cluster.now_us, unproven=2).handshakes == 3
    cluster.run(lambda: 2 in a.sync.by_replica)
    assert a.sync.link_load(cluster.now_us).peers[2].backlog == 2
    cluster.pass_s(1)
    assert a.sync.link_load(cluster.now_us).peers[2].backlog == 0


def test_load_shows_queue_when_probes_become_slower() -> None:
    cluster = Cluster()
    a, b = cluster.node(1), cluster.node(2)
    cluster.latency_us = (300_000, 300_000)
    cluster.connect(a, b)
    cluster.pass_s(6)
    assert not a.sync.link_load(cluster.now_us).peers[2].is_queued
    cluster.latency_us = (500_000, 500_000)
    cluster.pass_s(12)
    assert a.sync.link_load(cluster.now_us).peers[2].is_queued


def test_silent_peer_counts_as_no_relay() -> None:
    cluster = Cluster()
    a, _, _ = (cluster.node(replica) for replica in (1, 2, 3))
    cluster.mesh()
    cluster.pass_s(1)
    assert 3 in a.sync.link_load(cluster.now_us).peers[2].reaches
    assert not a.sync.link_load(cluster.now_us + 11 * SECOND).peers[2].reaches


def test_declined_peer_is_refused_and_counts_refusals_until_it_is_connected() -> None:
    cluster = Cluster()
    thin, other = cluster.node(1), cluster.node(2)
    thin.sync.declined = frozenset({2})
    for refusals in (1, 2):
        cluster.connect(other, thin)
        cluster.pass_s(1)
        assert not thin.sync.sessions
        assert other.sync.link_load(cluster.now_us).refusals == {1: refusals}
    cluster.connect(thin, other)
    cluster.pass_s(1)
    assert 2 in thin.sync.by_replica
    assert not other.sync.link_load(cluster.now_us).refusals


def test_declined_peer_is_accepted_if_it_would_dial_again_at_once() -> None:
    cluster = Cluster()
    thin, other = cluster.node(1), cluster.node(2)
    thin.sync.declined = frozenset({2})
    thin.sync.connected("in", cluster.now_us, initiator=False)
    thin.sync.receive("in", encode_frame(replace(other.hello(0), peers=1)), cluster.now_us)
    assert 2 in thin.sync.by_replica


@pytest.mark.parametrize(("piece_bytes", "is_greeted"), [(300, True), (20, False)])
def test_slow_hello_times_out_only_if_it_comes_no_faster_than_probes(
    piece_bytes: int, is_greeted: bool
) -> None:
    cluster = Cluster()
    a, b = cluster.node(1, config=DEFAULT_SYNC), cluster.node(2)
    hello = encode_frame(replace(b.hello(0), address="x" * 200, identity="y" * 200))
    now_us = cluster.now_us
    a.sync.connected("slow", now_us, initiator=False)
    for at in range(0, len(hello), piece_bytes):
        now_us += 5 * SECOND
        a.sync.handle_timeout(now_us)
        a.sync.receive("slow", hello[at : at + piece_bytes], now_us)
    assert now_us > cluster.now_us + DEFAULT_SYNC.hello_us
    assert (2 in a.sync.by_replica) is is_greeted


# ------------------------------------------------------------------ requests


class Fetch:
    """Requests for ten deltas each of the origins 7 and 8, which two relays hold."""

    def __init__(self, round_trip_us: int) -> None:
        self.requests = Requests(DEFAULT_SYNC)
        self.relays = [PeerSession(name, True, FrameReader(0), 0, 0, 0) for name in "ab"]
        for relay in self.relays:
            relay.vector, relay.round_trip_us = VersionVector({7: 10, 8: 10}), round_trip_us
        self.requests.notice(self.relays[0].vector, {}, 0)
        assert self.asked(3) == ["a"]

    def asked(self, at_s: int, have: dict[int, int] | None = None) -> list[str]:
        held = VersionVector(have or {})
        plan = self.requests.plan(self.relays, held, lambda _: 1 << 60, at_s * SECOND)
        return [session.peer for session in plan.ranges]


def test_request_stays_with_peer_while_its_earlier_answers_arrive() -> None:
    fetch = Fetch(50_000)
    for last in range(1, 11):
        assert not fetch.asked(3 + 5 * last, {7: last})
    assert fetch.asked(64, {7: 10}) == ["b"]


@pytest.mark.parametrize(("round_trip_s", "moves_s"), [(0.3, 13), (1.5, 20), (60, 33)])
def test_request_moves_later_when_round_trip_is_long(round_trip_s: float, moves_s: int) -> None:
    fetch = Fetch(round(round_trip_s * SECOND))
    assert not fetch.asked(moves_s - 1)
    assert fetch.asked(moves_s) == ["b"]


def test_goals_cover_what_asked_relay_has_acknowledged_since() -> None:
    fetch = Fetch(50_000)
    fetch.relays[0].vector[7] = 12
    fetch.requests.notice({7: 13}, {}, 4 * SECOND)
    fetch.requests.extend_goals()
    assert fetch.requests.goals() == {7: 12, 8: 10}
