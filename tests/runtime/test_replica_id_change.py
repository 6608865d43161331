"""A replica that gives up its id keeps one history of each peer, and can rescue its own."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import Any

import pytest

from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.engine import Engine
from crdtmem.errors import StoreCorrupt
from crdtmem.membership.node_info import NodeInfo
from crdtmem.memory.memory import Memory
from crdtmem.replica.effects import FindEvidence, Rederive
from crdtmem.replica.install_snapshot import Assembler, Installation, Kind
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.checkpoints import Checkpointer
from crdtmem.runtime.executor import Procedure
from crdtmem.runtime.recovery import open_engine
from crdtmem.runtime.replica_id_change import RETIRED, Retirement, add_lost, read_lost
from crdtmem.runtime.rescue_writes import chains_to_rescue, write_again
from crdtmem.store import Store
from crdtmem.store.memory import MemoryStore, open_memory_store
from crdtmem.store.memory_disk import MemoryDisk
from simulations.faults import clean_links
from simulations.node import Machine
from simulations.operators import cut_log
from simulations.world import World
from tests.simulations.ground import add_copy, admitted, held, put_and_wait, world_of
from tests.support.waiting import eventually

# ----------------------------------------------------------------------------- the change itself


WRITES = 12
DURABLE = ("drop_checkpoints", "divert", "quarantine_after", "sync")


class Died(Exception):
    """The process ends here."""


def written(disk: MemoryDisk, *, checkpointed: bool = False) -> Engine:
    """Write some transactions into a store on ``disk``; return the engine as it was at the end."""

    async def story() -> Engine:
        store = open_memory_store(disk)
        engine = open_engine(store, region="here")
        memory = Memory(Runtime(engine, store, tune_gc=False))
        memory.runtime.apply(engine.start(now_us()))
        for number in range(WRITES):
            await memory.space("notes").put(f"key-{number}", number)
            await memory.space("notes").put("last", number)
            if checkpointed and number == WRITES // 2:
                brief = Checkpointer(memory.runtime, log_bytes=1, sync_log_bytes=1)
                await memory.runtime.perform(brief.checkpoint())
        await memory.close()
        return engine

    return asyncio.run(story())


def retired(disk: MemoryDisk, engine: Engine, last: int) -> None:
    """Put the verdict into the store, as the last thing that a process did."""
    store = open_memory_store(disk)
    verdict = Retirement("a test", {engine.replica_id: last}, engine.state.vector)
    store.put_metadata({RETIRED: verdict.encode()})
    store.sync()
    store.crash()


def numbers(engine: Engine) -> set[Any]:
    """Return all values that an engine's state holds in the space of notes."""
    return {entry[1] for table, *_, entry in engine.state.entries() if table.space == ("notes",)}


@pytest.mark.parametrize("checkpointed", [False, True])
def test_writes_beyond_cut_are_quarantined(checkpointed: bool) -> None:
    disk = MemoryDisk()
    before = written(disk, checkpointed=checkpointed)
    own = before.replica_id
    # One founding write, then two per number.
    retired(disk, before, 1 + 2 * 4)
    store = open_memory_store(disk)
    engine = open_engine(store, region="here")
    assert engine.replica_id != own
    assert (engine.node.predecessor, engine.node.predecessor_last) == (own, 1 + 2 * WRITES)
    assert engine.state.vector == VersionVector({own: 9})
    assert numbers(engine) == {0, 1, 2, 3}
    assert RETIRED not in store.metadata()
    kept = [(r.first_sequence, r.last_sequence) for r in store.quarantined()]
    assert kept[0][0] == 10
    assert kept[-1][1] == 1 + 2 * WRITES
    assert [alarm.name for alarm in engine.recovery_alarms] == ["set aside", "new identity"]


def test_id_change_without_lost_writes_keeps_checkpoint_and_log() -> None:
    disk = MemoryDisk()
    before = written(disk, checkpointed=True)
    retired(disk, before, 1 + 2 * WRITES)
    store = open_memory_store(disk)
    engine = open_engine(store, region="here")
    assert engine.replica_id != before.replica_id
    assert engine.state.digest() == before.state.digest()
    assert store.checkpoint() is not None
    assert list(store.quarantined()) == []


def joining(disk: MemoryDisk) -> Engine:
    """Open a store as a node that is told to join a cluster."""
    store = open_memory_store(disk)
    engine = open_engine(store, region="here", node=NodeInfo(joins=True))
    store.crash()
    return engine


