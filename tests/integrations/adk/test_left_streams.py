"""A run whose events are not all read loses nothing that the plugins have passed."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest
from google.adk import Agent, Runner
from google.adk.agents.run_config import RunConfig, StreamingMode
from google.adk.apps import App
from google.adk.models import BaseLlm, LlmResponse
from google.adk.plugins import BasePlugin
from google.adk.sessions import InMemorySessionService
from google.genai.types import ModelContent, UserContent

from crdtmem import Shared
from crdtmem.integrations.adk import CrdtMemory
from tests.integrations.remembered import stored

SAID = "I am allergic to peanuts."


class Streaming(BaseLlm):
    async def generate_content_async(self, llm_request, stream=False):
        yield LlmResponse(content=ModelContent("No"), partial=True)
        yield LlmResponse(content=ModelContent("Noted."))


class Watching(BasePlugin):
    async def on_event_callback(self, *, invocation_context, event):
        return None


@pytest.mark.parametrize("others", [[], [Watching("guard")]], ids=["alone", "with a guard"])
@pytest.mark.parametrize("is_partial", [True, False], ids=["first token", "answer"])
def test_run_that_is_left_stores_what_has_passed(is_partial, others):
    async def leave(shared):
        agent = Agent(name="clerk", model=Streaming(model="scripted"))
        app = App(name="shop", root_agent=agent, plugins=[CrdtMemory(shared), *others])
        runner = Runner(app=app, session_service=InMemorySessionService(), auto_create_session=True)
        config = RunConfig(streaming_mode=StreamingMode.SSE)
        said = {"user_id": "alice", "session_id": "may", "new_message": UserContent(SAID)}
        async with aclosing(runner.run_async(**said, run_config=config)) as events:
            async for event in events:
                if bool(event.partial) == is_partial:
                    break

    with Shared("memory:") as shared:
        asyncio.run(leave(shared))
        assert stored(shared) == ([SAID] if is_partial else [SAID, "Noted."])
