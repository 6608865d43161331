"""``crdtmem list`` shows spaces and keys."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Run


def test_spaces_and_keys_are_listed(ask: Run) -> None:
    for key in ("trip-1", "trip-2", "plan"):
        ask("set", "listed/notes", key, "1")
    assert ["listed", "notes"] in ask("list", "--json").json["spaces"]
    assert "listed/notes" in ask("list").out.splitlines()
    assert "crdtmem" in ask("list", "--system").out.splitlines()
    page = ask("list", "listed/notes", "--prefix", "trip", "--limit", "1", "--json").json
    assert page == {"keys": [{"key": "trip-1", "datatypes": ["register"]}], "after": "trip-1"}
    rest = ask("list", "listed/notes", "--prefix", "trip", "--after", "trip-1")
    assert ("trip-2" in rest.out, "trip-1" in rest.out, rest.err) == (True, False, "")
    assert "there is more: --after plan" in ask("list", "listed/notes", "--limit", "1").err
    assert ask("list", "listed/none").out == ""
    assert "keys of a SPACE" in ask("list", "--prefix", "x", code=2).err


def test_keys_are_listed_backwards_and_spaces_by_prefix(ask: Run) -> None:
    for space, key in (("trips/eu", "a"), ("trips/eu", "b"), ("trips/us", "c")):
        ask("set", space, key, "1")
    page = ask("list", "trips/eu", "--reverse", "--limit", "1", "--json").json
    assert page == {"keys": [{"key": "b", "datatypes": ["register"]}], "after": "b"}
    rest = ask("list", "trips/eu", "--reverse", "--after", "b", "--json").json
    assert [row["key"] for row in rest["keys"]] == ["a"]
    assert ask("list", "--below", "trips").out.split() == ["trips/eu", "trips/us"]


def test_items_are_selected_by_value(ask: Run) -> None:
    for number in range(3):
        ask("set", f"found/in{number}", "trip", f'{{"days": {number}}}')
    longer = ("select", "found", "--where", '{"days": {"$gte": 1}}')
    assert ask(*longer, "--count").out.strip() == "2"
    page = ask(*longer, "--limit", "1", "--json").json
    assert [(item["space"], item["value"]) for item in page["items"]] == [
        (["found", "in1"], {"days": 1})
    ]
    rest = ask(*longer, "--after", page["after"])
    assert ("found/in2" in rest.out, "found/in1" in rest.out) == (True, False)
    assert "there is more: --after s1." in ask("select", "found", "--newest", "--limit", "1").err
    assert "no operator is called" in ask("select", "--where", '{"a": {"$x": 1}}', code=4).err


def test_empty_space_names_the_way_to_the_spaces_below_it(ask: Run) -> None:
    ask("set", "nested/notes", "key", "1")
    assert "--below nested" in ask("list", "nested").err
    none = ask("list", "far away")
    assert (none.out, none.err) == ("", "the space is empty\n")
    assert ask("list", "nested/notes", "--prefix", "other").err == ""


@pytest.mark.sampled
@pytest.mark.parametrize(
    "command",
    [
        "get {} key", "list {}", "history {} key", "conflicts {}", "export --space {}",
        "changes --space {}", "select {}", "recall {} tea --user ada", "policy {}",
    ],
)  # fmt: skip
def test_misspelt_space_is_reported_with_the_nearest_one(ask: Run, command: str) -> None:
    ask("set", "groceries/notes", "key", "1")
    name, *rest = command.format("grocreies/notes").split()
    assert "the space is empty; did you mean groceries/notes?" in ask(name, *rest).err
    name, *rest = command.format("groceries/notes").split()
    assert "the space is empty" not in ask(name, *rest).err


@pytest.mark.slow
def test_spaces_of_an_adapter_take_one_line(ask: Run) -> None:
    many = {"spaces": [["threads", str(number), "-"] for number in range(50)]}
    for space in many["spaces"]:
        ask("set", "/".join(space), "key", "1")
    shown = ask("list").out.splitlines()
    assert "threads/...: 50 spaces, see --below threads" in shown
    assert "threads/7/-" not in shown
    assert ask("list", "--below", "threads", "--json").json == {
        "spaces": sorted(many["spaces"]),
    }
    assert "threads/7/-" in ask("list", "--below", "threads").out.splitlines()
    assert "threads/7/-" in ask("list", "--all").out.splitlines()
