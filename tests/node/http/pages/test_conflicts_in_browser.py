"""In a real browser, a large profile and a long file are settled, and keep all other edits."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import connect
from tests.node.http.browser_tab import open_tab
from tests.support.capabilities import needs
from tests.support.linked import LinkedNodes, linked_nodes

pytestmark = [pytest.mark.slow, pytest.mark.deep]

needs("browser")

_PROFILE = {
    "bookings": [
        {"id": number, "hotel": f"Hotel number {number}", "nights": 2} for number in range(56)
    ],
    "city": "Rome",
    "notes": "<b>Prefers</b> a quiet room",
}
_MISTYPED = '{"city": "Paris",}'


async def _mistype_and_settle(tab: Any) -> None:
    await tab.goto("/conflicts")
    await tab.get_by_role("link", name="Settle…").click()
    sides = tab.get_by_role("group", name="city").locator(".card")
    older, newer = sides.filter(has_text="Oslo"), sides.filter(has_text="Bern")
    assert "ann, eu, 20" in await older.inner_text()
    assert "bob, us, 20" in await newer.inner_text()
    left, right = await newer.bounding_box(), await older.bounding_box()
    assert (left["y"], left["x"] < right["x"]) == (right["y"], True)
    merged = await tab.locator("pre.merged").inner_text()
    assert json.loads(merged) == _PROFILE | {"city": "Bern", "allergy": "nuts", "language": "de"}
    await older.get_by_label("This holds").check()
    await tab.get_by_label("Or write the whole value").fill(_MISTYPED)
    await tab.get_by_label("Your name").fill("eve")
    await tab.get_by_role("button", name="Settle").click()
    assert "trailing comma" in await tab.get_by_role("alert").inner_text()
    assert await tab.get_by_label("Or write the whole value").input_value() == _MISTYPED
    await tab.get_by_label("Or write the whole value").fill("")
    await tab.get_by_role("button", name="Settle").click()
    await tab.get_by_text("No open conflicts.").wait_for()


async def _profile_scene(regions: LinkedNodes) -> None:
    assert len(json.dumps(_PROFILE)) > 3_000
    async with await connect(regions.a.url) as eu, await connect(regions.b.url) as us:
        ann, bob = eu.session(author="ann").space("crm"), us.session(author="bob").space("crm")
        await bob.get("ada", at_least=(await ann.put("ada", _PROFILE)).context)
        regions.part()
        await ann.put("ada", _PROFILE | {"city": "Oslo", "allergy": "nuts"})
        written = await bob.put("ada", _PROFILE | {"city": "Bern", "language": "de"})
        regions.join()
        await ann.get("ada", at_least=written.context, timeout_ms=120_000)
        async with open_tab(str(regions.a.ready["http"]), refusals=1) as tab:
            await _mistype_and_settle(tab)
        settled = await eu.joined()
        for space in (ann, bob):
            reading = await space.register("ada").read(at_least=settled, timeout_ms=120_000)
            assert reading.value == _PROFILE | {"city": "Oslo", "allergy": "nuts", "language": "de"}
            assert [sibling.author for sibling in reading.siblings] == ["eve"]
            assert await space.conflicts() == []


def _notes(changes: dict[int, str]) -> str:
    lines = {number: f"Line {number} of the notes." for number in range(1, 5_001)}
    return "\n".join((lines | {4_001: "Take 1 mg each day."} | changes).values()) + "\n"


async def _file_scene(regions: LinkedNodes) -> None:
    first, second = {10: "Ann was here.", 4_001: "Take 2 mg each day."}, {4_900: "Bob was here."}
    async with await connect(regions.a.url) as eu, await connect(regions.b.url) as us:
        ann, bob = eu.session(author="ann").space("crm"), us.session(author="bob").space("crm")
        await ann.files.write("notes.md", _notes({}))
        await bob.get("any", at_least=await eu.joined())
        regions.part()
        await ann.files.write("notes.md", _notes(first))
        await bob.files.write("notes.md", _notes(second | {4_001: "Take 100 mg each day."}))
        regions.join()
        await ann.get("any", at_least=await us.joined(), timeout_ms=120_000)
        # This keeps the other side as a conflict copy.
        await ann.files.read("notes.md")
        assert len(await ann.files.list()) == 2
        async with open_tab(str(regions.a.ready["http"])) as tab:
            await tab.goto("/conflicts")
            await tab.get_by_role("link", name="Settle…").click()
            sides = tab.get_by_role("group", name="line 4,001").locator(".card")
            assert "bob, us, 20" in await sides.filter(has_text="100 mg").inner_text()
            assert "ann, eu, 20" in await sides.filter(has_text="2 mg").inner_text()
            await sides.filter(has_text="2 mg").get_by_label("This holds").check()
            await tab.get_by_role("button", name="Settle").click()
            await tab.get_by_text("No open conflicts.").wait_for()
        await bob.get("any", at_least=await eu.joined(), timeout_ms=120_000)
        for space in (ann, bob):
            assert await space.files.read("notes.md") == _notes(first | second)
            assert [info.path for info in await space.files.list()] == ["notes.md"]


@pytest.mark.parametrize("scene", [_profile_scene, _file_scene])
def test_choice_of_the_older_side_keeps_all_other_edits(scene: Any, short_folder: Path) -> None:
    async def play() -> None:
        async with linked_nodes(short_folder, ("eu", "us"), "--http=127.0.0.1:0") as regions:
            await scene(regions)

    asyncio.run(play())
