"""Plays the chat of ten turns with ADK's model for Claude. An edit begins with a rewind."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from google.adk import Agent, Runner
from google.adk.agents.context_cache_config import ContextCacheConfig
from google.adk.agents.run_config import RunConfig, StreamingMode
from google.adk.apps import App
from google.adk.models.anthropic_llm import AnthropicLlm
from google.adk.sessions import InMemorySessionService
from google.genai.types import FunctionResponse, Part, UserContent

from crdtmem.integrations.adk import CrdtMemory
from tests.integrations.ten_turns import check_resumption_elsewhere, check_ten_turns, weather

MAY = {"user_id": "alice", "session_id": "may"}


def runner_of(monkeypatch, url, memory, sessions, cache=None, **callbacks):
    monkeypatch.setenv("ANTHROPIC_BASE_URL", url[:-3])
    monkeypatch.setenv("ANTHROPIC_API_KEY", "none")
    plugin = CrdtMemory(memory, per_app=False)
    model = AnthropicLlm(model="claude-sonnet-5-5", max_tokens=999)
    agent = Agent(name="clerk", model=model, tools=[weather, *plugin.tools], **callbacks)
    app = App(name="shop", root_agent=agent, plugins=[plugin], context_cache_config=cache)
    return Runner(app=app, session_service=sessions, auto_create_session=True)


def chat(monkeypatch, mode, cache, url, memory, steps):
    sessions = InMemorySessionService()
    runner = runner_of(monkeypatch, url, memory, sessions, cache)

    async def events():
        return (await sessions.get_session(app_name="shop", **MAY)).events

    async def rewind(event):
        await runner.rewind_async(**MAY, rewind_before_invocation_id=event.invocation_id)
        return (await events())[-1]

    async def play():
        for step in steps:
            rewinding = step.is_edit and await rewind((await events())[-1])
            said = {
                "new_message": UserContent(step.text),
                "run_config": RunConfig(streaming_mode=mode),
            }
            assert [one async for one in runner.run_async(**MAY, **said)]
            if rewinding:
                await rewind(rewinding)
        answers = [one.content for one in await events() if one.author == "clerk" and one.content]
        assert all(one.parts[0].thought_signature for one in answers if one.role == "model")

    asyncio.run(play())


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("place", "mode", "cache"),
    [
        (None, StreamingMode.NONE, None),
        ("system", StreamingMode.SSE, None),
        (None, StreamingMode.SSE, ContextCacheConfig()),
    ],
    ids=["default", "system prompt and streams", "cache and streams"],
)
def test_no_request_is_refused_and_only_what_has_passed_is_stored(place, mode, cache, monkeypatch):
    check_ten_turns(partial(chat, monkeypatch, mode, cache), place=place)


def confirm(tool, args, tool_context):
    if tool_context.tool_confirmation is not None:
        return None
    tool_context.request_confirmation(hint="May I?")
    tool_context.actions.skip_summarization = True
    return {"status": "waiting"}


def pause(monkeypatch, url, memory, text):
    async def run(memory, part):
        runner = runner_of(monkeypatch, url, memory, sessions, before_tool_callback=confirm)
        return [one async for one in runner.run_async(**MAY, new_message=UserContent(part))]

    sessions = InMemorySessionService()
    (waiting,) = [one for one in asyncio.run(run(memory, text)) if one.long_running_tool_ids]
    (call,) = waiting.get_function_calls()
    response = FunctionResponse(id=call.id, name=call.name, response={"confirmed": True})
    return lambda other: asyncio.run(run(other, Part(function_response=response)))


@pytest.mark.parametrize("is_erased", [False, True])
def test_turn_resumes_in_another_process(is_erased, monkeypatch):
    check_resumption_elsewhere(partial(pause, monkeypatch), is_erased=is_erased)
