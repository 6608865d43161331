"""Two users share an agent with memories, sessions and events: see ``tests.support.two_users``."""

from __future__ import annotations

import asyncio

import pytest
from agents import Agent, Runner, set_trace_processors
from agents.testing import ScriptedModel, assistant_message

from crdtmem.integrations.openai import CrdtEvents, CrdtMemory, CrdtSession
from tests.support.two_users import Site, check_two_users


def visit(site: Site, user, text):
    memory, model = CrdtMemory(site.agent), ScriptedModel([[assistant_message(f"I heard: {text}")]])
    agent = Agent("clerk", model=model, tools=memory.tools)
    session = CrdtSession(f"chat {hash(user)}", site.shared)
    with CrdtEvents(site.shared) as events:
        set_trace_processors([events])
        try:
            run = Runner.run(agent, text, session=session, **memory.for_run(user, "may"))
            asyncio.get_event_loop().run_until_complete(run)
        finally:
            set_trace_processors([])
    return model.last_call.system_instructions, model.last_call.input


@pytest.mark.slow
def test_users_stay_apart_and_an_erasure_takes_exactly_one(tmp_path):
    check_two_users(tmp_path, {"run": visit})
