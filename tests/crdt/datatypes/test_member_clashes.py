"""Concurrent writes of one name of a map merge in any form, or are listed and can be settled."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Policy, SyncMemory
from crdtmem.errors import InvalidValue
from crdtmem.replica import map_clashes
from crdtmem.testing import Regions

HOTEL = {"name": "Miramar", "nights": 2, "tags": ["sea"], "updated_at": 1, "rooms": {"single": 1}}

FORMS: dict[str, tuple[Callable[[Any, list[str]], Any], Any]] = {
    "text": (lambda tree, path: tree.set(path, "many"), "many"),
    "counter": (lambda tree, path: tree.apply(path, "counter", "increment", 5), 5),
    "members": (lambda tree, path: [tree.set([*path, n], 1) for n in "ab"], {"a": 1, "b": 1}),
    "set": (lambda tree, path: tree.apply(path, "set", "update", ["x", "y"]), ["x", "y"]),
    "log": (lambda tree, path: tree.apply(path, "log", "extend", [1, 2]), [1, 2]),
    "flag": (lambda tree, path: tree.apply(path, "flag", "enable"), True),
}


@pytest.fixture
def regions() -> Iterator[Regions]:
    with Regions("eu", "us") as opened:
        yield opened


def _maps(regions: Regions, **session: Any) -> list[Any]:
    return [
        regions.sync(name).session(author=name, **session).space("s").map("k") for name in regions
    ]


@contextmanager
def _apart(regions: Regions) -> Iterator[None]:
    regions.converge()
    regions.cut("eu")
    yield
    regions.heal()
    regions.converge()


def _listed(regions: Regions) -> list[tuple[tuple[str, ...], dict[str, Any]]]:
    """Return the path of each conflict and its values by author, which both regions must list."""
    eu, us = (regions.sync(name).space("s").conflicts() for name in regions)
    assert eu == us == regions.sync("us").conflicts()
    return [(one.path, {side["author"]: side["value"] for side in one.siblings}) for one in eu]


def _choose(regions: Regions, region: str, author: str) -> int:
    def side_of_author(conflict: Any) -> Any:
        return next(side["value"] for side in conflict.siblings if side["author"] == author)

    return int(regions.sync(region).space("s").settle(side_of_author, follow=False))


def _write_hotel(tree: Any, form: str) -> None:
    if form == "dict":
        tree.set("hotel", HOTEL)
    else:
        for name, value in HOTEL.items():
            tree.set(["hotel", name], value)


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["members", "dict"])
@pytest.mark.parametrize("verb", ["set", "update", "paths"])
def test_edits_of_a_dict_merge_in_either_form(regions: Regions, form: str, verb: str) -> None:
    eu, us = _maps(regions)
    _write_hotel(eu, form)
    changes = {"nights": 3, "tags": ["sea", "spa"], "updated_at": 5}
    with _apart(regions):
        edited = {**HOTEL, "name": "Bristol", "tags": ["old", "sea"], "updated_at": 7, "pet": {}}
        del edited["rooms"]
        eu.set("hotel", edited)
        if verb == "set":
            us.set("hotel", HOTEL | changes)
        elif verb == "update":
            us.update({"hotel": HOTEL | changes})
        else:
            for name, value in changes.items():
                us.set(["hotel", name], value)
    merged = edited | {"nights": 3, "tags": ["old", "sea", "spa"]}
    assert eu.get() == us.get() == {"hotel": merged}
    assert (eu.get(["hotel", "updated_at"]), eu.read().contested, _listed(regions)) == (
        7,
        False,
        [],
    )


@pytest.mark.parametrize("form", ["members", "dict"])
def test_dict_with_observed_keeps_the_edit_that_arrived_first(regions: Regions, form: str) -> None:
    eu, _ = _maps(regions)
    _write_hotel(eu, form)
    reading = eu.read()
    eu.set(["hotel", "nights"], 3)
    eu.set("hotel", HOTEL | {"name": "Bristol"}, observed=reading.observed)
    regions.converge()
    assert (eu.get("hotel"), _listed(regions)) == (HOTEL | {"name": "Bristol", "nights": 3}, [])
    eu.set("hotel", HOTEL | {"nights": 4}, observed=reading.observed)
    regions.converge()
    (conflict,) = regions.sync("eu").conflicts()
    assert (eu.get(["hotel", "name"]), *map(set, conflict.parts.values())) == ("Bristol", {3, 4})


def test_dict_over_members_keeps_an_unchanged_counter(regions: Regions) -> None:
    eu, us = _maps(regions)
    eu.set(["hotel", "name"], "Miramar")
    eu.apply(["hotel", "visits"], "counter", "increment", 2)
    with _apart(regions):
        eu.set("hotel", eu.get("hotel") | {"name": "Bristol"})
        us.apply(["hotel", "visits"], "counter", "increment", 1)
    assert (eu.get("hotel"), _listed(regions)) == ({"name": "Bristol", "visits": 3}, [])


def test_undo_of_a_dict_over_members_restores_them(regions: Regions) -> None:
    eu, us = _maps(regions)
    _write_hotel(eu, "members")
    regions.converge()
    us.set("hotel", {"name": "Ritz", "nights": 2, "stars": 5})
    regions.sync("us").undo(author="us", since="2000-01-01T00:00:00Z")
    assert us.get() == {"hotel": HOTEL}


def test_dict_over_members_gives_the_changed_ones_its_person(regions: Regions) -> None:
    _write_hotel(_maps(regions)[0], "members")
    _maps(regions, about=["ada"])[0].set("hotel", HOTEL | {"nights": 3})
    regions.converge()
    regions.sync("eu").erase("ada", reason="asked")
    regions.converge()
    kept = {name: part for name, part in HOTEL.items() if name != "nights"}
    assert _maps(regions)[1].get() == {"hotel": kept}


@pytest.mark.slow
def test_dict_over_members_gives_all_of_them_its_expiry(regions: Regions) -> None:
    eu, _ = _maps(regions)
    _write_hotel(eu, "members")
    for _ in range(2):
        eu.set("hotel", HOTEL, ttl_ms=2_000)
        regions.advance(1_500)
        assert eu.get() == {"hotel": HOTEL}
    regions.advance(1_000)
    assert eu.get() == {}


@pytest.mark.parametrize("value", [{"": 1, "name": "Ritz"}, {f"n{n}": n for n in range(1_100)}])
def test_dict_that_fits_no_members_replaces_them_whole(value: dict[str, Any]) -> None:
    with SyncMemory.open("memory:") as memory:
        tree = memory.space("s").map("k")
        _write_hotel(tree, "members")
        tree.set("hotel", value)
        assert (tree.get(), len(tree.read().entries)) == ({"hotel": value}, 1)


def test_dict_over_members_stays_whole_under_the_resolver_latest(regions: Regions) -> None:
    regions.sync("eu").space("s").set_policy(Policy(resolver="latest"))
    eu, us = _maps(regions)
    _write_hotel(eu, "members")
    with _apart(regions):
        eu.set("hotel", HOTEL | {"name": "Bristol"})
        regions.advance(10)
        us.set("hotel", HOTEL | {"nights": 3})
    assert eu.get("hotel") == HOTEL | {"nights": 3}


def test_dict_and_concurrent_members_are_read_and_written_as_one(regions: Regions) -> None:
    eu, us = _maps(regions)
    with _apart(regions):
        eu.set("hotel", HOTEL)
        us.set(["hotel", "stars"], 4)
        us.set(["hotel", "nights"], 2)
    assert (us.get(), us.get(["hotel", "name"])) == ({"hotel": HOTEL | {"stars": 4}}, "Miramar")
    with pytest.raises(InvalidValue, match="cannot become a counter"):
        us.apply(["hotel", "name"], "counter", "increment", 1)
    us.set(["hotel", "name", "short"], "M")
    us.set(["hotel", "nights"], 3)
    us.remove(["hotel", "tags"])
    us.set(["hotel", "rooms", "double"], 2)
    regions.converge()
    rest = {"stars": 4, "updated_at": 1, "rooms": {"single": 1, "double": 2}}
    assert eu.get("hotel") == {"name": {"short": "M"}, "nights": 3, **rest}
    assert _listed(regions) == []


def test_fields_that_clash_with_members_are_settled_one_by_one(regions: Regions) -> None:
    eu, us = _maps(regions)
    with _apart(regions):
        eu.set("hotel", HOTEL)
        for name, value in {"nights": 3, "name": "Ritz", "stars": 4}.items():
            us.set(["hotel", name], value)
    assert eu.get() == {"hotel": HOTEL | {"nights": 3, "name": "Ritz", "stars": 4}}
    assert _listed(regions) == [
        (("hotel", "name"), {"eu": "Miramar", "us": "Ritz"}),
        (("hotel", "nights"), {"eu": 2, "us": 3}),
    ]
    assert _choose(regions, "us", "eu") == 2
    regions.converge()
    assert (eu.get(), _listed(regions)) == ({"hotel": HOTEL | {"stars": 4}}, [])


@pytest.mark.sampled
@pytest.mark.parametrize(("first", "second"), [*combinations(FORMS, 2)])
@pytest.mark.parametrize("chosen", ["eu", "us"])
def test_any_two_forms_are_listed_and_can_be_settled(
    regions: Regions, first: str, second: str, chosen: str
) -> None:
    eu, us = _maps(regions)
    eu.set(["trip", "city"], "Rome")
    assert _listed(regions) == []
    with _apart(regions):
        FORMS[first][0](eu, ["trip", "n"])
        FORMS[second][0](us, ["trip", "n"])
    values = {"eu": FORMS[first][1], "us": FORMS[second][1]}
    reading = eu.read()
    assert reading.value in [{"trip": {"city": "Rome", "n": value}} for value in values.values()]
    assert (reading.contested, us.get(["trip", "n"])) == (True, reading.value["trip"]["n"])
    assert _listed(regions) == [(("trip", "n"), values)]
    assert _choose(regions, "eu", chosen) == 1
    regions.converge()
    assert (us.get("trip"), _listed(regions)) == ({"city": "Rome", "n": values[chosen]}, [])


def test_chosen_counter_goes_on_counting(regions: Regions) -> None:
    eu, us = _maps(regions)
    with _apart(regions):
        eu.set("n", "many")
        us.apply("n", "counter", "increment", 5)
    _choose(regions, "eu", "us")
    eu.apply("n", "counter", "increment", 1)
    assert eu.get() == {"n": 6}


@pytest.mark.sampled
@pytest.mark.parametrize(("first", "second"), [("counter", "set"), ("counter", "members")])
def test_opposite_choices_of_two_regions_leave_a_value(
    regions: Regions, first: str, second: str
) -> None:
    eu, us = _maps(regions)
    with _apart(regions):
        FORMS[first][0](eu, ["n"])
        FORMS[second][0](us, ["n"])
    with _apart(regions):
        assert _choose(regions, "eu", "eu") == _choose(regions, "us", "us") == 1
    assert eu.get("n") == us.get("n")
    assert eu.get("n") in (FORMS[first][1], FORMS[second][1])


def test_form_of_higher_trust_is_read(regions: Regions) -> None:
    eu, us = _maps(regions, trust=5)[0], _maps(regions)[1]
    with _apart(regions):
        eu.update({"dose": "2 mg", "hotel": HOTEL})
        us.set(["dose", "mg"], 100)
        us.set(["hotel", "name"], "Ritz")
    assert us.get() == {"dose": "2 mg", "hotel": HOTEL}
    assert (us.get(["dose", "mg"]), us.get(["hotel", "name"])) == (None, "Miramar")
    assert (_choose(regions, "us", "us"), len(_listed(regions))) == (0, 2)


def test_erasure_of_one_form_ends_the_clash_and_keeps_the_other(regions: Regions) -> None:
    with _apart(regions):
        _maps(regions, about=["ada"])[0].set(["guest", "name"], "Ada")
        _maps(regions)[1].set("guest", "nobody")
    assert len(_listed(regions)) == 1
    regions.sync("eu").erase("ada", reason="asked")
    regions.converge()
    assert (_maps(regions)[1].get(), _listed(regions)) == ({"guest": "nobody"}, [])


def test_clash_is_listed_after_many_writes_and_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(map_clashes, "MOST_CHANGED", 3)
    with SyncMemory.open(f"sqlite:///{tmp_path}/a.db") as memory:
        tree = memory.space("s").map("k")
        nothing = tree.read().observed
        tree.set(["n", "below"], 1)
        assert memory.conflicts() == []
        tree.set("n", "plain", observed=nothing)
        tree.update(dict.fromkeys("abcde", 1))
        assert [conflict.path for conflict in memory.conflicts()] == [("n",)]
    with SyncMemory.open(f"sqlite:///{tmp_path}/a.db") as memory:
        assert [conflict.path for conflict in memory.conflicts()] == [("n",)]


def _names(value: Any) -> set[str]:
    return set(value).union(*map(_names, value.values())) if type(value) is dict else set()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_random_writes_show_written_names_and_can_be_settled(regions: Regions, seed: int) -> None:
    chance, trees = random.Random(seed), _maps(regions)
    for number in range(12):
        with _apart(regions):
            for tree in trees * 2:
                path = chance.choices("ab", k=chance.randint(1, 3))
                value = chance.choice([number, {"a": number}, {"a": {"b": number}, "b": 1}, None])
                if value is None:
                    tree.remove(path)
                    tree.apply(
                        path[:1] if path[0] not in tree.get() else ["c"], "counter", "increment", 1
                    )
                    continue
                tree.set(path, value)
                assert tree.get(path) == value
        reading, listed = trees[0].read(), _listed(regions)
        assert _names(reading.value) <= {*"abc"}
        assert (trees[1].get(), reading.contested) == (reading.value, bool(listed))
        for outer in "ab":
            inner = reading.value.get(outer)
            assert trees[1].get([outer, "a"]) == (inner.get("a") if type(inner) is dict else None)
    space = regions.sync("eu").space("s")
    while space.settle(lambda conflict: conflict.value, follow=False):
        regions.converge()
    assert (trees[1].get(), _listed(regions)) == (reading.value, [])
