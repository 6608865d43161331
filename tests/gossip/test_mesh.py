"""Nodes of several regions in virtual time: their member tables, gateways and streams."""

from __future__ import annotations

from dataclasses import replace

import pytest

from gossip.config import LAN
from gossip.errors import KeyringError, TooLarge, UnknownMember
from gossip.messages import Packet, Ping, Stamp, State
from gossip.pool.saved_peers import saved_addresses
from gossip.regions.gateway_lookup import WIDE
from gossip.wire.frame_codec import encode_frame
from gossip.wire.frames import Frame, ViewRequest
from gossip.wire.keyring import Keyring
from gossip.wire.sealed_datagrams import Seal
from tests.gossip.inside import encode_packet, is_gateway, plain_seal
from tests.gossip.nodes import NodeWorld
from tests.gossip.pool_world import SECOND
from tests.support.depth import quick_first

REGIONS = ((1, 2, 3), (100, 101, 102), (200, 201, 202))
ALL = [member for region in REGIONS for member in region]


def three_regions(seed: int = 0, **more: object) -> NodeWorld:
    """Every node is seeded with the first of its region, and with the first of all."""
    world = NodeWorld(seed, **more)  # type: ignore[arg-type]
    for region in REGIONS:
        world.begin(region, [region[0], 1])
    world.until(world.complete, 60 * SECOND)
    return world


def reports_add_up(world: NodeWorld) -> bool:
    return all(
        world.reported(host.member)
        == {member: view.state for member, view in world.views(host.member).items()}
        for host in world.running()
    )


@pytest.mark.parametrize("seed", quick_first(range(3)))
def test_nodes_of_all_regions_know_each_other(seed: int) -> None:
    world = three_regions(seed)
    for member in ALL:
        region = f"r{member // 100}"
        tiers = {other: view.tier for other, view in world.views(member).items()}
        for other, tier in tiers.items():
            if world.views(member)[other].record.profile.region == region:
                assert tier == "local"
            else:
                assert tier in ("wide", "remote")
        assert world.mesh(member).gateways(region) == tuple(sorted(
            one for one in ALL if one // 100 == member // 100
        )[:2])  # fmt: skip
    assert reports_add_up(world)


def test_only_gateways_probe_across_regions() -> None:
    world = three_regions()
    world.run(30 * SECOND)
    gateways = {member for member in ALL if is_gateway(world.mesh(member))}
    assert gateways == {1, 2, 100, 101, 200, 201}
    for member in gateways:
        views = world.views(member)
        for region in REGIONS:
            if member not in region:
                assert [views[one].tier for one in region] == ["wide", "wide", "remote"]
                assert views[region[0]].round_trip_us is not None
    assert {view.tier for view in world.views(3).values()} == {"local", "remote"}


def test_region_of_ten_keeps_few_gateways_after_start() -> None:
    world = NodeWorld(3)
    world.begin(list(range(1, 11)))
    world.run(20 * SECOND)
    inside = [member for member in range(1, 11) if is_gateway(world.mesh(member))]
    assert inside[:2] == [1, 2]
    assert len(inside) <= 4


def test_death_and_restart_reach_all_regions() -> None:
    world = three_regions()
    world.kill(102)
    world.until(lambda: world.all_see(102, State.DEAD), 40 * SECOND)
    assert reports_add_up(world)
    world.restart(102)
    world.until(world.complete, 40 * SECOND)
    assert world.views(3)[102].record.generation == 2
    assert reports_add_up(world)


def test_departure_reaches_all_regions() -> None:
    world = three_regions()
    leaving = world.hosts[202]
    world.call(leaving, leaving.swim.leave(world.now_us, world.wall(leaving)))
    leaving.up = False
    world.until(lambda: world.all_see(202, State.LEFT), 20 * SECOND)


