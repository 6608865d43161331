"""Writes that an eviction cut off can be rescued once, by the replica that holds them."""

from __future__ import annotations

from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.membership.rescue import Rescue
from simulations.faults.base import is_held_elsewhere
from simulations.operators import evict
from tests.simulations.ground import admitted, put_and_wait, world_of
from tests.support.stepped_cluster import Cluster, Node, act

# --------------------------------------------------------------------------------- counting once


def rescue_all(successor: Node, evicted: Node) -> int:
    """Rescue all that an evicted node kept beyond its cut; returns how many were written."""
    cut = successor.epoch.settled[evicted.id]
    rescue = Rescue(evicted.id, cut, evicted.log[evicted.id])
    written = 0
    for lost in rescue.transactions:
        for transaction in rescue.rescue(lost, successor.replica.state):
            written += not successor.commit(transaction.finalize(DEFAULT_LIMITS)).repeated
    return written


def rejoin(cluster: Cluster, evicted: Node, name: str) -> Node:
    """Start again from nothing, under a new id, as the successor of an evicted node."""
    successor = cluster.node(name)
    cluster["a"].admit(successor, predecessor=evicted.id)
    successor.pull(cluster["a"])
    return successor


def test_rescued_counter_counts_once_after_member_rejoins() -> None:
    """The total of an evicted node was merged, and counted again when the node returned."""
    cluster = Cluster("abc")
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    c.write(act("counter", "n", "increment", 5))
    cluster.sync()
    c.write(act("counter", "n", "increment", 2))
    a.evict(c)
    a.write(act("counter", "n", "increment", 1))
    cluster.sync("ab")
    assert a.value("counter", "n") == 6
    a.pull(c)
    c.pull(a)
    assert c.halted is not None
    assert a.value("counter", "n") == 6
    d = rejoin(cluster, c, "d")
    cluster.sync("abd")
    assert rescue_all(d, c) == 1
    d.write(act("counter", "n", "increment", 10))
    cluster.sync("abd")
    assert {node.value("counter", "n") for node in (a, b, d)} == {18}


def test_repeated_rescue_counts_once() -> None:
    """A second rescue counted again, or restored a total instead of an increment."""
    cluster = Cluster("abc")
    a, c = cluster["a"], cluster["c"]
    c.write(act("counter", "n", "increment", 100))
    cluster.sync()
    for _ in range(3):
        c.write(act("counter", "n", "increment", 7), act("log", "l", "append", "seen"))
    a.evict(c)
    cluster.sync("ab")
    d = rejoin(cluster, c, "d")
    cluster.sync("abd")
    a.stable()
    assert a.epoch.successor(c.id) == d.id
    assert rescue_all(d, c) == 3
    assert rescue_all(d, c) == 0
    cluster.sync("abd")
    assert rescue_all(a, c) == 0, "the marks are replicated"
    assert a.value("counter", "n") == 121
    assert a.value("log", "l") == ["seen"] * 3


def test_rescue_skips_writes_that_had_arrived() -> None:
    """A write below the cut, or one that its client had retried elsewhere, counted twice."""
    cluster = Cluster("abc")
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    c.write(act("counter", "n", "increment", 1))
    b.pull(c, c)
    c.write(act("counter", "n", "increment", 10), retry=b"client-7")
    # The client got no answer, and asked b to do it.
    b.write(act("counter", "n", "increment", 10), retry=b"client-7")
    a.evict(c)
    cluster.sync("ab")
    d = rejoin(cluster, c, "d")
    cluster.sync("abd")
    below = Rescue(c.id, 0, c.log[c.id])
    assert [write.state for write in below.listing(d.replica.state)] == ["arrived", "lost"]
    assert below.rescue(below.transactions[0], d.replica.state) == []
    assert rescue_all(d, c) == 0
    cluster.sync("abd")
    assert {node.value("counter", "n") for node in (a, b, d)} == {11}


def test_rescued_fact_returns_beside_newer_labels() -> None:
    """Facts that an evicted member had written beyond its cut could not be rescued."""
    cluster = Cluster("abc")
    a, c = cluster["a"], cluster["c"]
    a.write(act("fact", "home", "write", {"claim": {"text": "Rome"}, "metadata": {"sure": 1}}))
    cluster.sync()
    c.write(act("fact", "home", "write", {"claim": {"text": "Oslo"}, "metadata": {"sure": 2}}))
    c.write(act("fact", "other", "write", {"claim": {"text": "new"}, "tags": {"kept": True}}))
    c.write(act("fact", "home", "write", {"tags": {"late": True}}))
    a.evict(c)
    cluster.sync("ab")
    a.write(act("fact", "home", "write", {"metadata": {"sure": 3}}))
    d = rejoin(cluster, c, "d")
    cluster.sync("abd")
    assert rescue_all(d, c) == 3
    home, other = d.value("fact", "home"), d.value("fact", "other")
    assert (home["text"], home["contested"], home["tags"]) == ("Oslo", False, ["late"])
    assert home["metadata"] == {"sure": 3}
    assert (other["text"], other["tags"]) == ("new", ["kept"])


