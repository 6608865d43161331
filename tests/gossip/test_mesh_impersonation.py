"""No member can remove, replace or shadow another live member by what it claims."""

from __future__ import annotations

from dataclasses import replace
from math import nan
from random import Random

import pytest

from gossip.config import LAN
from gossip.messages import (
    Ack,
    Alive,
    Coordinate,
    Dead,
    Message,
    Packet,
    Ping,
    Profile,
    Record,
    Stamp,
    State,
    Suspect,
)
from gossip.pool.coordinates import DIMENSIONS, check
from gossip.pool.swim import Swim
from gossip.regions.gateway_lookup import WIDE
from gossip.wire.field_checks import COUNT_MAXIMUM
from gossip.wire.keyring import Keyring
from gossip.wire.sealed_datagrams import Seal
from tests.gossip.hostile import (
    HOSTILE_ADDRESS,
    KEY,
    SMALL,
    TAG,
    Hostile,
    Pool,
    address,
    record,
    two_regions,
)
from tests.gossip.inside import encode_packet, is_gateway, plain_seal
from tests.gossip.nodes import NodeWorld
from tests.gossip.pool_world import SECOND, Host, World
from tests.support.depth import quick_first

# --------------------------------------------------------------------------------- in one region


LIAR, VICTIM = 2, 3


def pool(seed: int = 1) -> World:
    world = World(seed)
    world.grow(5)
    world.run(5 * SECOND)
    return world


def claim(world: World, to: int, *messages: Message, sender: Stamp | None = None) -> None:
    """Send a forged message to another member."""
    host = world.hosts[to]
    stamp = sender or world.hosts[LIAR].swim.me.stamp
    packet = Packet("region:here", stamp, 0, messages)
    source = world.hosts[LIAR].address
    world.call(host, host.swim.receive(packet, source, world.now_us, world.wall(host)))


def unharmed(world: World) -> None:
    """Make sure that all members are alive to each other after a while, and were throughout."""
    world.run(30 * SECOND)
    assert world.whole()
    assert sum(world.deaths(host.member) for host in world.running()) == 0
    for host in world.running():
        place = world.hosts[VICTIM].address
        view = host.swim.view(VICTIM)
        assert view is None or view.record.profile.gossip_address == place