def test_departed_node_answers_no_input() -> None:
    world = three_regions()
    leaving = world.hosts[1]
    world.call(leaving, leaving.swim.leave(world.now_us, world.wall(leaving)))
    world.until(lambda: world.all_see(1, State.LEFT), 60 * SECOND)
    leaving.octets = leaving.packets = 0
    assert leaving.swim.next_deadline_us() is None
    ping = Ping(7, 0, "10.9.9.9:1", 0)
    for pool in ("region:r0", "region:r1", WIDE):
        packet = encode_packet(Packet(pool, Stamp(100, 1, 0), 0, (ping,)))
        sealed = plain_seal("test").seal(packet)
        assert leaving.swim.receive_datagram(sealed, "x:1", world.now_us, 0) == []
        frame = encode_frame(Frame(pool, Stamp(100, 1, 0), ViewRequest("r0")))
        assert leaving.swim.receive_stream("s", frame, world.now_us, 0) == []
    world.run(20 * SECOND)
    assert (leaving.octets, leaving.packets) == (0, 0)


@pytest.mark.slow
def test_warm_gateway_takes_over_after_death_of_active_one() -> None:
    world = three_regions(wide=LAN)
    world.kill(100)
    world.until(lambda: world.all_see(100, State.DEAD), 90 * SECOND)
    assert world.mesh(1).gateways("r1") == (101, 102)
    world.until(lambda: is_gateway(world.mesh(102)), 20 * SECOND)
    # What happens behind the new one is still told.
    world.kill(102)
    world.until(lambda: world.all_see(102, State.DEAD), 60 * SECOND)
    world.restart(102)
    world.restart(100)
    world.until(world.complete, 120 * SECOND)
    assert world.mesh(1).gateways("r1") == (100, 101)
    assert reports_add_up(world)


def test_third_node_becomes_gateway_after_both_die() -> None:
    world = three_regions(wide=LAN)
    world.kill(1)
    world.kill(2)
    # The third is the gateway now, and finds the other regions by what it knows of them.
    world.until(lambda: is_gateway(world.mesh(3)), 60 * SECOND)
    world.until(lambda: world.all_see(1, State.DEAD) and world.all_see(2, State.DEAD), 120 * SECOND)
    assert world.views(202)[3].state is State.ALIVE
    assert world.mesh(200).gateways("r0") == (3,)


@pytest.mark.slow
def test_partitioned_region_is_suspect_until_it_returns() -> None:
    world = three_regions(wide=LAN)
    rest = [member for member in ALL if member < 200]
    world.split(REGIONS[2], rest)
    world.until(
        lambda: all(
            world.state(member, other) in (State.SUSPECT, State.DEAD)
            for member in rest
            for other in REGIONS[2]
        ),
        180 * SECOND,
    )
    assert all(world.state(200, member) is State.ALIVE for member in REGIONS[2] if member != 200)
    world.kill(102)
    world.run(60 * SECOND)
    world.heal()
    world.until(world.complete, 180 * SECOND)
    assert world.state(202, 102) is State.DEAD
    assert reports_add_up(world)


@pytest.mark.slow
def test_split_region_has_gateways_on_both_sides() -> None:
    world = three_regions()
    world.split([100], [101, 102])
    world.until(
        lambda: world.state(100, 101) is State.DEAD and world.state(101, 100) is State.DEAD,
        60 * SECOND,
    )
    world.until(lambda: is_gateway(world.mesh(102)), 20 * SECOND)
    world.run(20 * SECOND)
    # Gateways hear both sides themselves.
    assert world.state(1, 100) is State.ALIVE
    assert world.state(1, 101) is State.ALIVE
    world.heal()
    world.until(world.complete, 120 * SECOND)
    assert reports_add_up(world)


@pytest.mark.slow
def test_regions_reconnect_after_restart_of_all_nodes() -> None:
    world = three_regions()
    world.run(60 * SECOND)
    for member in ALL:
        world.kill(member)
    world.run(60 * SECOND)
    for member in ALL:
        world.restart(member)
    world.until(world.complete, 120 * SECOND)
    assert {world.views(1)[other].record.generation for other in ALL[1:]} == {2}


@pytest.mark.parametrize("seed", quick_first(range(3)))
def test_regions_connect_through_one_seed(seed: int) -> None:
    world = NodeWorld(seed)
    world.begin(ALL)
    world.until(world.complete, 60 * SECOND)
    world.run(20 * SECOND)
    assert world.complete()
    assert reports_add_up(world)


