"""Plays the chat of ten turns with a Claude that the SDK reaches through chat completions."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from functools import partial

import pytest
from agents import Agent, ModelRefusalError, ModelSettings, SQLiteSession, function_tool
from agents.models.chatcmpl_converter import Converter
from agents.testing import ModelStep, ScriptedModel
from openai import OpenAI
from openai.types.chat import ChatCompletionMessage

from crdtmem import Shared
from crdtmem.integrations.openai import CrdtMemory
from tests.integrations.caching_provider import CachingProvider
from tests.integrations.claude_rules import parts_of, signatures_in
from tests.integrations.openai.running import for_alice, ran, run, said, streaming
from tests.integrations.remembered import stored, tea_drinker
from tests.integrations.ten_turns import check_ten_turns, weather

CLAUDE = "anthropic/claude-sonnet-5-6"


def _for_anthropic(message):
    if message["role"] == "tool":
        result = {"tool_use_id": message["tool_call_id"], "content": message["content"]}
        return {"role": "user", "content": [{"type": "tool_result", **result}]}
    parts = [*message.get("thinking_blocks", ()), *parts_of(message.get("content") or None)]
    for call in message.get("tool_calls", ()):
        name, given = call["function"]["name"], json.loads(call["function"]["arguments"])
        parts.append({"type": "tool_use", "id": call["id"], "name": name, "input": given})
    return {"role": message["role"], "content": parts}


def ask_claude(url, call):
    """Stand in for LiteLLM, between the SDK's own conversions of a request and of an answer."""
    chat = Converter.items_to_messages(call.input, model=CLAUDE, preserve_thinking_blocks=True)
    messages = [one for one in map(_for_anthropic, chat) if one["content"]]
    body = {"model": CLAUDE, "system": call.system_instructions, "messages": messages}
    with OpenAI(base_url=url, api_key="none") as client:
        answer = client.post("/messages", body=body, cast_to=object)
    thinking, *parts = answer["content"]
    tool_calls = [
        {"id": one["id"], "type": "function",
         "function": {"name": one["name"], "arguments": json.dumps(one["input"])}}
        for one in parts if one["type"] == "tool_use"
    ]  # fmt: skip
    message = ChatCompletionMessage(
        role="assistant",
        content="".join([one.get("text", "") for one in parts]),
        refusal="Withheld." if answer["stop_reason"] == "refusal" else None,
        tool_calls=tool_calls,
        thinking_blocks=[thinking],
    )
    return Converter.message_to_output_items(message, provider_data={"model": CLAUDE})


def stand_in(url):
    return ScriptedModel([ModelStep.respond(partial(ask_claude, url))] * 20)


def chat(model_at, url, memory, steps, *, has_session, is_streamed):
    adapter = CrdtMemory(memory)
    agent = Agent("clerk", instructions="Be brief.", model=model_at(url))
    agent.tools = [function_tool(weather), *adapter.tools]
    agent.model_settings = ModelSettings(reasoning={"effort": "low"})

    async def answer(history, step):
        """Return the history after a step."""
        options, asked = for_alice(adapter, step.id), [*history, *said(step.text)]
        if not has_session:
            with suppress(ModelRefusalError):
                return (await run(is_streamed, agent, asked, **options)).to_input_list()
            return asked
        await (session := SQLiteSession("may")).add_items(history)
        with suppress(ModelRefusalError):
            await run(is_streamed, agent, step.text, session=session, **options)
        history = await session.get_items()
        session.close()
        return history

    before, history = [], []
    with asyncio.Runner() as runner:
        for step in steps:
            if step.is_edit:
                runner.run(answer(before, step))
            else:
                before, history = history, runner.run(answer(history, step))


@pytest.mark.sampled
@streaming
@pytest.mark.parametrize("has_session", [False, True], ids=["list", "session"])
@pytest.mark.parametrize("place", [None, "system"])
def test_no_request_is_refused_and_the_store_is_exact(place, has_session, is_streamed):
    options = {"has_session": has_session, "is_streamed": is_streamed}
    check_ten_turns(partial(chat, stand_in, **options), place=place)


@pytest.mark.sampled
@streaming
def test_thinking_is_accepted_around_an_agent_as_tool_and_after_a_pause(is_streamed):
    def says(body):
        names = {"Chief.": ["ask", "weather", "ask"], "Helper.": ["recall"]}
        names = names[body["system"].split()[0]][str(body["messages"]).count("'tool_result'") :]
        if not names:
            return [{"type": "text", "text": "Fine."}], "end_turn"
        given = {"ask": {"input": "Tea?"}, "recall": {"question": "tea"}, "weather": {}}[names[0]]
        name = f"toolu_{len(provider.asked)}"
        return [{"type": "tool_use", "id": name, "name": names[0], "input": given}], "tool_use"

    with CachingProvider(says) as provider, Shared("memory:") as shared:
        memory, model = CrdtMemory(shared), stand_in(provider.url)
        tea = tea_drinker(memory.memory)
        helper = Agent("helper", instructions="Helper.", model=model, tools=memory.tools)
        tools = [helper.as_tool("ask", ""), function_tool(weather, needs_approval=True)]
        agent = Agent("chief", instructions="Chief.", model=model, tools=tools)
        state = ran(is_streamed, agent, "Some tea?", **for_alice(memory)).to_state()
        state.approve(state.get_interruptions()[0])
        memory.memory.of("alice").forget(tea)
        assert ran(is_streamed, agent, state, **for_alice(shared)).final_output == "Fine."
        assert stored(shared) == ["Fine.", "Some tea?"]
    assert provider.refusals == []
    assert [len(signatures_in(one)) for one in provider.asked] == [0, 0, 1, 1, 0, 0, 1, 0]
