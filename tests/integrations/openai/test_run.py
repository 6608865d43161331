"""Each run has its own turn, which it stores or logs when it fails, pauses or is cancelled."""

from __future__ import annotations

import asyncio
import gc
from contextlib import closing

import pytest
from agents import (
    Agent,
    GuardrailFunctionOutput,
    InputGuardrailTripwireTriggered,
    OutputGuardrail,
    RunConfig,
    RunContextWrapper,
    Runner,
    RunState,
    SQLiteSession,
    custom_span,
    function_tool,
    input_guardrail,
)
from agents.testing import ScriptedModel, assistant_message, function_call

from crdtmem import InvalidValue, Shared
from crdtmem.integrations.openai import CrdtMemory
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
from tests.integrations.remembered import erase, stored
from tests.support.waiting import eventually

SAID = "I am allergic to peanuts."


def options(shared):
    return CrdtMemory(shared).for_run("alice", run_config=RunConfig(tracing_disabled=True))


class Slow(ScriptedModel):
    def __init__(self):
        super().__init__([])
        self.has_begun = asyncio.Event()

    async def stream_response(self, *_, **__):
        self.has_begun.set()
        await asyncio.Event().wait()
        yield


@pytest.mark.parametrize("has_passed", [True, False])
def test_cancelled_stream_stores_a_message_that_has_passed(has_passed, caplog):
    @input_guardrail
    async def guard(*_):
        if not has_passed:
            await asyncio.Event().wait()
        return GuardrailFunctionOutput(None, tripwire_triggered=False)

    async def cancel(shared):
        agent = Agent("clerk", model=(model := Slow()), input_guardrails=[guard])
        result = Runner.run_streamed(agent, SAID, **options(shared))
        await model.has_begun.wait()
        result.cancel()
        # The message is visible before its write returns, and ``asyncio.run`` would cancel that.
        await eventually(lambda: len(asyncio.all_tasks()) == 1, "the end of the run's tasks")

    with Shared("memory:") as shared:
        asyncio.run(cancel(shared))
        assert stored(shared) == [SAID] * has_passed
    assert ("a turn drops 1 message" in caplog.text) != has_passed
    assert "may lack" not in caplog.text


@pytest.mark.parametrize("has_session", [True, False])
@pytest.mark.parametrize("error", [ConnectionError, KeyError])
def test_failed_run_stores_its_message_after_an_outage_or_logs_its_loss(error, has_session, caplog):
    kept = [SAID] if has_session and error is ConnectionError else []

    class Down(ScriptedModel):
        async def get_response(self, *_, **__):
            raise error

    with Shared("memory:") as shared, closing(SQLiteSession("may")) as session:
        given = options(shared) | {"session": session if has_session else None}
        with pytest.raises(error):
            asyncio.run(Runner.run(Agent("clerk", model=Down([])), SAID, **given))
        assert stored(shared) == kept
    assert ("a turn drops 1 message" in caplog.text) == (not kept)


@pytest.mark.parametrize("is_erased", [False, True])
@pytest.mark.parametrize("is_reused", [False, True], ids=["new for_run", "same for_run"])
def test_approved_run_logs_nothing_and_keeps_its_fence(is_reused, is_erased, caplog):
    @function_tool(needs_approval=True)
    def pay() -> str:
        return "Done."

    steps = [[function_call("pay", {}, call_id="1")], [assistant_message("Paid.")]]
    agent, quiet = (
        Agent("clerk", model=ScriptedModel(steps), tools=[pay]),
        RunConfig(tracing_disabled=True),
    )
    with Shared("memory:") as shared:
        memory = CrdtMemory(shared)
        given = memory.for_run("alice", run_config=quiet)
        state = asyncio.run(Runner.run(agent, SAID, **given)).to_state()
        state.approve(state.get_interruptions()[0])
        if is_erased:
            erase(shared)
        given = given if is_reused else memory.for_run("alice", run_config=quiet)
        asyncio.run(Runner.run(agent, state, **given))
        gc.collect()
        assert stored(shared) == ([] if is_erased else [SAID, "Paid."])
    assert "drops" not in caplog.text


@function_tool(needs_approval=True)
def refund() -> str:
    return "Done."


def paused(is_streamed, agent, given, **options):
    return ran(is_streamed, agent, given, **options).to_state().to_string()


def resume(is_streamed, agent, saved, **options):
    state = asyncio.run(RunState.from_string(agent, saved))
    state.approve(state.get_interruptions()[0])
    ran(is_streamed, agent, state, **options)


@pytest.mark.sampled
@streaming
@pytest.mark.parametrize("erasure", ["none", "before", "during"])
@pytest.mark.parametrize("route", ["tool", "as_tool"])
def test_run_that_another_process_resumes_keeps_its_fence(route, erasure, is_streamed, caplog):
    agent = clerk(calls("refund"), tools=[refund])
    if route == "as_tool":
        agent = clerk(calls("ask", input="Refund."), tools=[agent.as_tool("ask", "")])
        agent.name = "chief"
    with Shared("memory:") as shared:
        CrdtMemory(shared).memory.of("alice").remember("The user drinks tea.")
        if erasure == "before":
            erase(shared)
        saved = paused(is_streamed, agent, said(SAID, "Refund it."), **for_alice(shared))
        if erasure == "during":
            erase(shared)
        resume(is_streamed, agent, saved, **for_alice(shared))
        gc.collect()
        turn = ["Fine.", SAID, "Refund it."]
        kept = {"none": [*turn, "The user drinks tea."], "before": turn, "during": []}
        assert stored(shared) == kept[erasure]
    assert "drops" not in caplog.text


