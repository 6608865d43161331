"""A space's schema holds wherever a value is merged."""

from __future__ import annotations

import json
from typing import Annotated, TypedDict

import pytest
from pydantic import BaseModel, Field

from crdtmem import ConditionFailed, Merge, Observed, Policy
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.testing import Regions


class Money(BaseModel):
    amount: int
    currency: str


class Game(BaseModel):
    best: Annotated[int, Merge("max")]
    prize: Annotated[Money, Merge("atomic")]
    recent: Annotated[list[str], Field(max_length=2)]
    player: str
    level: int


class Scores(TypedDict):
    best: Annotated[int, Merge("max")]
    name: str


GAME = {
    "best": 1, "prize": {"amount": 1, "currency": "EUR"}, "recent": ["a"], "player": "", "level": 1,
}  # fmt: skip
EARLIER, LATER = GAME | {"best": 7, "player": "Ada"}, GAME | {"best": 3, "level": 2}
MERGED = GAME | {"best": 7, "player": "Ada", "level": 2}
CROWDED = EARLIER | {"recent": ["a", "b"]}, LATER | {"recent": ["a", "c"]}
COMPLAINT = "recent: it has more than 2 items"

PLACES = {
    "register": (lambda space: space.get("game"), lambda space, value: space.put("game", value)),
    "bulk": (
        lambda space: space.get_many(["game"])[0],
        lambda space, value: space.put_many({"game": value}),
    ),
    "member": (
        lambda space: space.map("games").get("ada"),
        lambda space, value: space.map("games").set("ada", value),
    ),
    "nested member": (
        lambda space: space.map("games").read().value["2027"]["ada"],
        lambda space, value: space.map("games").set(["2027", "ada"], value),
    ),
}


@pytest.fixture
def regions():
    with Regions("eu", "us") as made:
        yield made


def edit_apart(
    regions,
    earlier=EARLIER,
    later=LATER,
    *,
    write=PLACES["register"][1],
    first=GAME,
    schema=Game,
    marks=True,
):
    """Return both regions' spaces after concurrent writes; their parent has the schema."""
    eu, us = [
        regions.sync(name).session(about=name if marks else ()).space("games", "may")
        for name in regions
    ]
    if schema:
        regions.sync("eu").space("games").set_policy(Policy(schema=schema))
    write(eu, first)
    regions.converge()
    regions.cut("eu")
    write(eu, earlier)
    regions.advance(ms=1_000)
    write(us, later)
    regions.heal()
    regions.converge()
    return eu, us


@pytest.mark.parametrize("place", PLACES)
def test_declared_merge_is_read_and_written_back_without_a_conflict(regions, place):
    read, write = PLACES[place]
    eu, us = edit_apart(regions, write=write)
    assert (read(eu), read(us), us.conflicts()) == (MERGED, MERGED, [])
    write(us, MERGED | {"level": 3})
    us.set_policy(Policy(schema=None))
    assert (read(us), us.conflicts()) == (MERGED | {"level": 3}, [])


@pytest.mark.parametrize("place", PLACES)
def test_complaint_stays_until_the_conflict_is_settled(regions, place):
    read, write = PLACES[place]
    _, us = edit_apart(regions, *CROWDED, write=write)
    for _ in range(3):
        (conflict,) = us.conflicts()
        assert read(us) == conflict.value == MERGED | {"recent": ["a", "c"]}
        assert conflict.complaint == COMPLAINT
        assert sorted(conflict.parts["recent",]) == [["a", "b"], ["a", "c"]]
        write(us, read(us))
    us.settle(lambda conflict: conflict.answer({("recent",): ["b", "c"]}), follow=False)
    assert (read(us), us.conflicts()) == (MERGED | {"recent": ["b", "c"]}, [])


def test_schema_applies_when_it_arrives_and_not_to_the_past(regions):
    eu, us = edit_apart(regions, schema=None)
    before = us.register("game").read()
    assert (before.value["best"], len(us.conflicts())) == (3, 1)
    eu.set_policy(Policy(schema=Game))
    regions.converge()
    assert (us.get("game"), us.conflicts()) == (MERGED, [])
    assert us.register("game").read(as_of=before.context).value == before.value
    eu.set_policy(Policy(schema=None))
    assert (eu.get("game"), len(eu.conflicts())) == (before.value, 1)


