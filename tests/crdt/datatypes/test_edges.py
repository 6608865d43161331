"""Tests edges that several datatypes share: expiry, slices, observed guards and refusals."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes import map as maps
from crdtmem.crdt.datatypes.counter import _most_trusted, advance
from crdtmem.crdt.datatypes.yjs_updates import MERGE_GROUP, _groups
from crdtmem.crdt.slices import SLICE
from crdtmem.errors import ConditionFailed, InvalidValue, LimitExceeded
from tests.membership.text_updates import UPDATES
from tests.support.datatype_fleet import Fleet
from tests.support.kernel_node import NOW_US, KernelNode, operation
from tests.support.sketches import entry


@pytest.mark.parametrize(
    ("datatype", "step", "left"),
    [
        ("map", ("set", "a", 1), {}), ("map", ("set", ["a", "b"], 1), {}),
        ("map", ("apply", "a", "set", "add", 1), {}), ("set", ("add", 1), []),
        ("log", ("append", 1), []), ("multi_value", ("set", 1), []), ("flag", ("enable",), False),
    ],
)  # fmt: skip
def test_entry_is_hidden_from_its_expiry_on(datatype, step, left):
    node = KernelNode()
    node.commit(operation(datatype, "k", *step, expires_at_us=NOW_US + 1))
    assert node.value("k", datatype)
    node.now_us += 1
    assert (node.value("k", datatype), node.read("k", datatype).exists) == (left, False)


@pytest.mark.parametrize(
    ("datatype", "step"), [("document", ("update", UPDATES[0])), ("counter", ("increment", 1))]
)
def test_guard_of_a_delete_is_addressed_only_if_it_was_observed(datatype, step):
    fleet, kind = Fleet(1), DATATYPES[datatype]
    fleet.act(0, datatype, *step)
    fleet.act(0, datatype, "delete")
    for seen, count in (None, 0), (fleet[0].dots(kind), 1):
        touched = fleet.write(0, kind, lambda view: kind.touches(view, "delete", ()), observed=seen)
        assert len(touched) == count


@pytest.mark.parametrize(
    ("datatype", "pair"),
    [("counter", ("increment", "decrement")), ("bounded_counter", ("mint", "burn")),
     ("bounded_counter", ("consume", "release"))],
)  # fmt: skip
def test_negative_amount_points_to_the_opposite_operation(datatype, pair):
    for name, opposite in pair, pair[::-1]:
        with pytest.raises(InvalidValue, match=f"cannot {name} by -1") as raised:
            Fleet(1).act(0, datatype, name, -1)
        assert raised.value.hint == f"use {opposite}"


@pytest.mark.parametrize(
    ("datatype", "name"),
    [("counter", "increment"), ("counter", "decrement"), ("bounded_counter", "mint")],
)
def test_total_ends_at_63_bits(datatype, name):
    fleet = Fleet(1)
    fleet.act(0, datatype, name, (1 << 63) - 1)
    with pytest.raises(LimitExceeded, match=f"a {datatype} would"):
        fleet.act(0, datatype, name, 1)


@pytest.mark.parametrize(("last", "beyond"), [(0, -1), ((1 << 62) - 1, 1 << 62), (1, True)])
def test_prolongation_takes_a_time_of_62_bits(last, beyond):
    node = KernelNode()
    node.commit(operation("register", "k", "prolong", last))
    with pytest.raises(InvalidValue):
        node.commit(operation("register", "k", "prolong", beyond))


def test_member_of_more_than_a_slice_is_read_whole():
    node, values = KernelNode(), list(range(SLICE + 1))
    node.commit(operation("map", "k", "apply", ["a", "b", "c"], "set", "update", values))
    assert node.value("k", "map") == {"a": {"b": {"c": values}}}


def test_pop_takes_no_entry_of_higher_trust():
    fleet = Fleet(1, trust_ordered=True)
    fleet.act(0, "log", "append", [1], trust=1)
    with pytest.raises(ConditionFailed):
        fleet.act(0, "log", "pop")
    assert [fleet.act(0, "log", "pop", trust=1) for _ in range(2)] == [[[1]], []]


def test_budget_keeps_a_total_for_each_trust():
    fleet = Fleet(1, trust_ordered=True)
    for name, amount, trust in ("mint", 5, 1), ("consume", 1, 0), ("consume", 1, 0):
        fleet.act(0, "bounded_counter", name, amount, trust=trust)
    held = fleet[0].place(DATATYPES["bounded_counter"], "k")
    assert [(value, stamp.trust) for _, value, stamp in held] == [((0, 5), 1), ((1, 0, 0, 2), 0)]


def test_total_keeps_its_birth_and_leaves_out_a_trailing_zero():
    found = [advance(held, 2, 1, 0) for held in ((3, 5), (3, 5, 0), (3, 5, 7))]
    assert found == [(5, 6), (5, 6), (5, 6, 7)]


@pytest.mark.parametrize(("trust", "chosen"), [(1, 1), (2, 0), (3, 3)])
def test_count_continues_the_most_trusted_own_total_and_never_a_baseline(trust, chosen):
    held = [entry(1, at, (0, 1, 1), trust=one) for at, one in enumerate((2, 1, 0, 3), 1)]
    held += [entry(1, 5, (1, 1, 1, 1), trust=trust), entry(2, 1, (0, 1), trust=trust)]
    view = SimpleNamespace(
        slot=lambda: held,
        supersede_all=lambda some: [dot for dot, _, stamp in some if stamp.trust <= trust],
    )
    assert _most_trusted(view, 1) is held[chosen]


def test_updates_are_merged_in_groups_of_bounded_size_and_number():
    groups = _groups([bytes(size) for size in (2, 2, 1, 1, 2, 1, 9)], 4)
    assert [list(map(len, group)) for group in groups] == [[2, 2], [1, 1, 2], [1], [9]]
    assert list(map(len, _groups([b""] * (MERGE_GROUP + 1), 4))) == [MERGE_GROUP, 1]


def test_plain_members_are_read_and_deleted_without_decoding_their_fields(monkeypatch):
    node = KernelNode()
    node.commit(operation("map", "k", "update", {"a": 1, "b": [2]}))
    monkeypatch.setattr(maps.MapType, "_put_in", None)
    monkeypatch.setattr(maps.MapType, "_members_of", None)
    assert node.value("k", "map") == {"a": 1, "b": [2]}
    node.commit(operation("map", "k", "delete"))
    assert node.value("k", "map") == {}


@pytest.mark.parametrize(
    ("name", "arguments", "contested", "touched"),
    [
        ("set", ("a", 0), ["k/a"], [1]),
        ("update", ({"c": 0}, "b"), ["k/b/c"], [2]),
        ("apply", ("a", "register", "delete"), ["k/a"], [1]),
        ("apply", ("s", "set", "remove", "x"), [], [True]),
        ("apply", ("s", "set", "remove", "y"), [], []),
        ("delete", ("b",), ["k/b/c"], [2]),
        ("delete", (), ["k/a", "k/b/c"], [1, 2, True]),
    ],
)
def test_map_operation_addresses_only_its_members(name, arguments, contested, touched):
    fleet, kind = Fleet(1), DATATYPES["map"]
    for step in ("set", "a", 1), ("set", ["b", "c"], 2), ("apply", "s", "set", "add", "x"):
        fleet.act(0, "map", *step)

    def check(view):
        assert [
            one.replace(view.key, "k", 1) for one, _ in kind.contests(view, name, arguments)
        ] == contested
        assert [value for _, value, _ in kind.touches(view, name, arguments)] == touched

    fleet.write(0, kind, check)


def test_member_of_several_slices_is_read_whole():
    node, lines = KernelNode(), list(range(SLICE + 1))
    node.commit(operation("map", "k", "apply", "l", "log", "extend", lines))
    assert node.value("k", "map") == {"l": lines}


def test_competing_member_is_listed_by_its_path_and_takes_no_other_name():
    node, other = KernelNode(1), KernelNode(2)
    node.commit(operation("map", "k", "update", {"n": 1, "n (counter)": 2}, "a"))
    other.commit(operation("map", "k", "apply", ["a", "n"], "counter", "increment", 3))
    node.join(other)
    assert node.value("k", "map") == {"a": {"n": 1, "n (counter)": 2}}
    assert node.read("k", "map").also == ("displaced value at a/n",)


def test_second_delete_of_a_total_replaces_the_baseline_of_the_first():
    counting, deleting = KernelNode(1), KernelNode(2)
    for _ in range(2):
        counting.commit(operation("counter", "k", "increment", 1))
        deleting.join(counting)
        deleting.commit(operation("counter", "k", "delete"))
    assert [held[1] for *_, held in deleting.replica.state.entries()] == [(1, 1, 2, 0)]
