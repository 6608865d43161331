"""Acknowledgements are rate-limited, and sent without delay while a caller waits."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from crdtmem.replication.framing import HEADER_BYTES, decode_payload
from crdtmem.replication.messages import Acknowledge, Hears, Holders, Hurry
from tests.replication.host import Cluster, Forwarded, Stream, SyncNode
from tests.support.engines import World
from tests.support.seeds import seeds

SECOND_US = 1_000_000


def made(*replicas: int) -> Cluster:
    cluster = Cluster(3)
    for replica in replicas:
        cluster.node(replica)
    return cluster


def sent_messages(node: SyncNode, kind: type) -> list[tuple[Stream, Any]]:
    """Return the messages of one kind that a node has sent, each with its stream."""
    messages = [(stream, decode_payload(frame[HEADER_BYTES:])) for stream, frame in node.sent]
    return [(stream, message) for stream, message in messages if type(message) is kind]


def write_for(cluster: Cluster, seconds: float, *nodes: SyncNode) -> None:
    """Write a hundred times a second, on one node after the other."""
    for number in range(int(seconds * 100)):
        nodes[number % len(nodes)].put(**{f"k{number % 7}": number})
        cluster.pass_s(0.01)


@pytest.mark.slow
def test_acknowledgements_are_limited_to_four_per_second() -> None:
    cluster = made(1, 2, 3, 4, 5)
    cluster.mesh()
    cluster.pass_s(1)
    for node in cluster.nodes:
        node.sent.clear()
    write_for(cluster, 2, *cluster.nodes)
    cluster.settle()
    per_stream = Counter(
        (node.replica_id, id(stream))
        for node in cluster.nodes
        for stream, _ in sent_messages(node, Acknowledge)
    )
    assert len(per_stream) == 20
    # Four per second, one more at the start, and one for the last writes.
    assert max(per_stream.values()) <= 4 * 2 + 2
    cluster.pass_s(0.5)
    whole = cluster.nodes[0].state.vector
    for node in cluster.nodes:
        others = {other.replica_id for other in cluster.nodes} - {node.replica_id}
        assert all(node.known[other] == whole for other in others), (
            "every write is acknowledged in the end"
        )


def test_first_write_after_silence_is_acknowledged_at_once() -> None:
    cluster = made(1, 2)
    a, b = cluster.nodes
    cluster.mesh()
    cluster.pass_s(1)
    ticket, began_us = a.put(k=1), cluster.now_us
    cluster.run(lambda: a.known[2].get(1, 0) == 1)
    assert ticket in a.replies
    assert cluster.now_us - began_us < 15_000
    assert b.value("k") == 1


def test_peer_acknowledges_without_delay_after_request_for_haste() -> None:
    cluster = made(1, 2)
    a, b = cluster.nodes
    cluster.mesh()
    cluster.pass_s(1)
    slowest_us = Counter[bool]()
    for hasty in (False, True):
        cluster.pass_s(3)
        for number in range(50):
            a.put(k=number)
            if hasty:
                a.run(a.sync.acknowledger.request_expedited_all(cluster.now_us))
            began_us, last = cluster.now_us, number + 1 + 50 * hasty
            cluster.run(lambda last=last: a.known[2].get(1, 0) >= last)  # type: ignore[misc]
            slowest_us[hasty] = max(slowest_us[hasty], cluster.now_us - began_us)
            cluster.pass_s(0.013)
    assert slowest_us[False] > 200_000
    assert slowest_us[True] < 30_000
    # One request serves many callers that wait one after the other.
    assert len(sent_messages(a, Hurry)) <= 3
    assert not sent_messages(b, Hurry)


def test_peer_behind_relay_gets_writes_without_delay() -> None:
    cluster = made(1, 2, 3)
    a, b, c = cluster.nodes
    cluster.connect(a, b)
    cluster.connect(b, c)
    cluster.pass_s(1)
    write_for(cluster, 1, a)
    slowest_us = 0
    for number in range(50):
        a.put(k=number)
        began_us, last = cluster.now_us, 100 + number + 1
        cluster.run(lambda last=last: c.state.vector.get(1, 0) >= last)  # type: ignore[misc]
        slowest_us = max(slowest_us, cluster.now_us - began_us)
        cluster.pass_s(0.01)
    # Three trips, two fsyncs, up to 10 ms between acknowledgements, and the delay of a request.
    assert slowest_us < 110_000
    assert b.value("k") == c.value("k") == 49


# ------------------------------------------------------------------ vectors of other members


@pytest.mark.slow
def test_acknowledgement_is_not_forwarded_to_peer_with_direct_stream() -> None:
    cluster = made(1, 2, 3, 4)
    cluster.mesh()
    cluster.pass_s(6)
    write_for(cluster, 1, *cluster.nodes)
    for node in cluster.nodes:
        node.sent.clear()
    write_for(cluster, 2, *cluster.nodes)
    cluster.settle()
    for node in cluster.nodes:
        messages = [message for _, message in sent_messages(node, Acknowledge)]
        assert messages
        assert not sent_messages(node, Holders)
        assert not sent_messages(node, Hears), "streams are announced once, not each time"


@pytest.mark.slow
def test_acknowledgements_are_forwarded_after_direct_stream_broke() -> None:
    cluster = made(1, 2, 3)
    a, b, c = cluster.nodes
    cluster.mesh()
    cluster.pass_s(6)
    write_for(cluster, 1, a, b, c)
    direct = next(s for s in cluster.streams if {s.initiator, s.acceptor} == {a, c})
    cluster.cut(direct)
    write_for(cluster, 3, a, b, c)
    cluster.settle()
    # A probe is the latest occasion to forward acknowledgements.
    cluster.run(lambda: a.known[3] == c.state.vector, limit_s=10)
    cluster.run(lambda: c.known[1] == a.state.vector, limit_s=10)
    assert any(1 in message.lost for _, message in sent_messages(c, Hears))


@pytest.mark.slow
def test_peer_that_announces_no_streams_gets_all_acknowledgements() -> None:
    cluster = made(1, 2, 3)
    _, b, c = cluster.nodes
    cluster.mesh()
    cluster.pass_s(1)
    c.sync.acknowledger._announce_connections = lambda session: []  # type: ignore[method-assign]
    for session in b.sync.sessions.values():
        session.peer_connections = frozenset()
    write_for(cluster, 3, *cluster.nodes)
    to_c = [m for stream, m in b.sent_in_full() if c in (stream.initiator, stream.acceptor)]
    assert any(1 in message.vectors for message in to_c if type(message) is Forwarded)


@pytest.mark.slow
def test_peer_that_announces_too_many_streams_is_disconnected() -> None:
    cluster = made(1, 2)
    a, b = cluster.nodes
    cluster.mesh()
    cluster.pass_s(1)
    (session,) = b.sync.sessions.values()
    for turn in range(3):
        ids = frozenset(range(turn * 40_000 + 1, (turn + 1) * 40_000 + 1))
        b.run([session.send(Hears(ids, frozenset()))])
    cluster.pass_s(1)
    assert [type(error).__name__ for error in a.disconnects] == ["MalformedFrame"]


@pytest.mark.parametrize("seed", seeds(2, of=4))
def test_idle_cluster_sends_no_acknowledgements(seed: int) -> None:
    cluster = Cluster(seed)
    for replica in (1, 2, 3):
        cluster.node(replica)
    cluster.mesh()
    write_for(cluster, 0.5, *cluster.nodes)
    cluster.settle()
    cluster.pass_s(12)
    for node in cluster.nodes:
        node.sent.clear()
    carried = sum(stream.carried for stream in cluster.streams)
    cluster.pass_s(20)
    assert not any(sent_messages(node, Acknowledge) for node in cluster.nodes)
    idle_bytes_per_s = (sum(stream.carried for stream in cluster.streams) - carried) / 20
    assert idle_bytes_per_s < 1_024


# ------------------------------------------------------------------ whole engines


@pytest.mark.slow
def test_eviction_makes_members_acknowledge_without_delay() -> None:
    world = World(5)
    a, b, c = world.cluster("abc")
    for _ in range(300):
        world.spend(0.05)
        a.put("k", 1)
    session = b.engine.sync.by_replica[c.id]
    assert session.expedited_until_us < world.now_us
    world.cut(c)
    a.evict(c.id, forced=True)
    world.until(lambda: c.id in b.engine.epoch.settled, "verdict", limit_s=20)
    session = b.engine.sync.by_replica[a.id]
    assert session.expedited_until_us > world.now_us


def test_durability_wait_ends_before_next_regular_acknowledgement() -> None:
    world = World(6)
    a, b = world.cluster("ab")
    world.spend(5)
    for number in range(20):
        a.put("k", number)
        vector = a.engine.state.vector.copy()
        later_us = world.now_us + 10 * SECOND_US
        began_us = world.now_us
        a.run(a.engine.await_durability(f"w{number}", vector, "all", began_us, later_us))
        world.until(lambda number=number: f"w{number}" in a.replies, "durability")  # type: ignore[misc]
        assert world.now_us - began_us < 100_000, number
    assert b.get("k") == 19
