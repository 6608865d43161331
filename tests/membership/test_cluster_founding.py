"""New, restored and forgetful nodes found one cluster, never two."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import StoreFull
from crdtmem.membership.members import MEMBER_PREFIX, replica_of_key
from crdtmem.memory.memory import Memory
from crdtmem.replica.effects import Persist
from crdtmem.replica.group_commit import Flight
from crdtmem.replication.messages import Hello
from crdtmem.runtime.recovery import open_engine
from crdtmem.store import open_store
from crdtmem.store.memory_disk import MemoryDisk
from crdtmem.store.restore import restore
from simulations.environment import WorldConfig
from simulations.plan import Injection, Place, Plan
from simulations.runner import run as run_plan
from simulations.world import World
from tests.simulations.ground import admitted
from tests.support.depth import quick_first
from tests.support.engines import EngineNode
from tests.support.engines import World as EngineWorld
from tests.support.memories import crash, opened, store_of
from tests.support.waiting import eventually

# ----------------------------------------------------- new nodes that know only their neighbours


def _started(seed: int, peers: dict[str, list[str]]) -> World:
    world = World(seed, WorldConfig())
    for name in peers:
        world.add(name, "eu-west")
    for name, named in peers.items():
        world.machines[name].peers = named
    world.start()
    return world


def _clusters(world: World) -> set[int]:
    return {m.engine.cluster_id for m in world.up()} - {0}


@pytest.mark.parametrize("seed", quick_first(range(3)))
def test_chain_of_new_nodes_founds_at_most_one_cluster(seed: int) -> None:
    """Both ends of a chain founded a cluster of their own."""
    world = _started(seed, {"a": ["b"], "b": ["a", "c"], "c": ["b", "d"], "d": ["c"]})
    world.run(30)
    assert len(_clusters(world)) <= 1


@pytest.mark.parametrize("seed", quick_first([2, 0, 1]))
def test_new_node_waits_while_its_peer_waits(seed: int) -> None:
    """The first node of the chain is down at first: the others do not found without it."""
    world = World(seed, WorldConfig())
    for name in "abc":
        world.add(name, "eu-west")
    world.machines["b"].peers, world.machines["c"].peers = ["a"], ["b"]
    world.machines["b"].start()
    world.machines["c"].start()
    world.run(20)
    assert not _clusters(world)
    world.machines["a"].start()
    world.run_until(lambda: admitted(world) and world.converged(), "one cluster", within_s=60)
    assert _clusters(world) == {world.machines["a"].engine.replica_id}


@pytest.mark.parametrize("seed", quick_first(range(3)))
def test_fully_connected_new_nodes_found_one_cluster(seed: int) -> None:
    names = {name: [other for other in "abcd" if other != name] for name in "abcd"}
    world = _started(seed, names)
    world.run_until(lambda: admitted(world) and world.converged(), "one cluster", within_s=60)
    lowest = min(m.engine.replica_id for m in world.up())
    assert _clusters(world) == {lowest}


def test_chain_of_new_nodes_is_founded_by_operator() -> None:
    world = _started(1, {"a": ["b"], "b": ["a", "c"], "c": ["b"]})
    world.run(10)
    chosen = world.machines["c"]
    chosen.stop()
    chosen.founds = True
    chosen.start()
    world.run_until(lambda: admitted(world) and world.converged(), "one cluster", within_s=60)
    assert _clusters(world) == {chosen.engine.replica_id}


# ------------------------------------------------------------ a founder that lost its log's tail


PLACES = (Place("first", "sa-east"), Place("second", "us-west"), Place("third", "sa-east"))


def hello_from(newcomer: int) -> Hello:
    """Return how a replica without any history introduces itself."""
    return Hello("crdtmem", 0, (1, 2), newcomer, "second", "eu", 1, VersionVector(), {}, 1 << 20)


def admits_others(flight: Flight, own: int) -> bool:
    """Return whether a flight contains the member record of another replica."""
    return any(
        replica_of_key(key, MEMBER_PREFIX) not in {None, own}
        for batch in flight.batches
        for segment in batch.segments
        for _, key, *_ in segment.deltas()
    )


@pytest.mark.parametrize("records", quick_first([1, 2, 3]))
def test_founder_that_lost_its_log_tail_rejoins_cluster(records: int) -> None:
    """The first node lost the records of other members, and founded a second cluster."""
    lost = {"machine": "first", "records": records, "for_us": 1_000_000}
    faults = (Injection(500_000, "lost_tail", lost),)
    plan = Plan(7, PLACES, topology="star", injections=faults, safety_us=3_000_000)
    found = run_plan(plan, checkers=("liveness",))
    assert found.passed, found


def test_store_marks_cluster_in_the_flight_that_admits_a_member() -> None:
    """A crash between two flights left a founder that believed to be alone."""
    for node in EngineWorld().cluster("ab"):
        first = next(flight for flight in node.flights if admits_others(flight, node.id))
        assert first.clustered is True


def test_failed_admission_leaves_founder_alone() -> None:
    world = EngineWorld()
    founder = world.node("a", peers=0).start()
    world.until(lambda: founder.engine.epoch.is_member, "founding")
    engine, hello = founder.engine, hello_from(0x1234)
    engine.membership.greeted(hello, world.now_us, dialled=False)
    (persist,) = engine.advance(world.now_us)
    assert isinstance(persist, Persist)
    assert persist.flight.clustered is True
    engine.persist_failed(persist.flight, StoreFull("no room"))
    assert not engine.membership.clustered


def test_founder_waits_for_members_after_repeated_restarts() -> None:
    """Notes written while it waited erased the mark that made it wait."""
    other = 0x1234
    url = "memory:forgetful"

    async def scene() -> None:
        memory = await opened(url)
        greeted = memory.engine.membership.greeted(hello_from(other), now_us(), dialled=False)
        memory.runtime.apply(greeted)
        await eventually(lambda: other in memory.engine.epoch.members, "an admission")
        disk = store_of(memory).disk
        await crash(memory)
        disk.lose_tail(1)
        for _ in range(2):
            memory = await Memory.open(url, tune_gc=False)
            assert not memory.engine.replica.writable
            # A peer says what it has, and goes again: that is kept, in a flight of its own.
            vector = VersionVector({other: memory.engine.node.boot})
            memory.runtime.apply(memory.engine.acknowledge(other, vector, now_us()))
            memory.engine.acknowledgements.due = True
            revision = disk.position.revision
            memory.runtime.queued([])
            await eventually(lambda: disk.position.revision > revision, "a flight")  # noqa: B023
            await memory.close()

    asyncio.run(scene())


def test_engine_writes_nothing_before_its_start() -> None:
    """Clients may be served already, and make it write."""
    with closing(open_store("memory:noted")) as store:
        store.note_clustered(True)
    with closing(open_store("memory:noted")) as store:
        engine = open_engine(store, region="eu")
        assert engine.node.clustered
        assert engine.idle


# ------------------------------------------------------------------------------ restored backups


def lost_cluster(world: EngineWorld) -> tuple[list[EngineNode], list[MemoryDisk]]:
    """Return three dead nodes, and backups of different age, each with something of its own."""
    nodes = world.cluster("abc")
    a, b, c = nodes
    a.put("shared", 1)
    world.settle()
    backups = [a.disk.copy()]
    b.put("shared", 2)
    world.settle()
    for node in nodes:
        world.cut(node)
    b.put("only-b", "b")
    b.operate("counter", "n", "increment", 3)
    c.put("only-c", "c")
    world.spend(0.1)
    backups += [b.disk.copy(), c.disk.copy()]
    a.put("lost", "written after the backup")
    for node in nodes:
        node.kill()
    return nodes, backups


def restored(nodes: list[EngineNode], backups: list[MemoryDisk]) -> None:
    for node, backup in zip(nodes, backups, strict=True):
        node.disk = backup
        node.alarms.clear()


def mesh(world: EngineWorld, nodes: list[EngineNode]) -> None:
    for index, node in enumerate(nodes):
        for earlier in nodes[:index]:
            world.link(node, earlier)


@pytest.mark.parametrize(("seed", "founder"), quick_first([(0, 1), (1, 0), (2, 2)]))
def test_restored_nodes_join_founder_with_all_their_data(seed: int, founder: int) -> None:
    """Restored nodes waited for a member of the lost cluster, and none could write."""
    world = EngineWorld(seed)
    nodes, backups = lost_cluster(world)
    former = [node.id for node in nodes]
    restored(nodes, backups)
    for number, node in enumerate(nodes):
        node.start(found=number == founder)
    mesh(world, nodes)
    world.until(lambda: all(node.engine.replica.writable for node in nodes), "members")
    for node in nodes:
        node.put(f"new-{node.name}", node.name)
    world.settle()
    for node in nodes:
        found = [node.get(key) for key in ("shared", "only-b", "only-c", "lost", "new-a", "new-c")]
        assert found == [2, "b", "c", None, "a", "c"]
        assert node.get("n", "counter") == 3
        assert node.engine.cluster_id == nodes[founder].id
    # What was before is given up by whoever runs the cluster, when all backups have come in.
    for gone in former:
        nodes[0].evict(gone, forced=True)
    ids = {node.id for node in nodes}
    world.until(lambda: all(node.engine.epoch.members == ids for node in nodes), "final cuts")
    nodes[1].put("after", 1)
    world.settle()
    world.spend(10)
    for node in nodes:
        vector = node.engine.state.vector
        assert node.engine.epoch.stable_vector(vector) == vector
        assert node.engine.replica.halted is None


def test_backup_restored_later_joins_new_cluster() -> None:
    world = EngineWorld(1)
    nodes, backups = lost_cluster(world)
    a, b, c = nodes
    restored(nodes, backups)
    a.start(found=True)
    b.start()
    world.link(b, a)
    world.until(lambda: b.engine.replica.writable, "member")
    b.put("new", 1)
    a.kill()
    a.start()
    assert not [alarm for alarm in a.alarms if alarm.name == "not founded"]
    c.start()
    world.link(c, a)
    world.until(lambda: c.engine.replica.writable, "member")
    world.link(b, a)
    world.settle()
    assert [node.get("only-c") for node in nodes] == ["c"] * 3


def test_restored_nodes_wait_without_founder() -> None:
    world = EngineWorld(1)
    nodes, backups = lost_cluster(world)
    restored(nodes, backups)
    for node in nodes:
        node.start()
    mesh(world, nodes)
    world.spend(30)
    assert not any(node.engine.replica.writable for node in nodes)


def test_live_cluster_refuses_newly_founded_one() -> None:
    world = EngineWorld(1)
    a, b = world.cluster("ab")
    b.put("k", 1)
    world.settle()
    copy = world.node("x", peers=2)
    copy.disk = b.disk.copy()
    copy.start(found=True)
    world.link(copy, a)
    world.link(copy, b)
    world.until(lambda: copy.engine.replica.writable, "founding")
    copy.put("astray", 1)
    world.spend(30)
    assert (a.get("astray"), b.get("astray")) == (None, None)
    assert copy.engine.sync.info() == []
    assert a.engine.replica.halted is b.engine.replica.halted is None


@pytest.mark.parametrize("seed", quick_first(range(6)))
def test_restored_node_linked_to_two_clusters_joins_one(seed: int) -> None:
    """A node linked to two clusters before it belonged to either would have merged them."""
    world = EngineWorld(seed)
    a, b = world.cluster("ab")
    b.put("k", 1)
    world.settle()
    anew, torn = world.node("x", peers=2), world.node("y", peers=2)
    anew.disk, torn.disk = b.disk.copy(), b.disk.copy()
    anew.start(found=True)
    world.until(lambda: anew.engine.replica.writable, "founding")
    anew.put("of-the-new", 1)
    a.put("of-the-old", 1)
    torn.start()
    world.link(torn, anew)
    world.link(torn, a)
    world.until(lambda: torn.engine.replica.writable, "member")
    torn.put("torn", 1)
    world.spend(30)
    is_new = torn.engine.cluster_id == anew.id
    assert (torn.get("of-the-new"), torn.get("of-the-old")) == ((1, None) if is_new else (None, 1))
    assert anew.get("of-the-old") is None
    assert a.get("of-the-new") is None
    assert len(torn.engine.sync.info()) == 1


def test_member_does_not_found_cluster_again() -> None:
    world = EngineWorld(1)
    a, b = world.cluster("ab")
    before = b.engine.cluster_id
    world.spend(2)
    b.kill()
    b.start(found=True)
    assert [alarm.name for alarm in b.alarms] == ["not founded"]
    assert b.engine.cluster_id == before == a.id


def test_new_node_founds_at_once_on_request() -> None:
    world = EngineWorld(1)
    a = world.node("a", peers=3).start(found=True)
    a.put("k", 1)
    assert a.get("k") == 1


def test_embedded_memory_founds_cluster_from_backup(tmp_path: Path) -> None:
    world = EngineWorld(1)
    _, b = world.cluster("ab")
    b.put("k", 1)
    assert b.disk.records

    async def story() -> None:
        async with await Memory.open(f"sqlite:///{tmp_path}/a.db", region="a") as memory:
            await memory.space("s").put("k", 1)
            memory.runtime.store.backup(str(tmp_path / "backup"))
        restore(tmp_path / "backup", tmp_path / "copy.db")
        async with await Memory.open(f"sqlite:///{tmp_path}/copy.db", found=True) as memory:
            await memory.space("s").put("k2", 2)
            assert await memory.space("s").get("k") == 1

    asyncio.run(story())
