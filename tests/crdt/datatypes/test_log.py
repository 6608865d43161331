"""Logs: every entry once, in one order."""

from __future__ import annotations

from typing import Any, cast

import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.log import LogType, _shown
from crdtmem.crdt.entries import Entry, unpack_dot
from crdtmem.crdt.slices import finish
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import InvalidValue
from tests.support.datatype_fleet import Fleet, HarnessReader

LOG = cast("LogType", DATATYPES["log"])


def shown_entries(place: Any) -> list[Entry]:
    """Return the entries of a log that readers see, in canonical order."""
    return finish(_shown(place.items(), HarnessReader()))


def values_since(place: Any, cursor: VersionVector) -> list[Any]:
    return [value for dot, value, _ in shown_entries(place) if not cursor.covers(dot)]


def test_all_replicas_show_one_order_that_extends_causality() -> None:
    fleet = Fleet(3)
    fleet.act(2, "log", "append", "question")
    fleet.settle()
    fleet.act(0, "log", "append", "answer")
    fleet.act(1, "log", "extend", ["other answer", "and more"])
    fleet.settle()
    expected = ["question", "answer", "other answer", "and more"]
    assert [replica.value(LOG) for replica in fleet.replicas] == [expected] * 3


def test_append_with_empty_observation_succeeds() -> None:
    fleet = Fleet(1)
    fleet.act(0, "log", "append", "a")
    dot = fleet.act(0, "log", "append", "b", observed=())
    assert fleet[0].value(LOG) == ["a", "b"]
    assert dot in fleet[0].dots(LOG)


def test_append_retried_at_another_replica_is_shown_once() -> None:
    fleet = Fleet(2)
    fleet.act(0, "log", "extend", ["a", "a", "b"], operation_id=b"op")
    fleet.act(1, "log", "extend", ["a", "a", "b"], operation_id=b"op")
    fleet.act(1, "log", "append", "a", operation_id=b"another")
    fleet.settle()
    assert fleet[0].value(LOG) == fleet[1].value(LOG) == ["a", "a", "b", "a"]


def test_removing_entry_removes_copy_of_its_retry() -> None:
    fleet = Fleet(2)
    fleet.act(0, "log", "append", "secret", operation_id=b"op")
    fleet.act(1, "log", "append", "secret", operation_id=b"op")
    fleet.settle()
    shown = shown_entries(fleet[1].place(LOG, "k"))
    assert fleet.act(1, "log", "remove", [unpack_dot(shown[0][0])]) == 1
    fleet.settle()
    assert fleet[0].value(LOG) == []
    assert fleet[0].places() == {}


def test_remove_returns_number_of_held_entries() -> None:
    fleet = Fleet(1)
    dot = fleet.act(0, "log", "append", "a")
    fleet.act(0, "log", "append", "b")
    assert fleet.act(0, "log", "remove", [dot, list(unpack_dot(dot)), [9, 9]]) == 1
    assert fleet[0].value(LOG) == ["b"]


@pytest.mark.parametrize("dots", ["text", 5, None, [None], [[1]], [[1, "2"]], [[1, 0]], [5]])
def test_remove_refuses_invalid_dot(dots: Any) -> None:
    with pytest.raises(InvalidValue):
        Fleet(1).act(0, "log", "remove", dots)


def test_cursor_finds_late_entries() -> None:
    fleet = Fleet(2)
    fleet.act(0, "log", "append", "early")
    fleet.act(1, "log", "append", "seen")
    cursor = fleet[1].vector.copy()
    assert values_since(fleet[1].place(LOG, "k"), cursor) == []
    fleet.act(1, "log", "append", "late")
    fleet.settle()
    assert fleet[1].value(LOG) == ["early", "seen", "late"]
    assert values_since(fleet[1].place(LOG, "k"), cursor) == ["early", "late"]


def test_extend_with_invalid_value_appends_nothing() -> None:
    fleet = Fleet(1)
    with pytest.raises(InvalidValue, match="pass a list"):
        fleet.act(0, "log", "extend", "text")
    with pytest.raises(InvalidValue):
        fleet.act(0, "log", "extend", ["fine", object()])
    assert fleet[0].value(LOG) == []
