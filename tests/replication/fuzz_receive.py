"""Fuzzes ``receive``: it returns for any bytes of a peer, and leaves published state unchanged.

Recorded frames of every type are replayed, reordered, truncated, mixed with noise, and mutated with
a valid checksum. To run it longer::

    python -m tests.replication.fuzz_receive [seed [rounds]]
"""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import cache
from random import Random
from zlib import crc32

import zstandard

from crdtmem.crdt.batch import replica_table_of
from crdtmem.crdt.codec import unpack
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.effects import (
    Alarm,
    Disconnect,
    FillHistory,
    Persist,
    ReadEvents,
    ReadHistory,
    ReadLog,
    Reply,
    Send,
)
from crdtmem.replication.framing import HEADER_BYTES, MESSAGES, encode_frame
from crdtmem.replication.messages import (
    Awaits,
    Credit,
    EventsPart,
    EventsRequest,
    Evicted,
    Gap,
    HistoryPart,
    HistoryRequest,
    NamedReplicas,
    Piece,
    Ping,
    Prune,
    Refuse,
    Resume,
    RollAnswer,
    RollCall,
    RollStatus,
    ShortBatches,
    SnapshotBatches,
    SnapshotRefuse,
)
from tests.replication.damage import forget_in_store, lose, pair, touch
from tests.replication.host import CONFIG, Cluster, SyncNode

ALLOWED = (Send, Disconnect, ReadLog, ReadEvents, ReadHistory, FillHistory, Alarm, Persist, Reply)


@cache
def corpus() -> tuple[bytes, ...]:
    """Return recorded frames, with every type of message."""
    frames: list[bytes] = []
    for reconcile_from in (10, 10_000):
        cluster = Cluster(1)
        config = replace(CONFIG, reconcile_from=reconcile_from, chunk_entries=20)
        a, b, c = (cluster.node(replica, config=config) for replica in (1, 2, 3))
        stream = cluster.connect(a, b)
        for number in range(60):
            a.put(**{f"key{number}": [number, "x"], "same": number})
            a.operate("set", "tags", "add", f"tag{number}")
        cluster.connect(c, b)
        cluster.settle()
        a.run(a.sync.acknowledger.request_expedited_all(cluster.now_us))
        (only,) = c.sync.sessions.values()
        c.run([only.send(Prune(frozenset((1, 2)))), only.send(Awaits(3, 1))])
        cluster.cut(stream)
        b.put(key3="changed")
        a.put(key3="changed too")
        cluster.pass_s(1)
        a.cut_log()
        cluster.connect(b, a)
        a.put(late=1)
        cluster.settle()
        frames += [frame for node in cluster.nodes for _, frame in node.sent]
    cluster, a, b = pair(3)
    lose(b, "key5")
    forget_in_store(b)
    touch(cluster, a)
    cluster.settle()
    frames += [frame for node in (a, b) for _, frame in node.sent]
    batch = next(record.data for record in a.store.replay(after_ordinal=0))
    before, ids, after = replica_table_of(batch)
    frames += [
        encode_frame(message)
        for message in (
            Refuse("wrong_cluster", "no"),
            Evicted(3),
            Credit(1_000),
            EventsRequest(1, ("s",), "calls", VersionVector(), VersionVector({1: 9})),
            EventsPart(1, ((1, 7, b"event"),), True, False),
            HistoryRequest(1, VersionVector(), VersionVector({1: 9}), VersionVector(), 0, b"", 99),
            HistoryPart(1, 3, ((5, b"batch"),), (VersionVector({1: 4}), 7, 8), 2, b"edition"),
            HistoryPart(2, 4, redactions=((("s",), VersionVector({1: 3})),)),
            RollCall(2, 1, NamedReplicas(0, (2, 3), b"\3")),
            RollAnswer(1, 1, RollStatus.ENDED, NamedReplicas(0, (3,), b"\1")),
            Gap(1, 500),
            Piece(0, 0, encode_frame(Gap(1, 500))),
            Piece(7, 50, zstandard.compress(bytes(50))),
            Resume(bytes(8), 40_000),
            SnapshotRefuse(1, "busy"),
            SnapshotBatches(1, (batch,)),
            ShortBatches(0, ids, ((before, tuple(range(len(ids))), after),)),
        )
    ]
    return tuple(dict.fromkeys(frames))


