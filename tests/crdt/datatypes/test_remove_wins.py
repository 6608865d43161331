"""Tests the rules that remove-wins sets and disable-wins flags share."""

from __future__ import annotations

import pytest

from crdtmem.crdt.datatypes import DATATYPES
from tests.support.datatype_fleet import Fleet
from tests.support.sketches import entry, segment

NAME = "set_remove_wins"
SET = DATATYPES[NAME]


@pytest.mark.parametrize(("concurrent", "left"), [("add", 0), ("remove", 1)])
def test_stable_removal_takes_unstable_additions_along_but_no_unstable_removal(concurrent, left):
    fleet = Fleet(2)
    fleet.act(0, NAME, "remove", "admin")
    stable = fleet[0].dots(SET)
    fleet.act(1, NAME, concurrent, "admin")
    fleet.pull(0, 1)
    fleet.write(0, SET, lambda view: SET.collect(view, stable.__contains__))
    assert (fleet[0].value(SET), len(fleet[0].dots(SET))) == ([], left)


def test_clear_writes_removals_only_over_observed_elements():
    fleet = Fleet(1)
    assert fleet.act(0, NAME, "update", ["seen", "gone"]) == 2
    found = [fleet.act(0, NAME, "remove", one) for one in ("gone", "gone", "absent")]
    seen = fleet[0].dots(SET)
    fleet.act(0, NAME, "add", "new")
    fleet.act(0, NAME, "clear", observed=seen)
    assert (found, fleet[0].value(SET), fleet[0].vector) == ([True, False, False], ["new"], {1: 7})


@pytest.mark.parametrize(("name", "field"), [(NAME, "x"), ("flag_disable_wins", None)])
def test_only_a_place_with_a_removal_is_unnoticed_and_collected(name, field):
    datatype, added, removed = DATATYPES[name], entry(1, 1), entry(2, 1, False)
    both = added, removed
    assert (datatype.noticed(both, None), datatype.noticed(both, {added[0]})) == ((), both)
    assert datatype.noticed((added,), None) == (added,)
    found = [datatype.replaced(held, list, 9, True, [added[0]]) for held in (both, (added,))]
    assert found == [[(added[0], 0)], []]
    segments = [segment(name, one, field=field) for one in (*both, entry(1, 2, None))]
    assert [list(datatype.left_behind(one)) for one in segments] == [[], [("k", field)], []]


def test_stable_addition_is_never_collected_alone():
    fleet = Fleet(1)
    fleet.act(0, NAME, "add", "admin")
    fleet.write(0, SET, lambda view: SET.collect(view, bool))
    assert fleet[0].value(SET) == ["admin"]