# ----------------------------------------------------------------------- a copy and its original


def _cluster_with_an_evicted() -> tuple[Cluster, Node, int]:
    """Return a cluster, one of it that was given up, and how much a copy of that had seen."""
    cluster = Cluster("abc")
    c = cluster["c"]
    c.write(act("log", "l", "append", "shared"))
    cluster.sync()
    c.write(act("log", "l", "append", "in both"))
    seen = c.vector[c.id]
    c.write(act("log", "l", "append", "in the original alone"))
    cluster["a"].evict(c)
    cluster.sync("ab")
    return cluster, c, seen


def _admit(cluster: Cluster, name: str, former: Node, last: int) -> Node:
    newcomer = cluster.node(name)
    cluster["a"].admit(newcomer, predecessor=former.id, predecessor_last=last)
    newcomer.pull(cluster["a"])
    cluster.sync("ab" + name)
    return newcomer


def test_lost_write_is_rescued_by_first_successor_that_holds_it() -> None:
    """The copy was the only successor, and could not rescue writes that only the original held."""
    cluster, c, seen = _cluster_with_an_evicted()
    copy = _admit(cluster, "d", c, seen)
    original = _admit(cluster, "e", c, c.vector[c.id])
    cluster.sync("abde")
    for node in (cluster["a"], copy, original):
        node.stable()
        assert node.epoch.successor(c.id, seen) == copy.id
        assert node.epoch.successor(c.id, seen + 1) == original.id
    rescue = Rescue(c.id, cluster["a"].epoch.settled[c.id], c.log[c.id])
    for lost in rescue.transactions:
        owner = copy if lost.last <= seen else original
        for transaction in rescue.rescue(lost, owner.replica.state):
            owner.commit(transaction.finalize(DEFAULT_LIMITS))
        cluster.sync("abde")
    assert cluster["b"].value("log", "l") == ["shared", "in both", "in the original alone"]


def test_write_held_by_copy_and_original_is_rescued_once() -> None:
    cluster, c, _ = _cluster_with_an_evicted()
    copy = _admit(cluster, "d", c, c.vector[c.id])
    original = _admit(cluster, "e", c, c.vector[c.id])
    rescue = Rescue(c.id, cluster["a"].epoch.settled[c.id], c.log[c.id])
    for holder in (copy, original):
        for lost in rescue.transactions:
            for transaction in rescue.rescue(lost, holder.replica.state):
                holder.commit(transaction.finalize(DEFAULT_LIMITS))
    cluster.sync("abde")
    cluster.sync("abde")
    lines = cluster["b"].value("log", "l")
    assert sorted(lines) == sorted(["shared", "in both", "in the original alone"])


def test_member_may_rescue_writes_without_successor() -> None:
    cluster, c, seen = _cluster_with_an_evicted()
    a = cluster["a"]
    a.stable()
    assert a.epoch.successor(c.id, seen + 1) == a.id
    assert a.epoch.successor(cluster["b"].id, 1) is None, "it is a member still"


def test_successor_after_damage_is_replica_that_held_most() -> None:
    cluster, c, seen = _cluster_with_an_evicted()
    _admit(cluster, "d", c, seen - 1)
    original = _admit(cluster, "e", c, seen)
    cluster.sync("abde")
    cluster["b"].stable()
    assert cluster["b"].epoch.successor(c.id, seen + 1) == original.id


# ---------------------------------------------------------------------------- quarantined writes


def test_disk_with_quarantined_writes_is_not_redundant() -> None:
    """The simulator removed a disk that alone held quarantined writes."""
    world = world_of(4)
    *others, gone = world.machines.values()
    put_and_wait(gone, [("shared", 1)])
    world.run_until(world.converged, "convergence", within_s=30)
    world.run(3)
    assert is_held_elsewhere(world, gone)
    world.network.cut([gone.name], [other.name for other in others])
    world.run(30)
    put_and_wait(gone, [("alone", 2)])
    former = gone.engine.replica_id
    assert evict(others[0], former) is None
    world.run_until(
        lambda: all(former in other.engine.epoch.settled for other in others), "cut", within_s=60
    )
    world.network.heal([gone.name], [other.name for other in others])
    world.run_until(lambda: gone.up and gone.engine.replica_id != former, "new id", within_s=60)
    world.run_until(lambda: admitted(world) and world.converged(), "convergence", within_s=60)
    assert not is_held_elsewhere(world, gone)
