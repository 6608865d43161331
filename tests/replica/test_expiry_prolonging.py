"""Expiries that are moved to a later time, without a write of the value."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.errors import ConditionFailed, InvalidValue, UnknownName
from crdtmem.replica.expiry import GRACE_US
from tests.replica.exchanges import at, change, exchange, expire, fleet
from tests.support.depth import examples
from tests.support.kernel_node import NOW_US, KernelNode, operation, settle


def write(node: KernelNode, datatype: str, name: str, *arguments: Any, **options: Any) -> None:
    """Carry out an operation on the key ``k``."""
    node.commit(operation(datatype, "k", name, *arguments, **options))


def test_prolonged_value_lasts_longer_and_is_unchanged() -> None:
    node = KernelNode()
    node.commit(operation("register", "k", "set", 1, expires_at_us=NOW_US + 10), author="ada")
    (before,) = node.read("k").siblings
    at(5, node)
    write(node, "register", "prolong", NOW_US + 30)
    (after,) = node.read("k").siblings
    assert after.expires_at_us == NOW_US + 30
    assert (after.value, after.author, after.physical_us) == (1, "ada", before.physical_us)
    assert (after.dot, after.metadata) == (before.dot, before.metadata)
    for time_us, value in ((10, 1), (29, 1), (30, None)):
        at(time_us, node)
        expire(node)
        assert node.value("k") == value
    assert node.digest == (0, 0)


def test_prolongation_never_shortens_or_revives_or_begins_an_expiry() -> None:
    node = KernelNode()
    write(node, "register", "set", 1, expires_at_us=NOW_US + 10)
    assert node.commit(operation("register", "k", "prolong", NOW_US + 9)).count == 0
    at(10, node)
    assert node.commit(operation("register", "k", "prolong", NOW_US + 99)).count == 0
    assert not node.read("k").exists
    write(node, "register", "set", 2)
    assert node.commit(operation("register", "k", "prolong", NOW_US + 99)).count == 0
    at(99, node)
    assert node.value("k") == 2


def test_later_prolongation_keeps_what_earlier_one_prolonged() -> None:
    nodes = [KernelNode(1), KernelNode(2)]
    for node in nodes:
        write(node, "multi_value", "set", node.replica.identity.replica, expires_at_us=NOW_US + 20)
    write(nodes[0], "multi_value", "prolong", NOW_US + 50)
    settle(*nodes)
    write(nodes[1], "multi_value", "prolong", NOW_US + 50)
    settle(*nodes)
    at(49, *nodes)
    assert [node.value("k", "multi_value") for node in nodes] == [[1, 2]] * 2


def test_prolongation_hides_no_concurrent_write() -> None:
    for name, expected in (("set", "new"), ("delete", None)):
        nodes = [KernelNode(1), KernelNode(2)]
        write(nodes[0], "register", "set", "old", expires_at_us=NOW_US + 50)
        settle(*nodes)
        write(nodes[0], "register", name, *(["new"] if name == "set" else []))
        at(20, nodes[1])
        write(nodes[1], "register", "prolong", NOW_US + 90)
        settle(*nodes)
        for node in nodes:
            reading = node.read("k")
            assert (reading.value, reading.contested) == (expected, False)


def test_removal_waits_for_prolongation_under_way() -> None:
    writer, other = KernelNode(1), KernelNode(2)
    write(other, "register", "set", 0, space=("elsewhere",))
    write(writer, "register", "set", 1, expires_at_us=NOW_US + 10)
    settle(writer, other)
    at(9, other)
    write(other, "register", "prolong", NOW_US + 10**8)
    at(10, writer)
    writer.apply(writer.replica.handle_timeout(writer.now_us))
    writer.run()
    assert not writer.read("k").exists
    settle(writer, other)
    assert [node.value("k") for node in (writer, other)] == [1, 1]
    at(10**8 + GRACE_US, writer, other)
    expire(writer, other)
    expire(writer, other)
    assert writer.replica.state.find(("notes",), 1).slots == {}  # type: ignore[union-attr]


def test_conditional_write_judges_prolonged_value_as_readers_see_it() -> None:
    node = KernelNode()
    nothing = node.read("k").observed.dots
    write(node, "register", "set", 1, expires_at_us=NOW_US + 10)
    write(node, "register", "prolong", NOW_US + 30)
    seen = node.read("k").observed.dots
    at(20, node)
    with pytest.raises(ConditionFailed):
        write(node, "register", "set", 2, observed=nothing, conditional=True)
    write(node, "register", "set", 2, observed=seen, conditional=True)
    write(node, "register", "delete")
    with pytest.raises(ConditionFailed):
        write(node, "register", "set", 3, observed=seen, conditional=True)


@pytest.mark.parametrize(
    ("datatype", "words", "both"),
    [("set", ("add", "a", "b"), ["a", "b"]), ("log", ("append", 1, 2), [1, 2])],
)
def test_prolonging_a_key_restores_no_expired_entry(
    datatype: str, words: tuple[Any, ...], both: list[Any]
) -> None:
    node = KernelNode()
    name, first, second = words
    write(node, datatype, name, first, expires_at_us=NOW_US + 10)
    write(node, datatype, name, second, expires_at_us=NOW_US + 20)
    at(15, node)
    write(node, datatype, "prolong", NOW_US + 40)
    assert node.value("k", datatype) == both[1:], "the first one had expired"
    at(39, node)
    write(node, datatype, name, first, expires_at_us=NOW_US + 41)
    write(node, datatype, "prolong", NOW_US + 60)
    at(59, node)
    expire(node)
    assert sorted(node.value("k", datatype)) == both
    assert node.restarted().value("k", datatype) == node.value("k", datatype)
    write(node, datatype, "delete")
    write(node, datatype, name, first, expires_at_us=NOW_US + 60)
    at(60, node)
    expire(node)
    assert node.digest == (0, 0)


@settings(max_examples=examples(60))
@given(data=st.data())
def test_concurrent_prolongations_join_by_maximum(data: st.DataObject) -> None:
    datatype, word = data.draw(st.sampled_from([("register", "set"), ("set", "add")]))
    nodes = [KernelNode(number) for number in (1, 2, 3)]
    write(nodes[0], datatype, word, "x", expires_at_us=NOW_US + 100)
    settle(*nodes)
    latest = NOW_US + 100
    for index, until, joins in data.draw(
        st.lists(st.tuples(st.integers(0, 2), st.integers(50, 300), st.booleans()), max_size=8)
    ):
        write(nodes[index], datatype, "prolong", NOW_US + until)
        latest = max(latest, NOW_US + until)
        if joins:
            nodes[(index + 1) % 3].join(nodes[index])
    settle(*nodes)
    for node in (*nodes, nodes[0].restarted()):
        assert node.digest == nodes[0].digest
        (entry,) = node.read("k", datatype).entries
        assert entry[2].expires_at_us == latest
        node.now_us = latest
        assert not node.read("k", datatype).exists


def test_merged_versions_expire_together() -> None:
    nodes = fleet(2)
    write(nodes[0], "register", "set", {"a": 0, "b": 0}, expires_at_us=NOW_US + 10)
    exchange(nodes)
    value = {"a": 1, "b": 0}
    write(nodes[0], "register", "change", ["a"], value, expires_at_us=NOW_US + 20)
    value = {"a": 0, "b": 1}
    write(nodes[1], "register", "change", ["b"], value, expires_at_us=NOW_US + 40)
    exchange(nodes)
    for time_us, expected in ((30, {"a": 1, "b": 1}), (40, None)):
        at(time_us, *nodes)
        for node in nodes:
            node.apply(node.replica.handle_timeout(node.now_us))
            node.run()
        exchange(nodes)
        assert [node.value("k") for node in nodes] == [expected] * 2
    change(nodes[0], "a", {"a": 3})
    assert nodes[0].value("k") == {"a": 3}


def test_refusals_of_prolongation() -> None:
    node = KernelNode()
    for until in (None, "soon", -1, 1 << 62, True):
        with pytest.raises(InvalidValue):
            write(node, "register", "prolong", until)
    with pytest.raises(UnknownName):
        write(node, "counter", "prolong", NOW_US)
    with pytest.raises(InvalidValue, match="prolonged as a whole"):
        write(node, "map", "apply", "m", "register", "prolong", NOW_US)


def test_value_that_was_emptied_in_the_same_transaction_is_not_prolonged() -> None:
    node = KernelNode()
    until = {"ttl_ms": 1}
    node.commit(operation("log", "x", "append", 1))
    node.commit(operation("log", "x", "pop"), operation("log", "x", "extend", [], **until))
    assert not list(node.replica.state.entries())


@pytest.mark.parametrize("other_end", [{"expires_at_us": NOW_US + 100 * GRACE_US}, {}])
@pytest.mark.parametrize(("datatype", "name"), [("set", "add"), ("multi_value", "set")])
def test_prolonged_entry_is_removed_before_longer_lived_sibling(
    datatype: str, name: str, other_end: dict[str, int]
) -> None:
    nodes = [KernelNode(1), KernelNode(2)]
    write(nodes[0], datatype, name, "x", expires_at_us=NOW_US + 10)
    write(nodes[0], datatype, "prolong", NOW_US + 2 * GRACE_US)
    write(nodes[1], datatype, name, "x", **other_end)
    settle(*nodes)
    for time_us in (GRACE_US + 10, 3 * GRACE_US):
        at(time_us, *nodes)
        expire(*nodes)
    for node in nodes:
        assert [entry[2].replica for *_, entry in node.replica.state.entries()] == [2]


def test_more_expired_entries_than_a_batch_takes_are_all_removed() -> None:
    node = KernelNode(limits=replace(DEFAULT_LIMITS, batch_deltas=20))
    for number in range(50):
        node.commit(operation("register", f"k{number}", "set", 1, expires_at_us=NOW_US + 10))
    at(10, node)
    for _ in range(3):
        expire(node)
    assert node.digest == (0, 0)
