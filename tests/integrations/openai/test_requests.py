"""The memories leave OpenAI's cache useful, and enter no item that its server keeps."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from agents import (
    Agent,
    ModelSettings,
    OpenAIChatCompletionsModel,
    OpenAIResponsesModel,
    RunConfig,
    Runner,
)
from agents.testing import ScriptedModel, assistant_message
from openai import AsyncOpenAI

from crdtmem import AgentMemory, Shared
from crdtmem.integrations.openai import CrdtMemory, CrdtSession
from tests.integrations.caching_provider import (
    INSTRUCTIONS,
    QUESTIONS,
    CachingProvider,
    assert_history_is_cached,
    billed,
    system_messages,
)
from tests.integrations.openai.running import calls, clerk, for_alice, ran, said, streaming
from tests.integrations.remembered import stored, tea_drinker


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


@pytest.mark.sampled
@pytest.mark.parametrize("kind", [OpenAIChatCompletionsModel, OpenAIResponsesModel])
def test_history_is_cached_at_breakpoints(kind):
    assert_history_is_cached(partial(chat, kind, "gpt-5.6"), is_claude=False)


@pytest.mark.sampled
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


class Compacting(CrdtSession):
    async def run_compaction(self, _=None):
        """Stand for a session that lets OpenAI summarise the stored response."""


GREETED = [*said("Hi"), {"role": "assistant", "content": "Hello."}]
PLACES = {
    "first response of a chain": ({}, "system"),
    "history from a database": ({"history": GREETED}, "system"),
    "previous_response_id": ({"previous_response_id": "r1"}, "system"),
    "auto_previous_response_id": ({"auto_previous_response_id": True}, "system"),
    "conversation_id": ({"conversation_id": "c1"}, "system"),
    "conversation_id despite the option": ({"conversation_id": "c1", "place": "message"}, "system"),
    "chain in the settings": (
        {"settings": {"store": False, "extra_body": {"previous_response_id": "r1"}}},
        "system",
    ),
    "compacted session": ({"session": Compacting}, "system"),
    "session": ({"session": CrdtSession}, "message"),
    "session and the option": ({"session": CrdtSession, "place": "system"}, "system"),
    "replayed output": (
        {"history": [*said("Hi"), assistant_message("Hello.").model_dump()]},
        "message",
    ),
    "nothing stored": ({"settings": {"store": False}}, "message"),
    "chat completions": ({"kind": OpenAIChatCompletionsModel}, "message"),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", PLACES)
def test_place_follows_from_who_keeps_the_conversation(name):
    async def ask(kind=OpenAIResponsesModel, history=(), settings=None, place=None, **options):
        if "session" in options:
            options["session"] = options["session"]("may", shared)
        async with AsyncOpenAI(base_url=provider.url, api_key="none") as client:
            agent = Agent("clerk", model=kind("m", client))
            agent.model_settings = ModelSettings(**settings or {})
            options |= for_alice(CrdtMemory(shared, place=place))
            await Runner.run(agent, [*history, *said("A drink?")], **options)

    options, place = PLACES[name]
    with CachingProvider() as provider, Shared("memory:") as shared:
        AgentMemory(shared).of("alice").remember("The user drinks tea.", kind="always")
        asyncio.run(ask(**options))
    (body,) = provider.asked
    items = [one for one in body.get("input") or body["messages"] if one["role"] != "system"]
    assert ("drinks tea" in str(body), "drinks tea" in str(items)) == (True, place == "message")


@streaming
def test_streams_and_runs_keep_memories_out_of_a_stored_conversation(is_streamed):
    with Shared("memory:") as shared:
        memory = CrdtMemory(shared, place="message")
        tea_drinker(memory.memory)
        agent = clerk(calls("recall", question="x"), tools=memory.tools)
        ran(is_streamed, agent, "Some tea?", conversation_id="c1", **for_alice(memory))
    assert ["drinks tea" in one.system_instructions for one in agent.model.calls] == [True, True]
    assert "<memories>" not in str([one.input for one in agent.model.calls])


def test_only_thinking_that_is_bound_to_earlier_memories_is_left_out():
    thought = {"type": "reasoning", "summary": []}
    kept = [
        {**thought, "id": "rs_1", "encrypted_content": "x"},
        {**thought, "id": "rs_2", "provider_data": {"model": "deepseek-reasoner"}},
    ]
    blocks = [{"type": "thinking", "thinking": "Hm.", "signature": "s"}]
    bound = {
        **thought,
        "id": "rs_3",
        "provider_data": {"model": "claude", "thinking_blocks": blocks},
    }
    answer = {"role": "assistant", "content": "Hello."}
    history = [item for one in (*kept, bound) for item in (*said("Hi"), one, answer)]
    agent = Agent("clerk", model=ScriptedModel([[assistant_message("Fine.")]]))
    with Shared("memory:") as shared:
        result = ran(False, agent, [*history, *said("Bye")], **for_alice(shared))
    assert [one for one in agent.model.last_call.input if "summary" in one] == kept
    assert bound in result.to_input_list()


def test_filter_that_cannot_see_its_runner_uses_the_instructions():
    with Shared("memory:") as shared:
        memory, agent = CrdtMemory(shared), clerk()
        tea_drinker(memory.memory)
        options = for_alice(memory) | {"session": CrdtSession("may", shared)}
        own = options["run_config"].call_model_input_filter
        options["run_config"].call_model_input_filter = lambda call: asyncio.create_task(own(call))
        ran(False, agent, "Some tea?", **options)
        assert stored(shared) == ["Fine.", "Some tea?", "The user drinks tea."]
    assert "drinks tea" in agent.model.last_call.system_instructions
