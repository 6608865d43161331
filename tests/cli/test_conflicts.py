"""``crdtmem conflicts`` shows competing values."""

from __future__ import annotations

import asyncio

import pycrdt
import pytest

from crdtmem import connect, connect_sync
from crdtmem.crdt.version_vector import Observed
from tests.cli.conftest import Run
from tests.support.overfilled import overfill
from tests.support.processes import NodeProcess

_KEPT = {"name": "Ada", "born": 1990, "plan": "free", "language": "en", "units": "SI", "seat": "4C"}
_START = _KEPT | {"city": "Rome", "dose": 2, "age": 40, "pet": "cat", "card": "4111-1111"}
_OF_EUROPE = _START | {"city": "Oslo", "dose": 5, "pet": "dog"}
_OF_AMERICA = _KEPT | {"city": "Rome", "dose": 100, "age": 41}


def test_competing_values_are_listed_with_their_authors(ask: Run, node: NodeProcess) -> None:
    assert ask("conflicts", "disputed").err.endswith("there are no conflicts\n")
    with connect_sync(node.url) as memory:
        for author, city in (("ada", "Rome"), ("bob", "Oslo")):
            space = memory.session(author=author).space("disputed")
            space.register("city").set(city, observed=Observed(()))
            space.map("trip").set("days", len(author) + ord(author[0]), observed=Observed(()))
    page = ask("conflicts", "disputed", "--json").json
    assert page["more"] == 0
    paths = {conflict["key"]: conflict["path"] for conflict in page["conflicts"]}
    assert paths == {"city": [], "trip": ["days"]}
    shown = ask("conflicts", "disputed")
    for text in ("disputed city", "ada", "Rome", "bob", "Oslo", "trip/days"):
        assert text in shown.out
    assert "Oslo" in next(line for line in shown.out.splitlines() if " * " in line)
    assert "there is more: --limit 2" in ask("conflicts", "disputed", "--limit", "1").err
    ask("set", "disputed", "city", '"Paris"')
    assert [c["key"] for c in ask("conflicts", "disputed", "--json").json["conflicts"]] == ["trip"]


def test_displaced_values_of_a_document_are_listed(ask: Run, node: NodeProcess) -> None:
    with connect_sync(node.url) as memory:
        for allergy in ("nuts", "latex"):
            document = pycrdt.Doc({"card": pycrdt.Map({"allergy": allergy})})
            memory.space("cards").document("record").update(document.get_update())
    shown = ask("conflicts", "cards")
    assert all(text in shown.out for text in ("record/card/allergy", "nuts", "latex"))
    assert "edit that name" in shown.err


def test_competing_claims_name_the_command_that_settles_them(ask: Run, node: NodeProcess) -> None:
    with connect_sync(node.url) as memory:
        ada = memory.session(author="ada", trust=1).space("claimed").facts.of(user="u")
        bob = memory.session(author="bob").space("claimed").facts.of(user="u")
        ada.set("alice", "lives_in", "Rome")
        home = bob.set("alice", "lives_in", "Oslo")
    shown = ask("conflicts", "claimed")
    assert "Rome" in shown.out
    assert "Oslo" in shown.out
    assert f"crdtmem facts resolve claimed {home.id}" in shown.err


