"""Regions find each other by seeds, redirects and gateways, and again after a partition."""

from __future__ import annotations

from dataclasses import replace

import pytest

from gossip.config import LAN, WAN
from gossip.mesh import Mesh
from gossip.messages import State
from gossip.pool.saved_peers import write_peers
from gossip.regions import views
from gossip.wire.packet_codec import pack
from tests.gossip.inside import is_gateway
from tests.gossip.nodes import NodeWorld
from tests.gossip.pool_world import MS, SECOND
from tests.support.depth import quick_first

# ------------------------------------------------------------- a seed that only one member knows


@pytest.mark.parametrize("seed", quick_first(range(2)))
def test_gateways_learn_remote_seed_from_plain_member(seed: int) -> None:
    """Two regions never met if the only member that knew the other region was no gateway."""
    world = NodeWorld(seed)
    world.start(world.host(100))
    world.run(5 * SECOND)
    for member, heard_of in ((3, 100), (2, 3), (1, 2)):
        world.start(world.host(member), [world.place(heard_of)])
    world.until(world.complete, 30 * SECOND)
    assert not is_gateway(world.mesh(3))


def test_gateways_learn_saved_remote_peers_from_plain_member() -> None:
    world = NodeWorld()
    world.start(world.host(100))
    abroad = write_peers([(100, world.place(100))])
    world.start(world.host(3, remembered=pack((1, write_peers([]), abroad))))
    for member in (2, 1):
        world.start(world.host(member), [world.place(3)])
    world.until(world.complete, 30 * SECOND)
    assert not is_gateway(world.mesh(3))


@pytest.mark.parametrize("seed", quick_first(range(2)))
def test_gateways_of_one_region_meet_in_wide_area_pool(seed: int) -> None:
    """Gateways that had entered the wide-area pool through different seeds never met there."""
    world = NodeWorld(seed)
    for member in (3, 2, 1):
        world.start(world.host(member), [world.place(3)])
    # It is gone before either of the others asks it for the wide area.
    world.until(world.complete, SECOND)
    world.kill(3)
    world.run(20 * SECOND)
    world.start(world.host(100), [world.place(2)])
    world.until(world.complete, 60 * SECOND)


