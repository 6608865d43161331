"""A replica with many peers saves acknowledgements, probes and repeated batches."""

from __future__ import annotations

from collections import Counter

import pytest

from crdtmem.replication.messages import Acknowledge, Batches, Digest, Ping, Request
from crdtmem.replication.session import DEFAULT_SYNC
from tests.replication.host import Cluster

SECOND = 1_000_000


def joined(count: int) -> Cluster:
    cluster = Cluster()
    for replica in range(1, count + 1):
        cluster.node(replica, config=DEFAULT_SYNC)
    cluster.mesh()
    cluster.pass_s(6)
    return cluster


def write_for(cluster: Cluster, seconds: int) -> None:
    for number in range(2 * seconds):
        cluster.nodes[-1].put(key=number)
        cluster.pass_s(0.5)


def kinds_sent_in_a_minute(cluster: Cluster) -> Counter[type]:
    """Return what the first node sends to the second while the last one writes."""
    first, second = cluster.nodes[:2]
    before = len(first.sent)
    write_for(cluster, 60)
    sent = first.sent_in_full()[before:]
    return Counter(type(one) for stream, one in sent if stream.other(first) is second)


@pytest.mark.slow
def test_acknowledgements_to_many_peers_are_spaced_and_replace_most_probes() -> None:
    cluster = joined(17)
    sent = kinds_sent_in_a_minute(cluster)
    assert 15 <= sent[Acknowledge] <= 17
    assert (sent[Ping], sent[Digest]) == (2, 2)
    assert not any(node.disconnects for node in cluster.nodes)
    cluster.pass_s(10)
    assert cluster.nodes[0].sync.equal_states() == dict.fromkeys(range(2, 18), True)


@pytest.mark.slow
def test_few_peers_are_probed_every_five_seconds_while_writes_flow() -> None:
    sent = kinds_sent_in_a_minute(joined(3))
    assert (sent[Acknowledge], sent[Ping], sent[Digest]) == (120, 12, 12)


def test_jump_of_the_clock_probes_all_peers_although_acknowledgements_flow() -> None:
    cluster = joined(10)
    write_for(cluster, 8)
    first = cluster.nodes[0]
    before = len(first.sent)
    first.sync.probes.probe_now()
    cluster.pass_s(0.01)
    assert sum(type(one) is Ping for _, one in first.sent_in_full()[before:]) == 9


def late_node_with_two_relays():
    """Return a cluster with writes of ten origins, and its node that lacks them."""
    cluster = joined(10)
    late = cluster.node(11, config=DEFAULT_SYNC)
    late.put(own=1)
    for node in cluster.nodes[:-1]:
        node.put(key=node.replica_id)
    cluster.pass_s(1)
    for relay in cluster.nodes[:2]:
        cluster.connect(late, relay)
    return cluster, late


def batches_sent_to(cluster: Cluster, late) -> list[bytes]:
    return [
        data
        for node in cluster.nodes[:-1]
        for stream, message in node.sent_in_full()
        if isinstance(message, Batches) and stream.other(node) is late
        for data in message.batches
    ]


def test_node_that_lacks_many_origins_requests_also_the_backlog_of_its_peers() -> None:
    cluster, late = late_node_with_two_relays()
    cluster.settle(limit_s=0.5)
    requests = [one for _, one in late.sent_in_full() if isinstance(one, Request)]
    assert sorted(origin for one in requests for origin, _, _ in one.ranges) == [*range(1, 11)]
    assert len(batches_sent_to(cluster, late)) == 10


@pytest.mark.slow
def test_writes_during_a_catch_up_come_through_one_relay_and_then_through_the_other() -> None:
    cluster = joined(12)
    writers = cluster.nodes[2:]
    late = cluster.node(13, config=DEFAULT_SYNC)
    for node in late, *writers:
        node.put(key=1)
    cluster.pass_s(1)
    cluster.latency_us = (200_000, 200_000)
    streams = [cluster.connect(late, relay) for relay in cluster.nodes[:2]]
    cluster.pass_s(0.7)
    for node in writers:
        node.put(key=2)
    cluster.settle(limit_s=3)
    assert len(batches_sent_to(cluster, late)) == 20

    cluster.cut(late.sync.broadcast_tree.source(writers[0].replica_id).peer)
    assert sum(stream.open for stream in streams) == 1
    for node in writers:
        node.put(key=3)
    cluster.settle(limit_s=3)