@pytest.mark.parametrize("seed", quick_first(range(2)))
def test_regions_connect_despite_packet_loss(seed: int) -> None:
    world = NodeWorld(seed, loss=0.25)
    world.begin(ALL)
    world.until(world.complete, 300 * SECOND)


def test_node_finds_its_region_through_seed_in_another() -> None:
    world = NodeWorld(1)
    world.begin([1, 2, 3])
    world.begin([100], [1])
    world.until(world.complete, 60 * SECOND)
    # It knows nobody of its region; node 3 is no gateway, and knows its region by views only.
    world.begin([101], [3])
    world.until(world.complete, 60 * SECOND)
    assert world.views(101)[100].tier == "local"
    assert world.mesh(3).counters["referrals"] > 0


def test_mesh_limits_referrals_per_second() -> None:
    world = three_regions()
    plain = plain_seal("test")
    ping = Ping(7, 0, "10.9.9.9:1", 0)
    data = plain.seal(encode_packet(Packet("region:r1", Stamp(999, 1, 0), 0, (ping,))))
    mesh = world.mesh(1)
    world.run(2 * SECOND)
    told = sum(len(mesh.receive_datagram(data, "x:1", world.now_us, 0)) for _ in range(200))
    assert 0 < told <= 50
    assert mesh.counters["datagrams for other pools"] >= 150
    unknown = plain.seal(encode_packet(Packet("region:zz", Stamp(999, 1, 0), 0, (ping,))))
    world.run(2 * SECOND)
    assert mesh.receive_datagram(unknown, "x:1", world.now_us, 0) == []


def test_invalid_input_raises_nothing() -> None:
    world = three_regions()
    mesh = world.mesh(1)
    for data in (b"", b"\0" * 40, bytes(range(256)) * 5):
        assert mesh.receive_datagram(data, "x:1", world.now_us, 0) == []
        assert mesh.receive_stream("s", data, world.now_us, 0) == []
        assert mesh.exchanged(3 * 999 + 2, data, world.now_us, 0) == []
    assert sum(mesh.counters.values()) > 6


# ------------------------------------------------------------------ commands


def test_broadcast_reaches_own_region_only() -> None:
    world = three_regions()
    host = world.hosts[101]
    world.call(host, world.mesh(101).broadcast(b"news", world.now_us))
    world.run(5 * SECOND)
    for member in ALL:
        expected = [(101, b"news")] if member in (100, 102) else []
        assert world.hosts[member].delivered == expected
    with pytest.raises(TooLarge):
        world.mesh(101).broadcast(bytes(LAN.user_payload_bytes + 1), world.now_us)


@pytest.mark.slow
def test_annotations_reach_region_and_gateways() -> None:
    world = three_regions()
    world.mesh(1).annotate(b"v1")
    world.run(60 * SECOND)
    assert world.views(3)[1].annotation == b"v1"
    assert world.views(100)[1].annotation == b"v1"


def test_new_profile_reaches_all_regions() -> None:
    world = three_regions()
    for member in (3, 100):
        host = world.hosts[member]
        profile = replace(world.mesh(member).me.profile, software="2.0")
        world.call(host, world.mesh(member).update(profile, world.now_us))
    world.until(
        lambda: all(
            world.views(member)[about].record.profile.software == "2.0"
            for member in ALL
            for about in (3, 100)
            if member != about
        ),
        60 * SECOND,
    )
    assert reports_add_up(world)


def test_forgotten_member_is_not_listed() -> None:
    world = three_regions()
    world.kill(102)
    world.until(lambda: world.all_see(102, State.DEAD), 60 * SECOND)
    for host in world.running():
        world.call(host, world.mesh(host.member).forget(102, world.now_us))
    world.run(60 * SECOND)
    assert world.all_see(102, None)
    assert reports_add_up(world)
    with pytest.raises(UnknownMember):
        world.mesh(1).forget(777, world.now_us)


