"""Plays the table of situations with Pydantic AI, in both orders of capabilities."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest
from pydantic_ai import Agent, DeferredToolRequests, Tool
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel

from crdtmem import Shared
from crdtmem.integrations.pydantic_ai import CrdtMemory
from tests.integrations.situations import RAW, SITUATIONS, Refused, check_situation, redact
from tests.integrations.teamwork import (
    ANSWER,
    QUESTION,
    SCOUTS,
    TEAMWORK,
    check_teamwork,
    port_status,
)


class Guard(AbstractCapability):
    def __init__(self, event):
        super().__init__()
        self.event = event

    async def prepare_model_request(self, ctx, request_context):
        if self.event == "block input":
            raise Refused
        if self.event != "redact input":
            return request_context
        (request,) = request_context.messages
        parts = [replace(one, content=redact(one.content)) for one in request.parts]
        return replace(request_context, messages=[replace(request, parts=parts)])

    async def after_run(self, ctx, *, result):
        if self.event == "block output":
            raise Refused
        if self.event == "redact output":
            result.output = redact(result.output)
        return result


def play(order, memory, run):
    capabilities, seen = [CrdtMemory(memory, user="alice"), Guard(run.event)][::order], []
    tool = {"sub-agent": "act", "interrupt": "act", "hand-off": "final_result"}.get(run.event)

    def respond(messages, _):
        if run.event == "model refuses":
            raise Refused
        seen.append(messages)
        return ModelResponse(
            [ToolCallPart(tool) if tool and not seen[1:] else TextPart(run.answer)]
        )

    async def act() -> str:
        answer = run.answer if run.event == "hand-off" else RAW
        model = FunctionModel(lambda *_: ModelResponse([TextPart(answer)]))
        return (await Agent(model, capabilities=capabilities).run(RAW)).output

    agent = Agent(
        FunctionModel(respond),
        output_type=act if run.event == "hand-off" else [str, DeferredToolRequests],
        tools=[Tool(act, requires_approval=run.event == "interrupt")],
        capabilities=capabilities,
    )
    result = agent.run_sync(run.text, conversation_id="may", metadata={"message_id": "m1"})
    if run.event == "interrupt":
        approved = result.output.build_results(approve_all=True)
        agent.run_sync(message_history=result.all_messages(), deferred_tool_results=approved)
    return seen


@pytest.mark.sampled
@pytest.mark.parametrize("order", [1, -1], ids=["memory first", "memory last"])
@pytest.mark.parametrize("name", SITUATIONS)
def test_memory_holds_only_the_outcome(name, order):
    check_situation(name, partial(play, order))


def work(memories, user, route, call):
    capabilities, seen = [*map(CrdtMemory, memories)], []

    def agent_calling(name, tool, *call):
        def respond(messages, _):
            seen.append(messages)
            return ModelResponse([TextPart(ANSWER) if messages[1:] else ToolCallPart(*call)])

        return Agent(FunctionModel(respond), name=name, tools=[tool], capabilities=capabilities)

    async def delegate() -> str:
        return (await scout.run(QUESTION)).output

    # In a hand-off of Pydantic AI, the program itself runs the next agent.
    scout = agent_calling("scout", port_status, *call)
    agent = agent_calling("chief", delegate, "delegate") if route == "sub-agent" else scout
    agent.run_sync(QUESTION, user_id=user or None)
    return seen


@pytest.mark.sampled
@pytest.mark.parametrize("name", TEAMWORK)
def test_agent_works_in_a_team(name):
    check_teamwork(name, work)


@pytest.mark.parametrize("order", [1, -1], ids=["user first", "team first"])
@pytest.mark.parametrize("user", ["alice", ""])
def test_result_is_shared_only_if_no_adapter_names_a_user(user, order):
    with Shared("memory:") as shared:
        team = CrdtMemory(shared, team=SCOUTS, tools=False)
        adapters = [CrdtMemory(shared, user=user, team="clerks", tools=False), team][::order]
        Agent(TestModel(), tools=[port_status], capabilities=adapters).run_sync(QUESTION)
        assert ("strike" in team.memory.of().before(QUESTION).text) != bool(user)
