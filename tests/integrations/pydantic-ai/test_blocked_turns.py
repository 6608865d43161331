"""A blocked turn changes nothing, a failed one keeps its tools' work, and no model is the user."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from pydantic_ai import Agent, ModelHTTPError, ToolReturn
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.exceptions import SkipModelRequest
from pydantic_ai.messages import ModelResponse, TextPart, ThinkingPart, ToolCallPart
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
    "outage": (ModelHTTPError(503, "m"), [NOTE]),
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