@pytest.mark.parametrize("in_map", [False, True])
def test_fields_of_the_model_describe_keys_and_members(regions, in_map):
    def write(space, values):
        return space.map("ada").update(values) if in_map else space.put_many(values)

    versions = [{"best": best, "name": name} for best, name in ((1, "A"), (7, "B"), (3, "C"))]
    _, us = edit_apart(regions, *versions[1:], write=write, first=versions[0], schema=Scores)
    read = us.map("ada").get if in_map else us.get
    assert (read("best"), read("name")) == (7, "C")
    assert [conflict.value for conflict in us.conflicts()] == ["C"]
    exported = [record["arguments"][-1] for record in regions.sync("us").export(("games", "may"))]
    assert [value for value in exported if type(value) is int] == [7]


def test_write_by_path_starts_from_the_declared_merge(regions):
    read, write = PLACES["member"]
    _, us = edit_apart(regions, write=write)
    us.map("games").set(["ada", "level"], 5)
    assert (read(us), us.conflicts()) == (MERGED | {"level": 5}, [])


@pytest.mark.parametrize("way", ["base", "observed"])
def test_stale_write_merges_as_declared(regions, way):
    space = regions.sync("eu").space("games")
    space.set_policy(Policy(schema=Game))
    space.put("game", GAME)
    read = space.register("game").read()
    space.put("game", CROWDED[0] | {"prize": {"amount": 2, "currency": "EUR"}})
    stale = CROWDED[1] | {"prize": {"amount": 1, "currency": "USD"}}
    regions.advance(ms=1)
    space.register("game").set(stale, **{way: read if way == "base" else read.observed})
    assert space.get("game") == stale | {"best": 7, "player": "Ada"}
    (conflict,) = space.conflicts()
    assert ({*conflict.parts}, conflict.complaint) == ({("prize",), ("recent",)}, COMPLAINT)


def test_write_with_a_base_can_choose_what_would_be_read_without_the_schema(regions):
    _, us = edit_apart(regions, marks=False)
    read = us.register("game").read()
    us.register("game").set(read.value | {"best": 3}, base=read)
    assert us.get("game") == MERGED | {"best": 3}


def test_write_is_stored_though_it_fails_the_schema(regions):
    _, us = edit_apart(regions, marks=False)
    us.update("game", lambda game: game | {"level": "last"})
    assert us.get("game") == MERGED | {"level": "last"}


def test_refused_write_is_shown_the_declared_merge(regions):
    _, us = edit_apart(regions)
    with pytest.raises(ConditionFailed) as refusal:
        us.register("game").set(GAME, expect=Observed())
    assert [sibling["value"] for sibling in refusal.value.details["siblings"]] == [MERGED] * 2


def test_filters_see_the_declared_merge(regions):
    eu, _ = edit_apart(regions, schema=None)
    memory = regions.sync("eu")
    assert memory.count("games", where={"best": 7}) == 0
    eu.set_policy(Policy(schema=Game))
    assert [memory.count("games", where={"best": best}) for best in (3, 7)] == [0, 1]
    assert [item.value for item in memory.select("games", where={"best": 7}).items] == [MERGED]


@pytest.mark.parametrize("place", ["register", "member"])
def test_export_holds_the_declared_merge_and_its_conflict(regions, tmp_path, place):
    read, write = PLACES[place]
    _, us = edit_apart(regions, *CROWDED, write=write)
    lines = [json.dumps(record) for record in regions.sync("us").export(("games", "may"))]
    (tmp_path / "games.jsonl").write_text("\n".join(lines))
    with Regions("ap") as other:
        other.run(
            import_events(other["ap"], read_events(tmp_path / "games.jsonl"), ("games", "may"))
        )
        copy = other.sync("ap").space("games", "may")
        assert read(copy) == read(us)
        assert [conflict.complaint for conflict in copy.conflicts()] == [COMPLAINT]


def test_erasure_of_one_writer_leaves_the_version_of_the_other(regions):
    _, us = edit_apart(regions, *CROWDED)
    regions.sync("us").erase("eu", reason="asked")
    regions.converge()
    assert (us.get("game"), us.conflicts()) == (CROWDED[1], [])


def test_other_values_and_datatypes_of_the_space_are_read_as_before(regions):
    def write(space, number):
        space.put("note", {"best": number, "text": "hello"})
        space.multi_value("votes").set(number)
        space.map("usage").apply("best", "counter", "increment", number)

    _, us = edit_apart(regions, 7, 3, write=write, first=1, marks=False)
    assert us.get("note")["best"] == 3
    assert sorted(us.multi_value("votes").get()) == [3, 7]
    assert us.map("usage").get("best") == 11
