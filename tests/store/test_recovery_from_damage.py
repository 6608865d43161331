"""Damaged, incomplete and full stores: what is recovered from the log, a checkpoint or a peer."""

from __future__ import annotations

from functools import partial
from typing import Any
from unittest import mock

import pytest

from crdtmem.crdt.snapshot import SnapshotHeader
from crdtmem.crdt.table import State
from crdtmem.replica.effects import Effect
from crdtmem.replica.install_snapshot import Installation, Kind
from crdtmem.runtime import checkpoint_parts
from crdtmem.runtime.executor import PAUSE_MAXIMUM_US
from crdtmem.store.memory import MemoryStore
from crdtmem.store.memory_disk import MemoryDisk
from simulations.node import Machine
from simulations.world import World
from tests.replication.host import SPACE as SYNC_SPACE
from tests.replication.host import Cluster, SyncNode, dump
from tests.simulations.ground import (
    REGISTER,
    SPACE,
    held,
    operate,
    put,
    put_and_wait,
    submit,
    world_of,
)
from tests.support.depth import quick_first

# ------------------------------------------------------------------------------- damaged records


@mock.patch.object(checkpoint_parts, "_ENCODED_BYTES", 1)
def _checkpoint_under_load(world: World, machine: Machine) -> int:
    """Write a checkpoint during other writes; return the number of records written meanwhile."""
    put_and_wait(machine, [(f"early {number}", number) for number in range(20)])
    executor, disk = machine.executor, machine.device.disk
    assert executor is not None
    assert executor.checkpointer is not None
    begun, ended = disk.position.ordinal, list[Any]()
    answers = []
    machine.enter(
        partial(executor.start, executor.checkpointer.checkpoint(), lambda *end: ended.append(end))
    )
    for number in range(20):
        answers += [
            put(machine, f"late {number}", number),
            submit(machine, "register", f"early {number}", "delete"),
        ]
        world.run(0.001)
    world.run(1)
    assert ended == [(None, None)]
    assert all(answer.ok for answer in answers)
    newest = disk.checkpoints[-1]
    assert begun < newest.after_ordinal
    return sum(begun < record.ordinal <= newest.after_ordinal for record in disk.records)


@pytest.mark.parametrize("alone", [True, False])
def test_damaged_records_below_checkpoint_lose_nothing(alone: bool) -> None:
    """A checkpoint needed the records written during it, and was inexact when they were damaged."""
    world = world_of(1 if alone else 2, sync_us=5_000)
    machine = world.machines["m0"]
    window = _checkpoint_under_load(world, machine)
    assert window >= 2
    before, digest = held(machine), machine.engine.state.digest()
    name, vector = machine.engine.replica_id, machine.engine.state.vector.copy()
    disk = machine.device.disk
    beyond = len(disk.after(disk.checkpoints[-1].after_ordinal))
    machine.crash()
    whole = list(disk.records)
    disk.tear(window + beyond)
    # What came after the checkpoint is whole: only its window has rotted.
    disk.records[len(whole) - beyond :] = whole[len(whole) - beyond :]
    machine.start()
    world.run(5)
    state = machine.engine.state
    assert held(machine) == before
    assert machine.engine.replica_id == name
    assert state.vector.dominates(vector)
    assert all(state.vector.covers(entry[0]) for *_, entry in state.entries())
    assert alone or state.digest() == world.machines["m1"].engine.state.digest()
    assert not alone or state.digest() == digest
    put_and_wait(machine, [("after", 1)])


def test_peer_gets_snapshot_in_place_of_damaged_records() -> None:
    world = world_of(2, sync_us=5_000)
    machine, late = world.machines.values()
    late.stop()
    window = _checkpoint_under_load(world, machine)
    machine.crash()
    machine.device.disk.tear(window)
    machine.start()
    late.start()
    world.run(30)
    assert held(late) == held(machine)
    assert world.converged()


# ---------------------------------------------------------------------------------- lost entries


def _lose(machine: Machine, key: str) -> None:
    """Forget an entry in memory, as a flipped bit would."""
    state = machine.engine.state
    del state.table(SPACE, REGISTER).slots[key]
    state.rebuild_derived()


@pytest.mark.parametrize("loser", [0, 1])
def test_lost_entry_is_repaired_and_deleted_entry_stays_deleted(loser: int) -> None:
    """An entry that one replica lacks is restored; one that was deleted is not."""
    world = world_of(2)
    machines = list(world.machines.values())
    put_and_wait(machines[0], [("kept", 1), ("deleted", 2), ("other", 3)])
    world.run(2)
    operate(machines[1], "register", "deleted", "delete")
    world.run(2)
    machines[loser].enter(partial(_lose, machines[loser], "kept"))
    assert "kept" not in held(machines[loser])
    put_and_wait(machines[0], [("touched", 4)])
    world.run(60)
    for machine in machines:
        assert held(machine) == {"kept": 1, "other": 3, "touched": 4}
    assert machines[0].engine.state.digest() == machines[1].engine.state.digest()


_KEY = "kept"


def _cluster(nodes: int, seed: int) -> Cluster:
    """Return a star: the first node, which leads every repair, has a stream to each other node."""
    cluster = Cluster(seed)
    first, *others = [cluster.node(number + 1) for number in range(nodes)]
    for other in others:
        cluster.connect(first, other)
    first.put(**{_KEY: 1, "other": 2})
    cluster.settle()
    # All digests are compared, and told to whom they concern.
    cluster.pass_s(12)
    return cluster


