"""What other regions see of a region whose gateways die, leave or are replaced."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from random import Random

import pytest

from gossip.config import LAN, LOCAL, WAN, Config
from gossip.messages import Profile, Record, Stamp, State
from gossip.regions.region_table import REPEAT_US, Regions
from gossip.regions.views import RegionView
from gossip.wire.frames import ViewRequest
from tests.gossip.nodes import NodeWorld
from tests.gossip.pool_world import MS, SECOND
from tests.support.depth import quick_first

HERE = (1, 2, 3)
"""The last of them is no gateway: it knows of other regions what its gateways tell."""
ANN, BOB = Stamp(7, 1, 0), Stamp(8, 1, 0)

# -------------------------------------------------------- a gateway that its successor never met


OLD, NEW, OTHERS = 101, 102, (110, 111)


def _machine_under_a_new_id(seed: int) -> NodeWorld:
    """Kill a region's active gateway, and start another member on its machine, which leads."""
    world = NodeWorld(seed, latency_us=(1 * MS, 80 * MS))
    world.begin([*HERE, OLD, *OTHERS])
    world.run(20 * SECOND)
    world.kill(OLD)
    world.run(500 * MS)
    seeds = [world.place(110), world.place(1)]
    world.start(world.host(NEW, address=world.place(OLD)), seeds)
    return world


def _is_alive(world: NodeWorld, seer: int, member: int) -> bool:
    view = world.views(seer).get(member)
    return view is not None and view.state <= State.SUSPECT


@pytest.mark.slow
@pytest.mark.parametrize("seed", quick_first(range(3)))
def test_dead_gateway_is_dropped_when_successor_does_not_list_it(seed: int) -> None:
    """Other regions showed a dead gateway as alive for minutes if its successor did not know it."""
    world = _machine_under_a_new_id(seed)
    world.until(lambda: not _is_alive(world, 1, OLD), 120 * SECOND)
    world.run(3 * SECOND)
    assert not any(_is_alive(world, seer, OLD) for seer in HERE)
    assert world.complete()


@pytest.mark.slow
def test_successor_view_is_followed_while_gateway_is_suspect() -> None:
    """The successor's view was ignored until the wide-area pool had found the old gateway dead."""
    world = _machine_under_a_new_id(4)
    # It announces once a minute at least; the wide area takes longer to find the other dead.
    world.until(lambda: _is_alive(world, 3, NEW), 62 * SECOND)
    assert _is_alive(world, 1, OLD)


def _record(member: int, generation: int = 1) -> Record:
    profile = Profile(f"n{member}", "eu", f"10.0.0.{member}:7")
    return Record(member, generation, 0, profile)


def _view(*records: Record) -> RegionView:
    view = RegionView("eu")
    view.replace((record, State.ALIVE) for record in records)
    return view


def _followed(regions: Regions, told: RegionView, author: Stamp, now_us: int) -> None:
    fetch = regions.fetch(ViewRequest("eu"), author.member, wide=True)
    assert fetch is not None
    answer = told.answer(fetch.request, author)
    regions.fetched("eu", answer, now_us, lambda _region, _who: True)


def _unlisted() -> Regions:
    """Follow an author that lists three members, and then one that lists one of them only."""
    regions = Regions("us", 100, Random(1))
    _followed(regions, _view(_record(5, 2), _record(6, 2), _record(8)), ANN, 0)
    _followed(regions, _view(_record(8)), BOB, 10 * SECOND)
    return regions


def test_unlisted_member_is_dropped_early_only_if_its_generation_ended() -> None:
    view = _unlisted().others["eu"]
    listed = Stamp(8, 1, 0)
    assert not view.sweep(11 * SECOND, [Stamp(5, 1, 9), listed]), "an earlier life, and one listed"
    assert view.sweep(12 * SECOND, [Stamp(5, 2, 0), Stamp(6, 3, 0), listed]) == {5, 6}
    assert [row.record.member for row in view] == [8]
    assert view.due_us is None


def test_unlisted_member_expires_at_its_deadline() -> None:
    """Unlisted members expired only at the next sweep, up to a minute late."""
    regions = _unlisted()
    due_us = regions.next_deadline_us()
    assert due_us == 130 * SECOND
    assert not regions.given_up(due_us - 1)
    assert regions.given_up(due_us) == {5, 6}
    assert regions.next_deadline_us() is None


# ------------------------------------------------------------------------- both gateways at once


def _world(there: range, seed: int, wide: Config = WAN) -> NodeWorld:
    world = NodeWorld(seed, latency_us=(1 * MS, 80 * MS), wide=wide)
    world.begin([*HERE, *there])
    world.run(20 * SECOND)
    return world


def _state(world: NodeWorld, seer: int, member: int) -> State:
    return world.views(seer)[member].state


def _dead_at_us(world: NodeWorld, seer: int, member: int) -> int:
    deaths = [
        at_us
        for at_us, change in world.hosts[seer].changes
        if change.record.member == member and change.state is State.DEAD
    ]
    return deaths[-1]


@pytest.mark.slow
@pytest.mark.parametrize("seed", quick_first(range(3)))
def test_successor_view_is_fetched_once_gateways_are_dead(seed: int) -> None:
    """The successor's view was fetched only when it repeated its announcement."""
    world = _world(range(101, 105), seed)
    for member in (101, 102):
        world.kill(member)
    world.until(
        lambda: all(_state(world, 3, one) is State.DEAD for one in (101, 102)), 200 * SECOND
    )
    known_us = world.now_us
    # Of the second, too: by the successor's view, whatever the wide area knows of it by then.
    world.until(lambda: _state(world, 1, 101) is State.DEAD, 200 * SECOND)
    assert known_us - _dead_at_us(world, 1, 101) < 10 * SECOND
    assert all(_state(world, 3, one) is State.ALIVE for one in (103, 104))


