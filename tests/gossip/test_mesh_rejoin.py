"""A pool that was partitioned, paused or restarted becomes whole again."""

from __future__ import annotations

from dataclasses import replace

import pytest

from gossip.config import LOCAL
from gossip.errors import UnknownMember
from gossip.messages import State
from tests.gossip.pool_world import SECOND, World
from tests.support.depth import quick_first


def _world(seed: int) -> World:
    """Return a pool in a hurry: it gives up and contacts members sooner."""
    return World(seed, config=LOCAL)


@pytest.mark.sampled
@pytest.mark.parametrize("count", quick_first([2, 5, 20], 2))
def test_halves_rejoin_after_long_partition(count: int) -> None:
    """The halves of a memberlist pool never rejoined after a long partition."""
    world = _world(count)
    world.grow(count)
    world.run(5 * SECOND)
    one, other = range(1, count // 2 + 1), range(count // 2 + 1, count + 1)
    world.split(one, other)
    world.run(10 * LOCAL.gossip_to_dead_us + 60 * SECOND)
    assert all(world.state(a, b) is State.DEAD for a in one for b in other)
    before = sum(host.octets for host in world.running())
    world.heal()
    took = world.until(world.whole, 2 * LOCAL.rejoin_interval_us)
    octets = sum(host.octets for host in world.running()) - before
    assert octets / count / max(1.0, took / SECOND) < 16_384, "healing is a storm"


@pytest.mark.slow
def test_reaped_members_rejoin_after_partition() -> None:
    config = replace(LOCAL, reap_dead_us=60 * SECOND)
    world = World(3, config=config)
    world.grow(4)
    world.run(5 * SECOND)
    world.split([1, 2], [3, 4])
    world.run(300 * SECOND)
    assert all(world.state(a, b) is None for a in (1, 2) for b in (3, 4))
    # The seed is on one side, and its address is nobody's any more on the other.
    world.heal()
    world.until(world.whole, 2 * LOCAL.rejoin_interval_us)


def test_pool_reforms_without_seeds_after_simultaneous_restart() -> None:
    world = _world(4)
    world.grow(5)
    world.run(60 * SECOND)
    for member in range(1, 6):
        world.kill(member)
    world.run(60 * SECOND)
    for member in range(1, 6):
        world.restart(member)
    world.until(world.whole, 30 * SECOND)
    assert all(view.record.generation == 2 for view in world.hosts[1].swim.members())


@pytest.mark.slow
def test_pool_reforms_after_staggered_restart() -> None:
    """Members of a memberlist pool stayed dead after a mass restart."""
    world = _world(5)
    world.grow(5)
    world.run(60 * SECOND)
    for member in range(1, 6):
        world.kill(member)
        world.run(8 * SECOND)
    world.run(60 * SECOND)
    for member in range(1, 6):
        world.restart(member)
        world.run(3 * SECOND)
    world.until(world.whole, 60 * SECOND)


@pytest.mark.slow
def test_member_paused_beyond_gossip_to_dead_rejoins() -> None:
    world = _world(6)
    world.grow(4)
    world.run(5 * SECOND)
    world.pause(2)
    world.run(10 * LOCAL.gossip_to_dead_us)
    world.resume(2)
    world.until(world.whole, 2 * LOCAL.rejoin_interval_us)


def test_damaged_saved_peers_are_ignored_with_warning() -> None:
    world = _world(7)
    for remembered in (b"", b"\x00", b"\xc1", b"\x91\x07", b"\x92\x01\x01", b"\xff" * 99):
        host = world.host(1, remembered=remembered)
        world.start(host)
        names = [warning.name for warning in host.warnings]
        assert names == (["remembered"] if remembered else [])


@pytest.mark.slow
def test_seed_under_other_name_is_contacted_only_while_unknown() -> None:
    world = _world(8)
    first = world.start(world.host(1))
    world.by_address["seed.example:7946"] = first
    world.start(world.host(2), ["seed.example:7946"])
    world.until(world.whole, 5 * SECOND)
    tried = world.tried["seed.example:7946"]
    world.run(600 * SECOND)
    assert world.tried["seed.example:7946"] == tried
    world.kill(1)
    world.until(lambda: world.all_see(1, State.DEAD), 30 * SECOND)
    world.run(60 * SECOND)
    assert world.tried["seed.example:7946"] > tried, "now nobody is known there"


@pytest.mark.slow
def test_departed_member_is_not_contacted_after_restart() -> None:
    world = _world(9)
    world.grow(3)
    world.run(40 * SECOND)
    world.call(world.hosts[3], world.hosts[3].swim.leave(world.now_us, 0))
    world.kill(3)
    world.run(60 * SECOND)
    world.kill(2)
    world.run(SECOND)
    tried = world.tried[world.hosts[3].address]
    world.restart(2)
    world.until(world.whole, 5 * SECOND)
    world.run(300 * SECOND)
    assert world.tried[world.hosts[3].address] == tried


def _kept(hosts: dict[int, str]) -> bytes:
    """Return the saved bytes of a host that has met these members."""
    world = _world(99)
    host = world.start(world.host(1000))
    for member, place in hosts.items():
        host.swim._rejoin.seek(member, place)
    host.swim._pool.remember_soon()
    world.run(SECOND)
    assert host.remembered
    return host.remembered


def test_redirected_addresses_do_not_displace_configured_seeds() -> None:
    world = _world(1)
    host = world.start(world.host(1), ["10.0.0.2:7946"])
    for number in range(40):
        named = [f"10.7.{number}.{place}:1" for place in range(8)]
        join = host.swim.join(named, world.now_us, world.wall(host), hearsay=True)
        world.call(host, join)
        world.run(SECOND)
    assert len(host.swim._rejoin._seeds) <= 64
    tried = world.tried["10.0.0.2:7946"]
    world.run(100 * LOCAL.rejoin_interval_us)
    assert world.tried["10.0.0.2:7946"] > tried


def test_latest_dead_members_are_contacted_first() -> None:
    """With hundreds of dead ids contacted alike, a rejoin took 250 attempts on average."""
    gone = {member: f"10.8.{member >> 8}.{member & 255}:1" for member in range(2000, 2500)}
    world = _world(2)
    first = world.start(world.host(1, remembered=_kept(gone)))
    second = world.start(world.host(2, remembered=_kept(gone)), [first.address])
    world.until(world.whole, 10 * SECOND)
    world.split([1], [2])
    world.until(lambda: world.state(1, 2) is world.state(2, 1) is State.DEAD, 60 * SECOND)
    world.run(LOCAL.gossip_to_dead_us)
    # Without the seed, which is another way.
    second.swim._rejoin._seeds.clear()
    world.heal()
    world.until(world.whole, 20 * LOCAL.rejoin_interval_us)


def test_dead_member_is_not_contacted_at_reused_address() -> None:
    world = _world(3)
    world.grow(3)
    world.run(40 * SECOND)
    place = world.hosts[3].address
    world.kill(3)
    world.start(world.host(4, address=place, name="successor"), [world.hosts[1].address])
    world.until(lambda: world.state(1, 3) is State.DEAD, 60 * SECOND)
    world.until(lambda: world.state(1, 4) is State.ALIVE, 60 * SECOND)
    world.run(60 * SECOND)
    before = world.hosts[1].swim.counters.rejoin_attempts
    world.run(8 * LOCAL.rejoin_interval_us)
    assert world.hosts[1].swim.counters.rejoin_attempts == before
    world.kill(4)
    world.until(lambda: world.state(1, 4) is State.DEAD, 60 * SECOND)
    world.run(8 * LOCAL.rejoin_interval_us)
    assert world.hosts[1].swim.counters.rejoin_attempts > before, "either may come back there"


def test_leaving_member_saves_peers_it_has_just_met() -> None:
    """No member contacts a departed one, so it has to find the pool by itself."""
    world = _world(4)
    world.grow(2)
    world.run(5 * SECOND)
    world.kill(2)
    world.restart(2, [world.hosts[1].address], address="10.0.0.22:7946")
    leaver = world.hosts[1]

    def met() -> bool:
        view = leaver.swim.view(2)
        return view is not None and view.record.generation == 2

    world.until(met, 20 * SECOND)
    world.call(leaver, leaver.swim.leave(world.now_us, world.wall(leaver)))
    world.kill(1)
    world.until(lambda: world.state(2, 1) is State.LEFT, 10 * SECOND)
    # Of the seed that it was started with, nothing is left either.
    world.hosts[2].swim._rejoin._seeds.clear()
    world.restart(1)
    world.until(world.whole, 10 * SECOND)


def test_forget_ends_rejoin_attempts_for_reaped_member() -> None:
    world = World(5, config=replace(LOCAL, reap_dead_us=60 * SECOND))
    world.grow(3)
    world.run(40 * SECOND)
    world.kill(3)
    world.until(lambda: world.state(1, 3) is State.DEAD, 60 * SECOND)
    world.run(90 * SECOND)
    host, place = world.hosts[1], world.hosts[3].address
    assert world.state(1, 3) is None
    tried = world.tried[place]
    world.call(host, host.swim.forget(3, world.now_us))
    world.call(world.hosts[2], world.hosts[2].swim.forget(3, world.now_us))
    world.run(10 * LOCAL.rejoin_interval_us)
    assert world.tried[place] == tried
    with pytest.raises(UnknownMember):
        host.swim.forget(3, world.now_us)
