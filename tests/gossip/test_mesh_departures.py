"""A departure is final for its generation, and only the member itself can announce it."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import cast

import pytest

from gossip.config import LAN
from gossip.messages import (
    Ack,
    Alive,
    Dead,
    Packet,
    Ping,
    PingRequest,
    Profile,
    Record,
    State,
    Suspect,
)
from gossip.pool.member_table import MemberView
from gossip.pool.swim import Swim
from gossip.regions.member_views import MemberViews
from gossip.regions.region_table import Regions
from gossip.regions.views import RegionView
from gossip.wire.frames import View
from gossip.wire.keyring import Keyring
from gossip.wire.sealed_datagrams import Seal
from tests.gossip.alone import Alone, record
from tests.gossip.hostile import (
    HOSTILE_ADDRESS,
    KEY,
    LATENCY_US,
    SMALL,
    TAG,
    Hostile,
    Pool,
    address,
)
from tests.gossip.inside import encode_packet, plain_seal
from tests.gossip.nodes import NodeWorld
from tests.gossip.pool_world import SECOND, World
from tests.support.depth import quick_first

# --------------------------------------------------------------------------------- in one region


def test_forged_departure_removes_no_live_member() -> None:
    """A departure was believed if its packet named the leaver as sender, and had its address."""
    pool = Pool(3, SMALL, seed=1)
    victim = pool.machines[2].me.stamp
    forged = Packet(TAG, victim, 0, (Dead(victim, 2),))
    for _ in range(5):
        session = Random(pool.now_us).randbytes(16)
        seal = Seal("c", Keyring([KEY]), session)
        pool.datagram(1, seal.seal(encode_packet(forged)), address(2))
        pool.advance(1_000_000)
    for member in (1, 3):
        view = pool.machines[member].view(2)
        assert view is not None
        assert view.state is State.ALIVE
    assert all(change.state <= State.SUSPECT for _, change in pool.events)
    assert pool.machines[1].counters.refused["accusation"]


def test_departure_is_confirmed_by_silence() -> None:
    pool = Pool(3, SMALL, seed=1)
    leaver = pool.machines[2]
    pool.run(2, leaver.leave(pool.now_us, pool.wall_us))
    pool.advance(2_000_000)
    for member in (1, 3):
        view = pool.machines[member].view(2)
        assert view is not None
        assert view.state is State.LEFT


def test_answer_of_another_member_does_not_confirm_departure() -> None:
    """A replayed probe made another member answer, which counted as silence of the leaver."""
    pool = Pool(3, SMALL, seed=1)
    hostile = Hostile(Random(1), pool)
    victim = pool.machines[2].me.stamp
    forged = encode_packet(Packet(TAG, victim, 0, (Dead(victim, 2),)))
    pool.datagram(3, hostile.sealed(forged), HOSTILE_ADDRESS)
    reader = Seal("c", Keyring([KEY]), b"reader of traffic"[:16])
    question = pool.heard[-1]
    assert any(isinstance(said, Ping) for said in reader.open(question).messages)
    # It reaches the other member first.
    pool.datagram(1, question, HOSTILE_ADDRESS)
    pool.advance(60 * LATENCY_US)
    pool.advance(5_000_000)
    view = pool.machines[3].view(2)
    assert view is not None
    assert view.state is State.ALIVE
    assert all(change.state <= State.SUSPECT for _, change in pool.events)
    assert pool.machines[3].counters.refused["answer"]


def _forge(world: World, victim: int, to: int) -> None:
    """Let one host hear a farewell in another's name."""
    host, said = world.hosts[to], world.hosts[victim].swim.me.stamp
    data = plain_seal("test").seal(
        encode_packet(Packet("region:here", said, 0, (Dead(said, victim),)))
    )
    effects = host.swim.receive_datagram(data, "10.9.9.9:1", world.now_us, world.wall(host))
    world.call(host, effects)


def test_forged_departure_is_revoked_after_its_probe_was_lost() -> None:
    """A forged departure was final if the one probe that checks it was lost."""
    world = World(1)
    world.grow(4)
    world.run(5 * SECOND)
    world.split([1], [2])
    _forge(world, 2, 1)
    world.until(lambda: world.state(1, 2) is State.LEFT, 3 * SECOND)
    world.heal()
    world.until(world.whole, 30 * SECOND)


def test_forged_departure_during_partition_does_not_prevent_rejoin() -> None:
    """A member that was dead already was never probed about a forged departure."""
    world = World(2)
    world.grow(4)
    world.run(5 * SECOND)
    world.split([1, 2], [3, 4])
    world.until(lambda: world.state(1, 3) is world.state(1, 4) is State.DEAD, 60 * SECOND)
    for victim in (3, 4):
        for to in (1, 2):
            _forge(world, victim, to)
    world.run(5 * SECOND)
    assert world.state(1, 3) is State.LEFT
    world.heal()
    world.until(world.whole, 120 * SECOND)


def test_departed_member_stays_gone_after_late_packets() -> None:
    alone = Alone()
    gone, other = record(2), record(3)
    alone.meet(gone, other)
    alone.hear(other, Dead(gone.stamp, 2))
    alone.wait(2 * SECOND)
    view = alone.swim.view(2)
    assert view is not None
    assert view.state is State.LEFT
    alone.hear(other, Alive(replace(gone, incarnation=1)))
    alone.hear(gone, Alive(gone))
    alone.wait(10 * SECOND)
    view = alone.swim.view(2)
    assert view is not None
    assert view.state is State.LEFT


