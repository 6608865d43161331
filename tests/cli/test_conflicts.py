"""``crdtmem conflicts`` shows competing values."""

from __future__ import annotations

import pycrdt

from crdtmem import connect_sync
from crdtmem.cli.conflicts import _rows, _way_out
from crdtmem.crdt.version_vector import Observed
from crdtmem.testing import Regions
from tests.cli.conftest import Run
from tests.support.processes import NodeProcess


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


def test_merged_value_is_marked_above_its_siblings() -> None:
    start = {"name": "Ada", "city": "Rome", "dose": 2, "age": 40, "pets": 0}
    with Regions("eu", "us") as regions:
        eu, us = (regions.sync(name).space("merged") for name in regions)
        eu.put("ada", start)
        regions.converge()
        regions.cut("eu")
        eu.put("ada", {**start, "dose": 5, "city": "Oslo"})
        us.put("ada", {**start, "dose": 100, "age": 41})
        regions.heal()
        regions.converge()
        (conflict,) = eu.conflicts()
    (marked,) = [" ".join(row) for row in _rows(conflict, {}) if row[1] == "*"]
    assert all(text in marked for text in ("(merged)", "Oslo", "41"))
    assert "--observed" in _way_out([conflict], ())
