"""The summary of a team's space shows findings and their answers, and settles contested ones."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import connect
from crdtmem.teams.answers import record_answer
from crdtmem.teams.findings import Findings
from crdtmem.teams.team import Team
from tests.node.http.pages.page_reader import Page, finished, look, press
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run

_TEAM = Team("scouts")
_PAGE = "/spaces/teams,scouts"


def _agent(served: Served, name: str, **options: Any) -> Findings:
    return Findings(served.node.memory.session(author=name, **options), _TEAM)


async def _answer(served: Served, conversation: str, text: str) -> None:
    planner = served.node.memory.session(author="planner")
    prompt = await Findings(planner, _TEAM).prompt("", 500)
    await record_answer(planner, _TEAM, conversation, text, prompt)


async def _disagree(served: Served, **options: Any) -> str:
    """Share opposite findings, each followed by an answer; return the path of their form."""
    await _agent(served, "ada", **options).share("On strike", topic="port", evidence=["radio"])
    await _answer(served, "monday", "Go by rail")
    name = await _agent(served, "bob").share("Runs normally", topic="port")
    await _answer(served, "tuesday", "Ask again")
    return f"/facts/teams,scouts/{name}"


@pytest.mark.slow
def test_finding_names_only_the_answers_whose_prompts_had_it(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _disagree(served)
        page = await look(served, _PAGE)
        assert "radio · Used by 2 answers: planner in tuesday, planner in monday" in page.text
        assert "On strike" in (await look(served, page.links["planner in monday"])).text
        text = (await look(served, page.links["bob"])).text.partition("Findings of bob")[2]
        assert "Used by 1 answer: planner in tuesday" in text
        assert not re.search("On strike|monday", text)
        await served.node.memory.undo(author="bob", since=0, space=_TEAM.space)
        text = (await look(served, page.links["bob"])).text
        assert "Ask again" in text
        assert "Runs normally" not in text

    run(tmp_path, scene)


@pytest.mark.slow
def test_key_settles_only_with_the_right_to_write_the_team(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        form = await _disagree(served)
        async with await connect(served.node.readiness()["control"]) as owner:
            rights = ("read", "teams"), ("write", "teams"), ("admin", "other")
            reader, writer, stranger = [bearer(await make_key(owner, *one)) for one in rights]
        assert (await finished(served, _PAGE, **stranger)).status == 403
        assert Page((await finished(served, _PAGE, **reader)).value).radios == []
        page = Page((await finished(served, _PAGE, **writer)).value)
        del page.fields["agent"]
        for key, status in ((reader, 403), (stranger, 403), (writer, 303)):
            sent = await press(served, form, page.fields | {"claim": page.radios[0]}, **key)
            assert sent.status == status
        assert "No finding is contested" in (await look(served, _PAGE)).text
        await _agent(served, "bob").share("Flooded", topic="port")
        assert len((await look(served, _PAGE)).radios) == 2

    run(tmp_path, scene)


def test_written_settlement_keeps_the_topic_and_goes_with_an_erased_user(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        form = await _disagree(served, about="eve")
        fields = (await look(served, _PAGE)).fields | {"text": "On strike at night"}
        del fields["agent"]
        assert (await press(served, form, fields)).status == 303
        prompt = await _agent(served, "planner").prompt("", 500)
        assert prompt.text.startswith("- port: On strike at night")
        assert "contested" not in prompt.text
        await served.node.memory.erase("eve", reason="asked")
        assert "On strike" not in (await look(served, _PAGE)).text

    run(tmp_path, scene)


@pytest.mark.slow
def test_findings_come_in_pages_also_those_of_an_outvoted_agent(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        memory.engine.replica.clock.receive(memory.now_us() + 60_000_000)  # A peer is ahead.
        for number in range(27):
            for name in ("ada", "bob"):
                await _agent(served, name).share(f"{name} saw {number}", topic=f"port {number}")
        for path in (_PAGE, f"{_PAGE}?agent=ada"):
            first = await look(served, path)
            assert first.text.count("Settle…") == 5
            assert "All contested findings" in first.links
            pages = first, await look(served, first.links["Older findings"])
            seen = [re.findall(r"ada saw (\d+)", one.text.split("Findings")[1]) for one in pages]
            assert seen == [[*map(str, range(26, 1, -1))], ["1", "0"]]

    run(tmp_path, scene)


def test_stored_text_stays_text_and_foreign_data_makes_no_team(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        space, markup = served.node.memory.space(*_TEAM.space), "<i>\"'><script>1</script>"
        await space.facts.add("The office is closed")
        await space.stream("answers").publish({"agents": 3})
        assert "Findings" not in (await look(served, _PAGE)).text
        await _agent(served, markup).share(markup, topic=markup, evidence=[markup])
        await _agent(served, "bob").share_result(markup, markup, "other")
        await _answer(served, markup, markup)
        page = await look(served, (await look(served, _PAGE)).links[markup])
        assert f"Findings of {markup}" in page.text
        assert not page.italic

    run(tmp_path, scene)


@pytest.mark.parametrize("is_rule", [False, True])
def test_correction_settles_a_topic_and_keeps_its_findings(is_rule: bool, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        facts = memory.space("teams", "scouts").facts.of(agent="scouts")
        if is_rule:
            await facts.add("Gate A1", key="gate", kind="always")
        for agent in ("ann", "bea", "cy"):
            name = await _agent(served, agent).share("Gate B12", topic="gate")
        path = f"/facts/teams,scouts/{name}/correct"
        fields = (await look(served, path)).fields | {"text": "Gate C3", "author": "eve"}
        assert (await press(served, path, fields)).status == 303
        topic = await facts.get(name)
        assert (str(topic), topic.contested) == ("Gate C3", is_rule)
        assert [*map(str, topic.claims)].count("Gate B12") == 3 * is_rule
        await memory.undo(author="eve", since=0)
        assert [*map(str, (await facts.get(name)).claims)].count("Gate B12") == 3

    run(tmp_path, scene)
