"""In a real browser, a hundred agents lead against 33 later ones, and one person settles."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem.teams.findings import Findings
from tests.node.http.browser_tab import open_tab
from tests.support.capabilities import needs
from tests.support.serving import Served, run

pytestmark = [pytest.mark.slow, pytest.mark.deep]

needs("browser")

_OPEN, _CLOSED = "The port is open", "The port is closed by a strike"
_PHONE = {"width": 320, "height": 640}


async def _expect_leader_in_facts_and_ask(tab: Any) -> None:
    await tab.goto("/facts/teams,scouts")
    assert await tab.locator("ul.list > li > a").all_inner_texts() == [_OPEN]
    await tab.get_by_label("Words, or a question").fill("Is the port closed?")
    await tab.get_by_role("button", name="Ask").click()
    prompt = await tab.locator("#prompt").inner_text()
    assert prompt.index(_OPEN) < prompt.index("100 agents") < prompt.index(_CLOSED)
    assert await tab.locator("ol.list > li > a").all_inner_texts() == [_OPEN]


async def _open_form(tab: Any) -> None:
    await tab.goto("/conflicts")
    await tab.get_by_role("link", name="Settle…").click()
    await tab.get_by_role("heading", name="rotterdam").wait_for()


async def _settle(tab: Any, author: str, text: str) -> None:
    await tab.get_by_label("Or write another text").fill(text)
    await tab.get_by_label("Your name").first.fill(author)
    await tab.get_by_role("button", name="Settle").click()
    await tab.get_by_text("Settled by eve").wait_for()


def test_hundred_agents_lead_on_every_page_and_the_second_settler_is_told(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        for number, text in enumerate([_OPEN] * 100 + [_CLOSED] * 33):
            await Findings(memory.session(), "scouts", f"a{number}").share(text, topic="rotterdam")
        async with open_tab(served.base, viewport=_PHONE) as tab:
            await _expect_leader_in_facts_and_ask(tab)
            await _open_form(tab)
            sides = tab.locator("#sides > li")
            leader, other = await sides.all_inner_texts()
            assert (_OPEN in leader, "100 agents" in leader, "33 agents" in other) == (True,) * 3
            assert await tab.get_by_label(_OPEN).is_checked()
            box = await sides.last.bounding_box()
            assert box["y"] + box["height"] <= _PHONE["height"]
            size = await tab.locator("html").evaluate("one => [one.scrollWidth, one.scrollHeight]")
            assert size[0] == _PHONE["width"]
            assert size[1] < 3 * _PHONE["height"]
            second = await tab.context.new_page()
            await _open_form(second)
            await _settle(tab, "eve", "Open from noon")
            await _settle(second, "joe", "Closed all day")
            assert "not stored" in await second.get_by_role("alert").inner_text()
        topic = await Findings(memory.session(), "scouts").topic("rotterdam")
        assert (str(topic.facts[0]), topic.is_contested) == ("Open from noon", False)

    run(tmp_path, scene)
