"""The page of a conflict lists a bounded number of sides, which a person can tell apart."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from crdtmem.api.transfer.export import from_text
from crdtmem.crdt.version_vector import Observed
from crdtmem.node.http.pages.parts import literal_text
from crdtmem.teams.findings import Findings
from tests.node.http.pages.page_reader import look, press
from tests.support.serving import Served, run


@pytest.mark.parametrize("value", [5, "5", '"5"', True, "true", None, "null", "[1]", "a ", "a"])
def test_shown_value_gives_the_same_value_when_it_is_typed(value: Any) -> None:
    typed = from_text(literal_text(value))
    assert (typed, type(typed)) == (value, type(value))


@pytest.mark.parametrize("is_fact", [False, True])
def test_number_and_text_look_different_and_typed_text_wins(is_fact: bool, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        space = served.node.memory.space("team")
        for value in (5, "5"):
            if is_fact:
                claim = {"claim": {"subject": "ada", "predicate": "floor", "object": value}}
                await space.handle("fact", "floor")._do("write", (claim,), observed=Observed())
            else:
                await space.register("floor").set(value, observed=Observed())
        listed = await look(served, "/conflicts")
        page = await look(served, path := listed.links["Settle…"])
        assert all('"5"' in one.text and " 5 " in one.text for one in (listed, page))
        chosen, written = ("claim", "object") if is_fact else ("chosen", "written")
        await press(served, path, {**page.first_fields, chosen: page.radios[0], written: '"6"'})
        held = (await space.facts.get("floor")).object if is_fact else await space.get("floor")
        assert held == "6"

    run(tmp_path, scene)


@pytest.mark.slow
def test_topic_comes_in_pages_of_sides_and_of_findings_the_leader_first(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        for number, text in enumerate(["Open"] * 27 + [f"Gate {one}" for one in "ABCDEFG"]):
            session = served.node.memory.session(author=f"agent-{number}")
            await Findings(session, "scouts").share(text, topic="port")
        page = await look(served, (await look(served, "/conflicts")).links["Settle…"])
        assert re.search(
            r"port\s*8 sides that differ. Which holds\?\s*Open\s*leads\s*27 agents", page.text
        )
        rest = await look(served, page.links["More sides"])
        assert (len(page.radios), len({*page.radios, *rest.radios})) == (6, 8)
        first = await look(served, page.links["All 27 findings of this side"])
        second = await look(served, first.links["More of this side"])
        assert [one.text.count("authoragent-") for one in (page, first, second)] == [8, 25, 2]

    run(tmp_path, scene)
