"""Plays the chat of ten turns with Pydantic AI's model for Claude."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
from pydantic_ai import Agent, ApprovalRequired, DeferredToolRequests, capture_run_messages
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.exceptions import ContentFilterError
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.providers.anthropic import AnthropicProvider

from crdtmem.integrations.pydantic_ai import CrdtMemory
from tests.integrations.ten_turns import check_resumption_elsewhere, check_ten_turns, weather


async def read_events(_, events):
    return [one async for one in events]


def claude(url):
    provider = AnthropicProvider(api_key="none", base_url=url[:-3])
    settings = {"max_tokens": 999, "anthropic_cache": True}
    return AnthropicModel("claude-sonnet-5-5", provider=provider, settings=settings)


def chat(handler, url, memory, steps):
    agent = Agent(claude(url), tools=[weather], capabilities=[CrdtMemory(memory, user="alice")])
    history = []
    for step in steps:
        with capture_run_messages() as messages, suppress(ContentFilterError):
            agent.run_sync(
                step.text,
                message_history=history[:-2] if step.is_edit else history,
                conversation_id="may",
                metadata={"message_id": step.id},
                event_stream_handler=handler,
            )
        history = history if step.is_edit else [*messages]
    assert all(one.thinking for one in history if one.kind == "response")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("place", "handler"),
    [(None, None), ("system", read_events)],
    ids=["default", "system prompt and streams"],
)
def test_no_request_is_refused_and_only_what_has_passed_is_stored(place, handler):
    check_ten_turns(partial(chat, handler), place=place)


class Approving(AbstractCapability):
    async def before_tool_execute(self, ctx, *, args, **_):
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        return args


def pause(url, memory, text):
    def run(memory, *prompt, **options):
        capabilities = [CrdtMemory(memory, user="alice"), Approving()]
        agent = Agent(
            claude(url), output_type=[str, DeferredToolRequests], capabilities=capabilities
        )
        return agent.run_sync(*prompt, conversation_id="may", **options)

    result = run(memory, text)
    approved = result.output.build_results(approve_all=True)
    return partial(run, message_history=result.all_messages(), deferred_tool_results=approved)


@pytest.mark.parametrize("is_erased", [False, True])
def test_turn_resumes_in_another_process(is_erased):
    check_resumption_elsewhere(pause, is_erased=is_erased)
