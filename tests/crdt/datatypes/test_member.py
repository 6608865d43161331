"""Tests the addresses of a map's members, and which members an operation concerns."""

from __future__ import annotations

import pytest

from crdtmem.crdt.batch import REMOVED
from crdtmem.crdt.codec import MAX_DEPTH, pack
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.member import (
    check_path,
    lone_name,
    member_field,
    parse_field,
    prefixes_below,
)
from crdtmem.errors import LocalError
from tests.support.datatype_fleet import Fleet
from tests.support.sketches import entry, segment

MAP = DATATYPES["map"]
HELD, GIVEN = "e\u0301", "\xe9"


def test_field_of_any_depth_is_parsed_and_found_below_its_path():
    for path in ("a", "b"), ("a",) * MAX_DEPTH:
        for member in (path, 1, None), (path, 6, None), (path, 8, "x"), (path, 11, 2 << 64 | 3):
            field = member_field(check_path(path), *member[1:])
            assert parse_field(field) == member
            assert [field.startswith(prefixes_below((top,))) for top in "ab"] == [True, False]


def test_field_of_an_unknown_form_is_ignored():
    bodies = 1, [], [["a"]], [["a"], "8"], [[1], 8], [["a"], 8, 1, 1], [["a"], 8, [1]]
    for field in "a", b"\xc1", b"\x91", b"\x91\xa1\xff", *map(pack, bodies):
        assert (parse_field(field), lone_name(field)) == (None, None)
    assert [lone_name(pack(["a" * size])) for size in (31, 32)] == ["a" * 31, None]


@pytest.mark.parametrize("path", ["", [], 1, [1], "a" * 1_025, ["a"] * (MAX_DEPTH + 1)])
def test_malformed_path_is_refused(path):
    with pytest.raises(LocalError):
        check_path(path)


def answer_of(method, name, *arguments):
    """Call a method of the map for an operation; the map's members have the sequences 1 to 5."""
    fleet = Fleet(1)
    fleet.act(0, "map", "set", "top" + HELD, 1)
    fleet.act(0, "map", "set", [HELD, HELD], 2)
    fleet.act(0, "map", "apply", [HELD, "v"], "multi_value", "set", 3)
    fleet.act(0, "map", "apply", "set" + HELD, "set", "update", [HELD, "y"])
    return fleet.write(0, MAP, lambda view: list(method(view, name, arguments)))


@pytest.mark.parametrize(
    ("call", "touched", "contested"),
    [
        (("set", "top" + HELD, 0), [1], [1]),
        (("update", {"top" + HELD: 0}), [1], [1]),
        (("update", {HELD: 0}, HELD), [2], [2]),
        (("apply", [HELD, "v"], "multi_value", "delete"), [3], [3]),
        (("apply", "set" + HELD, "set", "add", "y"), [5], []),
        (("apply", "set" + HELD, "set", "remove", "y"), [5], []),
        (("apply", "set" + HELD, "set", "discard", "y"), [5], []),
        (("apply", "set" + HELD, "set", "clear"), [4, 5], []),
        (("delete", HELD), [2, 3], [2, 3]),
        (("delete",), [1, 2, 3, 4, 5], [1, 2, 3]),
        (("prolong", 9), [1, 2, 3, 4, 5], []),
    ],
)
def test_operation_concerns_only_the_members_that_it_names(call, touched, contested):
    assert sorted(dot & 255 for dot, *_ in answer_of(MAP.touches, *call)) == touched
    assert sorted(held[0][0] & 255 for _, held in answer_of(MAP.contests, *call)) == contested


@pytest.mark.parametrize(
    "call",
    [
        lambda e: ["set", ("top" + e,), GIVEN],
        lambda e: ["set", (e, "new"), 0],
        lambda e: ["update", {"top" + e: 0, "plain": 0}],
        lambda e: ["update", {e: 0}, (e,)],
        lambda e: ["delete", (e,)],
        lambda e: ["apply", ("set" + e,), "set", "remove", e],
        lambda e: ["apply", ("set" + e,), "set", "update", [e, 1]],
    ],
)
def test_names_get_the_unicode_form_that_the_map_holds(call):
    assert answer_of(MAP.in_held_forms, *call(GIVEN)) == call(HELD)[1:]


def test_baseline_of_a_member_is_collected_and_replaced_as_under_a_key():
    field, baseline, total = (
        member_field(("n",), 6),
        entry(1, 2, (1, 1, 5, 0)),
        entry(1, 3, (0, 1, 1)),
    )
    segments = [segment("map", one, field=field) for one in (baseline, total)]
    assert [list(MAP.left_behind(one)) for one in segments] == [[("k", field)], []]
    assert list(map(MAP.leaves_behind, segments)) == [True, False]
    dot = baseline[0]
    for value, superseded, successors in (
        (REMOVED, [dot, 7], [(dot, 0)]), (baseline[1], [dot], [(dot, 9)]),
        (baseline[1], [dot, 7], []), (total[1], [dot], []),
    ):  # fmt: skip
        assert list(MAP.replaced_in({field: baseline}, field, 9, value, superseded)) == successors


def test_compaction_replaces_only_the_covered_updates_of_its_own_document():
    held = ("d", entry(1, 2, b"u")), ("d", entry(1, 3, b"u")), ("e", entry(1, 1, b"u"))
    place = {member_field((name,), 12, one[0]): one for name, one in held}
    field, removal = member_field(("d",), 12, 9), entry(2, 1, (None, (1, 1)))
    assert MAP.replaced_in(place, field, 9, (b"all", (1, 2)), ()) == [(1 << 64 | 2, 9)]
    assert not MAP.replaced_in(place, field, 9, (None, (1, 2)), ())
    assert MAP.replaced_in({field: removal}, field, 9, REMOVED, [removal[0]]) == [(removal[0], 0)]