@pytest.mark.parametrize("told", quick_first([3, 1]))
def test_remote_seed_joined_after_start_is_contacted(told: int) -> None:
    world = NodeWorld()
    world.start(world.host(100))
    for member in (1, 2, 3):
        world.start(world.host(member), [world.place(one) for one in (1, 2, 3) if one != member])
    # Before the election.
    world.run(SECOND // 2)
    host = world.hosts[told]
    world.call(host, host.swim.join([world.place(100)], world.now_us, world.wall(host)))
    world.until(world.complete, 30 * SECOND)


@pytest.mark.deep
def test_plain_member_forwards_unanswered_seeds_ever_less_often() -> None:
    world = NodeWorld()
    world.begin([100, 1, 2, 3, 4, 5])
    world.until(world.complete, 60 * SECOND)
    world.run(60 * SECOND)
    told = [_told(world.mesh(member)) for member in (3, 4, 5)]
    world.run(300 * SECOND)
    assert [_told(world.mesh(member)) for member in (3, 4, 5)] == told
    host = world.hosts[5]
    nowhere = [f"10.9.0.{number}:7946" for number in range(1, 21)]
    world.call(host, host.swim.join(nowhere, world.now_us, world.wall(host)))
    world.run(1_000 * SECOND)
    # Half a minute apart at first, and twice as long each time.
    assert 3 <= _told(world.mesh(5)) - told[2] <= 7


def test_every_remote_seed_is_tried_among_many_dead_ones() -> None:
    world = NodeWorld()
    world.begin([1, 2, 3])
    world.until(world.complete, 10 * SECOND)
    world.start(world.host(100))
    host = world.hosts[3]
    ways = [f"10.9.0.{number}:7946" for number in range(1, 12)] + [world.place(100)]
    world.call(host, host.swim.join(ways, world.now_us, world.wall(host)))
    world.until(world.complete, 3_600 * SECOND, step_us=SECOND)


def _told(mesh: Mesh) -> int:
    return mesh.counters["doors told"]


# -------------------------------------------------------------- a region that starts all at once


@pytest.mark.parametrize(("regions", "size"), quick_first([(2, 6), (3, 12)]))
def test_region_started_at_once_has_two_gateways(regions: int, size: int) -> None:
    """All members of a region became gateways if they started together with one remote seed."""
    world = NodeWorld()
    members = [100 * region + one for region in range(regions) for one in range(1, size + 1)]
    world.begin(members, [1])
    assert world.until(world.complete, 60 * SECOND) < 10 * SECOND
    world.run(30 * SECOND)
    gateways = [member for member in members if is_gateway(world.mesh(member))]
    assert gateways == [member for member in members if member % 100 <= 2]


@pytest.mark.parametrize("seed", quick_first(range(2)))
def test_members_stay_listed_while_several_gateways_announce_their_region(seed: int) -> None:
    """A member that the last of them did not know yet vanished for a minute."""
    world = NodeWorld(seed)
    world.begin([1, 2, 3])
    world.until(world.complete, 30 * SECOND)
    # By different doors, soon after one another: each is a gateway until it meets the others.
    newcomers = {103: 2, 101: 3, 102: 1, 100: 2}
    for member, door in newcomers.items():
        world.start(world.host(member), [world.place(door)])
        world.run(200 * MS)
    world.until(world.complete, 60 * SECOND)
    world.run(5 * SECOND)
    for step in range(40):
        assert world.complete(), f"after {step} steps"
        world.run(500 * MS)
    for seer in (1, 2, 3):
        for about in newcomers:
            changes = world.changes_of(seer, about)
            assert not any(change.gone for change in changes)
            assert {change.state for change in changes} == {State.ALIVE}


@pytest.mark.parametrize("seed", quick_first(range(2)))
def test_gateways_that_meet_in_wide_area_pool_join_their_local_pools(seed: int) -> None:
    """Two members of one region met in the wide-area pool, and their local pools stayed apart."""
    world = NodeWorld(seed)
    world.start(world.host(2), [])
    world.run(3 * SECOND)
    for member, heard_of in ((200, 2), (100, 200), (101, 100), (1, 101)):
        world.start(world.host(member), [world.place(heard_of)])

    def met() -> bool:
        views = [world.views(1).get(2), world.views(2).get(1)]
        return all(
            view is not None and view.state is State.ALIVE and view.tier == "local"
            for view in views
        )

    world.until(met, 60 * SECOND)
    world.until(world.complete, 60 * SECOND)


# ------------------------------------------------------------------ a region that is unreachable


@pytest.mark.slow
def test_members_of_unreachable_region_are_dead_until_it_returns() -> None:
    """They stayed suspect forever: no key could be rotated, and streams were dialled endlessly."""
    world = NodeWorld(1, wide=LAN)
    world.begin([1, 2, 3, 100, 101, 102])
    world.until(world.complete, 120 * SECOND)
    here, there = (1, 2, 3), (100, 101, 102)
    world.split(here, there)
    world.until(
        lambda: all(world.state(one, other) is State.DEAD for one in here for other in there),
        300 * SECOND,
        SECOND,
    )
    assert all(world.reported(one)[102] is State.DEAD for one in here)
    world.heal()
    world.until(world.complete, 300 * SECOND)


def test_members_of_lost_region_are_reaped(monkeypatch: pytest.MonkeyPatch) -> None:
    """They were listed forever; a day's silence is ten minutes here."""
    lost_us = 600 * SECOND
    monkeypatch.setattr(views, "_LOST_US", lost_us)
    world = NodeWorld(2, wide=replace(WAN, reap_dead_us=lost_us))
    world.begin([1, 100, 101, 102])
    world.until(world.complete, 120 * SECOND)
    for member in (100, 101, 102):
        world.kill(member)
    world.until(lambda: 102 not in world.views(1), 2 * lost_us, SECOND)


def test_member_that_moved_to_another_region_is_alive_there() -> None:
    """A member that moved was dead to its former neighbours for a day."""
    world = NodeWorld(3)
    world.begin([1, 2, 100, 101])
    world.until(world.complete, 120 * SECOND)
    world.kill(101)
    world.until(lambda: world.views(100)[101].state is State.DEAD, 60 * SECOND)
    moved = world.host(101, generation=2, region="r0")
    world.start(moved, [world.place(1)])
    world.until(lambda: world.views(100)[101].state is State.ALIVE, 300 * SECOND)
    assert world.views(100)[101].record.generation == 2
    assert world.reported(100)[101] is State.ALIVE


@pytest.mark.slow
def test_regions_meet_after_restart_without_former_gateways() -> None:
    """Only gateways saved peers of other regions."""
    world = NodeWorld(4)
    world.begin([1, 2, 3, 100, 101, 102])
    world.until(world.complete, 120 * SECOND)
    world.run(60 * SECOND)
    for member in list(world.hosts):
        world.kill(member)
    world.run(60 * SECOND)
    for member in (3, 102):
        world.restart(member)
    world.until(world.complete, 600 * SECOND)
