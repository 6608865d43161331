"""Anti-entropy: comparisons of member tables find the updates that gossip missed."""

from __future__ import annotations

import pytest

from gossip.config import LAN
from gossip.effects import Answer, Exchange
from gossip.messages import Ping, Stamp, State
from gossip.pool.anti_entropy import interval_us
from gossip.wire.frame_codec import decode_frame, encode_frame
from gossip.wire.frames import Compare, Frame, PingFrame, Records, Summary
from tests.gossip.pool_world import SECOND, World


def pool(count: int) -> World:
    world = World(count)
    world.grow(count)
    world.run(10 * SECOND)
    assert world.whole()
    return world


def answer(world: World, to: int, frame: Frame) -> Frame | None:
    """Give a frame to a member and return its answer."""
    host = world.hosts[to]
    effects = host.swim.receive_stream("s", encode_frame(frame), world.now_us, world.wall(host))
    answers = [effect for effect in effects if isinstance(effect, Answer)]
    world.call(host, [effect for effect in effects if not isinstance(effect, Answer)])
    return decode_frame(answers[0].frame) if answers else None


def test_different_hash_starts_early_comparison() -> None:
    world = pool(3)
    for host in world.running():
        host.swim._pool.deadlines.set(("push_pull", 0), 600 * SECOND)
    # As if one had never heard of another, and cannot hear it itself.
    world.split([2], [3])
    table = world.hosts[2].swim._pool.table
    entry = table.get(3)
    assert entry is not None
    table.drop(entry, world.now_us)
    assert world.until(world.whole, 30 * SECOND) < 15 * SECOND
    assert sum(one.swim.counters.push_pulls_early for one in world.running()) >= 1
    world.run(60 * SECOND)
    assert world.whole(), "a helper vouches for it"


@pytest.mark.slow
def test_lasting_difference_causes_few_early_comparisons() -> None:
    world = pool(3)
    table = world.hosts[1].swim._pool.table
    table.hash ^= 1
    world.run(600 * SECOND)
    early = world.hosts[1].swim.counters.push_pulls_early
    assert 3 <= early <= 40


def test_equal_tables_give_empty_summary() -> None:
    world = pool(3)
    sender = world.hosts[2].swim
    frame = answer(world, 1, Frame("region:here", sender.me.stamp, Compare(sender.table_hash)))
    assert frame is not None
    assert frame.body == Summary(sender.table_hash)
    other = answer(world, 1, Frame("region:here", sender.me.stamp, Compare(1)))
    assert other is not None
    assert isinstance(other.body, Summary)
    assert {stamp.member for stamp, _ in other.body.entries} == {1, 2, 3}


def test_answer_contains_only_requested_records() -> None:
    world = pool(4)
    stamp = world.hosts[2].swim.me.stamp
    frame = answer(world, 1, Frame("region:here", stamp, Records((), (1, 3, 77))))
    assert frame is not None
    assert isinstance(frame.body, Records)
    assert [record.member for record, _ in frame.body.entries] == [1, 3]


def test_frames_for_other_pools_or_members_get_no_answer() -> None:
    world = pool(2)
    stamp = world.hosts[2].swim.me.stamp
    assert answer(world, 1, Frame("wide", stamp, Compare(1))) is None
    assert answer(world, 1, Frame("region:here", stamp, PingFrame(Ping(5, 2, "", 0)))) is None
    swim = world.hosts[1].swim
    assert swim.receive_stream("s", b"noise", world.now_us, 0) == []
    assert swim.counters.refused["pool"] == 1
    assert swim.counters.refused["target"] == 1
    assert swim.counters.refused["Malformed"] == 1


def test_probe_over_stream_is_answered_with_own_record() -> None:
    world = pool(2)
    frame = answer(world, 1, Frame("region:here", Stamp(2, 1, 0), PingFrame(Ping(5, 0, "", 0))))
    assert frame is not None
    assert frame.body.record == world.hosts[1].swim.me  # type: ignore[union-attr]


def test_unrequested_answer_changes_nothing() -> None:
    world = pool(2)
    swim = world.hosts[1].swim
    stamp = world.hosts[2].swim.me.stamp
    forged = encode_frame(Frame("region:here", stamp, Records(((swim.me, State.DEAD),), ())))
    assert swim.exchanged(9_999, forged, world.now_us, 0) == []
    assert swim.counters.refused["exchange"] == 1


def test_exchanges_are_bounded_and_end_once() -> None:
    world = World(1, config=LAN.__class__(exchanges=4))
    host = world.host(1)
    seeds = [f"10.9.9.{number}:1" for number in range(1, 30)]
    # Streams that never end, as a driver would not allow.
    out: list[Exchange] = []
    effects = host.swim.start(0, 0, seeds)
    for second in range(1, 20):
        out += [effect for effect in effects if isinstance(effect, Exchange)]
        effects = host.swim.handle_timeout(second * SECOND // 4, 0)
    assert len(out) == 4
    assert host.swim.counters.exchanges_deferred > 0
    assert len({exchange.number for exchange in out}) == 4
    for exchange in out:
        host.swim.exchanged(exchange.number, None, 5 * SECOND, 0)
        host.swim.exchanged(exchange.number, None, 5 * SECOND, 0)
    assert host.swim.counters.refused["exchange"] == 4


def test_comparisons_are_rarer_in_large_pools() -> None:
    assert interval_us(LAN, 32) == 30 * SECOND
    assert interval_us(LAN, 64) == 60 * SECOND
    assert interval_us(LAN, 1_024) == 180 * SECOND
