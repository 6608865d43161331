"""Transfers of snapshots and differences to peers that are behind the log."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

import pytest

from crdtmem.replica.install_snapshot import Kind
from crdtmem.replication.framing import HEADER_BYTES, decode_payload
from crdtmem.replication.messages import SnapshotBatches
from crdtmem.replication.session import SyncConfig
from tests.replication.host import TIGHT, Cluster, SyncNode, dump
from tests.replication.transfers import DIFFERENCE, SLOW, SLOW_DIFFERENCE, fill
from tests.support.depth import deep


def test_newcomer_below_the_log_gets_snapshot() -> None:
    cluster = Cluster(1)
    old = cluster.node(1)
    fill(old, "key", 3_000)
    cluster.pass_s(1)
    old.cut_log()
    new = cluster.node(2)
    fill(new, "mine", 100)
    cluster.connect(new, old)
    cluster.settle()
    assert [part.kind for part in new.installed] == [Kind.WHOLE]
    assert new.value("key2999") == 2999
    assert dump(new.recovered()) == dump(new.state), "a restart finds the same"
    assert new.value("count", "counter") == 6


@pytest.mark.sampled
@pytest.mark.parametrize("config", [SLOW, SLOW_DIFFERENCE], ids=["whole", "difference"])
def test_snapshot_is_exact_during_concurrent_writes(config: SyncConfig) -> None:
    assert race(0, config), "nothing raced"


@pytest.mark.deep
@pytest.mark.timeout(600)
@pytest.mark.parametrize("config", [SLOW, SLOW_DIFFERENCE], ids=["whole", "difference"])
def test_many_snapshots_are_exact_during_concurrent_writes(config: SyncConfig) -> None:
    seeds = range(1_000, 1_000 + deep(100, usually=25))
    assert sum(race(seed, config) for seed in seeds) > 0.9 * len(seeds)


def race(seed: int, config: SyncConfig) -> bool:
    """Write on all nodes during a transfer; return whether batches were sent within it."""
    cluster = Cluster(seed)
    a, b, c = (cluster.node(replica, config=config, limits=TIGHT) for replica in (1, 2, 3))
    cluster.mesh()
    fill(a, "key", 4_000)
    cluster.settle()
    cut = [stream for stream in cluster.streams if c in (stream.initiator, stream.acceptor)]
    for stream in cut:
        cluster.cut(stream)
    draw = cluster.random
    scribble(cluster, [a, b, c], 60)
    cluster.pass_s(1)
    assert a.state.vector == b.state.vector != c.state.vector
    a.cut_log()
    b.cut_log()
    cluster.latency_us = (10_000, 30_000)
    cluster.connect(c, a)
    for _ in range(80):
        scribble(cluster, [a, b, c], 3)
        cluster.pass_s(draw.random() * 0.01)
    cluster.connect(b, c)
    cluster.settle()
    assert c.installed, "nothing was transferred"
    kinds = {part.kind for part in c.installed}
    assert kinds == ({Kind.WHOLE} if config is SLOW else {Kind.DIFFERENCE})
    messages = sent_kinds(a) | sent_kinds(b)
    assert not a.alarms + b.alarms + c.alarms
    assert dump(c.recovered()) == dump(c.state)
    return SnapshotBatches in messages


def sent_kinds(node: SyncNode) -> set[type]:
    return {type(decode_payload(frame[HEADER_BYTES:])) for _, frame in node.sent}


def scribble(cluster: Cluster, nodes: list[SyncNode], times: int) -> None:
    draw = cluster.random
    for _ in range(times):
        node = draw.choice(nodes)
        key = f"key{draw.randrange(400)}"
        kind = draw.randrange(6)
        if kind < 3:
            node.put(**{key: draw.randrange(1_000)})
        elif kind == 3:
            node.operate("register", key, "delete")
        elif kind == 4:
            node.operate("set", "tags", draw.choice(["add", "remove"]), f"tag{draw.randrange(5)}")
        else:
            node.operate("counter", "count", "increment", 1)


@pytest.mark.slow
def test_difference_transfers_only_changed_entries() -> None:
    cluster = Cluster(3)
    a, b = (cluster.node(replica, config=DIFFERENCE) for replica in (1, 2))
    stream = cluster.connect(a, b)
    for start in range(0, 20_000, 500):
        a.put(**{f"key{number}": "x" * 40 for number in range(start, start + 500)})
        cluster.pass_s(0.01)
    cluster.settle()
    cluster.cut(stream)
    changed = range(0, 20_000, 200)
    for number in changed:
        a.put(**{f"key{number}": "y" * 40})
    cluster.pass_s(1)
    a.cut_log()
    again = cluster.connect(b, a)
    cluster.settle()
    assert [part.kind for part in b.installed] == [Kind.DIFFERENCE]
    # A hundred entries differ, each of about 80 bytes with its key.
    assert again.carried <= 3 * 2 * len(changed) * 80 + 64 * 1024
    assert again.carried < stream.carried / 20


def test_interrupted_snapshot_is_requested_from_another_peer() -> None:
    cluster = Cluster(4)
    a, b, c = (cluster.node(replica) for replica in (1, 2, 3))
    cluster.connect(a, b)
    fill(a, "key", 4_000)
    cluster.run(lambda: b.state.vector == a.state.vector)
    a.cut_log()
    b.cut_log()
    stream = cluster.connect(c, a)
    cluster.run(lambda: stream.carried > 20_000)
    assert not c.installed
    cluster.cut(stream)
    assert c.state.vector == {}, "half a snapshot leaves nothing"
    cluster.connect(c, b)
    cluster.settle()


def test_snapshot_completes_after_writes_faster_than_stream() -> None:
    cluster = Cluster(5)
    a, b = cluster.node(1), cluster.node(2)
    fill(a, "key", 3_000)
    cluster.pass_s(1)
    a.cut_log()
    cluster.latency_us = (20_000, 40_000)
    cluster.connect(b, a)
    for number in range(100):
        a.put(**{f"big{number}": "z" * 8_000})
        cluster.pass_s(0.005)
    cluster.settle()


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(("slow", "least"), [("comparison", 10), ("entries", 10), ("entries", 0)])
def test_peer_catches_up_under_steady_writes_that_outrun_each_difference(
    slow: str, least: int
) -> None:
    cluster = Cluster(7)
    config = replace(SLOW_DIFFERENCE, capture_bytes=40_000, chunk_entries=4, reconcile_from=least)
    a, b = (cluster.node(replica, config=config, limits=TIGHT) for replica in (1, 2))
    cluster.connect(a, b)
    fill(a, "key", 100)
    cluster.settle()
    cluster.cut_all()
    for number in range(300):
        a.put(**{f"missed{number}": "m" * 2_000})
    cluster.pass_s(1)
    a.cut_log()
    missed, sender = a.state.vector.copy(), cast("Any", a.sync.outbound)
    if slow == "comparison":
        # The sender never gets to the end of sorting its dots.
        sender._compare = lambda *_: []
    cluster.latency_us = (40_000, 50_000)
    cluster.connect(b, a)
    for number in range(300):
        a.put(steady=f"{number:2000}")
        cluster.pass_s(0.1)
    assert b.state.vector.dominates(missed), "it has caught up while the writes went on"
    assert [part.kind for part in b.installed] == [Kind.WHOLE]
    assert not a.disconnects + b.disconnects
    cluster.settle()
    assert dump(b.recovered()) == dump(a.state)


def test_range_received_by_snapshot_is_forwarded_by_snapshot() -> None:
    """A relay that received a range by snapshot has no batches of it."""
    cluster = Cluster(6)
    a, b, c = (cluster.node(replica) for replica in (1, 2, 3))
    first = cluster.connect(a, b)
    cluster.connect(c, b)
    fill(a, "key", 100)
    cluster.settle()
    cluster.cut(first)
    a.put(key3="changed")
    cluster.pass_s(1)
    a.cut_log()
    cluster.connect(b, a)
    cluster.settle()
    assert b.installed
    assert c.installed
