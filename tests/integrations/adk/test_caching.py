"""The memories leave Claude's cache useful."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from google.adk import Agent, Runner, __version__
from google.adk.agents.context_cache_config import ContextCacheConfig
from google.adk.apps import App
from google.adk.models.anthropic_llm import AnthropicLlm
from google.adk.sessions import InMemorySessionService
from google.genai.types import UserContent

from crdtmem.integrations.adk import CrdtMemory
from tests.integrations.caching_provider import (
    INSTRUCTIONS,
    QUESTIONS,
    assert_history_is_cached,
    billed,
)


def chat(monkeypatch, cache, url, memory):
    monkeypatch.setenv("ANTHROPIC_BASE_URL", url[:-3])
    monkeypatch.setenv("ANTHROPIC_API_KEY", "none")
    model = AnthropicLlm(model="claude-sonnet-5-5", max_tokens=999)
    app = App(
        name="shop",
        root_agent=Agent(name="planner", model=model, instruction=INSTRUCTIONS),
        plugins=[CrdtMemory(memory, per_app=False)] if memory else [],
        context_cache_config=cache,
    )
    runner = Runner(app=app, session_service=InMemorySessionService(), auto_create_session=True)

    async def ask_all():
        for question in QUESTIONS:
            said = {"user_id": "alice", "session_id": "may", "new_message": UserContent(question)}
            assert [one async for one in runner.run_async(**said)]

    asyncio.run(ask_all())


@pytest.mark.slow
def test_history_is_cached_with_a_cache_config(monkeypatch):
    caching = partial(chat, monkeypatch, ContextCacheConfig())
    if __version__.startswith("2.15."):
        # That release always marks the system prompt and the end of the request.
        assert billed(caching).most_marks == 2
    else:
        assert_history_is_cached(caching)


@pytest.mark.slow
def test_request_has_no_breakpoint_without_a_cache_config(monkeypatch):
    assert billed(partial(chat, monkeypatch, None)).most_marks == 0
