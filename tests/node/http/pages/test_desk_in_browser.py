"""An operator finds each answer at the running desk, by keyboard, on any screen."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from tests.node.http.pages import desk_tour
from tests.node.http.pages.desk_tour import TOURS, Operator, running_desk, take
from tests.support.capabilities import needs
from tests.support.servers import axe_script

pytestmark = [pytest.mark.slow]

needs("browser", "npm")

_LOOKS = (("light", 1_280), ("dark", 320))
_SCREENS_PX = 4 * 900


def _desk() -> Iterator[Any]:
    """Yield a function that runs a scene with the desk."""
    with TemporaryDirectory() as folder, asyncio.Runner() as runner:
        opening = running_desk(Path(folder))
        running = runner.run(opening.__aenter__())
        try:
            yield lambda scene: runner.run(scene(running))
        finally:
            runner.run(opening.__aexit__(None, None, None))


desk = pytest.fixture(_desk, scope="module", name="desk")
own_desk = pytest.fixture(_desk, name="own_desk")


async def check_look(tab: Any) -> None:
    """Check that a page fits the screen's width, has a few screens, and that axe finds nothing."""
    await tab.get_by_text("This page reloads itself").wait_for(state="detached")
    await tab.wait_for_load_state()
    width = tab.viewport_size["width"]
    assert await tab.evaluate("document.documentElement.scrollWidth") <= width, tab.url
    assert width < 1_000 or await tab.evaluate("document.body.scrollHeight") <= _SCREENS_PX, tab.url
    await tab.evaluate(axe_script())
    found = (await tab.evaluate("axe.run()"))["violations"]
    serious = [one for one in found if one["impact"] in ("serious", "critical")]
    assert [(one["id"], one["nodes"][0]["html"][:200]) for one in serious] == [], tab.url


@pytest.mark.deep
@pytest.mark.parametrize("tour", TOURS, ids=lambda tour: tour.__name__)
def test_question_is_answered_within_three_clicks(tour: Any, desk: Any) -> None:
    async def scene(running: Any) -> None:
        async with running.tab() as tab:
            await take(tour, tab)
            for scheme, width in _LOOKS:
                await tab.emulate_media(color_scheme=scheme)
                await tab.set_viewport_size({"width": width, "height": 900})
                await check_look(tab)

    desk(scene)


@pytest.mark.deep
def test_other_pages_fit_and_pass_axe(desk: Any) -> None:
    async def scene(running: Any) -> None:
        paths = ("/activity", "/cluster", "/spaces", "/work", "/access/audit", "/facts/desk")
        async with running.tab(viewport={"width": 1_280, "height": 900}) as tab:
            for path in (*paths, "/values/desk", "/tasks/desk?state=all", "/events/desk"):
                await tab.goto(path)
                await check_look(tab)

    desk(scene)


@pytest.mark.deep
def test_changes_ask_first_and_reach_the_audit_log(own_desk: Any) -> None:
    async def confirm(operator: Operator, button: str) -> None:
        await check_look(operator.tab)
        await operator.use(button, "button")

    async def scene(running: Any) -> None:
        async with running.tab() as tab:
            operator = await take(desk_tour.tasks, tab)
            await operator.use("Retry…")
            await confirm(operator, "Retry the task")
            await operator.sees("waiting")
            await take(desk_tour.conflicts, tab)
            await tab.locator(".conflict", has_text="locker").get_by_text("Settle…").press("Enter")
            await tab.locator(".claim", has_text="office").get_by_role("radio").press("Space")
            await confirm(operator, "Settle")
            await operator.sees("Who says so")
            await take(desk_tour.recall, tab)
            await operator.use(re.compile("450"))
            await tab.get_by_text("Overrule…").press("Enter")
            await confirm(operator, "Overrule")
            await tab.get_by_text(re.compile("compatible facts?$")).press("Enter")
            await operator.sees("This fact is compatible with")
            await take(desk_tour.person, tab)
            name = await tab.get_by_label("Data about").input_value()
            await operator.use("Erase…")
            await operator.type("Reason, without the name", "asked by mail")
            await operator.type("Type the name again", name)
            await confirm(operator, "Erase for good")
            assert await running.desk.memory.mentions(about=name) == []
            await tab.goto("/access/audit?words=admin")
            await operator.sees(
                "console: retry task", "console: settle", "console: overrule", "erase"
            )

    own_desk(scene)
