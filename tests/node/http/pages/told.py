"""Lets a user tell an agent some things, from which a rule learns facts."""

from __future__ import annotations

import json
import re
from typing import Any

from crdtmem import AgentMemory, ModelExtractor
from crdtmem.api.facts import Fact

_RULES = {r"I moved to (\w+)": "The user lives in {}.", r"I keep an? (\w+)": "The user keeps a {}."}


def _model(_: str, question: str) -> str:
    asked = json.loads(question)
    homes = [name for name, known in asked["known"].items() if "lives in" in str(known)]
    facts = [
        {"quote": said[0], "text": text.format(said[1]), "replaces": homes * ("lives" in text)}
        for rule, text in _RULES.items()
        for said in re.finditer(rule, asked["user"])
    ]
    return json.dumps({"facts": facts})


def learning_agent(memory: Any, **options: Any) -> AgentMemory:
    """Return an agent that learns where a user lives, and which animals the user keeps."""
    return AgentMemory(memory, ModelExtractor.using(_model, "rule"), **options)


async def tell(memory: Any, *texts: str, user: str = "ada", **options: Any) -> None:
    """Store a conversation in which the user and the assistant take turns, and learn from it."""
    async with learning_agent(memory, **options) as agent:
        chat = agent.of(user, "monday")
        for asked, answer in zip(texts[::2], texts[1::2], strict=True):
            memories = await chat.abefore(asked)
            assert await agent.await_learning()
            await chat.aafter(answer, memories)


async def by_text(facts: Any) -> dict[str, Fact]:
    """Return all facts and messages by their texts."""
    return {str(one): one async for one in facts.every(everybody=not facts.scopes)}
