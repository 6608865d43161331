"""In a real browser, a correction and a deletion reach two regions, and outlast a transcript."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import Client, connect
from crdtmem.errors import NotCaughtUp
from tests.node.http.browser_tab import open_tab
from tests.node.http.pages.told import by_text, learning_agent
from tests.support.capabilities import needs
from tests.support.cluster import member_in
from tests.support.linked import linked_nodes
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually_answered

pytestmark = [pytest.mark.slow, pytest.mark.deep]

needs("browser")

_TRANSCRIPT = [
    {"role": "user", "content": "I keep a parrot."},
    {"role": "assistant", "content": "A parrot is good company."},
    {"role": "user", "content": "I moved to Olso."},
    {"role": "assistant", "content": "Noted."},
]
_WRONG, _RIGHT = "The user lives in Olso.", "The user lives in Oslo."
_PARROT = "The user keeps a parrot."


async def _store(client: Client, transcript: list[dict[str, str]]) -> None:
    async with learning_agent(client) as agent:
        await agent.of("ada", "monday").astore(transcript)
        assert await agent.await_learning()


async def _await_writes(source: Client, target: Client) -> None:
    """Wait until a node has all writes of another one, and answers searches."""
    context = await source.joined()

    async def has_all() -> bool:
        facts = target.space("memories").facts.of(user="ada")
        try:
            await facts.recall("user", at_least=context)
        except NotCaughtUp:
            return False
        return True

    await eventually_answered(has_all, "writes of the other node")


async def _ask(tab: Any) -> tuple[list[str], str]:
    """Return the facts that *Ask* finds, without messages, and all text below its form."""
    await tab.goto("/recall/memories")
    await tab.get_by_label("Question").fill("Where does the user live, and which pet is kept?")
    await tab.get_by_label("User", exact=True).fill("ada")
    await tab.get_by_role("button", name="Ask").click()
    await tab.locator("#prompt").wait_for()
    hits = await tab.locator("ol.list > li > a").all_inner_texts()
    facts = sorted(one for one in hits if one.startswith("The user"))
    return facts, await tab.locator("main").inner_text()


async def _correct_and_delete(tab: Any) -> None:
    assert (await _ask(tab))[0] == [_PARROT, _WRONG]
    await tab.get_by_role("link", name=_WRONG).click()
    await tab.get_by_role("link", name="Correct…").click()
    await tab.get_by_label("The corrected text").fill(_RIGHT)
    await tab.get_by_label("Your name").fill("eve")
    await tab.get_by_role("button", name="Correct the fact").click()
    await tab.get_by_role("heading", name=_RIGHT).wait_for()
    await _ask(tab)
    await tab.get_by_role("link", name=_PARROT).click()
    await tab.get_by_role("link", name="Delete…").click()
    await tab.get_by_role("link", name="A parrot is good company.").wait_for()
    await tab.get_by_role("button", name="Delete the fact").click()
    await tab.get_by_text("was deleted on").wait_for()


async def _expect_only_corrected(*tabs: Any) -> None:
    for tab in tabs:
        facts, text = await _ask(tab)
        assert (facts, "parrot" in text, _WRONG in text) == ([_RIGHT], False, False)


def test_correction_and_deletion_outlast_a_transcript_sent_to_a_new_node(
    short_folder: Path,
) -> None:
    async def scene(home: NodeProcess, far: NodeProcess, new: NodeProcess) -> None:
        async with (
            await connect(home.url) as at_home,
            await connect(far.url) as at_far,
            open_tab(str(home.ready["http"])) as home_tab,
            open_tab(str(far.ready["http"])) as far_tab,
        ):
            await _store(at_far, _TRANSCRIPT)
            await _await_writes(at_far, at_home)
            await _correct_and_delete(home_tab)
            await _await_writes(at_home, at_far)
            await _expect_only_corrected(home_tab, far_tab)
            await asyncio.to_thread(new.start)
            async with await connect(new.url) as at_new:
                await _await_writes(at_home, at_new)
                # The new message shows that the transcript was stored, and has reached both.
                await _store(at_new, [*_TRANSCRIPT, {"role": "user", "content": "Good night."}])
                for client in (at_home, at_far):
                    await _await_writes(at_new, client)
                    held = await by_text(client.space("memories").facts)
                    assert held.keys() == {_RIGHT, "I moved to Olso.", "Noted.", "Good night."}
            await _expect_only_corrected(home_tab, far_tab)

    async def play() -> None:
        async with linked_nodes(short_folder, ("eu", "us"), "--http=127.0.0.1:0") as regions:
            new = member_in(short_folder / "new", "us", f"--join={regions.b.ready['listen']}")
            try:
                await scene(regions.a, regions.b, new)
            finally:
                await asyncio.to_thread(new.kill)

    asyncio.run(play())
