"""Conditional writes fail after a change of their place, but not after garbage collection."""

from __future__ import annotations

from typing import Any

import pycrdt
import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.document import COMPACT_AT_COUNT, COMPACT_LIMIT_BYTES
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from crdtmem.crdt.policy_choices import as_request, changed
from crdtmem.errors import ConditionFailed
from crdtmem.replica.transaction import Operation
from tests.membership.text_updates import UPDATES
from tests.support.kernel_node import REGISTER
from tests.support.stepped_cluster import SPACE, Cluster, Node, act


def observed(node: Node, datatype: str) -> frozenset[int]:
    """Return the dots that a read returns."""
    now_us = node.cluster.tick()
    return node.replica.read(SPACE, DATATYPES[datatype].code, "k", now_us).observed.dots


def if_still(dots: frozenset[int], datatype: str, *work: Any) -> Operation:
    """Return an operation on the condition that its place holds these dots."""
    return act(datatype, "k", *work, observed=dots, conditional=True)


def without_trust_order() -> Cluster:
    """Return a cluster that collects the removals in maps, which a default space keeps."""
    cluster = Cluster("abc")
    stored = changed(as_request(Policy(trust_ordered=False), SPACE), None, 1)
    cluster["a"].write(Operation(SYSTEM_SPACE, REGISTER, policy_key(SPACE), "set", (stored,)))
    cluster.sync()
    return cluster


COLLECTED = [
    ("flag_disable_wins", [("enable",), ("disable",)], ("enable",)),
    ("set_remove_wins", [("add", 1), ("remove", 1)], ("add", 1)),
    ("set_remove_wins", [("add", 1), ("remove", 1), ("add", 2)], ("delete",)),
    ("counter", [("increment", 5), ("delete",)], ("delete",)),
    ("map", [("apply", "c", "counter", "increment", 1), ("delete",)], ("set", "d", 1)),
    ("map", [("apply", "c", "set_remove_wins", "remove", 1), ("set", "d", 1)], ("delete",)),
]


def _too_large_to_compact() -> bytes:
    document: pycrdt.Doc[Any] = pycrdt.Doc(client_id=9)
    text = document.get("large", type=pycrdt.Text)
    text += "x" * COMPACT_LIMIT_BYTES
    return document.get_update()


COMPACTED = ("document", [("update", UPDATES[i % 3]) for i in range(COMPACT_AT_COUNT)], ("delete",))
COMPACTED_IN_PART = ("document", [("update", _too_large_to_compact()), *COMPACTED[1]], ("delete",))


@pytest.mark.parametrize(
    ("datatype", "work", "conditional"), [*COLLECTED, COMPACTED, COMPACTED_IN_PART]
)
def test_condition_holds_after_collection_since_read(
    datatype: str, work: list[Any], conditional: Any
) -> None:
    cluster = without_trust_order()
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    for step in work:
        b.write(act(datatype, "k", *step))
    cluster.sync()
    dots = observed(c, datatype)
    assert a.collect() >= 1
    cluster.sync()
    assert observed(b, datatype) != dots
    b.write(if_still(dots, datatype, *conditional))


@pytest.mark.parametrize(("datatype", "work", "conditional"), COLLECTED)
def test_condition_holds_before_collection_arrives(
    datatype: str, work: list[Any], conditional: Any
) -> None:
    cluster = without_trust_order()
    a, b = cluster["a"], cluster["b"]
    for step in work:
        b.write(act(datatype, "k", *step))
    cluster.sync()
    assert a.collect() >= 1
    dots = observed(a, datatype)
    assert observed(b, datatype) != dots
    b.write(if_still(dots, datatype, *conditional))


def test_condition_holds_after_baselines_merged() -> None:
    cluster = Cluster("abc")
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    a.write(act("counter", "k", "increment", 5))
    cluster.sync()
    for node in (b, c):
        node.write(act("counter", "k", "reset"))
    a.write(act("counter", "k", "increment", 2))
    cluster.sync()
    dots = observed(b, "counter")
    assert a.collect() >= 1
    cluster.sync()
    assert observed(b, "counter") != dots
    b.write(if_still(dots, "counter", "reset"))
    assert b.value("counter", "k") == 0


def test_condition_holds_after_expired_entry_was_removed() -> None:
    cluster = Cluster("ab")
    a, b = cluster["a"], cluster["b"]
    ends_us = cluster.tick() + 10_000
    a.write(act("register", "k", "set", "lease", expires_at_us=ends_us))
    cluster.sync()
    dots = observed(b, "register")
    while cluster.tick() <= ends_us:
        pass
    a.replica.handle_timeout(cluster.tick())
    a.settle()
    cluster.sync()
    assert b.replica.state.table(SPACE, DATATYPES["register"].code).slots == {}
    b.write(if_still(dots, "register", "set", "next lease"))


@pytest.mark.parametrize(
    ("datatype", "before", "after", "conditional"),
    [
        ("flag_disable_wins", [("enable",)], [("disable",)], ("enable",)),
        ("set_remove_wins", [("add", 1)], [("remove", 1)], ("add", 1)),
        ("counter", [("increment", 5)], [("delete",)], ("delete",)),
        ("counter", [("increment", 5)], [("reset",)], ("reset",)),
        ("map", [("set", "a", 1), ("set", "b", 1)], [("delete", "a")], ("set", "a", 2)),
        ("log", [("append", 1)], [("append", 2)], ("append", 3)),
        (
            "document",
            [("update", UPDATES[i % 3]) for i in range(COMPACT_AT_COUNT)],
            [("update", UPDATES[0])],
            ("delete",),
        ),
    ],
)
def test_condition_fails_after_change_and_collection(
    datatype: str, before: list[Any], after: list[Any], conditional: Any
) -> None:
    cluster = Cluster("ab")
    a, b = cluster["a"], cluster["b"]
    for step in before:
        b.write(act(datatype, "k", *step))
    dots = observed(b, datatype)
    for step in after:
        b.write(act(datatype, "k", *step))
    for _ in range(2):
        with pytest.raises(ConditionFailed):
            b.write(if_still(dots, datatype, *conditional))
        cluster.sync()
        a.collect()
        cluster.sync()


def test_condition_on_map_member_ignores_other_members() -> None:
    cluster = Cluster("ab")
    a, b = cluster["a"], cluster["b"]
    a.write(act("map", "k", "update", {"one": 1, "two": 2}))
    cluster.sync()
    dots = observed(b, "map")
    b.write(if_still(dots, "map", "set", "one", 10))
    b.write(if_still(dots, "map", "set", "two", 20))
    b.write(if_still(dots, "map", "set", "three", 30))
    for name in ("one", "two", "three"):
        with pytest.raises(ConditionFailed) as refused:
            b.write(if_still(dots, "map", "set", name, 0))
        assert len(refused.value.details["siblings"]) == 1
    b.write(act("map", "k", "delete", "one"))
    cluster.sync()
    with pytest.raises(ConditionFailed):
        a.write(if_still(dots, "map", "set", "one", 0))
    assert a.value("map", "k") == {"two": 20, "three": 30}
