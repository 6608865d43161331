"""A replica whose memory is short takes nothing in, lags, and catches up when there is room."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.replication.framing import HEADER_BYTES, decode_payload
from crdtmem.replication.intake import Room
from crdtmem.replication.messages import Batches, SnapshotRefuse
from crdtmem.replication.session import SyncConfig
from tests.replication.host import CONFIG, TIGHT, Cluster, SyncNode, dump

NARROW = replace(CONFIG, credit_bytes=1 << 14, read_bytes=1 << 12)
COMPARING = replace(CONFIG, reconcile_from=10)


def set_room(node: SyncNode, room: Room) -> None:
    node.run(node.sync.set_room(room, node.now_us))


def write(cluster: Cluster, node: SyncNode, numbers: range) -> None:
    for start in range(numbers.start, numbers.stop, 50):
        end = min(start + 50, numbers.stop)
        node.put(**{f"key{number}": "x" * 100 for number in range(start, end)})
        cluster.pass_s(0.01)


def delete(cluster: Cluster, node: SyncNode, numbers: range) -> None:
    for number in numbers:
        node.operate("register", f"key{number}", "delete")
    cluster.pass_s(1)


def batch_bytes(node: SyncNode) -> int:
    messages = [decode_payload(frame[HEADER_BYTES:]) for _, frame in node.sent]
    return sum(len(data) for part in messages if isinstance(part, Batches) for data in part.batches)


def count_sent(node: SyncNode, kind: type) -> int:
    return sum(isinstance(decode_payload(frame[HEADER_BYTES:]), kind) for _, frame in node.sent)


def test_replica_short_of_memory_lags_and_catches_up_when_there_is_room() -> None:
    cluster = Cluster(1)
    large, small = (cluster.node(number, config=NARROW, limits=TIGHT) for number in (1, 2))
    stream = cluster.connect(large, small)
    write(cluster, large, range(100))
    cluster.settle()
    set_room(small, Room.SHORT)
    keys, sent_bytes = len(dump(small.state)), batch_bytes(large)
    window_bytes = small.sync.sessions[stream].window
    write(cluster, large, range(100, 3_000))
    small.put(mine=1)
    cluster.pass_s(25)
    assert small.value("key100") is None
    assert len(dump(small.state)) == keys + 1
    assert batch_bytes(large) - sent_bytes <= window_bytes, "the peer stops sending"
    assert large.value("mine") == 1, "its own writes arrive"
    assert stream.open, "it is not taken for dead"
    assert small.sync.intake.waiting == 2_900
    set_room(small, Room.AMPLE)
    cluster.settle()
    assert small.value("key2999") == "x" * 100
    assert not small.sync.intake.waiting
    assert not large.disconnects + small.disconnects


def test_pause_drops_the_batches_that_wait_to_be_joined() -> None:
    cluster = Cluster(2)
    large, small = (cluster.node(number) for number in (1, 2))
    cluster.connect(large, small)
    cluster.pass_s(1)
    small.disk_us = 500_000
    write(cluster, large, range(2_000))
    assert small.replica.inbox.size
    set_room(small, Room.SHORT)
    assert not small.replica.inbox.size
    cluster.pass_s(2)
    assert small.value("key1999") is None, "only the commit in progress was completed"
    small.disk_us = 1_000
    set_room(small, Room.AMPLE)
    cluster.settle()
    assert dump(small.state) == dump(large.state)


@pytest.mark.sampled
@pytest.mark.parametrize("config", [CONFIG, COMPARING], ids=["whole", "difference"])
def test_deletes_of_a_peer_reach_a_replica_short_of_memory(config: SyncConfig) -> None:
    cluster = Cluster(3)
    large, small = (cluster.node(number, config=config) for number in (1, 2))
    cluster.connect(large, small)
    write(cluster, large, range(500))
    cluster.settle()
    set_room(small, Room.SHORT)
    write(cluster, large, range(500, 2_000))
    cluster.pass_s(120)
    assert small.value("key500") is None, "what would add keys is not taken"
    assert small.value("key0") is not None
    delete(cluster, large, range(1_900))
    cluster.run(lambda: small.value("key0") is None, limit_s=700)
    assert small.value("key1999") is not None, "the difference is taken as a whole"
    assert dump(small.recovered()) == dump(small.state)
    set_room(small, Room.AMPLE)
    cluster.settle()


@pytest.mark.slow
def test_peer_does_not_send_what_a_difference_has_brought() -> None:
    cluster = Cluster(7)
    large, small = (cluster.node(number, config=NARROW, limits=TIGHT) for number in (1, 2))
    cluster.connect(large, small)
    write(cluster, large, range(100))
    cluster.settle()
    set_room(small, Room.SHORT)
    write(cluster, large, range(100, 3_000))
    delete(cluster, large, range(100, 3_000))
    cluster.run(lambda: small.state.vector == large.state.vector, limit_s=700)
    set_room(small, Room.AMPLE)
    sent_bytes = batch_bytes(large)
    large.put(last=1)
    cluster.run(lambda: small.value("last") == 1, limit_s=60)
    assert batch_bytes(large) - sent_bytes < 50_000


@pytest.mark.sampled
@pytest.mark.parametrize("config", [CONFIG, COMPARING], ids=["whole", "difference"])
def test_replica_short_of_memory_takes_what_adds_no_keys(config: SyncConfig) -> None:
    cluster = Cluster(6)
    large, small = (cluster.node(number, config=config) for number in (1, 2))
    cluster.connect(large, small)
    write(cluster, large, range(500))
    cluster.settle()
    set_room(small, Room.SHORT)
    large.put(key0="changed")
    write(cluster, large, range(1_000, 3_000))
    delete(cluster, large, range(1_000, 3_000))
    cluster.run(lambda: small.value("key0") == "changed", limit_s=100)


@pytest.mark.slow
def test_paused_replica_compares_ever_more_rarely() -> None:
    cluster = Cluster(4)
    large, small = (cluster.node(number, config=COMPARING) for number in (1, 2))
    cluster.connect(large, small)
    write(cluster, large, range(100))
    cluster.settle()
    set_room(small, Room.SHORT)
    write(cluster, large, range(100, 200))
    cluster.pass_s(3_600)
    assert 4 <= count_sent(small, SnapshotRefuse) <= 20
    set_room(small, Room.NONE)
    asked = count_sent(small, SnapshotRefuse)
    cluster.pass_s(3_600)
    assert count_sent(small, SnapshotRefuse) == asked


def test_newcomer_gives_up_a_state_that_exceeds_its_memory() -> None:
    cluster = Cluster(5)
    slow = replace(CONFIG, credit_bytes=1 << 14, chunk_entries=40, turn_bytes=1 << 12)
    large, small = (cluster.node(number, config=slow, limits=TIGHT) for number in (1, 2))
    write(cluster, large, range(3_000))
    cluster.pass_s(1)
    large.cut_log()
    cluster.connect(small, large)
    cluster.run(lambda: small.sync.inbound.active, limit_s=10)
    set_room(small, Room.SHORT)
    assert not small.sync.inbound.active
    set_room(small, Room.AMPLE)
    cluster.pass_s(1)
    assert not small.sync.inbound.active, "it does not begin again at once"
    assert small.sync.intake.waiting, "the alarm stands until the state was taken"
    cluster.settle(limit_s=120)
    cluster.run(lambda: not small.sync.intake.waiting, limit_s=20)


@pytest.mark.slow
def test_batches_leave_credit_for_a_difference_beside_them() -> None:
    cluster = Cluster(8)
    config = replace(NARROW, reconcile_from=10, chunk_entries=50)
    large, small = (cluster.node(number, config=config, limits=TIGHT) for number in (1, 2))
    cluster.connect(large, small)
    write(cluster, large, range(500))
    cluster.settle()
    set_room(small, Room.SHORT)
    write(cluster, large, range(500, 3_000))
    delete(cluster, large, range(2_600))
    cluster.run(lambda: small.value("key0") is None, limit_s=40)
    assert not count_sent(small, SnapshotRefuse)


def test_memory_around_the_limit_does_not_put_off_transfers() -> None:
    cluster = Cluster(9)
    large, small = (cluster.node(number) for number in (1, 2))
    cluster.connect(large, small)
    write(cluster, large, range(100))
    cluster.settle()
    set_room(small, Room.SHORT)
    delete(cluster, large, range(50))
    for _ in range(10):
        set_room(small, Room.NONE)
        cluster.pass_s(5)
        set_room(small, Room.SHORT)
        cluster.pass_s(5)
    assert small.value("key0") is None


@pytest.mark.slow
def test_state_that_was_taken_ends_the_wait_for_memory_while_peers_write() -> None:
    cluster = Cluster(10)
    slow = replace(CONFIG, credit_bytes=1 << 14, chunk_entries=40, turn_bytes=1 << 12)
    large, small, writer = (cluster.node(one, config=slow, limits=TIGHT) for one in (1, 2, 3))
    cluster.connect(large, writer)
    write(cluster, large, range(1_000))
    cluster.pass_s(1)
    large.cut_log()
    cluster.connect(small, large)
    cluster.run(lambda: small.sync.inbound.active, limit_s=10)
    set_room(small, Room.SHORT)
    set_room(small, Room.AMPLE)
    small.disk_us = 200_000
    while small.value("key999") is None:
        writer.put(latest=cluster.now_us)
        cluster.pass_s(0.05)
    assert small.sync.requests, "the writer is ahead"
    assert not small.sync.intake.waiting
