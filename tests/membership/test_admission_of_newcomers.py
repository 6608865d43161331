"""A newcomer holds nothing at its admission that the members will refuse."""

from __future__ import annotations

import pytest

from crdtmem.crdt.version_vector import VersionVector
from tests.support.depth import quick_first
from tests.support.engines import EngineNode, World
from tests.support.stepped_cluster import Cluster, Node, act


def evicted(world: World, *survivors: EngineNode, victim: EngineNode) -> None:
    """Let survivors give a victim up, and wait until that is decided and final among them."""
    survivors[0].evict(victim.id)
    world.until(
        lambda: all(victim.id in node.engine.epoch.settled for node in survivors), "final cut"
    )


@pytest.mark.parametrize("seed", quick_first([3, 0, 1]))
def test_newcomer_ignores_evicted_member_before_its_admission(
    seed: int,
) -> None:
    """A newcomer joined batches beyond a cut, and what it wrote then was quarantined everywhere."""
    world = World(seed)
    a, b, c = world.cluster("abc")
    world.cut(c)
    evicted(world, a, b, victim=c)
    for number in range(20):
        c.put(f"lost{number}", number)
    beyond = c.engine.state.vector[c.id]
    newcomer = world.node("n", peers=3).start()
    world.link(newcomer, a)
    world.until(lambda: newcomer.engine.sync.info(), "greeting")
    world.link(newcomer, c)
    world.until(lambda: newcomer.engine.epoch.is_member, "admission")
    newcomer.put("k", 1)
    world.until(lambda: b.get("k") == 1, "the newcomer's write")
    assert newcomer.engine.replica.halted is None
    assert newcomer.engine.state.vector.get(c.id, 0) < beyond
    world.until(lambda: c.engine.replica.halted is not None, "news to the evicted")


@pytest.mark.parametrize("seed", quick_first(range(3)))
def test_newcomer_fetches_ignored_batches_after_admission(seed: int) -> None:
    world = World(seed)
    nodes = world.cluster("abc")
    newcomer = world.node("n", peers=3).start()
    for number, node in enumerate(nodes):
        world.link(newcomer, node)
        node.operate("register", f"during{number}", "set", number)
    world.until(lambda: newcomer.engine.replica.writable, "admission")
    world.settle()
    assert [newcomer.get(f"during{number}") for number in range(3)] == [0, 1, 2]
    assert len({node.engine.state.digest() for node in (newcomer, *nodes)}) == 1


def between(seed: int) -> tuple[World, EngineNode, EngineNode, EngineNode, EngineNode]:
    """Disconnect a newcomer from its source of state before its admission arrives.

    Returns the world, the source (which holds more than the others), two other members and the
    newcomer.
    """
    world = World(seed)
    a, b, c = world.cluster("abc")
    world.cut(a)
    for number in range(5):
        a.put(f"k{number}", number)
    known = a.engine.state.vector[a.id]
    newcomer = world.node("n", peers=3).start()
    # The admission is long in coming.
    a.disk_us = 1_000_000
    world.link(newcomer, a)
    world.until(lambda: newcomer.engine.state.vector.get(a.id, 0) == known, "what the guide wrote")
    a.kill()
    assert not newcomer.engine.epoch.is_member
    assert b.engine.state.vector[a.id] < known
    return world, a, b, c, newcomer


@pytest.mark.parametrize("seed", quick_first(range(2)))
def test_newcomer_with_second_sponsor_writes_once_sponsor_holds_as_much(seed: int) -> None:
    world, a, b, _, newcomer = between(seed)
    held = newcomer.engine.state.vector[a.id]
    world.link(newcomer, b)
    while not newcomer.engine.replica.writable:
        assert world.step()
    assert b.engine.state.vector[a.id] >= held
    newcomer.put("mine", 1)
    world.until(lambda: b.get("mine") == 1, "the newcomer's write")


