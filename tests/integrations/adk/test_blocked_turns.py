"""A blocked turn changes nothing, a broken one keeps its message, and no model is the user."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from google.adk import Agent, Runner
from google.adk.apps import App
from google.adk.models import BaseLlm, LlmResponse
from google.adk.sessions import InMemorySessionService
from google.genai.errors import ClientError
from google.genai.types import ModelContent, Part

from crdtmem import Shared
from crdtmem.integrations.adk import CrdtMemory
from tests.integrations.remembered import stored

MAY = {"user_id": "alice", "session_id": "may"}
NOTE = "The user rides."


class Replying(BaseLlm):
    model: str = "scripted"
    replies: list
    seen: list = []  # noqa: RUF012 - a field of pydantic
    use_interactions_api: bool = False

    async def generate_content_async(self, llm_request, stream=False):
        self.seen.append(llm_request)
        yield LlmResponse(content=ModelContent("Well"), partial=True)
        if isinstance(reply := self.replies.pop(0), BaseException):
            raise reply
        yield reply if isinstance(reply, LlmResponse) else LlmResponse(content=ModelContent(reply))


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


async def chat(model, plugins, tools=(), texts=("Hi",)):
    app = App(name="shop", root_agent=Agent(name="a", model=model, tools=[*tools]), plugins=plugins)
    sessions = InMemorySessionService()
    await Runner(app=app, session_service=sessions).run_debug([*texts], **MAY, quiet=True)
    return await sessions.get_session(app_name="shop", **MAY)


def calling(name, **arguments):
    return Part.from_function_call(name=name, args=arguments)


BLOCKS = {
    "prompt feedback": LlmResponse(error_code="PROHIBITED_CONTENT"),
    "filtered answer": LlmResponse(content=ModelContent("Sorry."), finish_reason="SPII"),
    "filter of OpenAI": LlmResponse(
        error_code="OTHER", error_message='{"reason": "content_filter"}'
    ),
    "refusal of OpenAI": LlmResponse(
        content=ModelContent("OpenAI refusal: No."), custom_metadata={"openai_response": {}}
    ),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", BLOCKS)
def test_block_at_the_end_of_a_stream_is_stored_by_neither_plugin_nor_service(shared, name):
    memory, model = CrdtMemory(shared), Replying(replies=[BLOCKS[name], "Fine."])
    session = asyncio.run(chat(model, [memory], texts=["I have a horse.", "Hi"]))
    asyncio.run(memory.add_session_to_memory(session))
    assert stored(shared) == ["Fine.", "Hi"]


@pytest.mark.parametrize(
    ("error", "kept"),
    [
        (ClientError(400, {"error": {"code": "content_filter"}}), []),
        (ConnectionError(), ["Hi", NOTE]),
    ],
    ids=["filter", "outage"],
)
def test_only_a_block_undoes_the_tools_of_a_run(shared, error, kept):
    memory, model = CrdtMemory(shared), Replying(replies=[calling("remember", text=NOTE), error])
    with pytest.raises(type(error)):
        asyncio.run(chat(model, [memory], memory.tools))
    assert stored(shared) == kept


def test_message_is_stored_if_its_model_is_down_from_the_start(shared):
    class Down(Replying):
        async def generate_content_async(self, llm_request, stream=False):
            raise self.replies[0]
            yield

    with pytest.raises(ConnectionError):
        asyncio.run(chat(Down(replies=[ConnectionError()]), [CrdtMemory(shared)]))
    assert stored(shared) == ["Hi"]


@pytest.mark.parametrize("is_blocked", [False, True])
def test_finding_of_a_sub_agent_goes_if_the_outer_run_is_blocked(shared, is_blocked):
    memory = CrdtMemory(shared, team="scouts", users=False)

    async def ask() -> str:
        """Ask the scout."""
        call = calling("share_finding", text="The port is closed.", topic="port", evidence="")
        await chat(Replying(replies=[call, "Closed."]), [memory], memory.tools)
        return "Closed."

    model = Replying(replies=[calling("ask"), BLOCKS["filtered answer"] if is_blocked else "No."])
    asyncio.run(chat(model, [memory], [ask]))
    assert ("closed" in memory.memory.of().before("The port?").text) != is_blocked


def test_message_is_stored_if_its_run_is_cancelled_in_a_tool(shared):
    async def cancel():
        async def wait() -> None:
            """Wait for ever."""
            task.cancel()
            await asyncio.Event().wait()

        model = Replying(replies=[calling("wait")])
        task = asyncio.create_task(chat(model, [CrdtMemory(shared)], [wait]))
        with suppress(asyncio.CancelledError):
            await task

    asyncio.run(cancel())
    assert stored(shared) == ["Hi"]


@pytest.mark.parametrize("has_memory", [False, True], ids=["only the sub-agent", "both"])
def test_request_to_a_separate_runner_in_a_tool_is_not_stored(shared, has_memory):
    async def ask() -> str:
        """Ask the cook."""
        await chat(Replying(replies=["Soup."]), [CrdtMemory(shared)], texts=["I am a vegan."])
        return "Soup."

    model = Replying(replies=[calling("ask"), "Fine."])
    asyncio.run(chat(model, [CrdtMemory(shared)] * has_memory, [ask]))
    assert stored(shared) == ["Fine.", "Hi"] * has_memory


@pytest.mark.parametrize("is_stored", [False, True])
def test_gemini_keeps_its_signatures_and_stores_no_memories(shared, is_stored):
    thought = Part(text="Hm.", thought=True, thought_signature=b"CiQB")
    model = Replying(replies=[[thought, "Fine."], "Fine."], use_interactions_api=is_stored)
    memory = CrdtMemory(shared, per_app=False)
    memory.memory.of("alice").remember(NOTE, kind="always")
    asyncio.run(chat(model, [memory], texts=["Hi", "Thanks."]))
    request = model.seen[-1]
    assert request.contents[1].parts[0] == thought
    assert (NOTE in request.config.system_instruction) == is_stored
    assert (NOTE in str(request.contents)) != is_stored
