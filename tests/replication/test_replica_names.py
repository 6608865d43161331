"""Merged acknowledgements and short batches stand for exactly their long forms."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.errors import MalformedFrame
from crdtmem.replication import replica_names
from crdtmem.replication.framing import HEADER_BYTES, decode_payload, encode_frame
from crdtmem.replication.messages import Batches, Holders, ShortBatches
from crdtmem.replication.replica_names import MOST_NUMBERS, ReplicaNames
from tests.replication.host import Cluster

REPLICAS = st.sampled_from([1, 2, 300, 1 << 40, (1 << 64) - 1, *range(1 << 62, (1 << 62) + 12)])
VECTORS = st.dictionaries(REPLICAS, st.integers(1, 3) | st.integers(1, 1 << 40), min_size=1)


def on_wire(message):
    return decode_payload(encode_frame(message)[HEADER_BYTES:])


@given(st.lists(st.dictionaries(REPLICAS, VECTORS), max_size=5), st.sampled_from([3, 10_000]))
def test_merged_vectors_are_split_unchanged_also_after_names_begin_anew(turns, most_names):
    sender, receiver = ReplicaNames(), ReplicaNames()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(replica_names, "MOST_NAMES", most_names)
        for vectors in turns:
            assert receiver.split(on_wire(sender.merge(vectors))) == vectors


def test_hundred_members_that_hold_one_delta_take_a_few_bytes():
    names, members = ReplicaNames(), range(1 << 62, (1 << 62) + 100)
    names.merge({member: {members[0]: 1} for member in members})
    assert len(encode_frame(names.merge({member: {members[0]: 2} for member in members}))) <= 32


@pytest.mark.parametrize(
    "message",
    [
        Holders(1, (5,), ()),
        Holders(0, (5,), ((b"\2", (0, 1)),)),
        Holders(0, (5,), ((b"\1", (1, 1)),)),
        Holders(0, tuple(range(1, 801)), ((b"\xff" * 100, (0, 1) * (MOST_NUMBERS // 800)),)),
        ShortBatches(0, (5,), ((b"", (1,), b""),)),
        ShortBatches(0, (5,), ((b"", (0,) * (MOST_NUMBERS + 1), b""),)),
    ],
    ids=["gap", "unknown member", "unknown origin", "many numbers", "unknown id", "many ids"],
)
def test_message_with_unknown_or_too_many_names_is_refused(message):
    names = ReplicaNames()
    with pytest.raises(MalformedFrame):
        (names.split if isinstance(message, Holders) else names.restore)(message)


def star_of_twelve():
    """Return a cluster in which all nodes have written twice, each with a stream to the first."""
    cluster = Cluster(1)
    hub, *others = nodes = [cluster.node((1 << 62) + number) for number in range(12)]

    for node in others:
        cluster.connect(node, hub)
    for turn in range(2):
        for node in nodes:
            node.put(**{f"k{node.replica_id}": turn})
            cluster.pass_s(0.3)
    cluster.settle()
    cluster.pass_s(12)
    return cluster


def kinds_sent(cluster, to):
    frames = [f for stream, f in cluster.nodes[0].sent if to in (stream.initiator, stream.acceptor)]
    return {type(decode_payload(frame[HEADER_BYTES:])) for frame in frames}


def test_short_batches_have_the_bytes_of_the_log_and_are_smaller():
    hub = star_of_twelve().nodes[0]
    logged = {record.data for record in hub.store.replay(after_ordinal=0)}
    sent = [(len(frame), one) for (_, frame), (_, one) in zip(hub.sent, hub.sent_in_full())]  # noqa: B905
    assert {data for _, one in sent if type(one) is Batches for data in one.batches} == logged
    size, last = [(size, one) for size, one in sent if type(one) is Batches][-1]
    assert size < len(encode_frame(last)) - 60


@pytest.mark.slow
def test_member_behind_a_hub_gets_all_acknowledgements_in_short_forms():
    cluster = star_of_twelve()
    for node in cluster.nodes[1:3]:
        assert {Holders, ShortBatches} <= kinds_sent(cluster, node)
        assert len(node.known) == 11
        for member, vector in node.known.items():
            # A member's own batches stand for its acknowledgement of them.
            assert {**vector, member: 2} == node.state.vector


def test_last_acknowledgement_of_a_dead_member_crosses_spared_connections():
    cluster = Cluster(1)
    first, second, *_, dying = [cluster.node(number) for number in range(1, 13)]
    cluster.mesh()
    cluster.pass_s(2)
    for stream in [*cluster.streams]:
        if dying in (ends := (stream.initiator, stream.acceptor)) and first not in ends:
            cluster.cut(stream)
    first.put(key=1)
    cluster.run(lambda: first.known[12].get(1) == 1, limit_s=5)
    # From here on, only the first node knows of it, and has no peer that the others lack.
    cluster.cut(next(s for s in cluster.streams if dying in (s.initiator, s.acceptor)))
    cluster.pass_s(1)
    second.known.pop(12)
    for session in first.sync.by_replica.values():
        session.forwarded_vectors.clear()
    cluster.run(lambda: second.known.get(12, {}).get(1) == 1, limit_s=40)
