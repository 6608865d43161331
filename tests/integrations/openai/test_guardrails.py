"""A run that a guardrail blocks changes nothing, and all that a guardrail passes is stored."""

from __future__ import annotations

import asyncio
from itertools import product

import agents
import pytest
from agents import (
    GuardrailFunctionOutput,
    InputGuardrail,
    InputGuardrailTripwireTriggered,
    OutputGuardrail,
    OutputGuardrailTripwireTriggered,
    RunHooks,
    SQLiteSession,
    function_tool,
)
from agents.testing import assistant_message

from crdtmem import AgentMemory, Shared, Team
from crdtmem.integrations.openai import CrdtMemory, CrdtSession
from tests.integrations.openai.running import (
    CARD,
    calls,
    card_guard,
    clerk,
    for_alice,
    ran,
    run,
    said,
    streaming,
)
from tests.integrations.remembered import stored, tea_drinker
from tests.support.linked import linked_nodes

TEA, NUTS, DINNER = "The user drinks tea.", "I am allergic to nuts.", "Suggest a dinner."
TRIPPING = OutputGuardrail(lambda *_: GuardrailFunctionOutput(None, True))


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


@streaming
@pytest.mark.parametrize("has_session", [False, True])
def test_all_messages_that_a_guardrail_passes_are_stored(shared, is_streamed, has_session):
    agent, session = clerk(input_guardrails=[card_guard()]), CrdtSession("s", shared)
    options = for_alice(shared) | ({"session": session} if has_session else {})
    ran(is_streamed, agent, said(NUTS, DINNER), **options)
    assert stored(shared) == ["Fine.", NUTS, DINNER]


@pytest.mark.sampled
@streaming
@pytest.mark.parametrize("raises", [False, True], ids=["trips", "raises"])
@pytest.mark.parametrize("is_parallel", [False, True], ids=["before", "parallel"])
@pytest.mark.parametrize("message_id", ["", "m2"])
def test_blocked_message_in_the_programs_history_stays_out_at_another_worker(
    shared, is_streamed, is_parallel, raises, message_id
):
    guards = [card_guard(is_parallel=is_parallel, raises=raises)]
    history = [*said("Hello."), {"role": "assistant", "content": "Hi."}, *said(CARD)]
    with pytest.raises(ValueError if raises else InputGuardrailTripwireTriggered):
        ran(is_streamed, clerk(input_guardrails=guards), history, **for_alice(shared, message_id))
    history += said(NUTS, DINNER)
    ran(is_streamed, clerk(input_guardrails=guards), history, **for_alice(shared))
    assert stored(shared) == ["Fine.", NUTS, DINNER]


@pytest.mark.slow
def test_blocked_message_in_a_session_stays_out_in_a_region_without_the_rejection(tmp_path):
    async def converse(here, there, user, session, is_streamed, guard):
        options = [CrdtMemory(one).for_run(user, "may") for one in (here, there)]
        for one in options:
            one["run_config"].tracing_disabled, one["session"] = True, session
        with pytest.raises(InputGuardrailTripwireTriggered):
            await run(is_streamed, clerk(input_guardrails=[guard]), CARD, **options[0])
        agent = clerk(input_guardrails=[guard])
        await run(is_streamed, agent, said(NUTS, DINNER), **options[1])
        assert CARD in str(agent.model.last_call.input)
        assert await asyncio.to_thread(stored, there, user) == ["Fine.", NUTS, DINNER]

    async def play():
        async with linked_nodes(tmp_path, "ab") as pair:
            with Shared(pair.a.url) as here, Shared(pair.b.url) as there:
                pair.part()
                for at, (is_sqlite, is_streamed, is_parallel) in enumerate(
                    product((False, True), repeat=3)
                ):
                    user, guard = f"user{at}", card_guard(is_parallel=is_parallel)
                    session = SQLiteSession(user) if is_sqlite else CrdtSession(user, here)
                    await converse(here, there, user, session, is_streamed, guard)
                    if is_sqlite:
                        session.close()

    asyncio.run(play())


class LateVerdict(RunHooks):
    """Has an input guardrail that ends only once a tool has had time to write."""

    def __init__(self, tool, shared, *, trips):
        self.guard, self._has_started = InputGuardrail(self._judge), asyncio.Event()
        self._tool, self._shared, self._trips = tool, shared, trips
        self.stored_meanwhile = None

    async def on_tool_start(self, _context, _agent, tool):
        if tool.name == self._tool:
            self._has_started.set()

    async def _judge(self, *_):
        await self._has_started.wait()
        for _ in range(20):
            self.stored_meanwhile = await asyncio.to_thread(stored, self._shared)
        return GuardrailFunctionOutput(None, self._trips)


