"""Copied, restored and rolled-back stores: each replica id has one history."""

from __future__ import annotations

import asyncio
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from crdtmem.api.backend import ChangeFeed
from crdtmem.errors import CrdtmemError, ForkDetected, InvalidValue, ReplicaHalted
from crdtmem.membership.rescue import LostWrite
from crdtmem.memory.memory import Memory
from crdtmem.replica.effects import Alarm
from crdtmem.replication.handshake import check_hello
from crdtmem.runtime import asyncio_runtime
from simulations.cluster_setup import await_mesh, found_by_mesh
from simulations.world import World
from tests.simulations.ground import add_copy, admitted, held, put_and_wait, world_of
from tests.support.depth import quick_first
from tests.support.homes import Home, converged, homes, increments, member
from tests.support.store_places import make_place_of_a_store
from tests.support.waiting import eventually


async def opened(path: Path) -> Memory:
    """Open a new store, embedded."""
    return await Memory.open(f"sqlite:///{path}", tune_gc=False)


def states(writes: list[LostWrite]) -> list[str]:
    return [write.state for write in writes]


def test_restored_backup_writes_under_new_replica_id(tmp_path: Path) -> None:
    """The backup wrote dots that the original had written after it: silent loss everywhere."""

    async def story() -> None:
        original = await opened(tmp_path / "store.db")
        await original.space("notes").put("a", 1)
        await original.runtime.in_store(
            lambda: original.runtime.store.backup(str(tmp_path / "backup.db"))
        )
        later = (await original.space("notes").put("b", 2)).first
        restored = await opened(make_place_of_a_store(tmp_path / "backup.db"))
        assert restored.replica_id != original.replica_id
        assert await restored.space("notes").get("a") == 1
        after = (await restored.space("notes").put("c", 3)).first
        assert after >> 64 != later >> 64
        assert restored.engine.node.predecessor == original.replica_id
        assert restored.engine.node.predecessor_last > 0
        await original.close()
        await restored.close()

    asyncio.run(story())


def test_copied_store_and_its_original_both_continue(tmp_path: Path) -> None:
    """Two processes wrote different deltas under the same dots, and one hid the other."""

    async def story() -> None:
        async with homes(tmp_path, "ab") as (a, b):
            await a.start()
            await increments(a, 3)
            await a.stop()
            for path in a.folder.glob("store.db*"):
                shutil.copy(path, b.folder / path.name)
            await a.start()
            await b.start()
            assert await member(b) != a.memory.replica_id
            assert "new identity" in b.alarms()
            await asyncio.gather(increments(a, 5), increments(b, 7))
            await converged(a, b)
            assert await b.memory.space("notes").counter("n").get() == 15
            assert await a.memory.set_aside() == []

    asyncio.run(story())


def test_copy_running_alone_collects_garbage(tmp_path: Path) -> None:
    """The former id stayed a member that never acknowledges, and nothing became stable."""

    async def story() -> None:
        home = tmp_path / "home"
        home.mkdir()
        original = await opened(home / "store.db")
        await original.space("notes").set("grants", remove_wins=True).add("eve")
        await original.close()
        shutil.copytree(home, tmp_path / "copy")
        copy = await opened(tmp_path / "copy" / "store.db")
        former = copy.engine.node.predecessor
        await copy.space("notes").set("grants", remove_wins=True).remove("eve")
        engine = copy.engine
        await eventually(lambda: former in engine.epoch.settled, "eviction of the former id")
        assert engine.epoch.members == {copy.replica_id}
        removed = dict(engine.state.vector)
        assert engine.epoch.stable_vector(engine.state.vector).dominates(removed)
        await copy.close()
        # And again: a copy of the copy gives up both.
        shutil.copytree(tmp_path / "copy", tmp_path / "third")
        third = await opened(tmp_path / "third" / "store.db")
        await eventually(
            lambda: third.engine.epoch.members == {third.replica_id}, "eviction of all former ids"
        )
        await third.close()

    asyncio.run(story())


