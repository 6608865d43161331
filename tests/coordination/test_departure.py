"""A member hands its writes and rights over, and has itself evicted."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.coordination.departure import NOTICE_PREFIX, Departed, Obstacle
from crdtmem.errors import Closed, ConditionFailed, NotCovered
from crdtmem.membership.members import system_entries
from crdtmem.replica.effects import Reply
from tests.support.engines import EngineNode, World
from tests.support.seeds import seeds


def begin(node: EngineNode, obstacle: Obstacle | None = None) -> None:
    now_us = node.world.now_us
    node.replies.pop("retire", None)
    node.run(node.engine.retire("retire", now_us, now_us + 5_000_000, obstacle=obstacle))


def finish(*nodes: EngineNode) -> list[Reply]:
    """Return the answers to the departures; each node stops as soon as it has departed."""

    def are_answered() -> bool:
        for node in nodes:
            if node.alive and "retire" in node.replies and node.replies["retire"].error is None:
                node.kill()
        return all("retire" in node.replies for node in nodes)

    nodes[0].world.until(are_answered, "end of the departures", limit_s=5.1)
    return [node.replies["retire"] for node in nodes]


def until_only_members(*nodes: EngineNode) -> None:
    world, ids = nodes[0].world, {node.id for node in nodes}
    world.until(lambda: all(node.engine.epoch.members == ids for node in nodes), "evictions")
    world.settle()
    state = nodes[0].engine.state
    world.until(lambda: not [*system_entries(state, NOTICE_PREFIX)], "removal of all notices")
    world.settle()


def test_one_of_two_members_departs_with_its_queued_writes_and_rights() -> None:
    a, b = World().cluster("ab")
    a.operate("bounded_counter", "tokens", "mint", 10)
    a.operate("register", "k", "set", "queued")
    parked = a.operate("register", "k", "set", "parked", after={b.id: 1_000})
    begin(a)
    with pytest.raises(Closed, match="retires"):
        a.put("k", "late")
    assert finish(a)[0].result == Departed(b.id, "decided")
    assert isinstance(a.replies[parked].error, Closed)
    until_only_members(b)
    assert b.get("k") == "queued"
    assert b.get("tokens", "bounded_counter")["rights"] == {f"{b.id:016x}": 10}


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(3, of=30))
@pytest.mark.parametrize("count", [3, 4])
def test_members_that_depart_together_leave_everything_to_one_that_stays(
    seed: int, count: int
) -> None:
    world = World(seed)
    nodes = world.cluster("abcd")
    leaving = world.random.sample(nodes, count)
    for node in leaving:
        node.disk_us = world.random.choice([1_000, 30_000])
        node.operate("bounded_counter", "tokens", "mint", 10)
        begin(node)
        world.spend(world.random.choice([0, 0.01, 0.04, 0.1]))
    errors = [reply.error for reply in finish(*leaving) if reply.error is not None]
    assert {type(error) for error in errors} == ({ConditionFailed} if count == 4 else set())
    staying = [node for node in nodes if node.alive]
    until_only_members(*staying)
    assert staying[0].get("tokens", "bounded_counter")["available"] == 10 * count
    staying[0].put("k", "works on")


def test_member_without_an_answer_gives_up_in_time_and_works_on() -> None:
    world = World()
    a, b = world.cluster("ab")
    begin(b)
    world.cut(b)
    (reply,) = finish(b)
    assert isinstance(reply.error, NotCovered)
    assert "a/a to acknowledge its writes" in reply.error.message
    b.put("k", "works on")
    world.link(b, a)
    until_only_members(a, b)


def test_member_passes_over_an_heir_that_is_connected_and_hangs() -> None:
    a, *others = World().cluster("abc")
    hanging, sound = sorted(others, key=lambda node: node.id)
    hanging.disk_us = 60_000_000
    begin(a)
    assert finish(a)[0].result == Departed(sound.id, "proposed", (hanging.id,))


def test_last_lasting_member_does_not_leave_its_data_to_a_short_lived_one() -> None:
    world = World()
    (a,), pod = world.cluster("a"), world.node("pod")
    pod.info = replace(pod.info, short_lived=True)
    world.link(pod.start(), a)
    pod.put("k", 1)
    begin(a)
    assert "no lasting member would stay" in str(finish(a)[0].error)


def test_newcomer_departs_once_it_is_admitted() -> None:
    world = World()
    (a,), newcomer = world.cluster("a"), world.node("b").start()
    world.link(newcomer, a)
    begin(newcomer)
    assert finish(newcomer)[0].error is None
    until_only_members(a)


def test_eviction_ends_without_the_departed_member_once_an_absent_one_is_back() -> None:
    world = World()
    a, b, c = world.cluster("abc")
    b.kill()
    begin(c)
    assert finish(c)[0].result == Departed(a.id, "proposed", (b.id,))
    with pytest.raises(Closed):
        c.start().put("k", "beyond the cut")
    c.kill()
    world.link(b.start(), a)
    until_only_members(a, b)


def test_proposal_that_reaches_no_member_is_reported_as_unconfirmed() -> None:
    world = World()
    a, b = world.cluster("ab")
    begin(b)
    world.until(lambda: b.engine.departure.has_proposed, "proposal")
    world.cut(b)
    assert finish(b)[0].result == Departed(a.id, "unconfirmed")


def test_restart_before_the_proposal_withdraws_the_notice() -> None:
    world = World()
    a, b = world.cluster("ab")
    begin(b, lambda _: "its history")
    world.spend(1)
    assert a.engine.departure._notice_dot(b.id)
    b.kill()
    world.link(b.start(), a)
    b.put("k", "works on")
    until_only_members(a, b)