def mutated(frame: bytes, draw: Random) -> bytes:
    """Return the frame with a slightly changed payload and a valid checksum."""
    payload = bytearray(frame[HEADER_BYTES:])
    for _ in range(draw.randint(1, 3)):
        kind = draw.randrange(5)
        at = draw.randrange(len(payload) + 1)
        if kind == 0 and at < len(payload):
            payload[at] = draw.randrange(256)
        elif kind == 1:
            payload[at:at] = draw.randbytes(draw.randint(1, 8))
        elif kind == 2:
            del payload[at : at + draw.randint(1, 8)]
        elif kind == 3 and payload:
            other = draw.randrange(len(payload))
            payload[at:at] = payload[other : other + draw.randint(1, 20)]
        elif kind == 4 and at < len(payload):
            payload[at] ^= 1 << draw.randrange(8)
    return len(payload).to_bytes(4, "big") + crc32(payload).to_bytes(4, "big") + bytes(payload)


def attack(seed: int) -> None:
    """Send one random stream to a node, and check that its published state is unchanged."""
    draw = Random(seed)
    cluster = Cluster(seed)
    node = cluster.node(1)
    node.put(**{f"key{number}": number for number in range(20)})
    cluster.pass_s(0.1)
    before = node.state.digest(), dict(node.state.vector), len(node.store.heads())
    peer = SyncNode(cluster, 9)
    node.sync.connected("peer", cluster.now_us, initiator=draw.random() < 0.5)
    claims = {replica: draw.randrange(1, 400) for replica in (1, 2, 3, 9)}
    claims[1] = min(claims[1], node.state.vector[1])
    hello = replace(peer.hello(1 << 20), vector=VersionVector(claims))
    pieces = [encode_frame(hello)]
    if draw.random() < 0.7:
        # Gaps make the node request a snapshot, so that it accepts messages of a transfer.
        pieces += [encode_frame(Gap(replica, 1_000)) for replica in (2, 3, 9)]
    frames = corpus()
    for _ in range(draw.randint(1, 25)):
        frame = draw.choice(frames)
        kind = draw.randrange(12)
        if kind < 8:
            pieces.append(frame)
        elif kind < 10:
            pieces.append(mutated(frame, draw))
        elif kind == 10:
            pieces.append(encode_frame(Ping(draw.randrange(1 << 60))))
        else:
            pieces.append(draw.randbytes(draw.randrange(40)))
    for piece in pieces:
        # Time passes, so that the node sends the requests for ranges that it seems to lack.
        cluster.now_us += draw.choice((0, 20_000, 3_000_000))
        for effect in node.sync.receive("peer", piece, cluster.now_us):
            assert isinstance(effect, ALLOWED), effect
        session = node.sync.sessions.get("peer")
        assert session is None or len(session.reader) <= node.limits.frame_bytes + HEADER_BYTES
    node.sync.handle_timeout(cluster.now_us + 60_000_000)
    after = node.state.digest(), dict(node.state.vector), len(node.store.heads())
    assert after == before


def kinds(frames: tuple[bytes, ...]) -> set[int]:
    """Return the codes of the messages among the frames."""
    return {unpack(frame[HEADER_BYTES:])[0] for frame in frames} & set(MESSAGES)


if __name__ == "__main__":
    first = int(sys.argv[1]) if len(sys.argv) > 1 else 0
    rounds = int(sys.argv[2]) if len(sys.argv) > 2 else 10_000
    for number in range(first, first + rounds):
        attack(number)
    print(f"{rounds} hostile streams, none of which did any harm")
