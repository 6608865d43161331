"""Evictions do not wait for short-lived members that are away, and stay safe without them."""

from __future__ import annotations

from random import Random

import pytest

from crdtmem.membership.members import absence_operation
from tests.membership.world import ACTIONS, Step, World
from tests.support.depth import deep
from tests.support.stepped_cluster import Cluster, act


def _with_absence() -> Cluster:
    """Return two lasting members, and the short-lived ``p`` and ``q``; ``p`` is away."""
    cluster = Cluster("abpq", short_lived="pq")
    cluster["a"].write(absence_operation(cluster["p"].id, is_away=True))
    cluster.sync("abq")
    return cluster


def test_member_retires_while_another_is_away_and_that_one_keeps_its_writes() -> None:
    cluster = _with_absence()
    a, _, p, q = cluster.nodes.values()
    p.write(act("counter", "n", "increment", 5))
    q.retire()
    cluster.sync("abq")
    assert q.id in a.epoch.settled
    cluster.sync("abp")
    assert (p.halted, a.value("counter", "n")) == (None, 5)
    assert p.epoch.settled == a.epoch.settled


def test_member_that_was_away_halts_if_it_holds_writes_beyond_a_cut() -> None:
    cluster = _with_absence()
    a, _, p, q = cluster.nodes.values()
    q.write(act("counter", "n", "increment", 1))
    p.pull(q)
    p.write(act("counter", "n", "increment", 5))
    a.evict(q)
    cluster.sync("ab")
    cluster.sync("abp")
    assert p.halted is not None
    assert a.value("counter", "n") == 0


def test_tombstone_waits_for_a_member_that_is_away() -> None:
    cluster = _with_absence()
    a, _, p, _ = cluster.nodes.values()
    p.write(act("set_remove_wins", "allowed", "add", "bob"))
    a.write(act("set_remove_wins", "allowed", "remove", "bob"))
    cluster.sync("abq")
    assert a.collect() == 0
    cluster.sync()
    assert a.collect() == 1
    assert a.value("set_remove_wins", "allowed") == []


def test_lasting_newcomer_counts_in_majorities_while_a_member_is_away() -> None:
    cluster = _with_absence()
    a, newcomer = cluster["a"], cluster.node("c")
    a.admit(newcomer)
    cluster.sync("abcq")
    a.stable()
    assert newcomer.id in a.epoch.established()
    assert not a.epoch.is_stable(a.epoch.records[newcomer.id].admissions[0])


def _play(seed: int) -> World:
    random, world = Random(seed), World("abcde", short_lived="cdefg")
    rare = ("admit", "suspect", "suspect", "retire", "miss", "miss", "miss", "return")
    for _ in range(100):
        action = random.choice((*ACTIONS, *ACTIONS, *ACTIONS, *rare))
        at = random.randrange(2 if action == "retire" else 0, len(world.nodes))
        world.step(Step(at, action, random.randrange(7), random.randrange(64)))
    world.converge()
    return world


def _is_stuck(world: World) -> bool:
    """Return whether an eviction is open, although no member is missing that is not away."""
    epoch = world.nodes[0].epoch
    running = {node.id for node in world.nodes if node.halted is None and node.epoch.is_member}
    return bool(epoch.leaving) and epoch.present - epoch.leaving <= running


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(4))
def test_rules_hold_on_schedules_with_absences(seed: int) -> None:
    assert not _is_stuck(_play(seed))


@pytest.mark.deep
def test_rules_hold_on_many_schedules_with_absences() -> None:
    worlds = [_play(seed) for seed in range(100, 100 + deep(300, usually=40))]
    assert not any(map(_is_stuck, worlds))
    assert sum(bool(world.cuts and world.missed) for world in worlds) > len(worlds) / 3