@streaming
def test_resumed_run_stores_no_blocked_message_of_its_session(is_streamed):
    agent = clerk(calls("refund"), tools=[refund])
    session = SQLiteSession("may")
    asyncio.run(session.add_items(said(CARD)))
    with Shared("memory:") as shared:
        given = said(SAID, "Refund it.")
        saved = paused(is_streamed, agent, given, session=session, **for_alice(shared))
        resume(is_streamed, agent, saved, session=session, **for_alice(shared))
        assert stored(shared) == ["Fine.", SAID, "Refund it."]
    session.close()


@streaming
def test_pause_stores_no_blocked_message_of_the_programs_history(is_streamed):
    agent = clerk(calls("refund"), tools=[refund])
    with Shared("memory:") as shared:
        with pytest.raises(InputGuardrailTripwireTriggered):
            ran(is_streamed, clerk(input_guardrails=[card_guard()]), CARD, **for_alice(shared))
        saved = paused(is_streamed, agent, said(CARD, SAID), **for_alice(shared))
        assert stored(shared) == []
        resume(is_streamed, agent, saved, **for_alice(shared))
        assert stored(shared) == ["Fine.", SAID]


@pytest.mark.sampled
@streaming
@pytest.mark.parametrize("is_nested", [False, True])
def test_pause_after_a_handoff_stores_the_message_once(is_streamed, is_nested):
    expert = clerk(calls("refund"), tools=[refund]).clone(name="expert")
    agent = clerk(calls("transfer_to_expert"), handoffs=[expert])
    with Shared("memory:") as shared:
        saved = paused(
            is_streamed, agent, SAID, **for_alice(shared, nest_handoff_history=is_nested)
        )
        resume(is_streamed, agent, saved, **for_alice(shared, nest_handoff_history=is_nested))
        assert stored(shared) == ["Fine.", SAID]


def test_pause_within_the_handler_of_an_error_is_no_failure(caplog):
    agent = clerk(calls("refund"), tools=[refund])
    with Shared("memory:") as shared:
        try:
            raise ConnectionError
        except ConnectionError:
            saved = paused(False, agent, said(SAID, "Refund it."), **for_alice(shared))
        resume(False, agent, saved, **for_alice(shared))
        assert stored(shared) == ["Fine.", SAID, "Refund it."]
    assert "drops" not in caplog.text


async def overlap(is_streamed, texts, **given):
    """Let runs answer only once all have begun or failed; return their results or errors."""
    waiting, all_begun = {*texts}, asyncio.Event()

    def arrive(text):
        waiting.discard(text)
        if not waiting:
            all_begun.set()

    async def one(text):
        @function_tool
        async def meet() -> str:
            arrive(text)
            await all_begun.wait()
            return "Met."

        passing = OutputGuardrail(lambda *_: GuardrailFunctionOutput(None, False))
        guards = {"input_guardrails": [card_guard()], "output_guardrails": [passing]}
        agent = clerk(calls("meet"), answer=f"Re: {text}", tools=[meet], **guards)
        try:
            return await run(is_streamed, agent, text, **given)
        finally:
            arrive(text)

    return await asyncio.gather(*map(one, texts), return_exceptions=True)


@streaming
def test_overlapping_and_later_runs_with_one_for_run_each_have_their_turn(is_streamed):
    with Shared("memory:") as shared:
        given = for_alice(shared)
        results = asyncio.run(overlap(is_streamed, ["A", CARD, "B"], **given))
        assert isinstance(results[1], InputGuardrailTripwireTriggered)
        ran(is_streamed, clerk(), "C", **given)
        assert stored(shared) == ["A", "B", "C", "Fine.", "Re: A", "Re: B"]


@streaming
@pytest.mark.parametrize("common", ["message_id", "RunContextWrapper"])
def test_overlapping_run_that_cannot_have_its_own_turn_is_refused(common, is_streamed):
    with Shared("memory:") as shared:
        given = for_alice(shared, "m1" * (common == "message_id"))
        given["context"] = None if common == "message_id" else RunContextWrapper(None)
        _, refusal = asyncio.run(overlap(is_streamed, ["A", "B"], **given))
        assert isinstance(refusal, InvalidValue)
        assert common in str(refusal)
        assert stored(shared) == ["A", "Re: A"]
        ran(is_streamed, clerk(), "C", **given)
        assert {"C", "Fine."} <= {*stored(shared)}


@streaming
@pytest.mark.parametrize("way", ["same options", "same context", "new options", "no outer memory"])
def test_request_that_a_tool_passes_to_a_run_is_not_the_users(way, is_streamed):
    @function_tool
    async def ask(context: RunContextWrapper) -> str:
        with custom_span("research", disabled=True):
            inner = for_alice(shared) if way == "new options" else given
            inner = inner | ({"context": context} if way == "same context" else {})
            return (await run(False, clerk(answer="Tofu."), "I am a vegan.", **inner)).final_output

    with Shared("memory:") as shared:
        given, agent = for_alice(shared), clerk(calls("ask"), tools=[ask])
        has_memory = way != "no outer memory"
        plain = {"run_config": RunConfig(tracing_disabled=True)}
        ran(is_streamed, agent, SAID, **(given if has_memory else plain))
        assert "Tofu." in str(agent.model.last_call.input)
        assert stored(shared) == ["Fine.", SAID] * has_memory


@streaming
def test_two_memories_of_one_space_store_each_message_once(is_streamed):
    with Shared("memory:") as shared:
        both = CrdtMemory(shared).for_run("alice", "may", **for_alice(shared))
        ran(is_streamed, clerk(input_guardrails=[card_guard()]), said(SAID, "Hi"), **both)
        assert stored(shared) == ["Fine.", "Hi", SAID]
