"""Flow control, acknowledgements and timeouts, with slow, silent and idle peers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from crdtmem.crdt.datatypes import SHAPES
from crdtmem.crdt.snapshot import encode_chunks, load_chunk
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import RemoteError
from crdtmem.replica.install_snapshot import Installation, Kind
from crdtmem.replication.framing import HEADER_BYTES, decode_payload, encode_frame
from crdtmem.replication.messages import Acknowledge, Batches, Request
from tests.replication.host import CONFIG, TIGHT, Cluster, SyncNode

NARROW = replace(CONFIG, credit_bytes=1 << 14, read_bytes=1 << 12)


def messages(node: SyncNode) -> list[Any]:
    return [decode_payload(frame[HEADER_BYTES:]) for _, frame in node.sent]


def payload(node: SyncNode) -> int:
    parts = [message for message in messages(node) if isinstance(message, Batches)]
    return sum(len(data) for message in parts for data in message.batches)


def test_full_mesh_sends_each_batch_once_to_each_peer() -> None:
    cluster = Cluster(2)
    nodes = [cluster.node(replica) for replica in (1, 2, 3)]
    cluster.mesh()
    cluster.pass_s(1)
    for number in range(100):
        nodes[number % 3].put(**{f"key{number}": number})
        cluster.pass_s(0.004)
    cluster.settle()
    for node in nodes:
        own = sum(
            len(record.data) for record in node.store.read(node.replica_id, 1, limit_bytes=1 << 30)
        )
        assert payload(node) == 2 * own, "a full mesh forwards and repeats nothing"
        assert not any(isinstance(message, Request) for message in messages(node))


def test_all_credit_returns_after_transfer() -> None:
    cluster = Cluster(3)
    a, b = (cluster.node(replica, config=NARROW, limits=TIGHT) for replica in (1, 2))
    stream = cluster.connect(a, b)
    cluster.pass_s(1)
    window = a.sync.sessions[stream].credit_out
    for number in range(200):
        a.put(**{f"key{number}": "x" * 1_000})
    cluster.settle()
    cluster.pass_s(1)
    assert not a.disconnects + b.disconnects
    session = a.sync.sessions[stream]
    settled = b.sync.sessions[stream]
    assert session.credit_out + settled.owed == window
    assert settled.credit_in + settled.owed == window


def test_credit_returns_for_batches_that_an_installation_has_brought() -> None:
    cluster = Cluster(9)
    a, b = (cluster.node(replica) for replica in (1, 2))
    stream = cluster.connect(a, b)
    cluster.pass_s(1)
    b.disk_us = 500_000
    for number in range(10):
        a.put(**{f"key{number}": number})
        cluster.pass_s(0.01)
    assert b.replica.inbox.size, "batches wait for the flight before"
    staged = State(SHAPES)
    for chunk in encode_chunks(a.state):
        load_chunk(staged, chunk)
    staged.vector = a.state.vector.copy()
    staged.rebuild_derived()
    b.run(b.install(Installation(Kind.WHOLE, a.snapshot_header(), staged), b.now_us))
    cluster.settle()
    cluster.pass_s(1)
    session = b.sync.sessions[stream]
    assert session.credit_in + session.owed == session.window


def test_peer_with_slow_disk_delays_only_itself() -> None:
    cluster = Cluster(4)
    a, b, slow = (cluster.node(replica, config=NARROW, limits=TIGHT) for replica in (1, 2, 3))
    cluster.mesh()
    cluster.pass_s(1)
    slow.disk_us = 5_000_000
    for number in range(200):
        a.put(**{f"key{number}": "x" * 1_000})
        cluster.pass_s(0.002)
    cluster.run(lambda: b.state.vector == a.state.vector, limit_s=5)
    assert slow.state.vector != a.state.vector
    held = sum(session.outbox_bytes for session in a.sync.sessions.values())
    assert held <= 2 * NARROW.read_bytes, "missing ranges of the slow peer are not queued"
    slow.disk_us = 1_000
    cluster.settle(limit_s=120)


def test_peer_that_exceeds_credit_is_disconnected() -> None:
    cluster = Cluster(5)
    a, b = (cluster.node(replica, config=NARROW, limits=TIGHT) for replica in (1, 2))
    stream = cluster.connect(a, b)
    cluster.pass_s(1)
    flood = encode_frame(Batches((bytes(40_000),)))
    before = b.state.digest()
    b.run(b.sync.receive(stream, flood, cluster.now_us))
    assert stream not in b.sync.sessions
    assert isinstance(b.disconnects[-1], RemoteError)
    assert b.state.digest() == before


def test_idle_stream_carries_under_100_bytes_per_second() -> None:
    cluster = Cluster(6)
    for replica in (1, 2, 3):
        cluster.node(replica).put(key=replica)
    cluster.mesh()
    cluster.settle()
    cluster.pass_s(20)
    before = [stream.carried for stream in cluster.streams]
    cluster.pass_s(100)
    for stream, start in zip(cluster.streams, before, strict=True):
        assert (stream.carried - start) / 100 < 100, "bytes per second, both ways"


def test_acknowledgements_of_many_writes_are_merged() -> None:
    cluster = Cluster(7)
    a, b = cluster.node(1), cluster.node(2)
    cluster.connect(a, b)
    cluster.pass_s(1)
    for number in range(1_000):
        a.put(key=number)
        cluster.pass_s(0.000_5)
    cluster.settle()
    acknowledged = sum(isinstance(message, Acknowledge) for message in messages(b))
    assert acknowledged <= 0.5 / 0.010 + 10


def test_peer_acknowledges_only_durable_writes() -> None:
    cluster = Cluster(8)
    a, b = cluster.node(1), cluster.node(2)
    b.disk_us = 50_000
    cluster.connect(a, b)
    cluster.pass_s(1)
    for number in range(50):
        a.put(key=number)
        cluster.pass_s(0.003)
        told = a.known.get(2, VersionVector()).get(1, 0)
        assert told <= b.store.heads().get(1, 0)
    cluster.settle()
    cluster.pass_s(1)
    assert a.known[2][1] == a.state.vector[1]


def test_acknowledgement_reaches_member_without_direct_stream() -> None:
    cluster = Cluster(9)
    a, b, c = (cluster.node(replica) for replica in (1, 2, 3))
    cluster.connect(a, b)
    cluster.connect(b, c)
    a.put(key=1)
    cluster.settle()
    cluster.pass_s(12)
    assert a.known[3][1] == a.state.vector[1]


def test_ranges_are_requested_from_another_peer_after_silence() -> None:
    cluster = Cluster(10)
    a, b, c, d = (cluster.node(replica) for replica in (1, 2, 3, 4))
    for first, second in ((a, b), (a, c)):
        cluster.connect(first, second)
    for number in range(200):
        a.put(**{f"key{number}": "x" * 500})
    cluster.run(lambda: b.state.vector == c.state.vector == a.state.vector)
    to_b = cluster.connect(d, b)
    cluster.pass_s(0.03)
    # From now on nothing arrives from b, although the stream stays open at d.
    cluster.streams.remove(to_b)
    to_b.open = False
    cluster.connect(d, c)
    cluster.settle(limit_s=60)
    cluster.pass_s(25)
    assert to_b not in d.sync.sessions


def test_batches_refused_by_full_inbox_are_requested_again() -> None:
    cluster = Cluster(11)
    a, b, c = (cluster.node(replica) for replica in (1, 2, 3))
    cluster.connect(a, b)
    for number in range(60):
        (a if number % 2 else b).put(**{f"key{number}": number})
        cluster.pass_s(0.02)
    c.replica.inbox._limit = 2
    cluster.connect(c, a)
    cluster.connect(c, b)
    cluster.settle(limit_s=120)
