"""Whoever settles second stores nothing, and is told who has settled."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem.crdt.version_vector import Observed
from crdtmem.teams.findings import Findings
from tests.node.http.pages.page_reader import look, press
from tests.support.serving import Served, run


async def _disagree(memory: Any, kind: str) -> None:
    """Let ada say Rome and bob Oslo."""
    ids = []
    if kind == "file":
        await memory.space("team").files.write("city", b"\0")
    for author, city in (("ada", "Rome"), ("bob", "Oslo")):
        session = memory.session(author=author)
        space = session.space("team")
        if kind == "topic":
            await Findings(session, "scouts").share(city, topic="city")
        elif kind == "rivals":
            ids.append((await space.facts.add(city)).id)
        elif kind == "fact":
            claim = {"claim": {"text": city}}
            await space.handle("fact", "city")._do("write", (claim,), observed=Observed())
        elif kind == "file":
            await space.files.write("city", b"\0" + city.encode(), base=b"\0")
        elif kind == "map":
            await space.map("home").set("city", city, observed=Observed())
        else:
            await space.register("city").set(city, observed=Observed())
    if ids:
        await memory.space("team").facts.relate(ids[0], "conflicts", ids[1])


async def _form(served: Served, author: str, choice: int) -> tuple[str, dict[str, str]]:
    path = (await look(served, "/conflicts")).links["Settle…"]
    page = await look(served, path)
    name = "claim" if path.startswith("/facts") else "chosen"
    fields = {**page.first_fields, "author": author, name: page.radios[choice]}
    fields.pop("other", None)
    return path, fields


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["topic", "fact", "rivals", "register", "map", "file"])
def test_second_of_two_forms_stores_nothing_and_names_the_first(kind: str, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _disagree(served.node.memory, kind)
        forms = {"eve": await _form(served, "eve", 0), "joe": await _form(served, "joe", 1)}
        answers = await asyncio.gather(*[press(served, *one) for one in forms.values()])
        led = {name: one.headers["location"] for name, one in zip(forms, answers, strict=True)}
        (first,) = [name for name, path in led.items() if "late" not in path]
        text = (await look(served, led["joe" if first == "eve" else "eve"])).text
        assert "Your answer was not stored: this is settled already." in text
        assert f"by {first} in local" in text
        assert "No open conflicts" in (await look(served, "/conflicts")).text
        assert (await press(served, *forms[first])).headers["location"] == led[first]

    run(tmp_path, scene)


def test_form_does_not_bring_back_a_value_that_was_replaced(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _disagree(served.node.memory, "register")
        form, space = await _form(served, "eve", 0), served.node.memory.space("team")
        await space.register("city").delete()
        answer = await press(served, *form)
        assert "has been deleted" in (await look(served, answer.headers["location"])).text
        assert await space.get("city") is None

    run(tmp_path, scene)


def test_agent_that_repeats_its_finding_does_not_hold_up_a_settlement(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _disagree(served.node.memory, "topic")
        path, fields = await _form(served, "eve", 0)
        await Findings(served.node.memory.session(author="ada"), "scouts").share(
            "Rome", topic="city"
        )
        answer = await press(served, path, {**fields, "text": "Bern"})
        assert answer.headers["location"] == path
        assert "Settled by eve" in (await look(served, path)).text

    run(tmp_path, scene)
