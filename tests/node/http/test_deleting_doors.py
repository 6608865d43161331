"""Every interface deletes the same linked memories, and leaves each other memory there once."""

from __future__ import annotations

import json
import re
from contextlib import asynccontextmanager

import pytest

from crdtmem import AgentMemory, ModelExtractor
from tests.support.fact_doors import DOORS
from tests.support.fact_samples import alice
from tests.support.serving import run

pytestmark = pytest.mark.slow

CODE = re.compile(r"\b[a-z]\d{3}x\b")
FILLER = "The harbour was calm that day. " * 150


@asynccontextmanager
async def by_mem0(served):
    async def act(_, name):
        await served.good("DELETE", f"/mem0/team/v1/memories/{name}/")

    yield act


@asynccontextmanager
async def by_filter(served):
    async def act(_, name):
        await alice(served.node.memory).delete_all(where={"id": name}, linked=True)

    yield act


@asynccontextmanager
async def by_conversation(served):
    async with AgentMemory(served.node.memory, space="team") as agent:
        yield lambda _, name: agent.of("alice", "farewell").aforget(name)


async def _extract(_, question):
    codes = [code for code in CODE.findall(json.loads(question)["user"]) if code[0] == "l"]
    facts = [{"quote": code, "text": f"The user owns {code}."} for code in codes]
    return json.dumps({"facts": facts})


async def talk(agent, facts):
    """Store a learned code, a remembered one, one in a long message, and one under two keys."""
    for name, text in (
        ("learned", "I own l100x."),
        ("remembered", "I own r200x."),
        ("long", f"Summarise this. {FILLER} I keep p300x."),
    ):
        async with agent.of("alice", name).turn(text) as turn:
            (code,) = CODE.findall(text)
            if name == "remembered":
                await turn.acall_tool("remember", f"The user owns {code}.")
            await turn.afinish(f"I have noted {code}.")
    assert await agent.await_learning()
    async with agent.of("alice", "later").turn("What do I own?") as turn:
        await turn.afinish("You own l100x. You own r200x. Your booking is b400x.")
    for key in ("billing code", "door code"):
        await facts.add("k500x", key=key)


CASES = {
    # The beginning of the named memory, and the code that goes with it.
    "I own l100x": "l100x",
    "The user owns l100x": "l100x",
    "I own r200x": "r200x",
    "The user owns r200x": "r200x",
    "Summarise this": "p300x",
    "k500x": None,
}


@pytest.mark.parametrize("door", [*DOORS, by_mem0, by_filter, by_conversation])
def test_deleted_code_is_in_no_prompt_list_or_export_and_the_rest_stays(door, tmp_path):
    async def scene(served):
        memory, facts = served.node.memory, alice(served.node.memory)
        extractor = ModelExtractor.using(_extract, "rule")
        async with AgentMemory(memory, extractor, space="team") as agent, door(served) as act:
            for beginning, code in CASES.items():
                await talk(agent, facts)
                before = {fact.id: str(fact) async for fact in facts.every()}
                named = next(name for name, text in before.items() if text.startswith(beginning))
                await act("delete", named)
                expected = {
                    name: rest
                    for name, text in before.items()
                    if name != named and not (code == "p300x" and "harbour" in text)
                    if f" {code}." not in (rest := text.replace(f"You own {code}. ", ""))
                }
                assert {fact.id: str(fact) async for fact in facts.every()} == expected, beginning
                prompt = await agent.of("alice", "new").abefore(f"Is {code} mine?", store=False)
                exported = [row async for row in memory.export()]
                assert code is None or code not in f"{prompt.text} {exported}", beginning
                await facts.delete_all()

    run(tmp_path, scene)
