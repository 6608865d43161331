"""The memories leave OpenAI's cache useful, and add no system message."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from agents import Agent, OpenAIChatCompletionsModel, OpenAIResponsesModel, RunConfig, Runner
from openai import AsyncOpenAI

from crdtmem.integrations.openai import CrdtMemory
from tests.integrations.caching_provider import (
    INSTRUCTIONS,
    QUESTIONS,
    assert_history_is_cached,
    billed,
    system_messages,
)


def chat(kind, name, url, memory, *, history=(), instructions=INSTRUCTIONS):
    async def ask_all(history):
        async with AsyncOpenAI(base_url=url, api_key="none") as client:
            agent = Agent("planner", instructions=instructions, model=kind(name, client))
            for question in QUESTIONS:
                options = {"run_config": RunConfig(tracing_disabled=True)}
                options = CrdtMemory(memory).for_run("alice", **options) if memory else options
                asked = [*history, {"role": "user", "content": question}]
                history = (await Runner.run(agent, asked, **options)).to_input_list()
        assert "breakpoint" not in str(history)

    asyncio.run(ask_all(history))


@pytest.mark.parametrize("kind", [OpenAIChatCompletionsModel, OpenAIResponsesModel])
def test_history_is_cached_at_breakpoints(kind):
    assert_history_is_cached(partial(chat, kind, "gpt-5.6"), is_claude=False)


@pytest.mark.parametrize("name", ["gpt-5.5", "gpt-35-turbo", "llama3.2"])
def test_model_without_breakpoints_gets_none(name):
    assert billed(partial(chat, OpenAIChatCompletionsModel, name)).most_marks == 0


def test_memories_extend_a_system_message_of_the_input():
    own = {"history": [{"role": "system", "content": "Be brief."}], "instructions": None}
    given = partial(chat, OpenAIChatCompletionsModel, "llama3.2", **own)
    assert system_messages(billed(given, place="system")) == {1}


def test_items_that_the_server_may_store_get_no_memories():
    own = {"history": [{"role": "system", "content": "Be brief."}], "instructions": None}
    provider = billed(partial(chat, OpenAIResponsesModel, "gpt-5.5", **own), place="system")
    assert "peanuts" not in str([one["input"] for one in provider.asked])
