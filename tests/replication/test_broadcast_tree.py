"""Forwarding along broadcast trees: delay, copies, and recovery after a relay disconnects."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from crdtmem.replication import broadcast_tree
from crdtmem.replication.broadcast_tree import BroadcastTree
from crdtmem.replication.framing import HEADER_BYTES, decode_payload
from crdtmem.replication.messages import Batches, Prune, Request
from tests.replication.host import TIGHT, Cluster, Stream, SyncNode
from tests.support.depth import examples

LATENCY_US = 20_000
DISK_US = 1_000


def linked(edges: Iterable[tuple[int, int]], seed: int = 1, **kind: Any) -> Cluster:
    """Return a cluster with these edges as streams, all of equal latency."""
    cluster = Cluster(seed)
    cluster.latency_us = (LATENCY_US, LATENCY_US)
    pairs = list(edges)
    for replica in sorted({end for pair in pairs for end in pair}):
        cluster.node(replica, **kind)
    for one, two in pairs:
        cluster.connect(node(cluster, one), node(cluster, two))
    cluster.pass_s(1)
    return cluster


def node(cluster: Cluster, replica: int) -> SyncNode:
    return next(one for one in cluster.nodes if one.replica_id == replica)


def stream(cluster: Cluster, one: int, two: int) -> Stream:
    wanted = {one, two}
    return next(
        s for s in cluster.streams if {s.initiator.replica_id, s.acceptor.replica_id} == wanted
    )


def sent(cluster: Cluster, kind: type) -> list[tuple[int, Any]]:
    """Return the messages of one kind that were sent, each with its sender."""
    return [
        (one.replica_id, message)
        for one in cluster.nodes
        for _, message in one.sent_in_full()
        if type(message) is kind
    ]


def copies(cluster: Cluster) -> Counter[bytes]:
    """Return how often each batch was sent."""
    return Counter(data for _, message in sent(cluster, Batches) for data in message.batches)


def forget_sent(cluster: Cluster) -> None:
    for one in cluster.nodes:
        one.forgotten += one.sent
        one.sent.clear()


def full(*replicas: int) -> list[tuple[int, int]]:
    return [(one, two) for one in replicas for two in replicas if one < two]


def test_each_forwarding_step_costs_one_trip_and_one_fsync() -> None:
    cluster = linked([(1, 2), (2, 3), (3, 4)])
    first, last = node(cluster, 1), node(cluster, 4)
    began_us = cluster.now_us
    first.put(k=1)
    cluster.run(lambda: last.state.vector.get(1) == 1)
    assert cluster.now_us - began_us == 3 * LATENCY_US + 4 * DISK_US
    assert not sent(cluster, Request)


def test_full_mesh_forwards_nothing() -> None:
    cluster = linked(full(1, 2, 3, 4, 5))
    for number in range(20):
        for one in cluster.nodes:
            one.put(**{f"k{one.replica_id}": number})
        cluster.pass_s(0.01)
    cluster.settle()
    assert set(copies(cluster).values()) == {4}
    assert not sent(cluster, Prune)
    assert not sent(cluster, Request)


@pytest.mark.slow
def test_regions_joined_by_gateways_get_each_batch_once() -> None:
    eu, us, ap = (1, 2, 3, 4), (11, 12, 13), (21, 22)
    cluster = linked([*full(*eu), *full(*us), *full(*ap), (1, 11), (1, 21), (11, 21)])
    for number in range(10):
        for one in cluster.nodes:
            one.put(**{f"k{one.replica_id}": number})
        cluster.pass_s(0.05)
    cluster.settle()
    assert set(copies(cluster).values()) == {len(cluster.nodes) - 1}
    assert not sent(cluster, Prune)
    assert not sent(cluster, Request)


def test_one_of_several_common_neighbours_forwards() -> None:
    # One and nine have eight neighbours in common, and no stream to each other.
    cluster = linked([pair for pair in full(*range(1, 11)) if pair != (1, 9)])
    node(cluster, 1).put(k=1)
    cluster.settle()
    assert set(copies(cluster).values()) == {9}


def test_second_path_in_ring_is_pruned_once() -> None:
    # In a ring of six, batches reach the opposite node from both sides.
    ring = [(1, 2), (2, 3), (3, 4), (4, 5), (5, 6), (1, 6)]
    cluster = linked(ring)
    one = node(cluster, 1)
    one.put(k=0)
    cluster.settle()
    assert set(copies(cluster).values()) == {6}, "node 4 got it from both sides"
    cluster.pass_s(1)
    assert [message for _, message in sent(cluster, Prune)] == [Prune(frozenset({1}))]
    forget_sent(cluster)
    for number in range(20):
        one.put(k=number)
        cluster.pass_s(0.1)
    cluster.settle()
    assert set(copies(cluster).values()) == {5}
    assert not sent(cluster, Prune)


def test_peer_grafts_another_path_after_its_relay_disconnects() -> None:
    ring = [(1, 2), (2, 3), (3, 4), (4, 5), (5, 6), (1, 6)]
    cluster = linked(ring)
    one, four = node(cluster, 1), node(cluster, 4)
    for number in range(3):
        one.put(k=number)
        cluster.pass_s(1)
    # Node 4 gets batches through node 3 or node 5; that stream is cut.
    source = four.sync.broadcast_tree.source(1)
    assert source is not None
    cluster.cut(stream(cluster, 4, source.replica))
    one.put(k="after")
    cluster.run(lambda: four.value("k") == "after", limit_s=2)
    assert [who for who, _ in sent(cluster, Request)] == [4]
    cluster.pass_s(1)
    forget_sent(cluster)
    began_us = cluster.now_us
    one.put(k="grafted")
    cluster.run(lambda: four.value("k") == "grafted")
    assert cluster.now_us - began_us == 3 * LATENCY_US + 4 * DISK_US
    cluster.settle()
    assert not sent(cluster, Request), "it is forwarded again without a request"


def test_former_relay_does_not_forward_what_a_peer_has_requested_from_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = linked([(1, 2), (1, 3)])
    origin, receiver = node(cluster, 1), cluster.node(4)
    origin.put(k=0)
    cluster.pass_s(1)
    # Node 4 requests the first batch from node 2, which so becomes its relay.
    cluster.connect(node(cluster, 2), receiver)
    cluster.settle()
    thin, send = stream(cluster, 1, 2), cluster.send

    def slowly(sender: SyncNode, used: Stream, data: bytes) -> None:
        # The batch reaches node 2 after the request of node 4, but before its acknowledgement.
        delay_us = 1_000_000 if used is thin else LATENCY_US
        cluster.latency_us = (delay_us, delay_us)
        send(sender, used, data)

    monkeypatch.setattr(cluster, "send", slowly)
    forget_sent(cluster)
    receiver.disk_us = 2_000_000
    origin.put(k=1)
    cluster.pass_s(0.1)
    cluster.connect(node(cluster, 3), receiver)
    cluster.settle()
    assert [who for who, _ in sent(cluster, Request)] == [4]
    assert (receiver.value("k"), set(copies(cluster).values())) == (1, {3})


def test_broken_link_in_full_mesh_is_bypassed_at_once() -> None:
    cluster = linked(full(1, 2, 3, 4))
    cluster.cut(stream(cluster, 1, 4))
    cluster.pass_s(1)
    began_us = cluster.now_us
    node(cluster, 1).put(k=1)
    cluster.run(lambda: node(cluster, 4).value("k") == 1)
    assert cluster.now_us - began_us == 2 * LATENCY_US + 3 * DISK_US
    cluster.settle()
    assert set(copies(cluster).values()) == {3}


def test_forwarding_stops_after_direct_stream_opens() -> None:
    cluster = linked([(1, 2), (2, 3)])
    one = node(cluster, 1)
    one.put(k=0)
    cluster.settle()
    cluster.connect(one, node(cluster, 3))
    cluster.pass_s(1)
    forget_sent(cluster)
    for number in range(10):
        one.put(k=number)
        cluster.pass_s(0.1)
    cluster.settle()
    assert set(copies(cluster).values()) == {2}


def test_peer_waits_for_distant_relay_before_it_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Nodes 2 and 3 could both forward to node 4. The one that does is distant, the other near.
    cluster = linked([(1, 2), (1, 3), (2, 4), (3, 4)])
    one, four = node(cluster, 1), node(cluster, 4)
    one.put(k=0)
    cluster.settle()
    source = four.sync.broadcast_tree.source(1)
    assert source is not None
    far = stream(cluster, source.replica, 4)
    send = cluster.send

    def slowly(sender: SyncNode, used: Stream, data: bytes) -> None:
        at_us = 150_000 if used is far else 1_000
        cluster.latency_us = (at_us, at_us)
        send(sender, used, data)

    monkeypatch.setattr(cluster, "send", slowly)
    cluster.pass_s(12)  # Round trips are averaged over several probes.
    for _ in range(6):
        cluster.pass_s(5)
    forget_sent(cluster)
    for number in range(10):
        one.put(k=number)
        cluster.pass_s(1)
    cluster.settle()
    assert not sent(cluster, Request)
    assert set(copies(cluster).values()) == {3}


def test_relay_queues_little_for_slow_peer_which_requests_the_rest() -> None:
    cluster = linked([(1, 2), (2, 3)], limits=TIGHT)
    one, three = node(cluster, 1), node(cluster, 3)
    three.disk_us = 200_000
    for number in range(200):
        one.put(**{f"k{number}": "x" * 4_000})
        cluster.pass_s(0.002)
    (session,) = (s for s in node(cluster, 2).sync.sessions.values() if s.replica == 3)
    assert session.outbox_bytes <= node(cluster, 2).sync.config.read_bytes + TIGHT.batch_bytes
    cluster.settle()
    assert three.value("k199") == "x" * 4_000
    assert not any(one.disconnects for one in cluster.nodes)


def test_prune_of_unknown_origins_is_not_stored() -> None:
    cluster = linked([(1, 2)])
    one, two = cluster.nodes
    two.put(k=1)
    cluster.settle()
    (session,) = two.sync.sessions.values()
    two.run([session.send(Prune(frozenset(range(1, 50_000))))])
    cluster.pass_s(1)
    (held,) = one.sync.sessions.values()
    assert held.lazy == {2}


def require_once(sender: SyncNode) -> None:
    """Fail if a batch was sent twice on one stream without a request for it."""
    frames: dict[Stream, list[Any]] = {}
    for stream, frame in sender.sent:
        frames.setdefault(stream, []).append(decode_payload(frame[HEADER_BYTES:]))
    for stream, messages in frames.items():
        asked = Counter[tuple[int, int]]()
        for used, frame in stream.other(sender).sent:
            message = decode_payload(frame[HEADER_BYTES:])
            if used is stream and type(message) is Request:
                asked.update((who, at) for who, first, last in message.ranges
                             for at in range(first, last + 1))  # fmt: skip
        counted = Counter(
            data for message in messages if type(message) is Batches for data in message.batches
        )
        for data, times in counted.items():
            header = sender.decode(data).header
            assert times <= 1 + asked[header.replica, header.last]


@st.composite
def graphs(draw: Any) -> tuple[int, list[tuple[int, int]]]:
    """Draw a connected graph: a random tree and further edges."""
    size = draw(st.integers(2, 9))
    edges = {(draw(st.integers(1, late - 1)), late) for late in range(2, size + 1)}
    more = draw(st.lists(st.tuples(st.integers(1, size), st.integers(1, size)), max_size=12))
    edges |= {(min(pair), max(pair)) for pair in more if pair[0] != pair[1]}
    return size, sorted(edges)


@settings(max_examples=examples(40), deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(graphs(), st.lists(st.tuples(st.integers(0, 2), st.integers(0, 99)), max_size=30))
def test_random_graph_delivers_everything_after_link_failures(
    graph: tuple[int, list[tuple[int, int]]], steps: list[tuple[int, int]]
) -> None:
    size, edges = graph
    cluster = linked(edges, seed=size)
    cluster.latency_us = (1_000, 30_000)
    for count, (kind, number) in enumerate(steps):
        if kind == 0 and cluster.streams:
            cluster.cut(cluster.streams[number % len(cluster.streams)])
        elif kind == 1:
            one, two = edges[number % len(edges)]
            ends = (node(cluster, one), node(cluster, two))
            if not any({s.initiator, s.acceptor} == set(ends) for s in cluster.streams):
                cluster.connect(*ends)
        node(cluster, number % size + 1).put(**{f"k{count}": count})
        cluster.pass_s(0.02)
    # With all first edges restored, everything must arrive.
    for one, two in edges:
        ends = (node(cluster, one), node(cluster, two))
        if not any({s.initiator, s.acceptor} == set(ends) for s in cluster.streams):
            cluster.connect(*ends)
    cluster.settle()
    for sender in cluster.nodes:
        require_once(sender)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.deep) for seed in (1, 2))]
)
def test_graph_of_low_degree_settles_to_one_copy_per_node(seed: int) -> None:
    size, steps = 12, (1, 2, 5)
    edges = {
        (min(one, two), max(one, two))
        for one in range(size)
        for step in steps
        for two in [(one + step) % size]
    }
    cluster = linked([(one + 1, two + 1) for one, two in sorted(edges)], seed=seed)
    cluster.latency_us = (1_000, 5_000)
    for number in range(12):
        for one in cluster.nodes:
            one.put(**{f"k{one.replica_id}": number})
        cluster.pass_s(0.05)
    cluster.settle()
    forget_sent(cluster)
    for number in range(5):
        for one in cluster.nodes:
            one.put(**{f"k{one.replica_id}": number})
        cluster.pass_s(0.05)
    cluster.settle()
    counted = copies(cluster)
    mean = sum(counted.values()) / len(counted) / (size - 1)
    assert 1.0 <= mean < 1.1


# ------------------------------------------------------------------ planted defects


def disable_forwarding(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(BroadcastTree, "batches_to_forward", lambda self, batches: {})


def disable_prunes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(BroadcastTree, "_stop_forwarding", lambda self, session, origin: None)


def disable_grafts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(BroadcastTree, "graft", lambda self, session, ranges: None)


def give_all_relays_equal_rank(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(broadcast_tree, "relay_rank", lambda relay, receiver, origin: 0)


PLANTED: list[Any] = [
    (disable_forwarding, test_each_forwarding_step_costs_one_trip_and_one_fsync),
    (disable_forwarding, test_broken_link_in_full_mesh_is_bypassed_at_once),
    (disable_prunes, test_second_path_in_ring_is_pruned_once),
    (disable_grafts, test_peer_grafts_another_path_after_its_relay_disconnects),
    (give_all_relays_equal_rank, test_one_of_several_common_neighbours_forwards),
]


@pytest.mark.sampled
@pytest.mark.parametrize(("plant", "test"), PLANTED)
def test_planted_defect_fails_its_test(
    plant: Any, test: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        test()