def test_pending_writes_of_a_forked_thread_are_one_place(ask: Run, node: NodeProcess) -> None:
    with connect_sync(node.url) as memory:
        pending = memory.space("saved", "threads", "trip", "-").map("1")
        for number in range(6):
            write = ["", "messages", bytes([number])]
            pending.set(["task", str(number // 2)], write, observed=Observed(()))
    shown = ask("conflicts", "saved/threads/trip/-").out
    assert shown.count("fork of thread trip") == 1
    assert "$bytes" not in shown
    assert len(ask("conflicts", "saved/threads/trip/-", "--json").json["conflicts"]) == 3


def test_setting_the_leading_scalar_settles_its_conflict(ask: Run, node: NodeProcess) -> None:
    with connect_sync(node.url) as memory:
        for city in ("Rome", "Oslo"):
            memory.space("typed").register("city").set(city, observed=Observed(()))
            memory.space("typed").map("trip").set("city", city, observed=Observed(()))
    ask("set", "typed", "city", "Oslo")
    ask("set", "typed", "trip", "city", "Oslo", "--type", "map")
    assert ask("conflicts", "typed", "--json").json["conflicts"] == []


def _clash(node: NodeProcess, space: str) -> None:
    """Write two edits of a profile that clash in its dose and its pet."""
    with connect_sync(node.url) as memory:
        memory.space(space).put("ada", _START)
        observed = memory.space(space).register("ada").read().observed
        for author, edit in (("eu", _OF_EUROPE), ("us", _OF_AMERICA)):
            memory.session(author=author).space(space).register("ada").set(edit, observed=observed)


def test_contested_parts_are_listed_without_what_has_merged(ask: Run, node: NodeProcess) -> None:
    _clash(node, "parted")
    shown = ask("conflicts", "parted")
    rows = [line for line in shown.out.splitlines() if " eu " in line or " us " in line]
    assert [("*" in row, row.split()[-2]) for row in rows] == [
        (False, "5"), (True, "100"), (True, "dog"), (False, "(removed)"),
    ]  # fmt: skip
    assert ['["dose"]' in rows[0], '["pet"]' in rows[2], "Oslo" in shown.out] == [True, True, False]
    assert "crdtmem settle parted ada --side" in shown.err
    (conflict,) = ask("conflicts", "parted", "--json").json["conflicts"]
    assert conflict["siblings"][1]["parts"] == [{"path": ["dose"], "value": 100}, {"path": ["pet"]}]
    assert "4111-1111" not in ask("get", "parted", "ada", "--siblings").out


@pytest.mark.parametrize(
    ("choice", "decided"),
    [
        ("--side eu", {"dose": 5, "pet": "dog"}),
        ("--side us --part dose 7", {"dose": 7}),
        ("--remove pet", {"dose": 100}),
        ('--part ["dose"] 7 --text', {"dose": "7", "pet": "dog"}),
    ],
)
def test_settle_changes_only_the_contested_parts(
    ask: Run, node: NodeProcess, choice: str, decided: dict[str, object]
) -> None:
    _clash(node, space := f"settled-{len(choice)}")
    ask("settle", space, "ada", *choice.split())
    assert ask("get", space, "ada").json == _KEPT | {"city": "Oslo", "age": 41} | decided
    assert ask("conflicts", space, "--json").json["conflicts"] == []


def test_settle_refuses_a_choice_that_does_not_fit(ask: Run, node: NodeProcess) -> None:
    _clash(node, "refusing")
    for choice, cause in (
        ("ada", "nothing is decided"),
        ("ada --side eve", "names none of the siblings"),
        ("ada --part city Bern", "no contested part ('city',)"),
        ('ada --part dose {"mg":5,}', "not valid JSON"),
        ("ada --part [[]] 1", "is no path"),
        (f"ada --side eu --dot {'0' * 16}:1", "no such conflict"),
        ("bob --side eu", "has no conflict"),
    ):
        assert cause in ask("settle", "refusing", *choice.split(), code=4).err
    assert len(ask("conflicts", "refusing", "--json").json["conflicts"]) == 1


def test_settle_needs_the_member_of_a_map_and_enough_trust(ask: Run, node: NodeProcess) -> None:
    with connect_sync(node.url) as memory:
        for author, trust, value in (("ada", 3, None), ("bob", 0, 2)):
            trip = memory.session(author=author, trust=trust).space("members").map("trip")
            for name in ("days", "seats"):
                trip.set(name, value, observed=Observed(()))
    settle = "settle", "members", "trip", "--side", "ada"
    assert "has 2 conflicts" in ask(*settle, code=4).err
    assert "trust 3" in ask(*settle, "--member", "days", code=4).err
    ask(*settle, "--member", "days", "--trust", "3")
    assert [c["path"] for c in ask("conflicts", "members", "--json").json["conflicts"]] == [
        ["seats"]
    ]


def test_complaint_of_the_schema_is_listed_without_control_characters(
    ask: Run, node: NodeProcess
) -> None:
    async def write() -> None:
        async with await connect(node.url) as memory:
            await overfill(memory, "overfilled", "items\x1b[2J")

    asyncio.run(write())
    *_, last = ask("conflicts", "overfilled").out.splitlines()
    assert last.startswith("overfilled ada: the merge fails the schema: ")
    assert ("more than 2 items" in last, "\x1b" in last) == (True, False)
    (conflict,) = ask("conflicts", "overfilled", "--json").json["conflicts"]
    assert "more than 2 items" in conflict["siblings"][0]["complaint"]
    ask("settle", "overfilled", "ada", "--side", "eu")
    assert ask("get", "overfilled", "ada").json == {"items\x1b[2J": ["tea", "eu"]}