@pytest.mark.parametrize("seed", quick_first(range(3)))
def test_regions_find_each_other_without_their_seed_after_a_crash_soon_after_joining(
    seed: int,
) -> None:
    world, members = NodeWorld(seed), [100 * number + 1 for number in range(7)]
    world.begin(members, members[:1])
    world.until(world.complete, 60 * SECOND)
    world.run(2 * SECOND)
    for member in members:
        world.kill(member)
        assert saved_addresses(world.hosts[member].remembered).keys() >= {*members} - {member}
    for member in members[1:]:
        world.restart(member)
    world.until(world.complete, 60 * SECOND)


def test_node_with_damaged_saved_peers_joins_through_seeds() -> None:
    world = NodeWorld(1)
    world.begin([1, 2])
    host = world.host(3, remembered=b"\x93not msgpack")
    world.start(host, [world.place(1)])
    world.until(world.complete, 60 * SECOND)
    assert world.mesh(3).counters["memories refused"] == 1


def test_mesh_separates_deadlines_of_both_pools() -> None:
    world = three_regions()
    mesh = world.mesh(1)
    assert set(mesh.pool_counters()) == {"region:r0", WIDE}
    due_us = mesh.next_deadline_us()
    assert due_us is not None
    assert due_us > world.now_us - SECOND
    assert mesh.handle_timeout(world.now_us, 0) == [] or due_us <= world.now_us


# ------------------------------------------------------------------ keys


OLD, NEW = bytes(range(16)), bytes(range(16, 32))


def sealed_world(seed: int = 0) -> tuple[NodeWorld, dict[int, Keyring]]:
    rings: dict[int, Keyring] = {}
    starts = 0

    def seal(member: int) -> Seal:
        nonlocal starts
        starts += 1
        ring = rings.setdefault(member, Keyring([OLD]))
        return Seal("test", ring, starts.to_bytes(16, "big"))

    world = NodeWorld(seed, seals=seal)
    world.begin(ALL)
    world.until(world.complete, 60 * SECOND)
    return world, rings


@pytest.mark.slow
def test_rotated_key_reaches_all_regions_and_restarted_node() -> None:
    world, rings = sealed_world()
    number = Keyring([NEW]).primary.id
    old = Keyring([OLD]).primary.id
    host, mesh = world.hosts[3], world.mesh(3)

    def command(effects: list[object]) -> None:
        world.call(host, effects)  # type: ignore[arg-type]

    def listed(first: tuple[int, ...]) -> bool:
        return all(
            view.record.profile.keys[: len(first)] == first
            for member in [one.member for one in world.running()]
            for view in world.views(member).values()
            if view.state is State.ALIVE
        )

    world.kill(202)
    world.until(lambda: world.all_see(202, State.DEAD), 60 * SECOND)
    command(list(mesh.install_key(NEW, world.now_us, world.wall(host))))
    with pytest.raises(KeyringError, match="not every live member"):
        mesh.use_key(number, world.now_us, world.wall(host))
    world.until(lambda: listed((old, number)), 120 * SECOND)
    command(list(mesh.use_key(number, world.now_us, world.wall(host))))
    world.until(lambda: listed((number, old)), 120 * SECOND)
    command(list(mesh.remove_key(old, world.now_us, world.wall(host))))
    world.until(lambda: listed((number,)) and all(
        rings[one.member].ids == (number,) for one in world.running()), 120 * SECOND)  # fmt: skip
    assert rings[202].ids == (old,)
    world.restart(202)
    world.until(world.complete, 240 * SECOND)
    assert rings[202].ids == (number,)


def test_key_rotation_requires_a_key_ring() -> None:
    world = NodeWorld(1)
    world.begin([1])
    with pytest.raises(KeyringError, match="plain text"):
        world.mesh(1).install_key(NEW, world.now_us, 0)


def test_warnings_name_their_pool() -> None:
    world = three_regions()
    world.start(world.host(4, name="node-3"), [world.place(1)])
    world.run(20 * SECOND)
    warned = {
        (warning.name, warning.details["pool"])
        for host in world.running()
        for warning in host.warnings
    }
    assert warned
    assert {pool for _, pool in warned} == {"region:r0"}
