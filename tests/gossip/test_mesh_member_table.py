"""The member table lists exactly the members that live, within its bounds."""

from __future__ import annotations

from dataclasses import replace

import pytest

from gossip.config import LAN, Config
from gossip.messages import Alive, Nack, PingRequest, Profile, Record, Stamp, State
from gossip.wire.frame_codec import encode_frame
from gossip.wire.frames import Frame, Records
from gossip.wire.packet_codec import encode_message
from tests.gossip.alone import Alone, record
from tests.gossip.pool_world import MS, SECOND, World

# -------------------------------------------------------------------- members that are not there


def pushed(world: World, to: int, sender: int, *said: tuple[Record, State]) -> None:
    """Let a member push records out of its table to another."""
    host = world.hosts[to]
    frame = Frame("region:here", world.hosts[sender].swim.me.stamp, Records(said, ()))
    now_us, wall_us = world.now_us, world.wall(host)
    stream = object()
    world._streams[stream] = lambda _frame: None
    world.call(host, host.swim.receive_stream(stream, encode_frame(frame), now_us, wall_us))


def stranger(member: int) -> Record:
    return Record(member, 1, 0, Profile(f"gone-{member}", "here", f"10.7.0.{member & 255}:7946"))


def test_exchanged_table_adds_no_unproven_member() -> None:
    """A push-pull exchange revived members of memberlist that were long gone."""
    world = World(1)
    world.grow(3)
    world.run(5 * SECOND)
    ghosts = [stranger(100 + number) for number in range(50)]
    pushed(world, 1, 2, *((ghost, State.ALIVE) for ghost in ghosts))
    world.run(60 * SECOND)
    for host in world.running():
        assert not any(host.swim.view(ghost.member) for ghost in ghosts)
        assert not any(change.record.member >= 100 for _, change in host.changes)
    assert world.hosts[1].swim.counters.refused["unproven"] == 50


def test_exchanged_table_does_not_revive_dead_member() -> None:
    world = World(2)
    world.grow(4)
    world.run(5 * SECOND)
    alive = world.hosts[4].swim.me
    world.kill(4)
    world.until(lambda: world.all_see(4, State.DEAD), 30 * SECOND)
    world.run(60 * SECOND)
    changes = len(world.hosts[1].changes)
    pushed(world, 1, 2, (replace(alive, incarnation=3), State.ALIVE))
    pushed(world, 1, 2, (replace(alive, generation=2), State.SUSPECT))
    world.run(60 * SECOND)
    assert world.all_see(4, State.DEAD)
    assert len(world.hosts[1].changes) == changes


def test_departed_member_is_reaped_in_spite_of_exchanged_tables() -> None:
    """Departed members were never reaped in memberlist."""
    config = Config(reap_left_us=120 * SECOND)
    world = World(3, config=config)
    world.grow(4)
    world.run(5 * SECOND)
    left = world.hosts[4].swim.me
    world.call(world.hosts[4], world.hosts[4].swim.leave(world.now_us, 0))
    world.kill(4)
    world.until(lambda: world.all_see(4, State.LEFT), 10 * SECOND)
    pushed(world, 1, 2, (left, State.ALIVE))
    pushed(world, 1, 2, (replace(left, incarnation=9), State.ALIVE))
    world.run(60 * SECOND)
    assert world.all_see(4, State.LEFT)
    world.run(90 * SECOND)
    assert world.all_see(4, None)
    assert all(host.changes[-1][1].gone for host in world.running() if host.member != 4)


@pytest.mark.slow
def test_short_lived_members_are_reaped() -> None:
    config = Config(members=20, reap_dead_us=30 * SECOND)
    world = World(4, config=config)
    world.grow(5)
    for number in range(15):
        world.start(world.host(1_000 + number), ["10.0.0.1:7946"])
        world.run(SECOND)
        world.kill(1_000 + number)
        world.run(2 * SECOND)
    for member in range(1, 6):
        members = world.hosts[member].swim.members()
        assert len(members) <= 4 * config.members
        assert sum(view.state <= State.SUSPECT for view in members) < 12
    world.run(120 * SECOND)
    for member in range(1, 6):
        assert {view.record.member for view in world.hosts[member].swim.members()} == set(
            range(1, 6)
        ) - {member}


@pytest.mark.slow
def test_table_lists_each_member_once() -> None:
    """400 members of a foca cluster were seen as 6,000."""
    world = World(5, loss=0.1)
    world.grow(10, apart_us=20_000)
    world.run(40 * SECOND)
    for host in world.running():
        assert {view.record.member for view in host.swim.members()} == set(range(1, 11)) - {
            host.member
        }


def test_death_in_exchanged_table_is_checked_with_the_member() -> None:
    world = World(6)
    world.grow(3)
    world.run(5 * SECOND)
    victim = world.hosts[3].swim.me
    pushed(world, 1, 2, (victim, State.DEAD))
    world.run(10 * SECOND)
    assert world.whole()
    assert not any(change.state > State.ALIVE for _, change in world.hosts[1].changes)
    assert world.hosts[3].swim.me.stamp > Stamp(3, 1, 0), "it was told, and refuted"