@pytest.mark.slow
def test_restored_node_without_peers_waits_for_its_cluster(tmp_path: Path) -> None:
    """A restored node without configured peers founded a cluster, and its own refused it."""

    async def story() -> None:
        async with homes(tmp_path, "ab") as (a, b):
            await a.start()
            await b.start()
            await member(b)
            await increments(b, 2)
            await converged(a, b)
            former = a.memory.replica_id
            await a.stop()
            await b.stop()
            (a.folder / "store.db-mark").unlink()
            await a.start()
            assert "not a member" in a.alarms()
            assert not a.memory.engine.epoch.is_member
            await b.start()
            await member(a, former)
            await increments(a, 2)
            await converged(a, b)
            assert await b.memory.space("notes").counter("n").get() == 4

    asyncio.run(story())


def test_node_that_lost_its_log_tail_gets_it_back_from_peers(tmp_path: Path) -> None:
    """The id continued before its lost tail, and wrote its dots a second time."""

    async def story() -> None:
        async with homes(tmp_path, "ab") as (a, b):
            await a.start()
            await b.start()
            await member(b)
            await increments(a, 3)
            await a.stop()
            await a.start()
            # Whatever comes now is in the write-ahead log alone, which is then lost.
            saved = a.store.read_bytes()
            await eventually(lambda: b.memory.engine.sync.info(), "stream")
            await increments(a, 4)
            await converged(a, b)
            former = a.memory.replica_id
            await a.stop()
            a.store.write_bytes(saved)
            await a.start()
            assert await member(a, former) != former
            await increments(a, 1)
            await converged(a, b)
            assert await a.memory.space("notes").counter("n").get() == 8

    asyncio.run(story())


def _established(home: Home) -> bool:
    engine = home.memory.engine
    engine.epoch.stable_vector(engine.state.vector)
    return engine.replica_id in engine.epoch.established()


def _kept(home: Home) -> bool:
    engine = home.memory.engine
    return not engine.epoch.has_news and engine.replica.flight is None


async def fork(a: Home, b: Home) -> int:
    """Roll back the files of node a, let it write again before it meets b, and return its id."""
    await a.start()
    await b.start()
    await member(b)
    await a.memory.space("notes").put("shared", "before")
    await increments(a, 2)
    await converged(a, b)
    await a.stop()
    saved = a.save()
    await a.start()
    await eventually(lambda: b.memory.engine.sync.info(), "stream")
    await a.memory.space("notes").put("theirs", "kept")
    await a.memory.space("notes").put("shared", "the cluster's")
    await increments(a, 3)
    await converged(a, b)
    former = a.memory.replica_id
    # What b knows to be stable outlives its restart, once it has been kept.
    await eventually(lambda: _established(b) and _kept(b), "stable admission")
    await b.stop()
    await a.stop()
    a.put_back(saved)
    await a.start()
    assert a.memory.replica_id == former, "nothing on this machine can tell"
    return former


@pytest.mark.slow
def test_rolled_back_store_keeps_both_histories(tmp_path: Path) -> None:
    """One history hid the other under the same dots, though both were acknowledged."""

    async def story() -> None:
        async with homes(tmp_path, "ab") as (a, b):
            former = await fork(a, b)
            await a.memory.space("notes").put("ours", "not lost")
            await a.memory.space("notes").put("shared", "the fork's")
            await increments(a, 10)
            await b.start()
            assert await member(a, former) != former
            await converged(a, b)
            for home in (a, b):
                space = home.memory.space("notes")
                assert await space.get("theirs") == "kept"
                assert await space.get("ours") is None
                assert await space.counter("n").get() == 5
            listed = await a.memory.set_aside()
            assert [w.key for w in listed if w.state == "lost"] == ["ours", "shared", *["n"] * 10]
            with pytest.raises(InvalidValue, match="not certain"):
                await a.memory.rescue()
            # Of two that count, none is a majority: the operator knows that it is gone.
            await b.memory.evict(former, forced=True)
            await eventually(lambda: former in a.memory.engine.epoch.settled, "final cut")
            outcome = await _rescued(a)
            assert (outcome["written"], outcome["failed"]) == (12, [])
            await converged(a, b)
            for home in (a, b):
                space = home.memory.space("notes")
                assert await space.get("ours") == "not lost"
                assert await space.get("theirs") == "kept"
                siblings = (await space.register("shared").read()).siblings
                assert {s.value for s in siblings} == {"the cluster's", "the fork's"}
                assert await space.counter("n").get() == 15
            assert (await a.memory.rescue())["written"] == 0
            assert set(states(await a.memory.set_aside())) <= {"rescued", "arrived"}

    asyncio.run(story())