@pytest.mark.parametrize("seed", quick_first(range(2)))
def test_newcomer_holding_data_beyond_cut_is_not_admitted(seed: int) -> None:
    world, a, b, c, newcomer = between(seed)
    # a is dead for good, and what it wrote last is known to the newcomer alone.
    gone = a.id
    b.evict(gone)
    world.until(lambda: gone in b.engine.epoch.settled, "final cut")
    assert newcomer.engine.state.vector[gone] > b.engine.epoch.settled[gone]
    world.link(newcomer, b)
    ticket = newcomer.operate("register", "mine", "set", 1)
    world.until(lambda: newcomer.retired or b.alarms, "verdict")
    world.spend(70)
    assert newcomer.id not in newcomer.engine.state.vector
    assert newcomer.replies[ticket].error is not None
    assert c.engine.replica.halted is None
    assert [alarm.name for alarm in b.alarms if alarm.name == "not admitted"]


@pytest.mark.parametrize("seed", quick_first(range(2)))
def test_newcomer_is_admitted_once_its_data_is_within_cut(
    seed: int,
) -> None:
    """A newcomer that came too early was refused, and waited until its stream ended."""
    world = World(seed)
    a, b, c, d = world.cluster("abcd")
    world.cut(b)
    a.put("k", 1)
    known = a.engine.state.vector[a.id]
    world.until(lambda: c.engine.state.vector[a.id] == known, "what a wrote last")
    newcomer = world.node("n", peers=4).start()
    # Its admission does not come in time.
    c.disk_us = 1_000_000
    world.link(newcomer, c)
    world.until(lambda: newcomer.engine.state.vector.get(a.id, 0) == known, "what a wrote last")
    c.kill()
    c.disk_us = a.disk_us
    c.start()
    world.link(c, d)
    a.kill()
    b.evict(a.id)
    world.until(lambda: bool(b.engine.membership.evictions.promises), "a promise")
    world.link(newcomer, b)
    world.until(lambda: any(alarm.name == "not admitted" for alarm in b.alarms), "a refusal")
    world.link(b, c)
    world.link(b, d)
    world.until(lambda: newcomer.engine.replica.writable, "its admission")


def test_member_admits_newcomer_linked_before_its_own_admission() -> None:
    """A node linked only to another newcomer waited forever."""
    world = World(3)
    (a,) = world.cluster("a")
    b, c = world.node("b", peers=2).start(), world.node("c", peers=2).start()
    world.link(c, b)
    world.spend(1)
    assert not b.engine.epoch.records
    world.link(b, a)
    world.until(lambda: b.engine.epoch.is_member, "b's admission")
    world.until(lambda: c.engine.replica.writable, "c's admission")
    c.put("k", 1)
    world.until(lambda: a.get("k") == 1, "c's write")


def test_disconnected_newcomer_is_not_admitted() -> None:
    """A member that never came was waited for, and nothing became stable."""
    world = World(3)
    (a,) = world.cluster("a")
    b, c = world.node("b", peers=2).start(), world.node("c", peers=2).start()
    world.link(c, b)
    world.spend(1)
    gone = c.id
    c.kill()
    world.spend(1)
    world.link(b, a)
    world.until(lambda: b.engine.epoch.is_member, "b's admission")
    world.spend(2)
    assert gone not in a.engine.epoch.records
    vector = VersionVector(a.engine.state.vector)
    assert a.engine.epoch.stable_vector(vector) == vector


def test_member_without_writes_may_write_after_restart_without_peers() -> None:
    world = World(5)
    _, b = world.cluster("ab")
    b.put("k", 0)
    c = world.node("c", peers=2).start()
    world.link(c, b)
    world.until(lambda: c.engine.replica.writable, "admission")
    world.spend(3)
    assert not c.engine.state.vector.get(c.id)
    c.kill()
    c.start()
    c.put("k", 1)
    assert c.get("k") == 1


# -------------------------------------------------------------- stability while a newcomer joins