def test_equal_tables_exchange_only_their_hash() -> None:
    world = World(7)
    world.grow(3)
    world.run(5 * SECOND)
    before = [replace(host.swim.counters) for host in world.running()]
    world.run(5 * LAN.push_pull_interval_us)
    for host, earlier in zip(world.running(), before, strict=True):
        made = host.swim.counters.push_pulls - earlier.push_pulls
        assert made >= 3
        assert host.swim.counters.push_pulls_equal - earlier.push_pulls_equal == made
        assert host.swim.counters.push_pulls_early == earlier.push_pulls_early


REAL = (2, 3, 4, 5)
MADE_UP = tuple(range(10, 18))


def _deceived() -> Alone:
    """Add four members, one of which then reports eight that do not exist."""
    alone = Alone()
    for member in REAL:
        # A first packet only makes it ask who that is; what comes later was heard of a member.
        alone.meet(record(member))
        alone.meet(record(member))
    alone.hear(record(2), *(Alive(record(member)) for member in MADE_UP))
    alone.sent.clear()
    return alone


def _asked(alone: Alone) -> list[tuple[str, PingRequest]]:
    return [(to, one) for to, one in alone.sent if isinstance(one, PingRequest)]


def test_indirect_probes_go_to_proven_members_first() -> None:
    """Invented members were asked for indirect probes, and their silence slowed the asker down."""
    alone = _deceived()
    real = {_place(record(member)): record(member) for member in REAL}
    for _ in range(20):
        _, ping = alone.probe()
        if ping.target in REAL:
            alone.answer(ping, record(ping.target))
            continue
        alone.wait(SECOND // 2)
        asked = _asked(alone)
        assert len(asked) == LAN.indirect_probes, ping.target
        assert {to for to, _ in asked} <= real.keys()
        for to, request in asked:
            alone.hear(real[to], Nack(request.sequence))
    # None of these failures says anything against oneself.
    assert alone.swim.counters.probes_failed >= len(MADE_UP)
    assert alone.swim.counters.health == 0


def test_indirect_probes_go_to_unproven_members_if_too_few_are_proven() -> None:
    alone = Alone()
    alone.meet(record(2))
    alone.hear(record(2), *(Alive(record(member)) for member in (10, 11, 12)))
    alone.sent.clear()
    alone.probe()
    alone.wait(SECOND // 2)
    assert len(_asked(alone)) == LAN.indirect_probes


def _place(member: Record) -> str:
    return member.profile.gossip_address


# ---------------------------------------------------------------------------------------- bounds


def test_payloads_are_sent_beside_queued_membership_updates() -> None:
    """Membership updates starved the payloads of users in memberlist."""
    world = World(1)
    world.grow(5)
    world.run(5 * SECOND)
    sender = world.hosts[1]
    queue = sender.swim._pool.queue
    for member in range(1_000, 1_900):
        profile = Profile("n" * 60, "here", f"10.8.{member >> 8}.{member & 255}:7946")
        queue.put_update(Alive(Record(member, 1, 0, profile)))
    world.call(sender, sender.swim.broadcast(b"mine", world.now_us))
    took = world.until(
        lambda: all(host.delivered for host in world.running() if host.member != 1), 10 * SECOND
    )
    assert took < 2 * SECOND
    assert len(queue) > 500, "the storm was still there"


@pytest.mark.slow
def test_packets_stay_within_size_limit_under_load() -> None:
    """Compound packets of memberlist exceeded the MTU."""
    config = Config(packet_bytes=712, profile_bytes=512, user_payload_bytes=500)
    world = World(2, config=config, loss=0.2)
    world.grow(8)
    for number in range(40):
        host = world.hosts[1 + number % 8]
        world.call(host, host.swim.broadcast(bytes(number * 12), world.now_us))
        host.swim.annotate(bytes(LAN.annotation_bytes))
        world.run(200 * MS)
    world.kill(3)
    world.run(20 * SECOND)
    assert 600 < world.largest <= 712


def test_full_broadcast_queue_drops_and_counts_payloads() -> None:
    config = Config(user_queue_bytes=2_048)
    world = World(3, config=config)
    host = world.start(world.host(1))
    for number in range(100):
        world.call(host, host.swim.broadcast(b"%03d" % number * 50, world.now_us))
        assert host.swim._pool.queue.octets <= 2_048 + len(encode_message(Alive(host.swim.me)))
    assert host.swim.counters.queue_dropped > 80


def test_full_pool_refuses_newcomers_and_keeps_members() -> None:
    config = Config(members=4)
    world = World(4, config=config)
    world.grow(4)
    world.run(5 * SECOND)
    world.start(world.host(5), ["10.0.0.1:7946"])
    world.run(30 * SECOND)
    for member in range(1, 5):
        swim = world.hosts[member].swim
        assert {view.record.member for view in swim.members()} == set(range(1, 5)) - {member}
        assert swim.counters.refused["members"]
    assert "full" in [warning.name for warning in world.hosts[1].warnings]