def test_only_the_member_itself_revokes_its_departure() -> None:
    """Neither from another address, nor by vouching for it."""
    alone = Alone()
    gone, other = record(2), record(3)
    alone.meet(gone, other)
    alone.hear(other, Dead(gone.stamp, 2))
    alone.wait(2 * SECOND)
    elsewhere = replace(record(2, address="10.6.6.6:1"), incarnation=1)
    alone.hear(elsewhere, Alive(elsewhere))
    assert "10.6.6.6:1" not in {to for to, _ in alone.questions()}
    denial = replace(gone, incarnation=1)
    alone.hear(other, Alive(denial))
    questions = [(to, ping) for to, ping in alone.questions() if to == gone.profile.gossip_address]
    assert questions
    alone.wait(LAN.probe_timeout_us)
    assert not [one for _, one in alone.sent if isinstance(one, PingRequest)]
    alone.hear(other, Ack(questions[0][1].sequence, denial.stamp, 0, 0))
    view = alone.swim.view(2)
    assert view is not None
    assert view.state is State.LEFT
    alone.answer(questions[0][1], denial)
    assert alone.listed(2) == denial
    view = alone.swim.view(2)
    assert view is not None
    assert view.state is State.ALIVE


def test_departure_is_final_after_member_was_declared_dead() -> None:
    """A member that was declared dead before its departure was confirmed stayed dead forever."""
    alone = Alone()
    gone, accuser, third = record(2), record(3), record(4)
    alone.meet(gone, accuser, third)
    # One's own timers are late, so that the question of the farewell takes its time.
    for _ in range(7):
        alone.hear(accuser, Suspect(alone.swim.me.stamp, 3))
    alone.hear(accuser, Suspect(gone.stamp, 3))
    alone.wait(5 * SECOND // 2)
    alone.hear(gone, Dead(gone.stamp, 2))
    alone.hear(accuser, Dead(gone.stamp, 3))
    listed = alone.swim.view(2)
    assert listed is not None
    assert listed.state is State.DEAD
    alone.wait(10 * SECOND)
    listed = alone.swim.view(2)
    assert listed is not None
    assert listed.state is State.LEFT
    # What was told of it last is what it said itself.
    assert [one for _, one in alone.sent if isinstance(one, Dead) and one.accuser == 2]


# -------------------------------------------------------------------------------- across regions


LIAR, LEAVER, ABROAD = 2, 3, 102


@pytest.mark.parametrize("seed", quick_first(range(3)))
def test_forged_departure_is_revoked_in_all_regions(seed: int) -> None:
    """Views of other regions kept a forged departure although the member had refuted it."""
    world = NodeWorld(seed)
    for region in ((1, 2, 3, 4), (100, 101, ABROAD)):
        world.begin(region, [region[0], 1])
    world.until(world.complete, 60 * SECOND)
    # Nobody can ask it whether that is so.
    world.pause(LEAVER)
    farewell = Dead(world.mesh(LEAVER).me.stamp, LEAVER)
    packet = encode_packet(Packet("region:r0", world.mesh(LIAR).me.stamp, 0, (farewell,)))
    for to in (1, 4):
        host = world.hosts[to]
        data = plain_seal("test").seal(packet)
        source = world.hosts[LIAR].address
        world.call(host, host.swim.receive_datagram(data, source, world.now_us, world.wall(host)))
    world.until(lambda: world.views(ABROAD)[LEAVER].state is State.LEFT, 120 * SECOND)
    world.resume(LEAVER)
    world.until(world.complete, 600 * SECOND)


def _record(member: int, generation: int) -> Record:
    return Record(member, generation, 0, Profile(f"n{member}", "us", f"10.0.0.{member}:7"))


class _PoolStub:
    """The part of a pool that is needed here: one member's view, or none."""

    def __init__(self) -> None:
        self.me = _record(1, 1)
        self.said: MemberView | None = None

    def say(self, subject: Record, state: State) -> None:
        self.said = MemberView(subject, state, 0, None, None, False, False, None, b"")

    def view(self, member: int) -> MemberView | None:
        return self.said if self.said is not None and self.said.record.member == member else None


def test_older_region_view_does_not_revive_departed_generation() -> None:
    """A region view fetched before a departure revived the departed generation."""
    near, far = _PoolStub(), _PoolStub()
    regions = Regions("eu", 100, Random(1))
    regions.others["us"] = RegionView("us")
    beliefs = MemberViews(cast("Swim", near), regions)
    beliefs.far = cast("Swim", far)
    reports: list[tuple[int, State]] = []

    def look() -> None:
        beliefs.touch([7])
        reports.extend((told.record.generation, told.state) for told in beliefs.changes())

    far.say(_record(7, 1), State.ALIVE)
    look()
    far.say(_record(7, 1), State.LEFT)
    look()
    # Fetched before the farewell, arrived after it; and the next life is there already.
    view = View("us", 8, 1, 1, 0, 0, ((_record(7, 1), State.ALIVE),))
    assert regions.others["us"].follow(view, 100, 0) == {7}
    far.say(_record(7, 2), State.ALIVE)
    look()
    regions.others["us"].replace([(_record(7, 2), State.ALIVE)])
    look()
    assert reports == [(1, State.ALIVE), (1, State.LEFT), (2, State.ALIVE)]
