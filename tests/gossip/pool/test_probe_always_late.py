"""A member with late timers: it detects dead members, and declares no live one dead."""

from __future__ import annotations

import pytest

from gossip.config import LAN
from gossip.messages import State
from gossip.pool.probe import EXCUSES
from tests.gossip.pool_world import MS, SECOND, Host, World
from tests.support.depth import quick_first

LATE = 1


class LateWorld(World):
    """A simulated pool in which one host's timers fire late, after pending input was read."""

    late_us = 0

    def _schedule(self, host: Host) -> None:
        due_us = host.swim.next_deadline_us()
        if due_us is None or not host.up:
            return
        host.wake += 1
        wake = host.wake
        due_us += self.late_us if host.member == LATE else 0
        self.after(max(0, due_us - self.now_us), lambda: self._wake(host, wake))


def _world(members: int, late_us: int, seed: int = 3, loss: float = 0.0) -> LateWorld:
    world = LateWorld(seed, loss=loss)
    world.grow(members)
    world.run(5 * SECOND)
    world.late_us = late_us
    world.run(30 * SECOND)
    assert world.hosts[LATE].swim.counters.late_timers > EXCUSES
    return world


@pytest.mark.parametrize(
    ("members", "late_us"), quick_first([(5, 1_500 * MS), (2, 300 * MS), (5, 300 * MS)])
)
def test_member_with_late_timers_detects_dead_members(members: int, late_us: int) -> None:
    """All other members die at once, so no other member can report a death."""
    world = _world(members, late_us)
    for member in range(2, members + 1):
        world.kill(member)
    dead = range(2, members + 1)
    limit_us = 3_600 * SECOND
    world.until(lambda: all(world.state(LATE, one) is State.DEAD for one in dead), limit_us, SECOND)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("late_us", "loss"), quick_first([(1_500 * MS, 0.1), (300 * MS, 0.0), (300 * MS, 0.1)])
)
def test_member_with_late_timers_declares_no_live_member_dead(late_us: int, loss: float) -> None:
    world = _world(5, late_us, loss=loss)
    world.run(200 * SECOND)
    for member in range(2, 6):
        assert world.deaths(member) == 0
    assert world.deaths(LATE) == 0


@pytest.mark.slow
def test_repeatedly_paused_member_declares_no_live_member_dead() -> None:
    world = LateWorld(4)
    world.grow(4)
    world.run(10 * SECOND)
    for _ in range(3 * EXCUSES):
        world.pause(LATE)
        world.run(4 * LAN.probe_interval_us)
        world.resume(LATE)
        world.run(100 * MS)
    world.run(60 * SECOND)
    own = [change for _, change in world.hosts[LATE].changes if change.state is State.DEAD]
    assert not own
    assert world.whole()
