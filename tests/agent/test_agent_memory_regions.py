"""An agent in one region knows what a user has told an agent in another, long before."""

from __future__ import annotations

import json

import pytest

from crdtmem import AgentMemory, ModelExtractor
from tests.support.regions import in_regions

STANDING = {
    "My name is Alice Marsh.": "The user is called Alice Marsh.",
    "I'm allergic to peanuts.": "The user is allergic to peanuts.",
    "I use a wheelchair.": "The user uses a wheelchair.",
    "Always answer in Spanish.": "The user wants all answers in Spanish.",
}
REQUEST = "Order me a pad thai"


def model(_, question):
    said = json.loads(question)["user"]
    if said in STANDING:
        return json.dumps({"facts": [{"quote": said, "text": STANDING[said], "kind": "always"}]})
    fact = {"quote": said, "text": said.replace("I liked", "The user liked")}
    return json.dumps({"facts": [fact] if said.startswith("I liked") else []})


def talk_about_hotels(day):
    """Yield twenty turns that are nearer to the request than any standing fact."""
    for number in range(10 * day, 10 * day + 10):
        opening = "Tell me about" if number % 5 else "I liked"
        yield "user", f"{opening} the Thai restaurant of hotel {number}."
        yield "assistant", f"Hotel {number} has a roof terrace, where you can order Thai noodles."


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "turns", [pytest.param(40, marks=pytest.mark.slow), pytest.param(2_000, marks=pytest.mark.deep)]
)
def test_prompt_in_another_region_has_standing_facts_after_many_turns(turns):
    async def body(regions):
        extractor = ModelExtractor.using(model, "rule")
        async with (
            AgentMemory(regions[0], extractor, calls_per_hour=turns, timeout_ms=120_000) as here,
            AgentMemory(regions[1], timeout_ms=120_000) as there,
        ):
            await here.of("alice", "first").astore([("user", text) for text in STANDING])
            for day in range(turns // 20):
                await here.of("alice", f"day {day}").astore(talk_about_hotels(day))
            assert await here.await_learning(timeout_ms=240_000)
            await regions.exchange()
            # Nothing is stored, so that both regions answer from the same state.
            memories = await there.of("alice", "today").abefore(REQUEST, store=False)
            assert [fact for fact in STANDING.values() if fact not in memories.text] == []
            assert memories.prompt.standing_left_out == 0
            assert memories.prompt.tokens <= 1_000
            at_home = await here.of("alice", "today").abefore(REQUEST, store=False)
            assert at_home.text == memories.text
            assert (await there.of("bob", "today").abefore(REQUEST)).text == ""

    in_regions(body, "eu", "us")
