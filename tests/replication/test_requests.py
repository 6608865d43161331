"""Gaps are requested while their origins keep writing, and transferred at most twice."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.replication.framing import HEADER_BYTES, decode_payload
from crdtmem.replication.messages import Batches
from crdtmem.replication.session import DEFAULT_SYNC
from tests.replication.host import LIMITS, Cluster, SyncNode

_SMALL_INBOX = replace(LIMITS, early_batches_per_peer=100)


def batch_bytes(*senders: SyncNode) -> int:
    """Return the size of all batches that these nodes have sent."""
    frames = [frame for sender in senders for _, frame in sender.sent]
    messages = [decode_payload(frame[HEADER_BYTES:]) for frame in frames]
    batches = [message.batches for message in messages if isinstance(message, Batches)]
    return sum(len(data) for part in batches for data in part)


def log_bytes(node: SyncNode) -> int:
    """Return the size of all batches in a node's log."""
    return sum(len(record.data) for record in node.store.replay(after_ordinal=0))


def write_in_turns(cluster: Cluster, writers: list[SyncNode], writes: int) -> None:
    """Let nodes write one after the other, so that each batch depends on the one before."""
    for number in range(writes):
        writers[number % len(writers)].put(**{f"key{number}": number})
        cluster.pass_s(0.02)


def test_new_member_keeps_up_while_all_others_write() -> None:
    cluster = Cluster(1)
    a, b, joined = (cluster.node(replica) for replica in (1, 2, 3))
    cluster.connect(a, b)
    write_in_turns(cluster, [a, b], 20)
    joined.waits = True
    cluster.connect(joined, a)
    cluster.connect(joined, b)
    write_in_turns(cluster, [a, b], 50)
    joined.waits = False
    write_in_turns(cluster, [a, b], 50)
    lag = sum(a.state.vector.values()) - sum(joined.state.vector.values())
    assert lag <= 2, "deltas behind, after a second as a member"


@pytest.mark.slow
@pytest.mark.parametrize("is_admitted", [True, False])
def test_long_gap_of_interdependent_batches_is_transferred_at_most_twice(is_admitted: bool) -> None:
    cluster = Cluster(2)
    a, b = (cluster.node(replica) for replica in (1, 2))
    cluster.connect(a, b)
    write_in_turns(cluster, [a, b], 1_000)
    a.sent.clear()
    b.sent.clear()
    joined = cluster.node(3, limits=_SMALL_INBOX)
    joined.waits = not is_admitted
    cluster.connect(joined, a)
    cluster.connect(joined, b)
    cluster.run(lambda: joined.state.vector == a.state.vector, limit_s=30)
    assert batch_bytes(a, b) < 2 * log_bytes(a)


@pytest.mark.parametrize("is_doubted", [False, True])
def test_gap_is_requested_from_another_peer_once_its_silent_origin_is_doubted(
    is_doubted: bool,
) -> None:
    cluster = Cluster(1)
    origin, other, late = (cluster.node(one, config=DEFAULT_SYNC) for one in (1, 2, 3))
    cluster.mesh()
    cluster.pass_s(1)
    # The origin announces a write, and its connection then loses all bytes.
    session = late.sync.by_replica[1]
    session.peer.open = False
    origin.put(city="Bonn")
    session.vector[1] = 1
    cluster.pass_s(4)
    assert late.sync.requests.is_asked(session, 1)
    late.run(late.sync.doubt({1} if is_doubted else (), cluster.now_us))
    cluster.pass_s(0.5)
    assert (late.value("city") == other.value("city")) is is_doubted
