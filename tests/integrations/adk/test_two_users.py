"""Two users share an agent with memories: see ``tests.support.two_users``."""

from __future__ import annotations

import asyncio

import pytest
from google.adk import Agent, Runner
from google.adk.apps import App
from google.adk.models import BaseLlm, LlmResponse
from google.adk.sessions import InMemorySessionService
from google.genai.types import ModelContent

from crdtmem.integrations.adk import CrdtMemory
from tests.support.two_users import QUESTION, Site, check_two_users


def visit(site: Site, user, text):
    seen, memory = [], CrdtMemory(site.agent)

    class Model(BaseLlm):
        async def generate_content_async(self, llm_request, stream=False):
            seen.append(llm_request.model_dump_json(include={"contents", "config"}))
            yield LlmResponse(content=ModelContent(f"You said: {text}"))

    async def run():
        agent = Agent(name="clerk", model=Model(model="scripted"), tools=memory.tools)
        app = App(name="shop", root_agent=agent, plugins=[memory])
        runner = Runner(app=app, memory_service=memory, session_service=InMemorySessionService())
        await runner.run_debug(text, user_id=user, session_id="may", quiet=True)
        return await memory.search_memory(app_name="shop", user_id=user, query=QUESTION)

    return asyncio.run(run()), seen


@pytest.mark.slow
def test_users_stay_apart_and_an_erasure_takes_exactly_one(tmp_path):
    check_two_users(tmp_path, {"run": visit})