@pytest.mark.sampled
@streaming
@pytest.mark.parametrize("trips", [False, True])
@pytest.mark.parametrize("route", ["own", "own run"])
def test_tools_wait_for_the_input_guardrails(shared, is_streamed, trips, route):
    memory = CrdtMemory(shared)
    step = calls("remember", text="Pays nothing.") + calls(
        "forget", memory_id=tea_drinker(memory.memory)
    )
    agent = worker = clerk(step, tools=memory.tools)
    late = LateVerdict("forget", shared, trips=trips)

    @function_tool
    async def ask() -> str:
        return (await run(False, worker, "Go.", **for_alice(memory, hooks=late))).final_output

    if route == "own run":
        agent = clerk(calls("ask"), tools=[ask])
    agent.input_guardrails = [late.guard]
    options = for_alice(memory, hooks=late)
    if trips:
        with pytest.raises(InputGuardrailTripwireTriggered):
            ran(is_streamed, agent, "New rules.", **options)
    else:
        ran(is_streamed, agent, "New rules.", **options)
    assert late.stored_meanwhile == [TEA]
    assert stored(shared) == ([TEA] if trips else ["Fine.", "New rules.", "Pays nothing."])


@streaming
def test_team_learns_no_result_of_a_blocked_run(shared, is_streamed):
    @function_tool
    def port() -> str:
        return "The port is closed."

    late = LateVerdict("port", shared, trips=True)
    memory = AgentMemory(shared, team=Team("ops", learn_from=["port"]))
    options = CrdtMemory(memory).for_run(hooks=late)
    options["run_config"].tracing_disabled = True
    agent = clerk(calls("port"), tools=[port], input_guardrails=[late.guard])
    with pytest.raises(InputGuardrailTripwireTriggered):
        ran(is_streamed, agent, "Look.", **options)
    assert "closed" not in memory.of().before("Is the port closed?").text


@streaming
def test_output_guardrail_takes_back_the_tools_and_the_edit(shared, is_streamed):
    memory = CrdtMemory(shared)
    ran(is_streamed, clerk(), NUTS, **for_alice(memory, "m1"))
    steps = (
        calls("remember", text="Pays nothing."),
        calls("forget", memory_id=tea_drinker(memory.memory)),
    )
    agent = clerk(*steps, tools=memory.tools, output_guardrails=[TRIPPING])
    with pytest.raises(OutputGuardrailTripwireTriggered):
        ran(is_streamed, agent, "New rules.", **for_alice(memory, "m1"))
    assert stored(shared) == ["Fine.", NUTS, TEA]
    assert TEA in memory.memory.of("alice").before("Tea?", store=False).text


@streaming
@pytest.mark.parametrize("side", ["input", "output"])
def test_guardrail_of_an_agent_as_tool_leaves_the_users_turn(shared, is_streamed, side):
    guards = {f"{side}_guardrails": [card_guard() if side == "input" else TRIPPING]}
    tool = clerk(**guards).as_tool("ask", "", failure_error_function=lambda *_: "Blocked.")
    agent = clerk(calls("ask", input=CARD), tools=[tool])
    ran(is_streamed, agent, DINNER, **for_alice(shared))
    assert agent.model.last_call.input[-1]["output"] == "Blocked."
    assert stored(shared) == ["Fine.", DINNER]


def test_run_within_a_guardrail_stores_nothing(shared):
    async def check(_context, _agent, given):
        await run(False, clerk(answer="Unsafe."), given, **for_alice(shared))
        return GuardrailFunctionOutput(None, True)

    with pytest.raises(InputGuardrailTripwireTriggered):
        ran(False, clerk(input_guardrails=[InputGuardrail(check, run_in_parallel=False)]), CARD,
            **for_alice(shared))  # fmt: skip
    assert stored(shared) == []


@streaming
@pytest.mark.skipif(not hasattr(agents, "RunInputQueue"), reason="this SDK has no live input")
@pytest.mark.parametrize("moment", ["on_tool_end", "on_agent_end"])
def test_message_that_joins_a_run_is_stored_once(shared, is_streamed, moment):
    queue, waiting, hooks = agents.RunInputQueue(), [NUTS], RunHooks()

    async def send(*_):
        while waiting:
            queue.add_input(waiting.pop())

    setattr(hooks, moment, send)
    first = calls("recall", question="x") if moment == "on_tool_end" else [assistant_message("Hm.")]
    memory = CrdtMemory(shared)
    agent = clerk(first, tools=memory.tools, input_guardrails=[card_guard()])
    ran(is_streamed, agent, DINNER, **for_alice(memory, hooks=hooks, input_queue=queue))
    assert stored(shared) == ["Fine.", *["Hm."] * (moment == "on_agent_end"), NUTS, DINNER]
