"""The rule by which an unmarked item of a store is a person's."""

from __future__ import annotations

from itertools import product

import pytest

from crdtmem.replica.subjects.store_items import (
    Match,
    Person,
    is_writers,
    match_of,
    may_hold_items_of,
)

UUID = "3f2b8c1e-5d4a-4b6f-9a7e-0c1d2e3f4a5b"


@pytest.mark.parametrize(
    ("user", "path", "expected"),
    [
        ("ada", "store users ada note", Match.EVIDENT),
        ("ada", "store users ada", Match.EVIDENT),
        ("ada", "store ada memories note", Match.EVIDENT),
        ("ada", "store memories ada note", Match.EVIDENT),
        ("42", "store orgs 7 users 42 note", Match.EVIDENT),
        (UUID, f"store acme {UUID} note", Match.EVIDENT),
        ("ada@example.org", "store profiles ada@example.org", Match.EVIDENT),
        ("ada", "store preferences ada note", Match.EVIDENT),
        ("ada", "store ada note", Match.EVIDENT),
        ("ada", "store teams ada plan", Match.DOUBTFUL),
        ("ada", "store memories bob people ada", Match.DOUBTFUL),
        ("ada", "store bob people ada", Match.DOUBTFUL),
        ("42", "store memories 8 customers 42", Match.DOUBTFUL),
        ("42", "store products 42", Match.DOUBTFUL),
        ("42", "store orgs 42 plan", Match.DOUBTFUL),
        ("42", "store memories 42 note", Match.DOUBTFUL),
        ("42", "store users 17 users 42", Match.DOUBTFUL),
        ("ada", "store memories ada", Match.EVIDENT),
        ("ada", "store users bob ada", Match.DOUBTFUL),
        ("ada", "store users user_ada note", Match.DOUBTFUL),
        ("ada", "store files /ada/notes.md", Match.DOUBTFUL),
        ("ada", "other users ada note", Match.DOUBTFUL),
        ("ada@example.org", "store users ada@example_org note", Match.DOUBTFUL),
        ("ada@example.org", "store bob contacts ada@example.org", Match.DOUBTFUL),
        ("users", "store users bob note", Match.DOUBTFUL),
        ("memories", "store bob memories note", Match.DOUBTFUL),
        ("shared", "store memories shared note", Match.DOUBTFUL),
        ("ada", "store users ada-2 note", Match.NONE),
        ("ada", "store users adam canada", Match.NONE),
        ("ada", "store users Ada note", Match.NONE),
        ("ada", "profiles ada", Match.NONE),
        ("ada", "store users ada tasks task/1", Match.NONE),
    ],
)
def test_item_is_evidently_a_persons_only_if_the_id_can_be_nothing_else(
    user: str, path: str, expected: Match
) -> None:
    *labels, key = path.split()
    person, space = Person.called(user), tuple(labels)
    is_searched = may_hold_items_of(person, space)
    assert (match_of(person, space, key) if is_searched else Match.NONE) is expected


@pytest.mark.parametrize(
    ("user", "own", "others"),
    [
        ("ada", ["shop ada k", "cache user:ada", "users user_ada k"], ["users ada-2 k"]),
        ("max", ["config max_notes"], ["config max_retries", "users eva max"]),
        (
            "42",
            ["42 k", "prefs 42", "memories 42 k", "cache user_42"],
            ["products 42", "orgs 42 k"],
        ),
        ("7", ["users 7 todos 8"], ["users 8 todos 7", "memories 8 7", "notes page_7"]),
        ("ann@a.org", ["users ann@a_org k", "mail ann@a_org k"], ["users mary_ann@a_org k"]),
        ("default", ["users default k"], ["prompts default", "default k"]),
        (UUID, [f"lists shopping_{UUID}"], ["lists shopping"]),
    ],
)
def test_run_marks_the_items_of_its_user_and_no_coincidence(
    user: str, own: list[str], others: list[str]
) -> None:
    assert [path for path in own + others if is_writers(path.split(), user)] == own


@pytest.mark.parametrize("name", ["Kim", "Zo\u00eb", "Zoe\u0308", "42"])
def test_quick_test_of_spaces_drops_none_that_may_hold_items(name: str) -> None:
    person = Person.called(name)
    labels = ["store", "app", "users", "memories", "Kim", "\u212aim", "Zo\u00eb", "Zoe\u0308", "42"]
    spaces = [one for count in (1, 2, 3) for one in product(labels, repeat=count)]
    wanted = {one for one in spaces if may_hold_items_of(person, one)}
    assert any(one[0] == "app" for one in wanted)
    assert wanted <= {*person.spaces_to_test(spaces)}
    assert not person.spaces_to_test([("app", "users", "Bob")])
