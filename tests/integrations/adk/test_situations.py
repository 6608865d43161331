"""Plays the table of situations with ADK, in both orders of plugins."""

from __future__ import annotations

import asyncio

import pytest
from google.adk import Agent, Runner
from google.adk.apps import App
from google.adk.models import BaseLlm, LlmResponse
from google.adk.plugins import BasePlugin
from google.adk.sessions import InMemorySessionService
from google.adk.tools import AgentTool, LongRunningFunctionTool
from google.genai.types import FunctionResponse, ModelContent, Part, UserContent

from crdtmem import AgentMemory
from crdtmem.integrations.adk import CrdtMemory
from tests.integrations.situations import RAW, SITUATIONS, Refused, check_situation, redact
from tests.integrations.teamwork import (
    ANSWER,
    LOOK,
    QUESTION,
    SCOUTS,
    TEAMWORK,
    check_teamwork,
    port_status,
)

MAY = {"user_id": "alice", "session_id": "may"}
CALLS = {
    "sub-agent": Part.from_function_call(name="helper", args={"request": RAW}),
    "hand-off": Part.from_function_call(name="transfer_to_agent", args={"agent_name": "expert"}),
    "interrupt": Part.from_function_call(name="approve", args={}),
}


class Model(BaseLlm):
    model: str = "scripted"
    replies: list
    seen: list = []  # noqa: RUF012 - a field of pydantic

    async def generate_content_async(self, llm_request, stream=False):
        if not self.replies:
            raise Refused
        self.seen.append(llm_request.model_dump_json(include={"contents", "config"}))
        yield LlmResponse(content=ModelContent(self.replies.pop(0)))


class Guard(BasePlugin):
    """Its name is the event of the run."""

    async def before_model_callback(self, *, callback_context, llm_request):
        if self.name == "block input":
            raise Refused
        if self.name == "redact input":
            llm_request.contents[-1] = UserContent(redact(llm_request.contents[-1].parts[-1].text))

    async def on_event_callback(self, *, invocation_context, event):
        if self.name == "block output":
            raise Refused
        if self.name == "redact output" and event.content:
            content = ModelContent(redact(event.content.parts[0].text))
            return event.model_copy(update={"content": content})
        return None


def approve() -> None:
    """Ask a person."""


async def play(order, sessions, memory, run):
    calls = [CALLS[run.event].model_copy(deep=True)] if run.event in CALLS else []
    model = Model(replies=[] if run.event == "model refuses" else [*calls, run.answer])
    helper, expert = Agent(name="helper", model=Model(replies=[RAW])), Agent(name="expert")
    tools = [AgentTool(helper), LongRunningFunctionTool(approve)]
    agent = Agent(name="clerk", model=model, tools=tools, sub_agents=[expert])
    app = App(
        name="shop", root_agent=agent, plugins=[CrdtMemory(memory), Guard(run.event)][::order]
    )
    runner = Runner(app=app, session_service=sessions, auto_create_session=True)

    async def send(part):
        try:
            return [one async for one in runner.run_async(**MAY, new_message=UserContent(part))]
        except RuntimeError as error:  # ADK wraps the error of a plugin.
            raise (error.__cause__ or error) from None

    if run.event == "resend":
        last = (await sessions.get_session(app_name="shop", **MAY)).events[-1]
        await runner.rewind_async(**MAY, rewind_before_invocation_id=last.invocation_id)
    events = await send(run.text)
    if run.event == "interrupt":
        (call,) = events[0].get_function_calls()
        await send(
            Part(function_response=FunctionResponse(id=call.id, name=call.name, response={}))
        )
    return model.seen


@pytest.mark.sampled
@pytest.mark.parametrize("order", [1, -1], ids=["memory first", "memory last"])
@pytest.mark.parametrize("name", SITUATIONS)
def test_memory_holds_only_the_outcome(name, order):
    sessions = InMemorySessionService()
    check_situation(name, lambda *given: asyncio.run(play(order, sessions, *given)))


def work(memories, user, route, call, **options):
    def calling(name, args):
        return Model(replies=[Part.from_function_call(name=name, args=args), ANSWER])

    plugins = [CrdtMemory(one, users=bool(user), **options) for one in memories]
    agent = scout = Agent(
        name="scout", model=calling(*call), tools=[port_status, *plugins[-1].tools]
    )
    if route == "hand-off":
        model = calling("transfer_to_agent", {"agent_name": "scout"})
        agent = Agent(name="chief", model=model, sub_agents=[scout])
    elif route == "sub-agent":
        model = calling("scout", {"request": QUESTION})
        agent = Agent(name="chief", model=model, tools=[AgentTool(scout)])
    app = App(name="shop", root_agent=agent, plugins=plugins)
    runner = Runner(app=app, session_service=InMemorySessionService())
    asyncio.run(runner.run_debug(QUESTION, **MAY, quiet=True))
    return scout.model.seen


@pytest.mark.sampled
@pytest.mark.parametrize("name", TEAMWORK)
def test_agent_works_in_a_team(name):
    check_teamwork(name, work)


def test_separate_runner_shares_only_outside_a_users_tool():
    async def run(tool, args, *, users):
        model = Model(replies=[Part.from_function_call(name=tool.__name__, args=args), ANSWER])
        agent = Agent(name="scout", model=model, tools=[tool])
        app = App(name="shop", root_agent=agent, plugins=[CrdtMemory(memory, users=users)])
        runner = Runner(app=app, session_service=InMemorySessionService())
        await runner.run_debug(QUESTION, **MAY, quiet=True)

    async def ask() -> str:
        """Ask the scout."""
        await run(port_status, LOOK[1], users=False)
        return ANSWER

    async def both():
        for users in (True, False):
            await run(ask, {}, users=users)
            assert ("strike" in (await memory.of().abefore(QUESTION)).text) != users

    with AgentMemory("memory:", team=SCOUTS, timeout_ms=60_000) as memory:
        asyncio.run(both())


@pytest.mark.parametrize("per_app", [True, False])
def test_app_sees_memories_of_other_frameworks_only_on_request(per_app):
    with AgentMemory("memory:", timeout_ms=60_000) as memory:
        memory.of("alice").remember("Likes the port of Oslo.")
        call = "own_recall", {"question": "port"}
        first, _ = work([memory], "alice", "direct", call, per_app=per_app, name="own")
        assert ("Oslo" in first) != per_app
        assert memory.of("alice", agent="another app").find("port") == []