async def _rescued(home: Home) -> dict[str, Any]:
    """Rescue all, once it is certain that this replica is the one to do it."""
    origin = home.memory.engine.node.predecessor
    assert origin is not None

    def certain() -> bool:
        engine = home.memory.engine
        engine.epoch.stable_vector(engine.state.vector)
        return engine.epoch.successor(origin) == engine.replica_id

    await eventually(certain, "certain successor")
    return await home.memory.rescue()


@pytest.mark.slow
def test_rescue_names_events_that_a_later_rule_excludes_and_writes_the_rest(tmp_path: Path) -> None:
    async def story() -> None:
        async with homes(tmp_path, "ab") as (a, b):
            former = await fork(a, b)
            eve = a.memory.session(author="eve").space("notes").stream("calls")
            await eve.publish("pay", kind="call")
            await eve.publish("hello", kind="note")
            await b.start()
            assert await member(a, former) != former
            await b.memory.space("notes").stream("calls").rule("call", version=1, authors=["ada"])
            await converged(a, b)
            await b.memory.evict(former, forced=True)
            await eventually(lambda: former in a.memory.engine.epoch.settled, "final cut")
            outcome = await _rescued(a)
            (failed,) = outcome["failed"]
            assert (outcome["written"], "'eve'" in failed["reason"]) == (1, True)
            calls = a.memory.space("notes").stream("calls")
            assert [event.value for event in (await calls.read()).events] == ["hello"]
            await calls.rule("call", version=2)
            assert (await a.memory.rescue())["written"] == 1

    asyncio.run(story())


def test_rolled_back_store_without_new_writes_loses_nothing(tmp_path: Path) -> None:
    """The first write after the rollback reused a dot."""

    async def story() -> None:
        async with homes(tmp_path, "ab") as (a, b):
            former = await fork(a, b)
            await b.start()
            await member(a, former)
            await increments(a, 1)
            await converged(a, b)
            assert await a.memory.space("notes").counter("n").get() == 6
            assert set(states(await a.memory.set_aside())) <= {"arrived"}

    asyncio.run(story())


@pytest.mark.slow
def test_rolled_back_store_with_longer_history_is_detected(tmp_path: Path) -> None:
    """The peers fenced the id forever, and the node that wrote under it never noticed."""

    async def story() -> None:
        async with homes(tmp_path, "ab") as (a, b):
            former = await fork(a, b)
            await increments(a, 30)
            await b.start()
            await member(a, former)
            await converged(a, b)
            assert await a.memory.space("notes").counter("n").get() == 5
            assert states(await a.memory.set_aside()).count("lost") == 30

    asyncio.run(story())


@pytest.mark.slow
def test_change_of_replica_id_fails_waiters_and_ends_feeds(tmp_path: Path) -> None:
    """Callers waited forever for an engine that was gone, or read from it."""

    async def story() -> None:
        async with homes(tmp_path, "ab") as (a, b):
            former = await fork(a, b)
            read = a.memory.reader("notes")
            feed = await a.memory.changes()
            ours = await a.memory.space("notes").put("ours", 1)
            waiting = asyncio.ensure_future(
                a.memory.wait_for(type(ours.context)({former: 10_000}), timeout_ms=60_000)
            )
            await b.start()
            await member(a, former)
            with pytest.raises(ReplicaHalted):
                await waiting
            with pytest.raises(CrdtmemError):
                await _exhaust(feed)
            await converged(a, b)
            assert (read("ours"), read("theirs")) == (None, "kept")

    asyncio.run(story())


