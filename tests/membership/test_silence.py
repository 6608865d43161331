"""Short-lived members that no member hears are away, and are evicted if they stay away."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations, product

import pytest

from crdtmem.crdt.limits import DEFAULT_LIMITS
from tests.support.engines import EngineNode, World

SILENCE_S = 20
ABSENCE_S = 200
MOST_AWAY = 2


def _joined(world: World, name: str, *peers: EngineNode, short_lived: bool = True) -> EngineNode:
    node = world.node(name, replica=len(world.nodes) + 1, peers=len(peers))
    node.info = replace(node.info, short_lived=short_lived, evict_after_us=SILENCE_S * 1_000_000)
    node.info = replace(node.info, remove_after_us=ABSENCE_S * 1_000_000, most_away=MOST_AWAY)
    node.start()
    for peer in peers:
        world.link(node, peer)
    world.until(lambda: node.engine.epoch.is_member and node.engine.replica.writable, "admission")
    return node


def _lasting(world: World, names: str = "abc") -> list[EngineNode]:
    """Return linked lasting members; the first one is the caller."""
    nodes: list[EngineNode] = []
    for name in names:
        nodes.append(_joined(world, name, *nodes, short_lived=False))
    return nodes


def _is_evicted(victim: EngineNode, *at: EngineNode) -> bool:
    return all(victim.id in node.engine.epoch.settled for node in at)


def _is_away(member: EngineNode, *at: EngineNode) -> bool:
    return all(member.id in node.engine.epoch.away for node in at)


def _proposers(world: World) -> list[EngineNode]:
    """Return the nodes that have marked a member as away, or proposed to evict one."""
    nodes, names = world.nodes.values(), ("away", "silent")
    return [node for node in nodes if any(alarm.name in names for alarm in node.alarms)]


@pytest.mark.parametrize("names", ["a", "abc"])
def test_killed_member_is_away_after_the_silence_and_evicted_after_its_absence(names: str) -> None:
    world = World(1)
    lasting = _lasting(world, names)
    pod = _joined(world, "pod", *lasting)
    pod.put("note", 1)
    world.settle()
    pod.kill()
    world.spend(SILENCE_S)
    assert _proposers(world) == []
    world.until(lambda: _is_away(pod, *lasting), "absence", limit_s=5)
    world.spend(ABSENCE_S - 1)
    assert _is_away(pod, *lasting)
    world.until(lambda: _is_evicted(pod, *lasting), "eviction", limit_s=8)
    assert not any(node.engine.epoch.away_since_us for node in lasting)
    assert _proposers(world) == lasting[:1]
    assert lasting[-1].get("note") == 1
    world.spend(2)
    assert lasting[0].engine.silence.next_us is None


def test_lasting_member_is_never_proposed_and_heard_members_cause_no_write() -> None:
    world = World(2)
    a, b, c = _lasting(world)
    _joined(world, "pod", b)
    world.settle()
    before = a.engine.state.vector.copy()
    c.kill()
    world.spend(3 * SILENCE_S)
    assert a.engine.state.vector == before


@pytest.mark.sampled
@pytest.mark.parametrize("alone", [0, 2])
def test_neither_side_of_a_partition_proposes(alone: int) -> None:
    world = World(3)
    lasting = _lasting(world)
    pods = [_joined(world, f"pod-{node.name}", node) for node in lasting]
    world.settle()
    links = [pair for pair in combinations(lasting, 2) if lasting[alone] in pair]
    for pair in links:
        world.cut(*pair)
    pods[1].kill()
    world.spend(3 * SILENCE_S)
    assert _proposers(world) == []
    for pair in links:
        world.link(*pair)
    world.spend(2 * SILENCE_S)
    assert [_is_away(pod, *lasting) for pod in pods] == [False, True, False]


def test_caller_that_is_cut_off_during_the_roll_call_does_not_propose() -> None:
    world = World(4)
    a, b, c = _lasting(world)
    pod = _joined(world, "pod", a)
    world.settle()
    world.cut(pod)
    world.spend(0.8 * SILENCE_S)
    world.cut(a)
    world.link(pod, c)
    world.spend(2 * SILENCE_S)
    world.link(a, b)
    world.spend(2 * SILENCE_S)
    assert _proposers(world) == []


def _chain(world: World) -> tuple[EngineNode, EngineNode]:
    """Return the caller, and a short-lived member that is three connections away from it."""
    a, b = _lasting(world, "ab")
    pod = _joined(world, "pod", _joined(world, "c", b, short_lived=False))
    world.settle()
    return a, pod


def test_distant_idle_member_is_called_once_and_is_away_when_it_dies() -> None:
    world = World(5)
    a, pod = _chain(world)
    written = a.engine.state.vector[a.id]
    world.spend(4 * SILENCE_S)
    assert a.engine.state.vector[a.id] == written + 1
    pod.kill()
    a.put("note", 1)
    world.until(lambda: _is_away(pod, a), "absence", limit_s=2.5 * SILENCE_S)


def test_distant_member_with_a_stalled_disk_is_kept_by_its_neighbour() -> None:
    world = World(6)
    a, pod = _chain(world)
    pod.disk_us = 10 * SILENCE_S * 1_000_000
    a.put("note", 1)
    world.spend(4 * SILENCE_S)
    assert _proposers(world) == []


@pytest.mark.sampled
@pytest.mark.parametrize("event", ["restart", "pause"])
def test_silence_begins_anew_after_the_caller_was_away(event: str) -> None:
    world = World(7)
    a, *others = _lasting(world)
    pod = _joined(world, "pod", a)
    world.settle()
    pod.kill()
    world.spend(0.9 * SILENCE_S)
    if event == "restart":
        a.kill()
        for pair in product([a.start()], others):
            world.link(*pair)
    else:
        world.now_us += 8_000_000
    world.spend(0.9 * SILENCE_S)
    assert _proposers(world) == []
    world.until(lambda: _is_away(pod, a), "absence", limit_s=10)


@pytest.mark.slow
def test_member_that_returns_keeps_its_id_and_is_present_again() -> None:
    world = World(11)
    a, b = _lasting(world, "ab")
    pod = _joined(world, "pod", a)
    for absence in range(3):
        world.cut(pod)
        pod.put("note", absence)
        world.spend(ABSENCE_S / 2)
        assert _is_away(pod, a, b)
        world.link(pod, b)
        world.until(lambda: not a.engine.epoch.away, "return", limit_s=3)
        assert a.get("note") == absence
    assert (pod.retired, a.engine.epoch.settled) == ([], {})


def test_members_that_are_away_longest_are_evicted_if_too_many_are() -> None:
    world = World(12)
    (a,) = _lasting(world, "a")
    pods = [_joined(world, f"pod-{number}", a) for number in range(MOST_AWAY + 1)]
    for pod in reversed(pods):
        pod.kill()
        world.spend(5)
    world.spend(2 * SILENCE_S)
    assert [_is_evicted(pod, a) for pod in pods] == [False, False, True]


def test_many_evictions_are_closed_within_a_small_limit_of_transactions() -> None:
    world = World(15)
    a, *others = world.cluster("abcd", replace(DEFAULT_LIMITS, batch_deltas=10))
    pods = [_joined(world, f"pod-{number}", a) for number in range(4)]
    for pod in pods:
        pod.kill()
    a.run(a.engine.membership.propose(*[pod.id for pod in pods], forced=False, now_us=world.now_us))
    world.until(lambda: all(_is_evicted(pod, a, *others) for pod in pods), "evictions")


def test_member_is_evicted_in_time_although_the_clock_was_ahead_when_it_went() -> None:
    world = World(14)
    (a,) = _lasting(world, "a")
    pod = _joined(world, "pod", a)
    pod.kill()
    world.until(lambda: _is_away(pod, a), "absence")
    a.engine.epoch.away_since_us[pod.id] += 3_600_000_000
    world.until(lambda: _is_evicted(pod, a), "eviction", limit_s=ABSENCE_S + 10)


@pytest.mark.slow
def test_ten_of_fifteen_members_are_evicted_by_one_proposal() -> None:
    world = World(9)
    lasting = _lasting(world)
    pods = [_joined(world, f"pod-{number}", lasting[0]) for number in range(12)]
    for pod in pods:
        pod.kill()
    world.spend(SILENCE_S + 12)
    assert sum(_is_evicted(pod, *lasting) for pod in pods) == len(pods) - MOST_AWAY
    assert [alarm.name for alarm in lasting[0].alarms].count("silent") == 1


@pytest.mark.slow
def test_evictions_end_although_members_keep_dying() -> None:
    world = World(10)
    lasting, pods = _lasting(world, "ab"), []
    for number in range(14):
        pods.append(_joined(world, f"pod-{number}", lasting[0]))
        pods[-1].kill()
        world.spend(SILENCE_S / 3)
    assert _is_evicted(pods[0], *lasting)