def test_replica_serves_reads_after_id_change_and_a_copy_waits_for_the_cluster() -> None:
    disk = MemoryDisk()
    before = written(disk)
    copy = disk.copy()
    for _ in range(2):
        # Also if it gives up a second id before any member has admitted it.
        retired(disk, before, 9)
        after = joining(disk)
        assert after.replica_id != before.replica_id
        assert not after.membership.state_wait.is_waiting
        before = after
    assert not joining(disk).membership.state_wait.is_waiting
    copied = joining(copy)
    assert numbers(copied) == set(range(WRITES))
    for _ in range(2):
        assert joining(copy).membership.state_wait.is_waiting
    retired(copy, copied, 0)
    assert joining(copy).membership.state_wait.is_waiting


def test_replica_without_any_valid_record_waits_for_the_cluster() -> None:
    disk = MemoryDisk()
    retired(disk, written(disk), 0)
    assert joining(disk).membership.state_wait.is_waiting


def test_id_change_has_one_outcome_after_crash_at_any_step(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first = MemoryDisk()
    before = written(first, checkpointed=True)
    retired(first, before, 9)
    ends = set()
    for steps in count():
        # In place: a copy of the disk would be another store, which has reasons of its own.
        saved = first.copy()
        store = open_memory_store(first)
        died = _open_and_die(store, steps, monkeypatch)
        store.crash()
        store = open_memory_store(first)
        engine = open_engine(store, region="here")
        assert engine.replica_id != before.replica_id
        assert engine.node.predecessor == before.replica_id
        kept = sorted((r.first_sequence, r.digest) for r in store.quarantined())
        ends.add((engine.state.digest(), tuple(sorted(engine.state.vector.items())), tuple(kept)))
        store.crash()
        if not died:
            break
        first.restore(saved, with_mark=True)
    assert steps >= 3
    assert len(ends) == 1


def _open_and_die(store: MemoryStore, steps: int, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Open an engine and crash at durable step ``steps``; return whether that step was reached."""
    done = count()
    with monkeypatch.context() as patch:
        for name in DURABLE:
            original = getattr(store, name)

            def counted(*arguments: Any, _original: Any = original, **named: Any) -> Any:
                if next(done) == steps:
                    raise Died
                return _original(*arguments, **named)

            patch.setattr(store, name, counted)
        try:
            open_engine(store, region="here")
        except Died:
            return True
    return False


def test_id_change_with_truncated_log_starts_from_empty_state() -> None:
    disk = MemoryDisk()
    before = written(disk, checkpointed=True)
    store: Store = open_memory_store(disk)
    store.cut_sync_log(before.replica_id, 9)
    store.cut_history(before.replica_id, 9)
    store.close()
    retired(disk, before, 20)
    store = open_memory_store(disk)
    engine = open_engine(store, region="here")
    assert not engine.state.vector
    assert store.heads().get(before.replica_id, 0) == 0
    assert "fetched again" in engine.recovery_alarms[0].message


def test_store_with_damaged_id_change_record_is_refused() -> None:
    disk = MemoryDisk()
    written(disk)
    store = open_memory_store(disk)
    store.put_metadata({RETIRED: b"\xc1"})
    store.sync()
    with pytest.raises(StoreCorrupt):
        open_engine(store, region="here")


def test_state_damaged_in_memory_is_derived_from_store_again() -> None:
    async def story() -> None:
        memory = await Memory.open("memory:", tune_gc=False)
        for number in range(5):
            await memory.space("notes").put(f"key-{number}", number)
        read = memory.reader("notes")
        state = memory.engine.state
        table = state.find(("notes",), 1)
        assert table is not None
        del table.slots["key-3"]
        state.rebuild_derived()
        memory.runtime.apply([Rederive(("lead", None))])
        await eventually(lambda: read("key-3") == 3, "what was lost in memory")
        await eventually(
            lambda: "rederived" in [alarm.name for alarm in memory.runtime.alarms], "alarm"
        )
        memory.runtime.alarms.clear()
        memory.runtime.apply([Rederive(("lead", None))])
        await memory.space("notes").put("key-5", 5)
        assert not memory.runtime.alarms, "it was sound this time"
        await memory.close()

    asyncio.run(story())


def test_evidence_of_deletion_is_the_superseding_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        memory = await Memory.open("memory:", tune_gc=False)
        gone = (await memory.space("notes").put("key", 1)).first
        stays = (await memory.space("notes").put("other", 1)).first
        by = (await memory.space("notes").put("key", 2)).first
        answers: list[Any] = []

        def found(request: Any, batches: Any, now: int) -> list[Any]:
            answers.append((request, batches))
            return []

        monkeypatch.setattr(memory.engine.sync, "evidence_found", found)
        memory.runtime.apply([FindEvidence("who asked", frozenset({gone, stays}))])
        await eventually(lambda: answers, "answer")
        ((request, (data,)),) = answers
        assert request == "who asked"
        assert memory.engine.decode(data).header.last == by & (1 << 64) - 1
        await memory.close()

    asyncio.run(story())


# ------------------------------------------------------------------ two histories of one replica


def _forked(*, writes_of_copy: int, machines: int = 4) -> tuple[World, int]:
    """Return a world in which m1 holds one history of m0, and m2 and later ones hold another.

    The two sides are still partitioned.
    """
    world = world_of(machines)
    m0 = world.machines["m0"]
    put_and_wait(m0, [("shared", 0)])
    world.run_until(world.converged, "convergence", within_s=30)
    followers = list(world.machines)[2:]
    copy = add_copy(world, m0, followers)
    world.network.cut(["m0", "m1"], ["copy", *followers])
    copy.start()
    former = m0.engine.replica_id
    assert copy.engine.replica_id == former
    world.run(2)
    put_and_wait(m0, [("original", 1)])
    for number in range(writes_of_copy):
        put_and_wait(copy, [(f"copy {number}", 2)])
    world.run(3)
    m1, m2 = world.machines["m1"], world.machines["m2"]
    assert m1.replica.tips[former] != m2.replica.tips[former]
    return world, former


def _settle(world: World) -> None:
    clean_links(world)

    def agreed() -> bool:
        tips = [machine.replica.tips for machine in world.up()]
        return admitted(world) and world.converged() and all(tip == tips[0] for tip in tips)

    world.run_until(agreed, "one history everywhere", within_s=120)
    world.run(10)
    states = [machine.engine.state.digest() for machine in world.up()]
    assert all(state == states[0] for state in states)
    assert not world.alarms["repaired"]


def _performed(world: World, machine: Machine, procedure: Procedure[Any]) -> Any:
    results: list[Any] = []

    def run() -> Procedure[None]:
        results.append((yield from procedure))

    machine.executor.start(run())
    world.run_until(lambda: bool(results), "the end of a procedure", within_s=30)
    return results[0]


def _is_kept(world: World, key: str) -> bool:
    """Return whether a write is joined, or quarantined so that a rescue lists it."""
    return all(key in held(machine) for machine in world.up()) or any(
        write.key == key
        for machine in world.up()
        for chain in _performed(world, machine, chains_to_rescue(machine.executor))
        for write in chain.rescue.listing(machine.engine.state)
    )


@pytest.mark.slow
def test_one_of_two_equally_long_histories_stays() -> None:
    """Peers kept different histories of a copied id, and repaired each other without end."""
    world, _ = _forked(writes_of_copy=1)
    _settle(world)
    assert _is_kept(world, "original")
    assert _is_kept(world, "copy 0")


def test_holder_of_shorter_history_starts_again() -> None:
    world, _ = _forked(writes_of_copy=3)
    _settle(world)
    for key in ("original", "copy 0", "copy 1", "copy 2"):
        assert _is_kept(world, key)
    assert all("shared" in held(machine) for machine in world.up())


def test_histories_equally_long_after_handshake_are_not_repaired() -> None:
    world, former = _forked(writes_of_copy=1)
    # Only the peers meet, so nobody finds out whose id it was.
    world.machines["m0"].stop()
    world.machines["copy"].stop()
    clean_links(world)
    m1, m2 = world.machines["m1"], world.machines["m2"]

    def agreed() -> bool:
        machines = (m1, m2)
        if not all(m.up and m.replica.writable and former in m.replica.tips for m in machines):
            return False
        return m1.replica.tips[former] == m2.replica.tips[former]

    world.run_until(agreed, "one history", within_s=120)
    assert not world.alarms["repaired"]


def test_peer_reports_and_rescues_the_history_of_a_member_that_it_gave_up() -> None:
    world, former = _forked(writes_of_copy=3, machines=3)
    m1 = world.machines["m1"]
    first_id = m1.engine.replica_id
    world.machines["m0"].stop()
    world.machines["copy"].stop()
    clean_links(world)
    world.run_until(lambda: m1.up and "copy 2" in held(m1), "the longer history", within_s=120)
    assert former in m1.engine.epoch.members
    assert "original" not in held(m1)
    world.run_until(lambda: m1.services.rescuer.waiting() == 1, "the alarm", within_s=30)
    world.machines["copy"].start()
    world.run_until(lambda: m1.replica.writable, "the admission", within_s=60)
    m1.executor.apply(m1.engine.evict(first_id, m1.executor.steady_us(), forced=True))
    world.run_until(lambda: first_id not in m1.engine.epoch.members, "the eviction", within_s=120)
    world.run(10)
    chains = _performed(world, m1, chains_to_rescue(m1.executor))
    wanted = [(chain, lost) for chain in chains for lost in chain.rescue.transactions]
    assert not _performed(world, m1, write_again(m1.executor, chains, wanted)).failed
    world.run_until(lambda: "original" in held(world.machines["m2"]), "the rescue", within_s=30)
    assert m1.services.rescuer.waiting() == 0


@pytest.mark.sampled
@pytest.mark.parametrize("alone", [False, True])
def test_node_that_fenced_an_id_follows_longer_history(alone: bool) -> None:
    """A node that had refused a history never requested it again."""
    world, _ = _forked(writes_of_copy=1)
    m0, m1 = world.machines["m0"], world.machines["m1"]
    # The original introduces itself to one of the other side, is refused, and is fenced there.
    world.network.heal(["m0"], ["m2"])
    put_and_wait(m0, [("more", 3)])
    world.run(15 if alone else 0.5)
    _settle(world)
    assert _is_kept(world, "more")
    assert m1.up


# --------------------------------------------------------------------- forks in snapshots


def _cut_and_restart(world: World, *names: str) -> None:
    """Leave only snapshots to the peers of some machines, which recover from a checkpoint."""
    machines = [world.machines[name] for name in names]
    for _ in range(2):
        for machine in machines:
            cut_log(machine)
        world.run(0.5)
    for machine in machines:
        machine.stop()
        machine.start()


@pytest.mark.sampled
@pytest.mark.parametrize("cut", [["m2"], ["m1"], ["m1", "m2"]])
@pytest.mark.parametrize("stopped", [["m0", "copy"], ["m0"], ["copy"], []])
@pytest.mark.parametrize("writes_of_original", [0, 9])
def test_fork_loses_no_write_if_histories_meet_in_a_snapshot(
    cut: list[str], stopped: list[str], writes_of_original: int
) -> None:
    world, _ = _forked(writes_of_copy=3, machines=3)
    m1, m2 = world.machines["m1"], world.machines["m2"]
    for number in range(writes_of_original):
        put_and_wait(world.machines["m0"], [("original", number)])
    world.run(3)
    for machine in (m1, m2):
        put_and_wait(machine, [(machine.name, 1)])
    for name in stopped:
        world.machines[name].stop()
    _cut_and_restart(world, *cut)
    _cut_and_restart(world, *[name for name in ("m0", "copy") if name not in stopped])
    clean_links(world)

    def agreed() -> bool:
        running = [world.machines[name] for name in world.machines if name not in stopped]
        if not all(one.up and one.replica.writable for one in running):
            return False
        return all(one.replica.tips == m1.replica.tips for one in running)

    world.run_until(agreed, "one history", within_s=120)
    world.run(10)
    assert len({machine.engine.state.digest() for machine in world.up()}) == 1
    assert not world.alarms["repaired"]
    for key in ("shared", "original", "copy 0", "copy 1", "copy 2", "m1", "m2"):
        assert _is_kept(world, key), key


def test_snapshot_is_joined_after_restarts_without_a_fork() -> None:
    world = world_of(3)
    m0, m1, m2 = world.machines.values()
    for number in range(3):
        m2.stop()
        for _ in range(2):
            _cut_and_restart(world, "m0")
            put_and_wait(m0, [("key", number)])
        world.run(3)
        _cut_and_restart(world, "m0", "m1")
        m2.start()
        world.run_until(lambda: admitted(world) and world.converged(), "convergence", within_s=60)
    assert any(not record.replica for record in m2.device.disk.records), "no snapshot"
    known = m0.replica.starts.by_replica
    assert len(known[m0.engine.replica_id]) >= 6
    m2.stop()
    m2.device.disk.checkpoints.clear()
    m2.start()
    assert m1.replica.starts.by_replica == m2.replica.starts.by_replica == known
    assert not world.alarms["snapshot refused"]
    assert not world.alarms["new identity"]


# --------------------------------------------------------------------- histories given up before


def _with_two_histories() -> tuple[World, int]:
    """Return a world where m1 holds one history of m0's first id, and m2 a longer one.

    They know no starts of that id, like nodes of a cluster that is not upgraded.
    """
    world, former = _forked(writes_of_copy=3, machines=3)
    for name in ("m1", "m2"):
        del world.machines[name].replica.starts.by_replica[former]
    for name in ("m0", "copy"):
        world.machines[name].stop()
    return world, former


def _snapshot_of(machine: Machine) -> Installation:
    """Return the machine's snapshot after encoding and decoding."""
    engine = machine.engine
    assembler = Assembler(engine.state)
    for marker in Installation(Kind.WHOLE, engine.snapshot_header(), engine.state).markers():
        whole = assembler.feed(marker)
    assert whole is not None
    return whole


def _install(machine: Machine, installation: Installation) -> None:
    assert machine.executor is not None
    engine, executor = machine.engine, machine.executor
    executor.attempt(lambda: engine.install(installation, executor.steady_us()))


def test_snapshot_continuing_abandoned_history_is_refused() -> None:
    """A node joined the start of one history and the end of another by a snapshot."""
    world, former = _with_two_histories()
    m1, m2 = world.machines["m1"], world.machines["m2"]
    held, other = m1.replica.tips[former], m2.replica.tips[former]
    assert other[0] > held[0]
    # As if it had been given up before, and handed back by a neighbour.
    m1.engine.membership.lost = {former: held}
    _install(m1, _snapshot_of(m2))
    world.run(1)
    assert world.alarms["snapshot refused"] == 1
    assert m1.replica.tips[former] == held
    clean_links(world)

    def agreed() -> bool:
        both = (m1, m2)
        return all(m.up and m.replica.writable for m in both) and (
            m1.replica.tips.get(former) == m2.replica.tips.get(former) == other
        )

    world.run_until(agreed, "one history", within_s=120)


def test_snapshot_continuing_other_history_is_accepted() -> None:
    world, former = _with_two_histories()
    m1, m2 = world.machines["m1"], world.machines["m2"]
    earlier = _snapshot_of(m2)
    held = m1.replica.tips[former]
    m1.engine.membership.lost = {former: (held[0], bytes(16))}
    _install(m1, earlier)
    world.run(1)
    assert not world.alarms["snapshot refused"]


def test_abandoned_histories_are_remembered_after_id_change() -> None:
    world, former = _with_two_histories()
    m1 = world.machines["m1"]
    held = m1.replica.tips[former]
    clean_links(world)
    world.run_until(lambda: former not in m1.replica.tips, "the history given up", within_s=60)
    assert m1.engine.membership.lost[former] == held
    world.run_until(lambda: m1.replica.writable, "another life", within_s=60)
    m1.stop()
    m1.start()
    assert m1.engine.membership.lost[former] == held


@pytest.mark.parametrize("hears_winner", [True, False])
def test_abandoned_history_is_fetched_again_only_if_no_other_peer_answers(
    hears_winner: bool,
) -> None:
    world, former = _forked(writes_of_copy=1)
    winner, loser, neighbour = (world.machines[name] for name in ("m1", "m2", "m3"))
    for name in ("m0", "copy"):
        world.machines[name].stop()
    loser.executor.attempt(lambda: loser.engine.fork_lost(former, winner.engine.replica_id))
    world.run_until(
        lambda: loser.up and loser.engine.membership.lost and loser.engine.sync.by_replica,
        "greeting under a new id",
        within_s=30,
    )
    world.run(1)
    assert former not in loser.replica.tips
    if hears_winner:
        world.network.heal(["m1"], ["m2"])
    wanted = (winner if hears_winner else neighbour).replica.tips[former]
    world.run_until(lambda: loser.replica.tips.get(former) == wanted, "history", within_s=30)


def test_abandoned_histories_are_bounded() -> None:
    tip = (1, bytes(16))
    packed = add_lost(
        None, dict.fromkeys(range(100, 1_100), 0), dict.fromkeys(range(100, 1_100), tip)
    )
    for replica in (1_200, 1_201, 1_202):
        packed = add_lost(packed, {replica: 0, 7: 1}, {replica: tip, 7: tip})
    lost = read_lost(packed)
    assert len(lost) == 1_000
    assert {1_200, 1_201, 1_202} <= lost.keys()
    assert 7 not in lost, "nothing of it was given up"
    assert read_lost(None) == {}
    with pytest.raises(StoreCorrupt):
        read_lost(b"\xc1")