async def _exhaust(feed: ChangeFeed) -> None:
    """Read changes until the feed ends."""
    while True:
        await anext(aiter(feed))


@pytest.mark.slow
def test_evicted_node_that_returns_is_counted_once(tmp_path: Path) -> None:
    """Its old totals arrived beside those that were merged, and counted twice."""

    async def story() -> None:
        async with homes(tmp_path, "abc") as (a, b, c):
            await a.start()
            await b.start()
            await c.start()
            for home in (b, c):
                await member(home)
            await increments(c, 4)
            await converged(a, b, c)
            await a.stop()
            await b.stop()
            await increments(c, 5)
            former = c.memory.replica_id
            await c.stop()
            await a.start()
            await b.start()
            await eventually(lambda: a.memory.engine.sync.info(), "stream")
            await b.memory.evict(former)
            for home in (a, b):
                settled = home.memory.engine.epoch.settled
                await eventually(partial(settled.__contains__, former), "final cut")
            await c.start()
            await member(c, former)
            await converged(a, b, c)
            for home in (a, b, c):
                assert await home.memory.space("notes").counter("n").get() == 4
            assert states(await c.memory.set_aside()) == ["lost"] * 5
            one = (await c.memory.set_aside())[0].dot
            await eventually(lambda: _certain(c, former), "certain successor")
            assert (await c.memory.rescue([one]))["written"] == 1
            assert (await c.memory.rescue())["written"] == 4
            assert (await c.memory.rescue())["written"] == 0
            await converged(a, b, c)
            for home in (a, b, c):
                assert await home.memory.space("notes").counter("n").get() == 9
            with pytest.raises(InvalidValue):
                await c.memory.rescue(["0000000000000001:1"])

    asyncio.run(story())


def _certain(home: Home, origin: int) -> bool:
    engine = home.memory.engine
    engine.epoch.stable_vector(engine.state.vector)
    return engine.epoch.successor(origin) == engine.replica_id


@pytest.mark.slow
def test_node_started_from_lagging_peer_resurrects_nothing(tmp_path: Path) -> None:
    """A newcomer got deleted entries from a peer that had not heard of their deletion."""

    async def story() -> None:
        async with homes(tmp_path, "abc") as (a, b, c):
            await a.start()
            await b.start()
            await member(b)
            await a.memory.space("notes").put("secret", 1)
            await a.memory.space("notes").set("grants").add("eve")
            await converged(a, b)
            await b.stop()
            await a.memory.space("notes").register("secret").delete()
            await a.memory.space("notes").set("grants").remove("eve")
            await a.stop()
            await b.start()
            await c.start()
            await member(c)
            await converged(b, c)
            assert await c.memory.space("notes").get("secret") == 1, "b does not know better"
            await a.start()
            await converged(a, b, c)
            for home in (a, b, c):
                assert await home.memory.space("notes").get("secret") is None
                assert await home.memory.space("notes").set("grants").get() == []

    asyncio.run(story())