@pytest.mark.slow
def test_region_without_gateways_is_dead_after_two_minutes() -> None:
    """Dead gateways were reported as suspect, and their region was dead up to a minute late."""
    world = _world(range(101, 104), 5, LAN)
    for member in range(101, 104):
        world.kill(member)
    world.until(lambda: _state(world, 1, 101) is _state(world, 1, 102) is State.DEAD, 120 * SECOND)
    since_us = max(_dead_at_us(world, 1, member) for member in (101, 102))
    world.run(5 * SECOND)
    assert [_state(world, 3, one) for one in (101, 102)] == [State.DEAD, State.DEAD]
    assert _state(world, 3, 103) is State.SUSPECT
    world.until(lambda: _state(world, 3, 103) is State.DEAD, 130 * SECOND)
    assert 120 * SECOND <= _dead_at_us(world, 1, 103) - since_us <= 121 * SECOND
    assert _dead_at_us(world, 3, 103) - since_us <= 125 * SECOND


def test_region_view_marks_only_the_generation_found_dead() -> None:
    view = RegionView("eu")
    records = [Record(one, 2, 0, Profile(f"n{one}", "eu", f"10.0.0.{one}:7")) for one in (7, 8, 9)]
    states = (State.ALIVE, State.ALIVE, State.LEFT)
    view.replace(zip(records, states, strict=True))
    assert view.doubt(0, [Stamp(7, 1, 0), Stamp(8, 2, 3), Stamp(9, 2, 0), Stamp(6, 1, 0)]) == {7, 8}
    assert [row.state for row in view] == [State.SUSPECT, State.DEAD, State.LEFT]


# ------------------------------------------------------------------ an author that is no gateway


LONER = 201
REST = (1, 2, 101, 102)
WIDE = replace(LAN, probe_timeout_us=SECOND)


def _leave(world: NodeWorld) -> None:
    host = world.hosts[LONER]
    world.call(host, host.swim.leave(world.now_us, world.wall(host)))
    host.up = False


def _came_and_went(seed: int) -> NodeWorld:
    """Let the only member of a region leave and come back a few times, and leave for good."""
    chance = Random(seed)
    world = NodeWorld(seed, latency_us=(1 * MS, 80 * MS), config=LOCAL, wide=WIDE)
    world.begin([*REST, LONER])
    world.run(20 * SECOND)
    for _ in range(3):
        _leave(world)
        world.run(chance.randrange(1, 800) * MS)
        world.restart(LONER, [world.place(1)])
        world.run(chance.randrange(1, 3_000) * MS)
    _leave(world)
    return world


def _holding_it_for_alive(world: NodeWorld) -> set[int]:
    return {
        member
        for member in REST
        if (view := world.views(member).get(LONER)) is not None and view.state <= State.SUSPECT
    }


@pytest.mark.slow
@pytest.mark.parametrize("seed", quick_first([27, 39, 88, 115]))
def test_departed_gateway_is_alive_in_no_region(seed: int) -> None:
    """A gateway that left, restarted and left again stayed alive in other regions forever."""
    world = _came_and_went(seed)
    # What is heard of it by hearsay only is suspect at once, and dead after two minutes.
    world.until(lambda: not _holding_it_for_alive(world), 190 * SECOND, SECOND)
    world.run(30 * SECOND)
    assert not _holding_it_for_alive(world)


def _view_of_seven() -> RegionView:
    view = RegionView("eu")
    view.replace([(Record(7, 1, 0, Profile("n7", "eu", "10.0.0.7:7")), State.ALIVE)])
    return view


def _is_it(speaking: int, _region: str, author: int) -> bool:
    return author == speaking


def test_announced_view_is_followed_only_while_its_author_is_gateway() -> None:
    for speaking, author in ((ANN.member, ANN.member), (0, 0)):
        view, regions = _view_of_seven(), Regions("us", 100, Random(1))
        assert regions.fetch(ViewRequest("eu"), BOB.member, wide=True) is not None
        regions.others["eu"] = _view_of_seven()
        assert (
            regions.handle_announcement(view.announce(ANN), 0, first=ANN.member, wide=True) is None
        )
        now_us = 0
        while regions._fetches:
            regions.fetched("eu", None, now_us, partial(_is_it, speaking))
            now_us += 2 * SECOND
            regions.due(now_us)
        assert regions.others["eu"].author == author


def test_region_is_suspect_after_its_author_stopped_announcing() -> None:
    regions = Regions("us", 100, Random(1))
    fetch = regions.fetch(ViewRequest("eu"), ANN.member, wide=True)
    assert fetch is not None
    regions.fetched(
        "eu", _view_of_seven().answer(fetch.request, ANN), 0, lambda _region, _who: True
    )

    def doubted(now_us: int, *, speaks: bool) -> set[int]:
        return regions.doubt_silent(now_us, lambda _region, _who: speaks)

    assert not doubted(10 * REPEAT_US, speaks=True), "lost announcements are no reason"
    assert not doubted(2 * REPEAT_US, speaks=False), "who follows it may be about to speak"
    assert doubted(3 * REPEAT_US, speaks=False) == {7}
    row = regions.row(7)
    assert row is not None
    assert row.state is State.SUSPECT
    assert not doubted(4 * REPEAT_US, speaks=False), "once"
