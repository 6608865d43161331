"""The page about LangChain, the tutorial, the fleet and the README's agent run as they stand."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem import AgentMemory, ModelExtractor, attach_sync
from tests.support.capabilities import ROOT
from tests.support.cluster import clients_of, converge
from tests.support.linked import LinkedNodes, linked_nodes
from tests.support.page_sections import section
from tests.support.readme import blocks, run_page
from tests.support.scripted_model import ScriptedModel, whole_completion
from tests.support.waiting import wait_until

pytestmark = pytest.mark.smoke


@pytest.mark.slow
def test_page_runs(tmp_path: Path) -> None:
    assert run_page(section("frameworks.md", "LangChain"), tmp_path) == 1


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_deepagents_reads_the_chat_and_the_file_of_both_regions(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "two-regions.md").read_text(encoding="utf-8")
    assert run_page(page.replace(" extra=langchain", ""), tmp_path) == 1


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_tutorial_runs(short_folder: Path) -> None:
    assert run_page((ROOT / "docs" / "tutorial.md").read_text(encoding="utf-8"), short_folder) > 10


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_planner_of_the_fleet_gets_both_findings_after_a_partition(short_folder: Path) -> None:
    page = [*blocks((ROOT / "docs" / "datatypes.md").read_text(encoding="utf-8"))]
    (shown,) = [block.text for block in page if block.text.startswith("$ python planner.py")]

    def run(name: str, fleet: LinkedNodes, output: str = "") -> None:
        (program,) = [block.text for block in page if f"file={name}.py" in block.marks]
        program = program.replace("eu.sock", fleet.a.url).replace("us.sock", fleet.b.url)
        (folder := short_folder / name).mkdir()
        assert run_page(f"```python\n{program}```\n```text output\n{output}```\n", folder) == 1

    async def play() -> None:
        async with linked_nodes(short_folder, ["eu-west", "us-east"]) as fleet:
            fleet.part()
            for scout in ("scout_eu", "scout_us"):
                await asyncio.to_thread(run, scout, fleet)
            fleet.join()
            async with clients_of([fleet.a, fleet.b]) as clients:
                await converge(clients)
            await asyncio.to_thread(run, "planner", fleet, shown.partition("\n")[2])

    asyncio.run(play())


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_readme_runs_as_one_story_whose_agent_knows_the_facts_and_learns(
    short_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    story = (ROOT / "README.md").read_text(encoding="utf-8").replace(" extra=langchain", "")
    with ScriptedModel(whole_completion) as model:
        for name in ("OPENAI_BASE_URL", "OPENAI_API_BASE"):
            monkeypatch.setenv(name, model.url)
        monkeypatch.setenv("OPENAI_API_KEY", "none")
        assert run_page(story, short_folder) == 5
        # The program may have ended before its learner, and left the task to the next.
        extractor = ModelExtractor(model.url, "scripted")
        with AgentMemory(f"sqlite:///{short_folder}/agents.db", extractor) as memory:
            chat = memory.of("alice")
            assert "cannot eat nuts" in chat.before("What can I not eat?", store=False).text
            wait_until(lambda: "lives in Oslo" in chat.before("Where?", store=False).text, "a fact")
        with attach_sync(f"sqlite:///{short_folder}/agents.db") as store:
            # The README adds two facts to the table of all users, so Alice's later ones go there.
            held = store.space("memories").facts.of(user="alice").get_all()
            assert store.move_facts("memories", dry_run=True).moved == len(held) > 2