def test_write_after_restart_with_earlier_clock_wins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writes after the restart lost against older ones."""
    time_us = 1_800_000_000_000_000

    def set_clock(now_us: int) -> None:
        monkeypatch.setattr(asyncio_runtime.Runtime, "wall_us", lambda _: now_us)

    async def write(value: str) -> tuple[int, int]:
        store = await opened(tmp_path / "store.db")
        await store.space("notes").put("key", value)
        reading = await store.space("notes").register("key").read()
        await store.close()
        assert reading.value == value
        (entry,) = reading.siblings
        return entry.order, entry.physical_us

    set_clock(time_us)
    first = asyncio.run(write("before"))
    set_clock(time_us - 3_600_000_000)
    second = asyncio.run(write("after"))
    assert second[0] > first[0]
    assert second[1] >= first[1]


# ---------------------------------------------------------------- a copy that meets its original


def _world_with_a_copy() -> World:
    world = world_of(1)
    original = world.machines["m0"]
    put_and_wait(original, [("before", 1)])
    copy = add_copy(world, original, ["m0"])
    copy.start()
    assert copy.engine.replica_id == original.engine.replica_id
    return world


def test_copy_that_knows_less_than_its_original_takes_new_id() -> None:
    """Original and copy refused each other, and both kept the id."""
    world = _world_with_a_copy()
    original, copy = world.machines["m0"], world.machines["copy"]
    world.network.cut(["m0"], ["copy"])
    former = original.engine.replica_id
    put_and_wait(original, [("after", 2)])
    world.network.heal(["m0"], ["copy"])
    world.run_until(lambda: copy.up and copy.engine.replica_id != former, "another id", within_s=60)
    assert original.engine.replica_id == former
    world.run_until(lambda: admitted(world) and world.converged(), "convergence", within_s=60)
    assert held(copy) == held(original) == {"before": 1, "after": 2}


def test_one_of_two_equal_copies_takes_new_id() -> None:
    """Neither copy had written, so both kept the id, and each received half of the messages."""
    world = _world_with_a_copy()
    former = world.machines["m0"].engine.replica_id
    world.run_until(
        lambda: sum(m.up and m.engine.replica_id == former for m in world.machines.values()) == 1,
        "two ids",
        within_s=30,
    )
    assert world.alarms["clone"]
    world.run_until(lambda: admitted(world) and world.converged(), "convergence", within_s=60)
    assert all(held(machine) == {"before": 1} for machine in world.machines.values())


def test_node_connected_to_itself_keeps_its_id() -> None:
    world = world_of(1)
    machine = world.machines["m0"]
    put_and_wait(machine, [("before", 1)])
    engine = machine.engine
    error, effects = check_hello(engine, engine.hello(0), engine.hello(0))
    assert isinstance(error, ForkDetected)
    assert [effect.name for effect in effects if isinstance(effect, Alarm)] == ["clone"]
    assert engine.replica.halted is None


REGIONS = ("eu-west", "us-east", "eu-west")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "starts"), quick_first([("lan sealed", 1), ("swift", 0), ("swift", 2)])
)
def test_idle_copy_found_by_mesh_takes_new_id(kind: str, starts: int) -> None:
    """No node dials its own id, so original and copy never met and took turns with their peers."""
    world = World(starts + 1, mesh_kind=kind)
    for number, region in enumerate(REGIONS):
        world.add(f"m{number}", region)
    world.seed_mesh()
    found_by_mesh(world)
    await_mesh(world)
    original = world.machines["m2"]
    former = original.engine.replica_id
    copy = add_copy(world, original, [])
    copy.configure_peers(["m0", "m1"])
    copy.ring = original.ring
    if starts:
        original.crash()
    copy.start()
    for _ in range(starts):
        original.crash()
        original.start()
    assert copy.engine.replica_id == original.engine.replica_id == former

    def one_bears_it() -> bool:
        return [copy.engine.replica_id, original.engine.replica_id].count(former) == 1

    world.run_until(one_bears_it, "two ids", within_s=60)
    assert world.alarms["mesh: doubled"]
    assert world.alarms["clone"]
    await_mesh(world)
    world.run_until(world.converged, "convergence", within_s=60)
    # Nobody is dialled any more as what it was.
    world.run(5)
    alarms = world.alarms["clone"]
    world.run(120)
    assert world.alarms["clone"] == alarms
    for machine in (copy, original):
        assert machine.mesh is not None
        assert former not in machine.mesh.targets.values() or machine.engine.replica_id != former