def _lose_durably(node: SyncNode) -> None:
    """Remove the entry from memory and store, without a report."""
    table = node.state.find(SYNC_SPACE, REGISTER)
    assert table is not None
    dot = table.slots[_KEY][0]
    nothing = State(node.state.shapes)
    nothing.vector = node.state.vector.copy()
    header = SnapshotHeader(node.state.vector.copy())
    loss = Installation(Kind.CORRECTION, header, nothing, dropped={dot})
    node.run(node.install(loss, node.now_us))


def _repairs(node: SyncNode) -> int:
    return sum(alarm.name == "repaired" for alarm in node.alarms)


def _assert_whole(cluster: Cluster) -> None:
    for node in cluster.nodes:
        assert node.value(_KEY) == 1, f"replica {node.replica_id} still lacks it"
        assert dump(node.state) == dump(cluster.nodes[0].state)


@pytest.mark.parametrize("loser", [0, 1])
@pytest.mark.parametrize("later_ms", quick_first([2_000, 0, 500, 4_500, 4_950, 5_050, 6_000]))
def test_entry_lost_again_before_next_comparison_is_repaired(loser: int, later_ms: int) -> None:
    """A replica did not repeat a digest that its peer had seen: a second loss was not repaired."""
    cluster = _cluster(2, seed=later_ms + loser)
    node = cluster.nodes[loser]
    _lose_durably(node)
    cluster.run(lambda: _repairs(node) == 1, limit_s=30)
    cluster.pass_s(later_ms / 1_000)
    assert node.value(_KEY) == 1
    _lose_durably(node)
    cluster.run(lambda: _repairs(node) == 2, limit_s=30)
    _assert_whole(cluster)


@pytest.mark.parametrize("loser", [0, 1])
def test_entry_lost_again_after_peers_agreed_is_repaired(loser: int) -> None:
    """The peers had compared equal digests, so neither compared again after the second loss."""
    cluster = _cluster(2, seed=loser)
    node, peer = cluster.nodes[loser], cluster.nodes[1 - loser]
    _lose_durably(node)
    cluster.pass_s(0.1)
    node.run(node.sync.compare_with([peer.replica_id], node.now_us))
    cluster.run(lambda: _repairs(node) == 1, limit_s=1)
    peer.run(peer.sync.compare_with([node.replica_id], peer.now_us))
    cluster.pass_s(0.1)
    _lose_durably(node)
    cluster.run(lambda: _repairs(node) == 2, limit_s=30)
    _assert_whole(cluster)


@pytest.mark.parametrize("loser", [0, 1])
@pytest.mark.parametrize("silent", [0, 1])
def test_stalled_repair_is_followed_by_another(
    loser: int, silent: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = _cluster(2, seed=4 * loser + silent)
    node, mute = cluster.nodes[loser], cluster.nodes[silent]
    asked: list[object] = []

    def never(request: object) -> list[Effect]:
        asked.append(request)
        return []

    with monkeypatch.context() as patch:
        patch.setattr(mute, "rederive", never)
        _lose_durably(node)
        cluster.run(lambda: bool(asked), limit_s=30)
    assert not _repairs(node)
    cluster.run(lambda: _repairs(node) == 1, limit_s=90)
    _assert_whole(cluster)


def test_loss_reported_to_busy_repair_leader_is_repaired_later() -> None:
    cluster = _cluster(3, seed=1)
    first, *others = cluster.nodes
    for other in others:
        _lose_durably(other)
    cluster.run(lambda: all(_repairs(other) == 1 for other in others), limit_s=60)
    assert not _repairs(first)
    _assert_whole(cluster)


def test_finished_repair_leaves_no_open_transfer() -> None:
    cluster = _cluster(2, seed=1)
    node = cluster.nodes[1]
    _lose_durably(node)
    cluster.run(lambda: _repairs(node) == 1, limit_s=30)
    cluster.pass_s(1)
    assert not any(len(each.sync.outbound) for each in cluster.nodes)
    assert not any(each.sync.repair.active for each in cluster.nodes)


# ------------------------------------------------------------------------------------- full disk


@pytest.mark.slow
def test_full_disk_is_retried_with_backoff_while_peers_write() -> None:
    """A full disk was tried again every two milliseconds while peers sent batches."""
    world = world_of(2)
    full, peer = world.machines.values()
    reopened: list[int] = []
    store = full.store
    assert store is not None
    reopen = store.reopen

    def counted() -> None:
        reopened.append(world.kernel.now_us)
        reopen()

    store.reopen = counted  # type: ignore[method-assign]
    full.device.faults.full = True
    answers = []
    for number in range(300):
        answers.append(put(peer, f"k{number}", number))
        world.run(0.1)
    assert all(answer.ok for answer in answers)
    assert 5 < len(reopened) < 20, "thirty seconds, and at most five between two attempts"
    assert len(held(full)) == 0
    assert full.executor is not None
    assert [alarm.name for alarm in full.executor.alarms].count("store") == 1
    full.device.faults.full = False
    world.run(PAUSE_MAXIMUM_US / 1e6 + 1)
    assert full.executor.broken is None
    assert full.executor.mender.trouble is None
    world.run(10)
    assert held(full) == held(peer)
    assert len(held(full)) == 300


# ------------------------------------------------------------------------- the simulator's store


def boot(disk: MemoryDisk) -> bool:
    """Open, claim the identity if needed, and close; return whether the store was continuous."""
    store = MemoryStore("memory:likeness", disk, read_only=False)
    continuous = store.boot.continuous
    store.claim_identity()
    store.sync()
    store.close()
    return continuous


def test_memory_store_reports_restored_older_image() -> None:
    """The simulator's store took two histories of one replica id for one."""
    disk = MemoryDisk()
    boot(disk)
    older = disk.copy()
    boot(disk)
    newer = disk.copy()
    disk.restore(older, with_mark=True)
    # Counts its boots again from where the image had them.
    assert boot(disk)
    disk.restore(newer)
    assert not boot(disk)
