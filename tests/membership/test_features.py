"""New forms of data are written only once every member has announced that it reads them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.features import FEATURES
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from crdtmem.errors import ConditionFailed
from crdtmem.membership.members import announcement_operation
from crdtmem.replica.transaction import Operation
from tests.support.engines import SPACE, EngineNode, World


def as_released(node: EngineNode) -> EngineNode:
    """Make a node announce no features, as commit 50cdb80 does."""
    hello = node.engine.hello
    node.engine.hello = lambda credit_bytes: replace(hello(credit_bytes), features=())
    node.engine.membership._announced = True
    return node


def cluster_with_a_released_node(world: World) -> tuple[EngineNode, EngineNode]:
    new = world.node("new", peers=0).start()
    old = as_released(world.node("old").start())
    world.link(old, new)
    world.until(lambda: old.engine.epoch.is_member, "admission")
    world.settle()
    return new, old


def upgrade(world: World, node: EngineNode) -> None:
    node.engine.membership._announced = False
    node.run(node.engine.membership._announce(world.now_us))
    others = world.nodes.values()
    world.until(lambda: all(not o.engine.epoch.lacking(FEATURES) for o in others), "an upgrade")
    world.settle()


def write_system(node: EngineNode, operation: Operation, now_us: int) -> None:
    node.run(node.engine.membership._write([operation], now_us))


def test_members_know_features_of_each_other() -> None:
    world = World()
    for node in world.cluster("abc"):
        assert {member.features for member in node.engine.epoch.records.values()} == {FEATURES}
        assert node.engine.epoch.lacking(FEATURES) == []


def test_new_datatype_waits_for_the_upgrade_of_every_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World()
    new, old = cluster_with_a_released_node(world)
    monkeypatch.setattr(type(DATATYPES["log"]), "feature", next(iter(FEATURES)))
    refused = new.operate("log", "journal", "append", "hello")
    error = new.replies[refused].error
    assert isinstance(error, ConditionFailed)
    assert "old" in error.message
    new.put("city", "Rome")
    upgrade(world, old)
    written = new.operate("log", "journal", "append", "hello")
    world.until(lambda: written in new.replies, "an answer")
    world.settle()
    assert old.get("journal", "log") == ["hello"]


@pytest.mark.parametrize(
    ("attribute", "value", "lacking"),
    [
        ("content", "text", ["streams"]),
        ("rule *", {"version": 1, "schema": {"format": "date"}}, ["rule-formats", "streams"]),
    ],
)
def test_node_without_used_feature_is_not_admitted(
    attribute: str, value: Any, lacking: list[str]
) -> None:
    world = World()
    founder = world.node("new", peers=0).start()
    world.until(lambda: founder.engine.epoch.is_member, "founding")
    written = founder.operate("stream", "days", "set", attribute, value)
    world.until(lambda: written in founder.replies, "an answer")
    old = as_released(world.node("old").start())
    world.link(old, founder)
    world.until(lambda: "not admitted" in [alarm.name for alarm in founder.alarms], "an alarm")
    assert "upgrade that node" in founder.alarms[-1].message
    assert founder.alarms[-1].details["features"] == lacking
    assert not old.engine.epoch.is_member


def trusted(node: EngineNode, world: World, value: Any, trust: int) -> None:
    """Write a register with a trust, blind to concurrent values."""
    ticket = node.operate("register", "dose", "set", value, trust=trust)
    world.until(lambda: ticket in node.replies, "an answer")


def test_trust_decides_reads_after_upgrade_of_every_member() -> None:
    world = World()
    new, old = cluster_with_a_released_node(world)
    policy = Policy(trust_ordered=True).as_value()
    key = policy_key(SPACE)
    write_system(new, Operation(SYSTEM_SPACE, 1, key, "set", (policy,)), world.now_us)
    world.settle()
    trusted(new, world, "5 mg", 9)
    world.settle()
    trusted(old, world, "50 mg", 1)
    world.settle()
    assert {node.get("dose") for node in (new, old)} == {"50 mg"}
    upgrade(world, old)
    world.until(lambda: new.get("dose") == old.get("dose") == "5 mg", "reads by trust")


def test_member_announces_features_only_after_upgrade() -> None:
    world = World()
    new, old = cluster_with_a_released_node(world)
    assert old.engine.epoch.lacking(FEATURES) == [old.engine.epoch.records[old.id]]
    upgrade(world, old)
    assert new.engine.epoch.lacking(FEATURES) == []
    assert announcement_operation(old.id, FEATURES).arguments == (sorted(FEATURES),)
    before = dict(new.engine.state.vector)
    world.spend(5)
    assert dict(new.engine.state.vector) == before
