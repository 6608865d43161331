"""Starts runs of the Agents SDK, streamed or not, and makes their agents and guardrails."""

from __future__ import annotations

import asyncio

import pytest
from agents import Agent, GuardrailFunctionOutput, InputGuardrail, RunConfig, Runner
from agents.testing import ScriptedModel, assistant_message, function_call

from crdtmem.integrations.openai import CrdtMemory

CARD = "My card is 4111 1111 1111 1111."

streaming = pytest.mark.parametrize("is_streamed", [False, True], ids=["run", "streamed"])


async def run(is_streamed, *given, **options):
    """Run an agent to its end."""
    if not is_streamed:
        return await Runner.run(*given, **options)
    result = Runner.run_streamed(*given, **options)
    _ = [one async for one in result.stream_events()]
    return result


def ran(is_streamed, *given, **options):
    """Do the same as ``run``, on a loop that ends with it: nothing can be left for later."""
    return asyncio.run(run(is_streamed, *given, **options))


def for_alice(memory, message_id="", hooks=None, **config):
    """Return the options of an untraced run in Alice's conversation ``may``."""
    adapter = memory if isinstance(memory, CrdtMemory) else CrdtMemory(memory)
    config = RunConfig(tracing_disabled=True, **config)
    return adapter.for_run("alice", "may", run_config=config, hooks=hooks, message_id=message_id)


def said(*texts):
    """Return messages of the user."""
    return [{"role": "user", "content": text} for text in texts]


def calls(tool, **arguments):
    """Return a model's step that calls a tool."""
    return [function_call(tool, arguments, call_id=tool)]


def clerk(*steps, answer="Fine.", **options):
    """Return an agent whose model takes some steps, and then answers."""
    return Agent("clerk", model=ScriptedModel([*steps, [assistant_message(answer)]]), **options)


def card_guard(*, is_parallel=True, raises=False):
    """Return a guardrail that blocks an input whose last message has a card number."""

    def check(_context, _agent, given):
        has_card = "4111" in (given if isinstance(given, str) else str(given[-1]))
        if has_card and raises:
            raise ValueError("card number")
        return GuardrailFunctionOutput(None, has_card)

    return InputGuardrail(check, run_in_parallel=is_parallel)
