"""Plays the table of situations with the OpenAI Agents SDK."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from functools import partial

import agents
import pytest
from agents import Agent, GuardrailFunctionOutput, RunConfig, Runner
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call

from crdtmem import AgentMemory
from crdtmem.integrations.openai import CrdtMemory
from tests.integrations.openai import running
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

TRIPWIRES = (agents.InputGuardrailTripwireTriggered, agents.OutputGuardrailTripwireTriggered)


@pytest.fixture(autouse=True)
def _without_exported_traces():
    agents.set_trace_processors([])


def redacted(call):
    return replace(call.model_data, input=json.loads(redact(json.dumps(call.model_data.input))))


def play(start, memory, run):
    adapter, has_answered = CrdtMemory(memory), asyncio.Event()

    @agents.function_tool(needs_approval=run.event == "interrupt")
    async def act() -> str:
        helper = Agent("helper", model=ScriptedModel([[assistant_message(RAW)]]))
        return (await Runner.run(helper, RAW, **adapter.for_run("alice", "may"))).final_output

    def respond(_):
        if run.event == "model refuses":
            raise Refused
        has_answered.set()
        return [assistant_message(run.answer)]

    async def guard(event, *_):
        if run.event == event:
            await has_answered.wait()
        return GuardrailFunctionOutput(None, run.event == event)

    tool = {"sub-agent": "act", "interrupt": "act", "hand-off": "transfer_to_expert"}.get(run.event)
    calls = [[function_call(tool, {}, call_id="1")]] if tool else []
    model = ScriptedModel([*calls, ModelStep.respond(respond)])
    agent = Agent("clerk", model=model, tools=[act], handoffs=[Agent("expert", model=model)])
    agent.input_guardrails = [agents.InputGuardrail(partial(guard, "block input"), "in")]
    agent.output_guardrails = [agents.OutputGuardrail(partial(guard, "block output"), "out")]
    config = RunConfig(call_model_input_filter=redacted if run.event == "redact input" else None)

    def start_with(given):
        options = adapter.for_run("alice", "may", run_config=config, message_id="m1")
        try:
            return asyncio.get_event_loop().run_until_complete(start(agent, given, **options))
        except TRIPWIRES as error:
            raise Refused from error

    result = start_with(run.text)
    if run.event == "interrupt":
        state = result.to_state()
        state.approve(result.interruptions[0])
        start_with(state)
    return model.last_call.system_instructions, model.last_call.input


# The SDK has no means to redact an output; the row "store filter" stands for that.
@pytest.mark.sampled
@pytest.mark.parametrize("name", [name for name in SITUATIONS if name != "output redaction"])
@pytest.mark.parametrize("start", [Runner.run, partial(running.run, True)], ids=["run", "streamed"])
def test_memory_holds_only_the_outcome(name, start):
    check_situation(name, partial(play, start))


def calling(name, args):
    return ScriptedModel([[function_call(name, args, call_id=name)], [assistant_message(ANSWER)]])


def work(memories, user, route, call):
    adapters, options = [*map(CrdtMemory, memories)], {}
    for adapter in adapters:
        options = adapter.for_run(user, **options)
    tools = [agents.function_tool(port_status), *adapters[-1].tools]
    guard = agents.OutputGuardrail(lambda *_: GuardrailFunctionOutput(None, False))
    agent = scout = Agent("scout", model=calling(*call), tools=tools, output_guardrails=[guard])
    if route == "hand-off":
        agent = Agent("chief", model=calling("transfer_to_scout", {}), handoffs=[scout])
    elif route == "sub-agent":
        model = calling("ask", {"input": QUESTION})
        agent = Agent("chief", model=model, tools=[scout.as_tool("ask", "Ask the scout.")])
    elif route == "own run":

        @agents.function_tool
        async def ask() -> str:
            return (await Runner.run(scout, QUESTION, **adapters[0].for_run())).final_output

        agent = Agent("chief", model=calling("ask", {}), tools=[ask])
    asyncio.get_event_loop().run_until_complete(Runner.run(agent, QUESTION, **options))
    return scout.model.last_call.system_instructions


@pytest.mark.sampled
@pytest.mark.parametrize("name", TEAMWORK)
def test_agent_works_in_a_team(name):
    check_teamwork(name, work)


@pytest.mark.parametrize("name", [name for name in TEAMWORK if "sub-agent" in name])
def test_run_that_a_tool_starts_without_a_user_counts_as_sub_agent(name):
    check_teamwork(name, lambda memories, user, _, call: work(memories, user, "own run", call))


@pytest.mark.sampled
@pytest.mark.parametrize("is_traced", [True, False])
@pytest.mark.parametrize("is_nested", [True, False])
def test_run_in_a_custom_span_shares_only_outside_a_users_tool(is_traced, is_nested):
    @agents.function_tool
    async def ask() -> str:
        scout = Agent("scout", model=calling(*LOOK), tools=[agents.function_tool(port_status)])
        with agents.custom_span("research"):
            return (await Runner.run(scout, QUESTION, **CrdtMemory(memory).for_run())).final_output

    async def both():
        for user in ("alice", ""):
            agent = Agent("clerk", model=calling("ask", {}), tools=[ask])
            if is_nested:
                model = calling("clerk", {"input": QUESTION})
                agent = Agent("chief", model=model, tools=[agent.as_tool("clerk", "Ask.")])
            config = RunConfig(tracing_disabled=not is_traced)
            await Runner.run(agent, QUESTION, **CrdtMemory(memory).for_run(user, run_config=config))
            assert ("strike" in (await memory.of().abefore(QUESTION)).text) != bool(user)

    with AgentMemory("memory:", team=SCOUTS, timeout_ms=60_000) as memory:
        asyncio.get_event_loop().run_until_complete(both())