@pytest.mark.parametrize(
    ("kind", "incarnation"),
    quick_first(
        [(Dead, COUNT_MAXIMUM), (Suspect, 0), (Dead, 0), (Dead, 7), (Suspect, COUNT_MAXIMUM)], 2
    ),
)
def test_accusations_do_not_remove_live_member(
    kind: type[Suspect] | type[Dead], incarnation: int
) -> None:
    """An accusation with a maximal incarnation evicted a live node from memberlist."""
    world = pool()
    for _ in range(20):
        for to in (1, 3, 4, 5):
            claim(world, to, kind(Stamp(VICTIM, 1, incarnation), LIAR))
        world.run(SECOND // 2)
    unharmed(world)
    assert world.hosts[VICTIM].swim.me.incarnation <= 100


def test_maximal_incarnation_is_refused_from_other_members() -> None:
    world = pool()
    victim = world.hosts[VICTIM].swim.me
    for to in (1, 3, 4, 5):
        claim(world, to, Alive(replace(victim, incarnation=COUNT_MAXIMUM)))
    unharmed(world)
    for host in world.running():
        view = host.swim.view(VICTIM)
        assert view is None or view.record.incarnation < 100
    assert world.hosts[1].swim.counters.refused["impersonation"]
    # And it can still refute.
    world.pause(VICTIM)
    world.run(20 * SECOND)
    world.resume(VICTIM)
    world.until(world.whole, 20 * SECOND)


@pytest.mark.parametrize(
    ("generation", "address"),
    quick_first([(2, "10.6.6.6:7946"), (2, "10.0.0.3:7946"), (COUNT_MAXIMUM, "10.0.0.2:7946")]),
)
def test_forged_generation_does_not_replace_live_member(generation: int, address: str) -> None:
    world = pool()
    victim = world.hosts[VICTIM].swim.me
    forged = replace(
        victim, generation=generation, profile=replace(victim.profile, gossip_address=address)
    )
    for _ in range(5):
        for to in (1, 3, 4, 5):
            claim(world, to, Alive(forged), sender=forged.stamp)
            claim(world, to, Alive(forged))
            claim(world, to, Dead(forged.stamp, VICTIM), sender=forged.stamp)
        world.run(2 * SECOND)
    unharmed(world)
    for host in world.running():
        view = host.swim.view(VICTIM)
        assert view is None or view.record.generation == 1


def test_address_of_live_member_is_not_changed_by_others() -> None:
    world = pool()
    victim = world.hosts[VICTIM].swim.me
    profile = replace(victim.profile, gossip_address="10.0.0.2:7946")
    for to in (1, 3, 4, 5):
        claim(world, to, Alive(replace(victim, incarnation=5, profile=profile)))
    unharmed(world)
    assert "impersonation" in [warning.name for warning in world.hosts[1].warnings]


@pytest.mark.slow
def test_duplicate_member_id_is_reported_without_flapping() -> None:
    world = pool()
    original = world.hosts[VICTIM]
    for generation in (1, 2):
        copy = world.host(VICTIM, address=f"10.5.5.{generation}:1", generation=generation)
        world.start(copy, ["10.0.0.1:7946"])
        world.hosts[VICTIM] = original
        before = {host.member: len(host.changes) for host in world.running()}
        world.run(60 * SECOND)
        for host in world.running():
            if host.member != VICTIM:
                changes = [one for _, one in host.changes[before[host.member] :]]
                assert not [one for one in changes if one.record.member == VICTIM]
        assert "doubled" in [warning.name for warning in copy.warnings]
        assert "doubled" in [warning.name for warning in original.warnings]
        copy.up = False
    unharmed(world)


def test_coordinates_that_are_not_numbers_are_refused() -> None:
    """Coordinates that were not numbers spread through whole consul clusters."""
    world = pool()
    bad = Coordinate((nan,) * DIMENSIONS, nan, nan)
    host = world.hosts[LIAR]
    host.swim._pool.own_coordinate.value = bad
    # They are refused where they are decoded; here the values go past the wire.
    prober = world.hosts[1].swim._prober
    world.until(lambda: bool(prober._open), 5 * SECOND, 100)
    probe = next(iter(prober._open.values()))
    stamp = world.hosts[probe.member].swim.me.stamp
    ack = Ack(probe.sequence, stamp, 10**15, 10**15, bad)
    packet = Packet("region:here", stamp, 0, (ack,))
    machine = world.hosts[1].swim
    machine.receive(packet, probe.address, world.now_us + 500, world.wall(host))
    assert machine.counters.refused["coordinate"] == 1
    world.run(60 * SECOND)
    for other in world.running():
        if other.member != LIAR:
            check(other.swim._pool.own_coordinate.value)


@pytest.mark.slow
def test_flood_of_invented_members_displaces_no_live_member() -> None:
    world = World(2, config=replace(LAN, members=20))
    world.grow(5)
    world.run(5 * SECOND)
    for member in range(10_000, 10_100):
        profile = Profile("flood", "here", f"10.7.{member >> 8 & 255}.{member & 255}:1")
        claim(world, 1, Alive(Record(member, 1, 0, profile)))
    machine = world.hosts[1].swim
    assert machine.counters.refused["members"] > 75
    assert sum(view.state <= State.SUSPECT for view in machine.members()) < 20
    world.run(100 * SECOND)
    for host in world.running():
        alive = {v.record.member for v in host.swim.members() if v.state is State.ALIVE}
        assert alive == set(range(1, 6)) - {host.member}
        assert len(host.swim.members()) <= 4 * 20
    assert not [warning for warning in world.hosts[2].warnings if warning.name == "degraded"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("generation", "incarnation"),
    quick_first([(COUNT_MAXIMUM, 0), (1, COUNT_MAXIMUM), (1, 900)], 2),
)
def test_forged_record_of_newcomer_does_not_prevent_its_join(
    generation: int, incarnation: int
) -> None:
    world = pool()
    newcomer = world.host(9)
    forged = replace(newcomer.swim.me, generation=generation, incarnation=incarnation)
    for to in (1, 3, 4, 5):
        claim(world, to, Alive(forged))
    world.run(2 * SECOND)
    world.start(newcomer, ["10.0.0.1:7946"])
    world.run(60 * SECOND)
    assert world.whole()
    for host in world.running():
        view = host.swim.view(9)
        assert view is None or view.record.generation == 1


def test_forged_record_of_dead_member_does_not_prevent_its_restart() -> None:
    world = pool()
    old = world.hosts[VICTIM].swim.me
    world.kill(VICTIM)
    world.until(lambda: world.all_see(VICTIM, State.DEAD), 30 * SECOND)
    for to in (1, 4, 5):
        claim(world, to, Alive(replace(old, generation=COUNT_MAXIMUM)))
        claim(world, to, Alive(replace(old, incarnation=COUNT_MAXIMUM)))
    world.run(10 * SECOND)
    assert world.all_see(VICTIM, State.DEAD)
    world.restart(VICTIM, ["10.0.0.1:7946"])
    world.until(world.whole, 20 * SECOND)


def _answer(pool: Pool, hostile: Hostile, said: Stamp) -> int:
    """Answer messages to the hostile address in that member's name; return how many."""
    answered = 0
    while pool.caught:
        member, data = pool.caught.pop()
        for message in hostile._own.open(data).messages:
            if isinstance(message, Ping):
                profile = replace(record(said.member).profile, gossip_address=HOSTILE_ADDRESS)
                alive = Alive(replace(record(said.member), **said._asdict(), profile=profile))
                messages: tuple[Message, ...] = (Ack(message.sequence, said, 1, 1), alive)
                packet = encode_packet(Packet(TAG, said, 0, messages))
                pool.datagram(member, hostile.sealed(packet), HOSTILE_ADDRESS)
                answered += 1
    return answered


def test_identity_claimed_at_seed_address_is_checked_with_live_member() -> None:
    """Any answer from a contacted address was believed, even in the name of a live member."""
    pool = Pool(3, SMALL, seed=1)
    hostile = Hostile(Random(1), pool)
    machine = pool.machines[1]
    pool.run(1, machine.join([HOSTILE_ADDRESS], pool.now_us, pool.wall_us))
    answered = 0
    for _ in range(100):
        answered += _answer(pool, hostile, Stamp(2, 2, 0))
        pool.advance(100_000)
    assert answered
    view = machine.view(2)
    assert view is not None
    assert view.state is State.ALIVE
    assert view.record.generation == 1
    assert view.record.profile.gossip_address == address(2)
    assert machine.counters.refused["impersonation"]


# -------------------------------------------------------------------------------- across regions


def _claim(pool: Pool, claimed: Stamp) -> None:
    """Knock at the gateway's wide-area pool as that life, and answer whatever it asks."""
    seal = Seal("c", Keyring([KEY]), Random(claimed.generation).randbytes(16))
    reader = Seal("c", Keyring([KEY]), b"hostile receiver")
    profile = replace(record(3).profile, gossip_address=HOSTILE_ADDRESS)
    alive = Alive(replace(record(3), **claimed._asdict(), profile=profile))

    def say(*messages: Message) -> None:
        packet = encode_packet(Packet("wide", claimed, 0, messages))
        pool.datagram(1, seal.seal(packet), HOSTILE_ADDRESS)

    say(Ping(1, 1, HOSTILE_ADDRESS, 0))
    for _ in range(20):
        while pool.caught:
            member, data = pool.caught.pop()
            for message in reader.open(data).messages:
                if isinstance(message, Ping) and member == 1:
                    say(Ack(message.sequence, claimed, 1, 1), alive)
        pool.advance(100_000)


@pytest.mark.slow
def test_generation_claimed_in_wide_area_pool_does_not_block_local_member() -> None:
    """A generation forged in the wide-area pool made a gateway refuse its neighbour's packets."""
    pool = Pool(6, SMALL, 3, two_regions)
    gateway = pool.machines[1]
    assert is_gateway(gateway)
    for generation in (2, 3, 4):
        _claim(pool, Stamp(3, generation, 0))
    far = gateway._wide.view(3)
    assert far is not None
    assert far.record.generation == 4
    pool.advance(10_000_000)
    view = gateway.view(3)
    assert view.state is State.ALIVE
    assert view.record.generation == 1
    assert not view.degraded
    assert gateway.counters["datagrams refused: Replayed"] == 0


REGIONS = ((1, 2, 3), (100, 101, 102), (200, 201, 202))


@pytest.mark.slow
def test_view_of_own_region_overrides_claim_in_wide_area_pool() -> None:
    """Other regions believed a member forged in the wide-area pool rather than its own region."""
    world = NodeWorld(5)
    for region in REGIONS:
        world.begin(region, [region[0], 1])
    world.until(world.complete, 60 * SECOND)
    # Member 102 is no gateway; somebody with the key plays it, in a life to come.
    place = "10.6.6.6:7946"
    claim = Record(102, 50, 0, Profile("node-102", "r1", place))
    swim = Swim(claim, WIDE, world.wide, Random(1), plain_seal("test"))
    liar = Host(9_102, place, swim, generation=50)
    world.start(liar, [world.place(1), world.place(200)])
    world.run(60 * SECOND)
    assert sum(view.state is State.ALIVE for view in swim.members()) >= 6, "it is in that pool"
    for region in REGIONS:
        for member in region:
            if member != 102:
                view = world.views(member)[102]
                assert view.record.generation == 1
                assert view.record.profile.gossip_address == world.place(102)
                assert view.state is State.ALIVE
                reported = world.changes_of(member, 102)
                assert {change.record.generation for change in reported} == {1}
