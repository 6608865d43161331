"""Sets: elements of any type, and the winner of concurrent changes."""

from __future__ import annotations

from typing import Any

import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.base import element_field, field_element
from crdtmem.crdt.datatypes.set import RemoveWinsSet
from crdtmem.errors import ConditionFailed, InvalidValue
from tests.support.datatype_fleet import Fleet, HarnessReader

BOTH = pytest.mark.parametrize("type_name", ["set", "set_remove_wins"])


@BOTH
def test_elements_of_all_types_are_distinct_and_listed_in_order(type_name: str) -> None:
    fleet = Fleet(1)
    elements: list[Any] = [{"n": 1}, [1], b"1", "1", "", 1.0, 1, True, None]
    fleet.act(0, type_name, "update", elements)
    shown = fleet[0].value(DATATYPES[type_name])
    expected: list[Any] = [None, True, 1, 1.0, "", "1", b"1", [1], {"n": 1}]
    assert repr(shown) == repr(expected)


@pytest.mark.parametrize("element", ["", "text", 1, 1.0, True, None, b"", [1, ["x"]], {"a": {}}])
def test_field_of_element_round_trips(element: Any) -> None:
    field = element_field(element)
    assert field
    assert repr(field_element(field)) == repr(element)


@BOTH
def test_one_removal_removes_element_added_twice(type_name: str) -> None:
    datatype, fleet = DATATYPES[type_name], Fleet(2)
    fleet.act(0, type_name, "add", "a")
    fleet.act(1, type_name, "add", "a")
    fleet.settle()
    assert fleet.act(0, type_name, "remove", "a") is True
    fleet.settle()
    assert [replica.value(datatype) for replica in fleet.replicas] == [[], []]
    assert fleet.act(0, type_name, "discard", "a") is False


def test_concurrent_addition_and_removal_have_winner_of_datatype() -> None:
    for type_name, expected in (("set", ["a"]), ("set_remove_wins", [])):
        fleet = Fleet(2)
        fleet.act(0, type_name, "add", "a")
        fleet.settle()
        fleet.act(0, type_name, "add", "a")
        fleet.act(1, type_name, "remove", "a")
        fleet.settle()
        assert fleet[0].value(DATATYPES[type_name]) == expected


@BOTH
def test_clear_spares_element_that_arrives_later(type_name: str) -> None:
    fleet = Fleet(2)
    fleet.act(0, type_name, "update", ["a", "b"])
    fleet.settle()
    fleet.act(1, type_name, "add", "c")
    fleet.act(0, type_name, "clear")
    fleet.settle()
    assert fleet[1].value(DATATYPES[type_name]) == ["c"]


@BOTH
def test_clear_with_observation_spares_unobserved_element(type_name: str) -> None:
    datatype, fleet = DATATYPES[type_name], Fleet(1)
    fleet.act(0, type_name, "add", "a")
    seen = fleet[0].dots(datatype)
    fleet.act(0, type_name, "add", "b")
    fleet.act(0, type_name, "clear", observed=seen)
    assert fleet[0].value(datatype) == ["b"]


@BOTH
def test_batch_of_one_addition_is_small_in_large_set(type_name: str) -> None:
    fleet = Fleet(1)
    fleet.act(0, type_name, "update", [f"element {number}" for number in range(100)])
    fleet.act(0, type_name, "add", "one more")
    sizes = [len(data) for data in fleet.everything()]
    assert sizes[1] < 80


def test_element_removed_before_its_addition_arrives_stays_out() -> None:
    fleet = Fleet(2)
    fleet.act(0, "set_remove_wins", "add", "a")
    fleet.act(1, "set_remove_wins", "remove", "a")
    fleet.settle()
    assert fleet[0].value(DATATYPES["set_remove_wins"]) == []
    # An addition after the removal supersedes it.
    fleet.act(0, "set_remove_wins", "add", "a")
    fleet.settle()
    assert fleet[1].value(DATATYPES["set_remove_wins"]) == ["a"]


def test_set_holds_only_elements_without_removal() -> None:
    fleet, reader = Fleet(1), HarnessReader()
    fleet.act(0, "set_remove_wins", "update", ["a", "b"])
    fleet.act(0, "set_remove_wins", "remove", "b")
    datatype = DATATYPES["set_remove_wins"]
    assert isinstance(datatype, RemoveWinsSet)
    place = fleet[0].place(datatype, "k")
    assert datatype.holds(place.get("a"), reader)
    assert not datatype.holds(place.get("b"), reader)
    assert not datatype.holds(place.get("c"), reader)
    assert not datatype.holds(None, reader)


def test_removal_spares_element_of_higher_trust() -> None:
    fleet = Fleet(1, trust_ordered=True)
    fleet.act(0, "set", "add", "a", trust=5)
    assert fleet.act(0, "set", "remove", "a", trust=1) is False
    assert fleet[0].value(DATATYPES["set"]) == ["a"]
    fleet.act(0, "set_remove_wins", "add", "a", trust=5)
    with pytest.raises(ConditionFailed):
        fleet.act(0, "set_remove_wins", "remove", "a", trust=1)
    assert fleet[0].value(DATATYPES["set_remove_wins"]) == ["a"]


@BOTH
def test_update_refuses_value_that_is_no_list(type_name: str) -> None:
    with pytest.raises(InvalidValue, match="pass a list"):
        Fleet(1).act(0, type_name, "update", "abc")
