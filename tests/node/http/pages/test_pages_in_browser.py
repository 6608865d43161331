"""The pages in a real browser update themselves, and work with the keyboard."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from crdtmem.cli.demo.cluster import LINKS, REGIONS
from crdtmem.client.client import connect
from crdtmem.client.owner_token import load_or_create_token
from tests.node.http.browser_tab import open_tab
from tests.node.http.pages.held_searches import WORDS, held_searches
from tests.support.capabilities import needs
from tests.support.linked import LinkedNodes, linked_nodes
from tests.support.serving import Served, run
from tests.support.waiting import eventually_answered

pytestmark = pytest.mark.slow

needs("browser")

HOME, FAR, _ = REGIONS


def _play(folder: Path, scene: Callable[[LinkedNodes, str], Awaitable[None]]) -> None:
    """Play a scene with three regions; the pages are those of the first."""

    async def play() -> None:
        flags = ("--http=127.0.0.1:0", "--set=mesh.profile=lan")
        async with linked_nodes(folder, REGIONS, *flags, shapes=LINKS) as regions:
            await scene(regions, str(regions.nodes[HOME].ready["http"]))

    asyncio.run(play())


@pytest.mark.deep
def test_open_page_updates_after_partition_and_healing(short_folder: Path) -> None:
    async def scene(regions: LinkedNodes, base: str) -> None:
        async with open_tab(base) as tab:
            await tab.goto("/cluster")
            await tab.get_by_text("All 3 members hold the same state.").wait_for()
            regions.part(FAR)
            await tab.get_by_text(f"No answer from {FAR}.").wait_for()
            assert await tab.locator("svg .link.lost").count() == 1
            assert "stopped" not in await tab.locator("main").inner_text()
            async with await connect(regions.nodes[HOME].url) as client:
                await client.space("team").put("city", "Rome")
            alarm = tab.get_by_text(f"{FAR}/{FAR}-1 has not answered")
            await alarm.wait_for()
            assert await tab.get_by_text("What to do: start it again").is_visible()
            lost = tab.get_by_role("row", name=f"{FAR}-1 does not")
            assert "1 change, for" in await lost.inner_text()
            regions.join()
            await tab.get_by_text("All 3 members hold the same state.").wait_for()
            await alarm.wait_for(state="detached")
            assert await tab.locator("svg .link.good").count() == 2

    _play(short_folder, scene)


@pytest.mark.deep
def test_first_page_names_a_stopped_node_before_any_alarm(short_folder: Path) -> None:
    async def scene(regions: LinkedNodes, base: str) -> None:
        async with open_tab(base) as tab:
            await tab.goto("/")
            await tab.get_by_text("All 3 members hold the same state.").wait_for()
            await asyncio.to_thread(regions.nodes[FAR].stop)
            await tab.get_by_text(f"{FAR}/{FAR}-1 was stopped, and has not answered").wait_for()
            text = await tab.locator("main").inner_text()
            assert f"crdtmem evict {FAR}/{FAR}-1" in text
            assert not re.search("No alarms|No answer|network", text)

    _play(short_folder, scene)


@pytest.mark.deep
def test_slow_search_shows_its_result_without_scripts(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        held = await held_searches(served)
        async with open_tab(served.base, java_script_enabled=False) as tab:
            await tab.goto(WORDS)
            await tab.get_by_text("so far").wait_for()
            held.free.set()
            await tab.get_by_text("Miller called").wait_for()
        assert held.calls == 1

    run(tmp_path, scene)


def test_conflict_is_settled_by_keyboard_in_all_regions(short_folder: Path) -> None:
    async def scene(regions: LinkedNodes, base: str) -> None:
        async with (
            await connect(regions.nodes[HOME].url) as home,
            await connect(regions.nodes[FAR].url) as far,
            open_tab(base) as tab,
        ):
            await asyncio.gather(
                home.session(author="ada").space("team").put("city", "Rome"),
                far.session(author="bob").space("team").put("city", "Oslo"),
                home.session(author="ada").space("team").facts.set("alice", "likes", "tea"),
                far.session(author="bob").space("team").facts.set("alice", "likes", "milk"),
            )
            await tab.goto("/cluster")
            for link, chosen in (("Rome", "Rome"), ("alice likes", "tea")):
                await tab.get_by_role("link", name=link).press("Enter")
                claim = tab.locator(".claim", has_text=chosen)
                await claim.get_by_role("radio").press("Space")
                await tab.get_by_label("Your name").first.fill("eve")
                await tab.get_by_label("Your name").first.press("Enter")
                await claim.get_by_role("radio").wait_for(state="detached")
                await tab.goto("/cluster")
            await tab.locator("#conflicts", has_text="None.").wait_for()

            async def settled() -> bool:
                fact = await far.space("team").facts.get_all(everybody=True)
                city = await far.space("team").get("city")
                return (city, [one.object for one in fact.facts]) == ("Rome", ["tea"])

            await eventually_answered(settled, "settled values in the other region")

    _play(short_folder, scene)


@pytest.mark.deep
def test_pages_fit_narrow_screens_and_work_without_scripts(short_folder: Path) -> None:
    async def scene(regions: LinkedNodes, base: str) -> None:
        async with await connect(regions.nodes[HOME].url) as client:
            fact = await client.session(author="ada").space("team").facts.add("a" * 200)
            await client.space("team").stream("s" * 200).publish("a" * 300, kind="k" * 200)
        narrow = {"viewport": {"width": 320, "height": 640}, "java_script_enabled": False}
        async with open_tab(base, **narrow) as tab:
            events = ("/docs", "/events/team", f"/events/team?stream={'s' * 200}")
            for path in (
                "/",
                "/cluster",
                "/facts/team",
                f"/facts/team/{fact.id}",
                "/docs",
                *events,
            ):
                await tab.goto(path)
                assert await tab.locator("h1").is_visible()
                assert await tab.evaluate("document.documentElement.scrollWidth") == 320, path
            await tab.goto("/cluster")
            assert await tab.get_by_role("img", name="Regions and links").is_visible()
            assert await tab.locator("noscript meta[http-equiv=refresh]").count() == 1

    _play(short_folder, scene)


@pytest.mark.deep
def test_open_stream_shows_new_events_at_once_among_ten_thousand(short_folder: Path) -> None:
    async def scene(regions: LinkedNodes, base: str) -> None:
        async with (
            await connect(regions.nodes[HOME].url) as client,
            await connect(regions.nodes[FAR].url) as far,
            open_tab(base) as tab,
        ):
            for first in range(0, 10_000, 1_000):
                async with client.transaction() as opened:
                    for number in range(first, first + 1_000):
                        opened.space("team").stream("calls").publish({"number": number})
            await tab.goto("/events/team?stream=calls&last=1000")
            rows = tab.locator("#events > li")
            assert await rows.count() == 1_000
            await tab.evaluate("document.body.dataset.same = 'page'")
            call = await client.space("team").stream("calls").publish("<b>hotels</b>", kind="call")
            await tab.get_by_text("<b>hotels</b>").wait_for()
            await (
                far.session(author="bob")
                .space("team")
                .stream("calls")
                .publish("x" * 2_000, kind="result", answers=call.dot)
            )
            result = rows.first
            await result.get_by_text("result").wait_for()
            assert f"bob, {FAR}, " in await result.inner_text()
            assert len(await result.inner_text()) < 500
            await result.locator("summary").click()
            assert "x" * 2_000 in await result.inner_text()
            await result.get_by_role("link", name="what it answers").click()
            assert "<b>hotels</b>" in await tab.locator("li:target").inner_text()
            assert await tab.locator("body").get_attribute("data-same") == "page"
            assert await rows.count() == 1_000

    _play(short_folder, scene)


def test_owners_link_opens_pages_that_update_themselves(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        team = served.node.memory.space("team")
        await team.put("city", "Rome")
        await team.put("river", "Tiber")
        async with open_tab(served.base, sends_token=False) as tab:
            await tab.goto(f"/?token={load_or_create_token()}")
            assert "token" not in tab.url
            await tab.get_by_role("link", name="Activity").first.click()
            await tab.get_by_text("wrote 2 keys").wait_for()
            await team.put("harbour", "Oslo")
            await tab.get_by_text("wrote 3 keys").wait_for()

    run(tmp_path, scene)
