"""A run that is cancelled loses nothing that the guardrails have passed, and logs the rest."""

from __future__ import annotations

import asyncio
import gc

import pytest
from agents import Agent, GuardrailFunctionOutput, RunConfig, Runner, function_tool, input_guardrail
from agents.testing import ScriptedModel, assistant_message, function_call

from crdtmem import Shared
from crdtmem.integrations.openai import CrdtMemory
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
        await eventually(lambda: stored(shared) or caplog.text, "the end of the turn")

    with Shared("memory:") as shared:
        asyncio.run(cancel(shared))
        assert stored(shared) == [SAID] * has_passed
    assert ("a turn drops 1 message" in caplog.text) != has_passed


def test_failed_run_logs_its_dropped_message(caplog):
    class Down(ScriptedModel):
        async def get_response(self, *_, **__):
            raise ConnectionError

    with Shared("memory:") as shared:
        with pytest.raises(ConnectionError):
            asyncio.run(Runner.run(Agent("clerk", model=Down([])), SAID, **options(shared)))
        gc.collect()
        assert stored(shared) == []
    assert "a turn drops 1 message" in caplog.text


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


def test_overlapping_runs_with_one_for_run_are_reported(caplog):
    async def overlap(given):
        both = asyncio.Barrier(2)

        class Waiting(ScriptedModel):
            async def get_response(self, *arguments, **named):
                await both.wait()
                return await super().get_response(*arguments, **named)

        agents = [Agent("clerk", model=Waiting([[assistant_message("Yes.")]])) for _ in "ab"]
        await asyncio.gather(*[Runner.run(one, SAID, **given) for one in agents])

    with Shared("memory:") as shared:
        asyncio.run(overlap(options(shared)))
    assert "its own for_run" in caplog.text