def test_removal_is_not_stable_before_newcomer_has_joined_it() -> None:
    """A member collected a removal while an unknown newcomer added the element concurrently."""
    cluster = Cluster("abc")
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    a.write(act("set_remove_wins", "grants", "add", "eve"))
    cluster.sync()
    d = cluster.node("d")
    c.admit(d)
    # d may not write yet: it has not joined its admission, however much else it has.
    assert not d.epoch.is_member
    b.write(act("set_remove_wins", "grants", "remove", "eve"))
    cluster.sync("abc")
    assert not b.stable().covers(b.last_dot()), "c is known to have admitted d, so d is waited for"
    d.pull(c)
    assert d.epoch.is_member
    assert d.vector.covers(b.last_dot()), "what d writes first follows its admission"
    d.write(act("set_remove_wins", "grants", "add", "mallory"))
    cluster.sync()
    assert b.stable().covers(b.last_dot())
    assert sum(node.collect() for node in (a, b, c, d)) == 1
    cluster.sync()
    assert {str(n.value("set_remove_wins", "grants")) for n in (a, b, c, d)} == {"['mallory']"}


def test_removal_is_not_stable_before_admission_of_newcomer_is_joined() -> None:
    """A removal was stable without the newcomer, whose concurrent addition then arrived."""
    cluster = Cluster("abc")
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    d = cluster.node("d")
    c.admit(d)
    d.pull(c)
    dot = b.write(act("set_remove_wins", "grants", "remove", "eve"))
    # d adds concurrently; c, its sponsor, has joined the removal; a and b know nothing of d.
    d.write(act("set_remove_wins", "grants", "add", "eve"))
    c.pull(b, b)
    a.pull(b, b)
    for other in (a, c):
        b.hear(other)
    # c's acknowledgement covers the removal, but also its own admission of d, which b lacks.
    assert d.id not in b.epoch.records
    assert not b.stable().covers(dot)


def test_newcomer_admitted_by_evicted_sponsor_halts() -> None:
    """A newcomer stayed that was admitted by a dot beyond its sponsor's cut."""
    cluster = Cluster("abc")
    a, c = cluster["a"], cluster["c"]
    d = cluster.node("d")
    c.admit(d)
    d.pull(c)
    e = cluster.node("e")
    d.admit(e)
    e.pull(d)
    a.evict(c)
    cluster.sync("ab")
    assert a.epoch.settled == {c.id: 0}
    for node in (d, e):
        node.pull(a)
        assert node.halted is not None
        assert "admission lies beyond the cut" in node.halted.reason
    assert d.id not in a.epoch.records


def _fed_by_the_evicted() -> tuple[Cluster, Node]:
    """Return a cluster that gives c up, and a newcomer that a admitted and that c has fed."""
    cluster = Cluster("abc")
    a, c = cluster["a"], cluster["c"]
    cluster.sync()
    c.write(act("log", "l", "append", "unheard"))
    a.evict(c)
    newcomer = cluster.node("d")
    a.admit(newcomer)
    # The newcomer listens to c, before c hears of all that and after.
    newcomer.sponsor = c
    newcomer.pull(c)
    c.pull(a)
    newcomer.pull(c)
    return cluster, newcomer


def test_newcomer_holds_no_more_of_evicted_member_than_its_sponsor() -> None:
    """A newcomer fed by the evicted member split the cluster into groups that could not agree."""
    cluster, newcomer = _fed_by_the_evicted()
    c = cluster["c"]
    assert newcomer.epoch.is_member
    assert newcomer.vector[c.id] > cluster["a"].vector.get(c.id, 0)
    allowed = cluster["a"].vector.get(c.id, 0)
    beyond = newcomer.evictions.beyond_at_birth(newcomer.epoch, newcomer.vector)
    assert beyond == {c.id: allowed}


def test_newcomer_within_promised_cut_may_write() -> None:
    cluster = Cluster("abc")
    a, c = cluster["a"], cluster["c"]
    c.write(act("log", "l", "append", "heard"))
    cluster.sync()
    a.evict(c)
    newcomer = cluster.node("d")
    a.admit(newcomer)
    newcomer.pull(a)
    assert newcomer.epoch.is_member
    assert not newcomer.evictions.beyond_at_birth(newcomer.epoch, newcomer.vector)
