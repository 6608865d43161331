"""A provider's block rejects the turn, in whichever form the provider reports it."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress

import pytest
from agents import Agent, AgentsException, OpenAIChatCompletionsModel, OpenAIResponsesModel
from agents.testing import assistant_message, function_call
from openai import AsyncOpenAI, OpenAIError

from crdtmem import Shared
from crdtmem.integrations.openai import CrdtMemory
from tests.integrations.openai.running import CARD, for_alice, run, said, streaming
from tests.integrations.remembered import stored, tea_drinker
from tests.support.scripted_model import ScriptedModel

AZURE = 400, {"error": {"code": "content_filter", "message": "The prompt is filtered."}}, {}
DOWN = 500, {"error": {"message": "The server is busy."}}, {}
_EVENTS = {"Content-Type": "text/event-stream"}


def _stream(*events):
    return 200, "".join([f"data: {json.dumps(one)}\n\n" for one in events]).encode(), _EVENTS


def completion(body, reason="stop", tools=None, **message):
    """Return an answer of the Chat Completions API."""
    head = {"id": "1", "created": 1, "model": "m"}
    message["role"] = "assistant"
    for at, (name, given) in enumerate((tools or {}).items()):
        function = {"name": name, "arguments": json.dumps(given)}
        call = {"index": at, "id": name, "type": "function", "function": function}
        message.setdefault("tool_calls", []).append(call)
    if not body.get("stream"):
        choice = {"index": 0, "message": message, "finish_reason": reason}
        return 200, {**head, "object": "chat.completion", "choices": [choice]}, {}
    choices = [{"index": 0, "delta": message}, {"index": 0, "delta": {}, "finish_reason": reason}]
    return _stream(*[{**head, "choices": [one]} for one in choices])


def response(body, reason=None, tools=None, content="", refusal=""):
    """Return an answer of the Responses API."""
    output = [function_call(*one, call_id=one[0]).model_dump() for one in (tools or {}).items()]
    if content or refusal:
        output = [assistant_message(content).model_dump()]
    if refusal:
        output[0]["content"] = [{"type": "refusal", "refusal": refusal}]
    whole = {"id": "1", "output": output, "status": "incomplete" if reason else "completed"}
    whole["incomplete_details"] = reason and {"reason": reason}
    event = {"type": f"response.{whole['status']}", "response": whole, "sequence_number": 0}
    return _stream(event) if body.get("stream") else (200, whole, {})


BLOCKS = {
    "status 400": lambda *_: AZURE,
    "refusal": lambda api, body: api(body, refusal="I cannot."),
    "filter before any text": lambda api, body: api(body, "content_filter"),
    "filter after some text": lambda api, body: api(body, "content_filter", content="Sorry."),
}
APIS = {completion: OpenAIChatCompletionsModel, response: OpenAIResponsesModel}
both_apis = pytest.mark.parametrize("api", APIS, ids=["chat", "responses"])


def stored_after(api, ending, is_streamed, **options):
    """Let a model remember and forget, then meet an ``ending``, and answer a second message."""

    async def chat(url):
        async with AsyncOpenAI(base_url=url, api_key="none", max_retries=0) as client:
            agent = Agent("clerk", model=APIS[api]("m", client), tools=memory.tools)
            with suppress(AgentsException, OpenAIError):
                await run(is_streamed, agent, CARD, **for_alice(memory), **options)
            await run(is_streamed, agent, said(CARD, "Hi"), **for_alice(memory))

    with Shared("memory:") as shared:
        memory = CrdtMemory(shared)
        tools = {"remember": {"text": "Pays."}, "forget": {"memory_id": tea_drinker(memory.memory)}}
        replies = [
            lambda body: api(body, tools=tools),
            lambda body: ending(api, body),
            lambda body: api(body, content="Hello."),
        ]
        with ScriptedModel(lambda body: replies.pop(0)(body)) as server:
            asyncio.run(chat(server.url))
        assert not replies
        return stored(shared)


@pytest.mark.sampled
@streaming
@both_apis
@pytest.mark.parametrize("block", BLOCKS)
def test_blocked_turn_changes_nothing(block, api, is_streamed):
    assert stored_after(api, BLOCKS[block], is_streamed) == ["Hello.", "Hi", "The user drinks tea."]


@streaming
def test_refusal_that_a_handler_answers_is_still_rejected(is_streamed):
    handlers = {"model_refusal": lambda _: "Let us talk of something else."}
    kept = stored_after(response, BLOCKS["refusal"], is_streamed, error_handlers=handlers)
    assert kept == ["Hello.", "Hi", "The user drinks tea."]


@pytest.mark.sampled
@streaming
@both_apis
def test_outage_is_no_block(api, is_streamed):
    assert stored_after(api, lambda *_: DOWN, is_streamed) == ["Hello.", "Hi", CARD, "Pays."]


@streaming
def test_answer_that_runs_out_of_tokens_is_stored(is_streamed):
    def ending(api, body):
        return api(body, "length", content="A content filter is")

    assert "A content filter is" in stored_after(completion, ending, is_streamed)
