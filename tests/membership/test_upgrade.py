"""A cluster upgrades node by node, and no node gets data that its release would misread."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import combinations
from random import Random
from unittest.mock import patch

import pytest

from crdtmem.crdt.features import FEATURES, PREVIOUS_FEATURES, PREVIOUS_MARK
from crdtmem.errors import ConfigError, NotCaughtUp, ProtocolMismatch
from crdtmem.membership.members import announcement_operation, founding_operations
from crdtmem.replica.effects import Disconnect
from crdtmem.replica.transaction import Operation
from crdtmem.runtime.recovery import open_engine
from tests.support.depth import deep
from tests.support.engines import EngineNode, World

UNSUPPORTED = PREVIOUS_FEATURES - {"runs-0.8"}


def without_mark(operation: Operation) -> Operation:
    """Return an announcement or a founding as in a cluster that has yet to complete an upgrade."""
    (value,) = operation.arguments
    is_founding = type(value) is dict
    names = sorted({*(value["features"] if is_founding else value)} - {PREVIOUS_MARK})
    return replace(operation, arguments=({**value, "features": names} if is_founding else names,))


def start(node: EngineNode, features: frozenset[str] = FEATURES) -> EngineNode:
    """Start or restart a node. With other features it greets, announces and accepts as such do."""

    def opened(*arguments, **options):
        engine = open_engine(*arguments, **options)
        if features == FEATURES:
            return engine
        membership, hello, told = engine.membership, engine.hello, []

        def announce(now_us, _greeting=None):
            own = membership.epoch.records.get(membership.own)
            if told or not membership._is_member or own is None or own.features == features:
                return []
            told.append(without_mark(announcement_operation(own.replica, features)))
            return membership.write(told, now_us)

        engine.hello = lambda credit: replace(hello(credit), features=tuple(sorted(features)))
        engine.release_refusal, membership._announce = lambda _: None, announce
        return engine

    def founding(*arguments, **options):
        operations = founding_operations(*arguments, **options | {"features": features})
        return [*map(without_mark, operations)] if features == UNSUPPORTED else operations

    def carry_out(effect):
        if isinstance(effect, Disconnect) and isinstance(effect.error, ProtocolMismatch):
            node.refusals.append(effect.error)
        EngineNode._carry_out(node, effect)

    if node.alive:
        node.kill()
    node.features, node.refusals, node._carry_out = features, [], carry_out
    founds = founding_operations if features == FEATURES else founding
    with (
        patch("tests.support.engines.open_engine", opened),
        patch("crdtmem.membership.membership.founding_operations", founds),
    ):
        return node.start()


def heal(world: World, seconds: float = 2) -> None:
    linked = {frozenset(stream.ends) for stream in world.streams}
    for pair in combinations([node for node in world.nodes.values() if node.alive], 2):
        if frozenset(pair) not in linked:
            world.link(*pair)
    world.spend(seconds)


def cluster(*releases: frozenset[str], seed: int = 0):
    world = World(seed)
    for name, features in zip("abcd", releases, strict=False):
        start(world.node(name, peers=int(name != "a")), features)
        heal(world)
    world.settle()
    return world, *world.nodes.values()


def upgraded(world: World) -> str:
    return "".join(name for name, node in world.nodes.items() if node.engine.epoch.is_upgraded)


def has_new_format(node: EngineNode) -> bool:
    return any(flight.is_upgraded for flight in node.flights)


def test_every_name_of_the_previous_release_is_announced():
    _, a, b = cluster(FEATURES, FEATURES)
    assert len(PREVIOUS_FEATURES) == 31
    assert set(a.engine.hello(0).features) > PREVIOUS_FEATURES
    assert {member.features for member in b.engine.epoch.records.values()} == {FEATURES}


def test_new_cluster_is_upgraded_from_its_first_write():
    world, a, b = cluster(FEATURES, FEATURES)
    assert (upgraded(world), a.flights[0].is_upgraded, has_new_format(b)) == ("ab", True, True)
    assert a.engine.state.vector == {a.id: 2}


def test_cluster_is_upgraded_with_its_last_member_and_then_writes_nothing_more():
    world, *nodes = cluster(*[PREVIOUS_FEATURES] * 3)
    for node in nodes:
        assert (upgraded(world), any(map(has_new_format, nodes))) == ("", False)
        start(node)
        heal(world)
        node.put(node.name, 1)
        world.settle()
    assert (upgraded(world), all(map(has_new_format, nodes))) == ("abc", True)
    assert [node.get(name) for node in nodes for name in "abc"] == [1] * 9
    before = nodes[0].engine.state.vector.copy()
    start(nodes[1])
    heal(world, 5)
    assert nodes[0].engine.state.vector == before


def test_member_that_has_gone_back_holds_the_upgrade_up():
    world, a, b = cluster(PREVIOUS_FEATURES, PREVIOUS_FEATURES)
    for node, features in (a, FEATURES), (a, PREVIOUS_FEATURES), (b, FEATURES):
        start(node, features)
        heal(world)
    assert (upgraded(world), [one.node for one in b.engine.epoch.lacking()]) == ("", ["a"])


def test_eviction_of_the_last_previous_member_completes_the_upgrade():
    world, a, b, c = cluster(PREVIOUS_FEATURES, FEATURES, FEATURES)
    a.kill()
    b.evict(a.id)
    world.until(lambda: upgraded(world) == "bc", "upgrade")
    assert has_new_format(c)


def test_previous_release_joins_a_mixed_cluster_but_no_upgraded_one():
    world, a, b = cluster(PREVIOUS_FEATURES, FEATURES)
    c = start(world.node("c"), PREVIOUS_FEATURES)
    world.link(c, b)
    world.until(lambda: c.engine.replica.writable, "admission")
    start(a), start(c)
    heal(world)
    d = start(world.node("d"), PREVIOUS_FEATURES)
    heal(world)
    assert (upgraded(world), d.engine.state.vector) == ("abc", {})
    assert "d/d runs crdtmem 0.8.0" in a.refusals[0].message


def test_returning_member_hears_of_a_previous_newcomer_before_it_upgrades_the_cluster():
    world, a, b = cluster(PREVIOUS_FEATURES, PREVIOUS_FEATURES)
    start(a)
    heal(world)
    b.kill()
    for number in range(50):
        a.put(str(number), number)
    c = start(world.node("c"), PREVIOUS_FEATURES)
    heal(world)
    start(b)
    world.spend(5)
    assert not has_new_format(b)
    heal(world)
    c.put("late", 1)
    world.settle()
    assert (upgraded(world), b.get("late")) == ("", 1)


def test_last_member_upgrades_the_cluster_once_it_has_caught_up():
    world, a, b = cluster(PREVIOUS_FEATURES, PREVIOUS_FEATURES)
    start(a)
    heal(world)
    start(b)
    a.put("meanwhile", 1)
    world.spend(2)
    assert upgraded(world) == ""
    heal(world)
    assert upgraded(world) == "ab"


def test_member_that_went_back_unseen_is_refused_and_keeps_its_writes():
    world, a, b, c = cluster(PREVIOUS_FEATURES, PREVIOUS_FEATURES, FEATURES)
    start(a)
    heal(world)
    start(a, PREVIOUS_FEATURES).put("alone", 1)
    start(b)
    world.link(b, c)
    world.spend(1)
    heal(world)
    assert (upgraded(world), b.get("alone")) == ("bc", None)
    start(a)
    heal(world)
    assert (upgraded(world), b.get("alone")) == ("abc", 1)


def test_newcomer_of_the_previous_release_loses_its_connection_before_the_upgrade_reaches_it():
    world, a, b, c = cluster(PREVIOUS_FEATURES, FEATURES, FEATURES)
    world.cut(c)
    start(a)
    world.link(a, b)
    world.spend(1)
    d = start(world.node("d"), PREVIOUS_FEATURES)
    world.link(d, c)
    world.spend(1)
    assert (upgraded(world), d.engine.epoch.is_member) == ("ab", True)
    world.link(c, b)
    world.spend(3)
    assert (upgraded(world), d.id in c.engine.sync.by_replica) == ("abc", False)


def test_unsupported_newcomer_is_refused_with_the_way_out():
    world, a, _ = cluster(PREVIOUS_FEATURES, PREVIOUS_FEATURES)
    start(a)
    c = start(world.node("c"), UNSUPPORTED)
    world.link(c, a)
    world.spend(2)
    assert c.engine.state.vector == {}
    assert "c/c runs a crdtmem before 0.8.0" in a.refusals[-1].message
    assert "first run 0.8.0 on all members" in a.refusals[-1].hint


def test_member_of_a_cluster_with_an_unsupported_member_may_not_start():
    world, a, b, _ = cluster(*[UNSUPPORTED] * 3)
    start(a, PREVIOUS_FEATURES), start(b, PREVIOUS_FEATURES)
    heal(world)
    with pytest.raises(ConfigError, match="an older version is on record for c/c") as refusal:
        a.engine.membership.require_previous_upgrade()
    assert refusal.value.details == {"members": ("c/c",)}


def test_member_may_not_start_before_the_previous_upgrade_is_on_record():
    world, a, b = cluster(*[UNSUPPORTED] * 2)
    start(a, PREVIOUS_FEATURES), start(b, PREVIOUS_FEATURES)
    heal(world)
    with pytest.raises(ConfigError, match="has not met another member"):
        a.engine.membership.require_previous_upgrade()
    record_previous_upgrade(b)
    world.settle()
    a.engine.membership.require_previous_upgrade()


def test_member_may_start_once_the_unsupported_members_are_evicted():
    world, a, b = cluster(*[UNSUPPORTED] * 2)
    b.kill()
    start(a, PREVIOUS_FEATURES).evict(b.id, forced=True)
    world.until(lambda: a.engine.epoch.members == {a.id}, "eviction")
    a.engine.membership.require_previous_upgrade()
    start(a)
    world.until(lambda: upgraded(world) == "a", "upgrade")


def record_previous_upgrade(node: EngineNode) -> None:
    """Write the record by which the previous release has completed its own upgrade."""
    record = announcement_operation(node.id, PREVIOUS_FEATURES)
    node.run(node.engine.membership.write([record], node.world.now_us))
    node.world.spend(1)


def test_newcomer_neither_reads_nor_writes_before_the_previous_upgrade_is_on_record():
    world, a, b = cluster(*[UNSUPPORTED] * 2)
    start(a, PREVIOUS_FEATURES), start(b, PREVIOUS_FEATURES)
    newcomer = start(world.node("c", peers=1))
    heal(world, 15)
    assert (newcomer.engine.epoch.is_member, newcomer.engine.replica.writable) == (True, False)
    with pytest.raises(NotCaughtUp):
        newcomer.engine.membership.state_wait.require_caught_up()
    newcomer.engine.membership.require_previous_upgrade()  # It may restart, to wait further.
    record_previous_upgrade(a)
    world.until(lambda: newcomer.engine.replica.writable, "the newcomer's first write")
    world.settle()
    newcomer.engine.membership.state_wait.require_caught_up()


def test_upgraded_member_keeps_the_only_record_of_the_previous_upgrade():
    world, a, b = cluster(*[UNSUPPORTED] * 2)
    start(a, PREVIOUS_FEATURES), start(b, PREVIOUS_FEATURES)
    heal(world)
    record_previous_upgrade(a)
    world.settle()
    start(a)
    heal(world)
    assert (b.engine.epoch.records[a.id].features, upgraded(world)) == (FEATURES, "")
    assert b.engine.epoch.has_previous_mark


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(deep(300, usually=8)))
def test_previous_release_never_holds_the_upgrade_under_rollbacks_and_partitions(seed):
    random = Random(seed)
    world, *nodes = cluster(*[PREVIOUS_FEATURES] * 3, seed=seed)
    written = []
    for step in range(30):
        node = random.choice(nodes)
        back = FEATURES if has_new_format(node) else PREVIOUS_FEATURES
        restarts = [partial(start, node, features) for features in (FEATURES, FEATURES, back)]
        random.choice([*restarts, partial(world.cut, node), *[partial(heal, world, 0)] * 3])()
        world.spend(random.choice([0.001, 0.01, 0.3]))
        if node.engine.replica.writable and step % 3 == 0:
            node.put(str(step), step)
            written.append(step)
        for one in nodes:
            if one.engine.epoch.is_upgraded:
                assert (one.features, has_new_format(one)) == (FEATURES, True)
    for node in nodes:
        if node.features != FEATURES:
            start(node)
    heal(world, 5)
    heal(world, 5)
    assert upgraded(world) == "abc"
    assert all([node.get(str(step)) for step in written] == written for node in nodes)
