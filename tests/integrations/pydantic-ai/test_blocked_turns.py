"""A blocked turn changes nothing, a failed one keeps its tools' work, and no model is the user."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest
from pydantic_ai import Agent, ModelHTTPError, ToolReturn, capture_run_messages
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.exceptions import SkipModelRequest
from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart, ThinkingPart, ToolCallPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from crdtmem import Shared
from crdtmem.integrations.pydantic_ai import CrdtMemory
from tests.integrations.remembered import stored
from tests.integrations.situations import Refused

NOTE = "The user rides."
FINE = ModelResponse([TextPart("Fine.")])


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


def replying(*replies, seen=None):
    left = [*replies]

    def respond(messages, _):
        (seen if seen is not None else []).append(messages)
        if isinstance(reply := left.pop(0), Exception):
            raise reply
        return reply

    return FunctionModel(respond)


class Guard(AbstractCapability):
    def __init__(self, ending):
        super().__init__()
        self.ending = ending

    async def prepare_model_request(self, ctx, request_context):
        if self.ending == "canned answer":
            raise SkipModelRequest(ModelResponse([TextPart("No.")]))
        return request_context

    async def after_run(self, ctx, *, result):
        if self.ending == "after_run":
            raise Refused
        return result


ENDINGS = {
    "guardrail": (ModelResponse([TextPart("Sorry.")], finish_reason="content_filter"), []),
    "azure": (ModelHTTPError(400, "m", {"code": "content_filter"}), []),
    "canned answer": (FINE, []),
    "validator": (FINE, []),
    "after_run": (FINE, []),
    "outage": (ModelHTTPError(503, "m"), ["I have a horse.", NOTE]),
}


@pytest.mark.sampled
@pytest.mark.parametrize("ending", ENDINGS)
def test_only_a_block_undoes_the_tools_of_a_run(shared, ending):
    last, kept = ENDINGS[ending]
    model = replying(ModelResponse([ToolCallPart("remember", {"text": NOTE})]), last)
    agent = Agent(model, capabilities=[CrdtMemory(shared, user="alice"), Guard(ending)])

    @agent.output_validator
    def check(output: str) -> str:
        if ending == "validator":
            raise Refused
        return output

    with suppress(Refused, ModelHTTPError):
        agent.run_sync("I have a horse.")
    assert stored(shared) == kept


@pytest.mark.parametrize("prompt", ["Hello?", None])
def test_run_stores_a_message_of_its_history_only_if_it_has_no_prompt(shared, prompt):
    history = [*map(ModelRequest.user_text_prompt, ["I ride.", "I swim."])]
    agent = Agent(replying(FINE), capabilities=[CrdtMemory(shared, user="alice")])
    agent.run_sync(prompt, message_history=history)
    assert stored(shared) == ["Fine.", *([prompt] if prompt else ["I ride.", "I swim."])]


def test_prompt_of_an_outage_is_stored_once_as_the_model_has_got_it(shared):
    class Redacting(AbstractCapability):
        async def prepare_model_request(self, ctx, request_context):
            def redacted(part):
                is_secret = part.content == "I have a viper."
                return replace(part, content="I have a cat.") if is_secret else part

            sent = [replace(m, parts=[*map(redacted, m.parts)]) for m in request_context.messages]
            return replace(request_context, messages=sent)

    capabilities = [CrdtMemory(shared, user="alice"), Redacting()]
    agent = Agent(replying(ModelHTTPError(503, "m"), FINE), capabilities=capabilities)
    with capture_run_messages() as history, pytest.raises(ModelHTTPError):
        agent.run_sync("I have a viper.")
    assert stored(shared) == ["I have a cat."]
    agent.run_sync("Hello?", message_history=history)
    assert stored(shared) == ["Fine.", "Hello?", "I have a cat."]


def test_error_of_a_streams_reader_does_not_undo_the_tools(shared):
    async def stream(messages, _):
        yield "Fine." if messages[1:] else {0: DeltaToolCall("remember", f'{{"text": "{NOTE}"}}')}

    async def read():
        memory = CrdtMemory(shared, user="alice")
        agent = Agent(FunctionModel(stream_function=stream), capabilities=[memory])
        async with agent.run_stream("I have a horse."):
            raise BrokenPipeError

    with pytest.raises(BrokenPipeError):
        asyncio.run(read())
    assert NOTE in stored(shared)


@pytest.mark.parametrize("is_async", [False, True], ids=["thread", "task"])
def test_request_is_not_stored_if_only_the_sub_agent_has_a_memory(shared, is_async):
    cook = Agent(replying(FINE, FINE), capabilities=[CrdtMemory(shared, user="alice")])

    async def ask() -> str:
        return (await cook.run("I am a vegan.")).output

    def act() -> str:
        return asyncio.run(ask())

    tool = ask if is_async else act
    Agent(replying(ModelResponse([ToolCallPart(tool.__name__)]), FINE), tools=[tool]).run_sync("Hi")
    assert stored(shared) == []
    cook.run_sync("Hello?")
    assert stored(shared) == ["Fine.", "Hello?"]


@pytest.mark.parametrize("provider", ["anthropic", "bedrock", "openai", "google-gla"])
def test_content_of_a_tool_moves_no_memories_and_only_claude_loses_thinking(shared, provider):
    def look() -> ToolReturn:
        return ToolReturn("See below.", content="I am a vegan.")

    thinking = ThinkingPart("Hm.", signature="EqQBCkYI", provider_name=provider)
    seen, memory = [], CrdtMemory(shared, user="alice")
    model = replying(ModelResponse([thinking, ToolCallPart("look")]), FINE, FINE, seen=seen)
    memory.memory.of("alice").remember(NOTE, kind="always")
    agent = Agent(model, tools=[look], capabilities=[memory])
    agent.run_sync("Thanks.", message_history=agent.run_sync("Hi").all_messages())
    assert NOTE in str(seen[1][0])
    assert seen[1][1].thinking
    assert bool(seen[2][1].thinking) == (provider not in ("anthropic", "bedrock"))
    assert stored(shared) == ["Fine.", "Fine.", "Hi", "Thanks.", NOTE]
