"""Who joins a cluster that was founded anew belongs to it, whoever had admitted it before."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.replication.session import DEFAULT_SYNC
from simulations.campaign import run_seed
from tests.support.engines import EngineNode, World

_BATCH_BY_BATCH = replace(DEFAULT_SYNC, read_bytes=1)


def admit_in_vain(world: World, sponsor: EngineNode, newcomer: EngineNode) -> None:
    """Have a newcomer admitted, which receives nothing."""
    hello = newcomer.engine.hello(1 << 20)
    sponsor.run(sponsor.engine.membership.greeted(hello, world.now_us, dialled=False))
    world.until(lambda: newcomer.id in sponsor.engine.epoch.records, "admission")


def lost_cluster(world: World) -> tuple[EngineNode, EngineNode]:
    """Return the last member of a cluster, and a newcomer that commits each batch on arrival."""
    first, second = world.cluster("ab")
    second.kill()
    first.put("old", 1)
    newcomer = world.node("n")
    newcomer.disk_us = 0
    return first, newcomer.start()


def restore(world: World, name: str, member: EngineNode, *, found: bool = False) -> EngineNode:
    node = world.node(name, sync=_BATCH_BY_BATCH)
    node.disk = member.disk.copy()
    node.start(found=found)
    world.until(lambda: not found or node.engine.epoch.is_member, "founding")
    return node


def refound(world: World, member: EngineNode) -> EngineNode:
    """End a member after some more writes, and found a cluster from its backup."""
    for number in range(5):
        member.put("later", number)
    founder = restore(world, "f", member, found=True)
    member.kill()
    return founder


def assert_one_cluster(world: World, founder: EngineNode, *others: EngineNode) -> None:
    """Check that all write and converge, also after a restart."""
    nodes = founder, *others
    for value in range(2):
        world.until(lambda: all(node.engine.replica.writable for node in nodes), "members")
        for node in nodes:
            node.put(node.name, value)
        world.settle()
        for node in nodes:
            records = node.engine.epoch.records
            assert node.engine.cluster_id == founder.id
            assert {records[one.id].cluster_id for one in nodes} == {founder.id}
            assert records[founder.id].is_founder
            node.kill()
            node.start()
        for node in others:
            world.link(node, founder)


@pytest.mark.parametrize("mishap", ["none", "cut", "crash"])
def test_newcomer_of_the_lost_cluster_joins_the_new_one(mishap: str) -> None:
    """It wrote under its earlier admission, and the two refused each other for good."""
    world = World(1)
    first, newcomer = lost_cluster(world)
    admit_in_vain(world, first, newcomer)
    founder = refound(world, first)
    world.link(newcomer, founder)
    if mishap != "none":
        world.until(lambda: newcomer.engine.epoch.is_member, "earlier admission")
        assert founder.id not in newcomer.engine.state.vector
        world.cut(newcomer)
        if mishap == "crash":
            newcomer.kill()
            newcomer.start()
        world.spend(5)
        assert not newcomer.engine.replica.writable
        world.link(newcomer, founder)
    assert_one_cluster(world, founder, newcomer)


@pytest.mark.parametrize("crashes", [False, True])
def test_newcomer_goes_on_after_a_break_within_the_earlier_clusters_writes(crashes: bool) -> None:
    """It named the earlier founder, the only one that it knew, and was refused for good."""
    world = World(1)
    first, newcomer = lost_cluster(world)
    founder = refound(world, first)
    world.link(newcomer, founder)
    world.until(lambda: newcomer.engine.epoch.records, "earlier founding")
    assert founder.id not in newcomer.engine.state.vector
    world.cut(newcomer)
    if crashes:
        newcomer.kill()
        newcomer.start()
    world.link(newcomer, founder)
    assert_one_cluster(world, founder, newcomer)


def test_newcomer_of_the_lost_cluster_joins_through_a_restored_node() -> None:
    """The greeting of its only peer still names the earlier cluster."""
    world = World(1)
    first, newcomer = lost_cluster(world)
    admit_in_vain(world, first, newcomer)
    between = restore(world, "r", first)
    founder = refound(world, first)
    world.link(newcomer, between)
    world.spend(1)
    world.link(between, founder)
    world.until(lambda: between.engine.replica.writable, "member")
    between.put("between", 1)
    assert_one_cluster(world, founder, between, newcomer)


def test_earlier_admissions_in_a_later_backup_move_nobody() -> None:
    """They came first in canonical order, and took founder and member to the earlier cluster."""
    world = World(1)
    first, newcomer = lost_cluster(world)
    founder = restore(world, "f", first)
    admit_in_vain(world, first, newcomer)
    admit_in_vain(world, first, founder)
    late = restore(world, "r", first)
    first.kill()
    founder.kill()
    world.spend(1)
    founder.start(found=True)
    world.link(newcomer, founder)
    world.until(lambda: newcomer.engine.replica.writable, "member")
    world.link(late, founder)
    assert_one_cluster(world, founder, newcomer, late)


def test_newcomer_with_only_an_earlier_admission_founds_on_request() -> None:
    world = World(1)
    first, newcomer = lost_cluster(world)
    admit_in_vain(world, first, newcomer)
    founder = refound(world, first)
    world.link(newcomer, founder)
    world.until(lambda: newcomer.engine.epoch.is_member, "earlier admission")
    founder.kill()
    newcomer.kill()
    newcomer.start(found=True)
    assert_one_cluster(world, newcomer)


@pytest.mark.parametrize("has_written", [False, True])
def test_member_of_a_live_cluster_and_its_refounded_copy_refuse_each_other(
    has_written: bool,
) -> None:
    world = World(1)
    first, member = world.cluster("ab")
    if has_written:
        member.put("k", 1)
        world.settle()
    copy = restore(world, "f", first, found=True)
    copy.put("astray", 1)
    world.link(member, copy)
    world.spend(5)
    assert (member.get("astray"), copy.engine.sync.info()) == (None, [])
    assert member.engine.cluster_id == copy.engine.epoch.records[member.id].cluster_id == first.id


def test_newcomer_that_has_begun_with_one_cluster_is_refused_by_another() -> None:
    world = World(1)
    first, newcomer = lost_cluster(world)
    stranger = world.node("x", peers=0).start()
    stranger.put("strange", 1)
    world.link(newcomer, refound(world, first))
    world.until(lambda: newcomer.engine.epoch.records, "earlier founding")
    world.cut(newcomer)
    world.link(newcomer, stranger)
    world.spend(5)
    assert (newcomer.get("strange"), stranger.engine.epoch.members) == (None, {stranger.id})


@pytest.mark.deep
def test_random_world_with_a_refounding_after_an_admission_passes() -> None:
    assert run_seed(8011).verdict == "pass"
