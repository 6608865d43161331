"""Garbage collection: what it removes, what it keeps, and how much it does per round."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.document import COMPACT_AT_COUNT
from crdtmem.crdt.entries import as_siblings
from crdtmem.crdt.limits import DEFAULT_LIMITS, Limits
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from crdtmem.errors import ConditionFailed
from crdtmem.replica.transaction import Operation
from tests.membership.text_updates import UPDATES
from tests.support.stepped_cluster import SPACE, Cluster, Node, act


def entries(node: Node, datatype: str, key: str) -> list[Any]:
    table = node.replica.state.find(SPACE, DATATYPES[datatype].code)
    place = {} if table is None else table.slots.get(key, {})
    slots = place.values() if isinstance(place, dict) else [place]
    return [entry for slot in slots for entry in as_siblings(slot)]


@pytest.mark.parametrize(
    ("datatype", "key", "work"),
    [
        ("set_remove_wins", "t", [("add", 1), ("remove", 1)]),
        ("flag_disable_wins", "g", [("enable",), ("disable",)]),
        ("counter", "n", [("increment", 1), ("delete",)]),
        ("g_counter", "u", [("increment", 1), ("delete",)]),
        ("map", "m", [("apply", "c", "counter", "increment", 1), ("delete",)]),
        ("document", "d", [("update", UPDATES[0]), ("delete",)]),
    ],
)
def test_collector_removes_guards_once_they_are_stable(
    datatype: str, key: str, work: list[Any]
) -> None:
    cluster = Cluster("abc")
    a, b = cluster["a"], cluster["b"]
    for step in work:
        b.write(act(datatype, key, *step))
    cluster.sync("ab")
    assert a.collect() == 0
    cluster.sync()
    shown = a.value(datatype, key)
    assert b.collect() == 0, "only the lowest live member collects"
    assert a.collect() == 1
    cluster.sync()
    for node in cluster.nodes.values():
        assert entries(node, datatype, key) == []
        assert node.value(datatype, key) == shown
        node.collect()
        assert len(node.collector) == 0


def test_collector_compacts_document_updates() -> None:
    cluster = Cluster("ab")
    a, b = cluster["a"], cluster["b"]
    for index in range(COMPACT_AT_COUNT):
        b.write(act("document", "d", "update", UPDATES[index % 3]))
    cluster.sync()
    assert a.collect() == 1
    cluster.sync()
    assert len(entries(b, "document", "d")) == 1
    assert b.value("document", "d") == {"text": "one two three "}


def test_collector_checks_bounded_number_of_keys_per_round() -> None:
    cluster = Cluster("a")
    a = cluster["a"]
    for index in range(30):
        a.write(act("set_remove_wins", f"k{index}", "remove", 1))
    a.collector.take_over(a.replica.collectible, a.replica.state)
    assert a.replica.collectible == {}
    rounds = 0
    while len(a.collector):
        made = a.collector.transactions(
            a.epoch, a.replica.state, a.replica.policy, keys_per_round=7
        )
        assert sum(len(transaction.steps) for transaction in made) <= 7
        for transaction in made:
            a.commit(transaction)
        a.collector.take_over(a.replica.collectible, a.replica.state)
        rounds += 1
        assert rounds < 20
    assert not any(entries(a, "set_remove_wins", f"k{index}") for index in range(30))


@pytest.mark.slow
def test_key_with_many_places_is_collected_in_parts() -> None:
    cluster = Cluster("a")
    a = cluster["a"]
    many = 4_500
    a.write(act("set_remove_wins", "t", "update", list(range(many))))
    a.write(act("set_remove_wins", "t", "clear"))
    sizes = []
    while entries(a, "set_remove_wins", "t"):
        sizes.append(len(entries(a, "set_remove_wins", "t")))
        assert a.collect() == 1
    assert sizes == [4_500, 2_500, 500]


@pytest.mark.deep
@pytest.mark.parametrize(
    ("batch_deltas", "batch_bytes"), [(10_000, 1 << 22), (1_000, 1 << 22), (10_000, 3_000)]
)
def test_transactions_of_collector_stay_within_limits(batch_deltas: int, batch_bytes: int) -> None:
    cluster = Cluster("a")
    a = cluster["a"]
    for number in range(8):
        a.write(act("set_remove_wins", f"s{number}", "update", list(range(1_900))))
        a.write(act("set_remove_wins", f"s{number}", "clear"))
        for _ in range(10):
            edits = [act("document", f"d{number}", "update", update) for update in UPDATES * 30]
            a.write(*edits)
    a.collector.take_over(a.replica.collectible, a.replica.state)
    # A transaction with one key may exceed the bytes by what that key needs.
    a.replica.limits = replace(DEFAULT_LIMITS, batch_deltas=batch_deltas)
    limits = SimpleNamespace(batch_deltas=batch_deltas, batch_bytes=batch_bytes)
    while made := a.collector.transactions(
        a.epoch, a.replica.state, a.replica.policy, limits=cast("Limits", limits)
    ):
        for transaction in made:
            assert a.commit(transaction).count <= batch_deltas
            assert len(transaction.steps) == 1 or transaction.size <= batch_bytes // 2
    assert [len(entries(a, "set_remove_wins", f"s{number}")) for number in range(8)] == [0] * 8
    assert all(len(entries(a, "document", f"d{number}")) <= 2 for number in range(8))


def test_collector_keeps_only_trusted_removals_by_default() -> None:
    a = Cluster("a")["a"]
    for key, trust in ("trusted", 1), ("other", 0):
        a.write(act("set_remove_wins", key, "remove", 1), trust=trust)
    a.collect()
    assert [len(entries(a, "set_remove_wins", key)) for key in ("trusted", "other")] == [1, 0]


def test_collector_keeps_removals_in_trust_ordered_space() -> None:
    cluster = Cluster("a")
    a = cluster["a"]
    policy = Policy(trust_ordered=True).as_value()
    a.write(Operation(SYSTEM_SPACE, 1, policy_key(SPACE), "set", (policy,)))
    a.write(act("set_remove_wins", "t", "remove", 1))
    a.write(act("counter", "n", "increment", 1))
    a.write(act("counter", "n", "delete"))
    assert a.collect() == 1
    assert entries(a, "counter", "n") == []
    assert len(entries(a, "set_remove_wins", "t")) == 1


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("datatype", "update", "delete"),
    [
        ("document", ("update",), ("delete",)),
        ("map", ("apply", "plan", "document", "update"), ("delete", "plan")),
    ],
)
def test_compacted_document_keeps_trust_of_its_writers(
    datatype: str, update: tuple[str, ...], delete: tuple[str, ...]
) -> None:
    cluster = Cluster("a")
    a = cluster["a"]
    policy = Policy(trust_ordered=True).as_value()
    a.write(Operation(SYSTEM_SPACE, 1, policy_key(SPACE), "set", (policy,)))
    for key, trust in (("trusted", 9), ("other", 1)):
        for number in range(COMPACT_AT_COUNT):
            written = act(datatype, key, *update, UPDATES[number % 3])
            a.write(written, trust=trust if number else 0)
    assert a.collect() == 2
    assert [len(entries(a, datatype, key)) for key in ("trusted", "other")] == [1, 1]
    a.write(act(datatype, "other", *delete), trust=1)
    with pytest.raises(ConditionFailed, match="higher trust"):
        a.write(act(datatype, "trusted", *delete), trust=8)
    a.write(act(datatype, "trusted", *delete), trust=9)


def test_collector_checks_only_changed_fields_of_large_value() -> None:
    cluster = Cluster("a")
    a = cluster["a"]
    a.write(act("map", "m", "update", {f"member {number}": number for number in range(300)}))
    a.write(act("map", "m", "apply", "visits", "counter", "increment", 1))
    a.write(act("set_remove_wins", "t", "update", list(range(300))))
    assert a.collect() == 0
    assert len(a.collector) == 0
    a.write(act("map", "m", "apply", "visits", "counter", "reset"))
    a.write(act("map", "m", "delete", "visits"))
    a.write(act("set_remove_wins", "t", "remove", 7))
    a.collector.take_over(a.replica.collectible, a.replica.state)
    made = a.collector.transactions(a.epoch, a.replica.state, a.replica.policy)
    steps = [step for transaction in made for step in transaction.steps]
    assert sorted(len(step.arguments[1]) for step in steps) == [1, 1]
    for transaction in made:
        a.commit(transaction)
    assert len(entries(a, "map", "m")) == 300
    assert len(entries(a, "set_remove_wins", "t")) == 299
