"""*Ask* shows the text that an agent gets, and no prompt where no agent would get one."""

from __future__ import annotations

import html
import re
from pathlib import Path
from urllib.parse import urlencode

import pytest

from crdtmem import AgentMemory
from crdtmem.api.facts.holds import NAMED, Hold, holds_of
from tests.node.http.pages.page_reader import finished, look
from tests.support.serving import Served, run

_QUESTION = "Where do I live?"


async def _prompt(served: Served, space: str, **fields: str) -> str | None:
    answer = await finished(served, f"/recall/{space}?{urlencode({'words': _QUESTION, **fields})}")
    assert answer.status == 200
    found = re.search(r'id="prompt">(.*?)</pre>', answer.value.decode(), re.DOTALL)
    return found and html.unescape(found[1])


@pytest.mark.slow
def test_prompt_of_a_user_equals_the_memories_of_an_agent(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("memories").facts
        await facts.add("Ada lives in Rome.", user="ada", session="monday")
        await facts.add("Never suggest nuts.", user="ada", kind="always")
        await facts.add("Bob lives in Oslo.", user="bob")
        shown = await _prompt(served, "memories", user="ada", session="friday")
        async with AgentMemory(served.node.memory) as agent:
            memories = await agent.of("ada", "friday").abefore(_QUESTION)
        assert shown == memories.text
        assert re.search("(?s)^What you remember.*nuts.*Rome", memories.text)

    run(tmp_path, scene)


def test_prompt_of_a_team_equals_the_findings_of_an_agent(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        for name, city in (("ada", "Rome"), ("bob", "Rome"), ("eve", "Oslo")):
            body = {"text": f"I live in {city}", "topic": "home", "agent": name}
            await served.good("POST", "/v1/spaces/teams,scouts/findings", body)
        asked = urlencode({"question": _QUESTION})
        given = await served.good("GET", f"/v1/spaces/teams,scouts/findings/prompt?{asked}")
        assert await _prompt(served, "teams,scouts") == given["text"]
        assert re.search("(?s)^What your team.*Rome.*Oslo", given["text"])

    run(tmp_path, scene)


def test_prompt_and_hits_omit_a_memory_on_hold(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("memories").facts.of(user="ada")
        fact = await facts.add("I live in Rome.")
        await facts._apply_all(holds_of(facts).adding([Hold(1, NAMED, fact.id)]))
        page = await look(served, "/recall/memories?words=Rome&user=ada")
        assert re.search(r"gets no memories.*Nothing that is remembered answers that", page.text)

    run(tmp_path, scene)


def test_prompt_in_a_spread_space_is_that_of_the_users_group(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.node.memory.space("team").spread_facts.of(user="ada").add("I live in Rome.")
        assert "I live in Rome." in str(await _prompt(served, "team", user="ada"))

    run(tmp_path, scene)


def test_no_prompt_is_shown_without_a_user_or_for_the_past(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.node.memory.space("team").facts.add("I live in Rome.", user="ada")
        path = "/recall/team?words=Rome"
        page = await look(served, path)
        assert ("Enter a user" in page.text, page.tags["pre"]) == (True, 0)
        page = await look(served, f"{path}&user=ada")
        past = await look(served, page.links["These hits, for later"])
        assert (page.tags["pre"], past.tags["pre"]) == (1, 0)
        assert "I live in Rome." in past.links

    run(tmp_path, scene)
