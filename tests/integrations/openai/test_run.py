"""A run that is cancelled loses nothing that the guardrails have passed, and logs the rest."""

from __future__ import annotations

import asyncio
import gc

import pytest
from agents import Agent, GuardrailFunctionOutput, RunConfig, Runner, input_guardrail
from agents.testing import ScriptedModel

from crdtmem import Shared
from crdtmem.integrations.openai import CrdtMemory
from tests.integrations.remembered import stored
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
            Runner.run_sync(Agent("clerk", model=Down([])), SAID, **options(shared))
        gc.collect()
        assert stored(shared) == []
    assert "a turn drops 1 message" in caplog.text
