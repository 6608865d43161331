"""Tests the capability with the runners of Pydantic AI and scripted models."""

from __future__ import annotations

import asyncio
import json

import pytest
from openai import AsyncOpenAI
from pydantic import BaseModel
from pydantic_ai import Agent, DeferredToolRequests, ModelRetry, Tool, ToolReturn
from pydantic_ai.messages import (
    BinaryContent,
    ModelRequest,
    ModelResponse,
    TextContent,
    TextPart,
    ToolCallPart,
)
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from crdtmem import AgentMemory, InvalidValue, Shared
from crdtmem.integrations.pydantic_ai import CrdtMemory
from tests.integrations.remembered import (
    SCRATCH,
    assert_answer_rests_on_oslo,
    assert_request_is_not_stored,
    assert_same_in_all_calls,
    forgetting_epilepsy,
    stored,
    tea_drinker,
)
from tests.support.page_sections import section
from tests.support.readme import run_page
from tests.support.scripted_model import ScriptedModel, agent_or_extractor, whole_completion


def scripted(*replies, seen=None):
    """Return a model that gives an agent some parts in turn, and answers an extractor as well."""
    waiting, seen = [*replies], [] if seen is None else seen

    def respond(messages, _):
        last = str(messages[-1].parts[-1].content)
        if last.startswith('{"today"'):
            return ModelResponse([TextPart(agent_or_extractor(last))])
        seen.append(messages)
        return ModelResponse([waiting.pop(0) if waiting else TextPart("All right.")])

    async def stream(messages, info):
        (part,) = respond(messages, info).parts
        if isinstance(part, ToolCallPart):
            yield {0: DeltaToolCall(part.tool_name, part.args_as_json_str())}
        else:
            for letter in part.content:
                yield letter

    return FunctionModel(respond, stream_function=stream)


def weather() -> ToolReturn:
    return ToolReturn("I have a virus.", content="I have a worm.")


def _on_loop(run):
    return asyncio.get_event_loop().run_until_complete(run)


async def _streamed(agent, *given, **options):
    async with agent.run_stream(*given, **options) as result:
        assert "".join([text async for text in result.stream_text(delta=True)]) == "All right."
    return result


async def _by_events(agent, *given, **options):
    async with agent.run_stream_events(*given, **options) as events:
        return [event async for event in events][-1].result


def _streamed_sync(agent, *given, **options):
    with agent.run_stream_sync(*given, **options) as result:
        assert "".join(result.stream_text(delta=True)) == "All right."
    return result


WAYS = {
    "run_sync": lambda agent, *given, **options: agent.run_sync(*given, **options),
    "run": lambda agent, *given, **options: _on_loop(agent.run(*given, **options)),
    "run_stream": lambda *given, **options: _on_loop(_streamed(*given, **options)),
    "run_stream_events": lambda *given, **options: _on_loop(_by_events(*given, **options)),
    "run_stream_sync": _streamed_sync,
}


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


@pytest.mark.sampled
@pytest.mark.parametrize("way", [pytest.param("run_sync", marks=pytest.mark.smoke), *[*WAYS][1:]])
def test_agent_learns_in_one_conversation_and_knows_it_in_the_next(shared, way):
    model = scripted(ToolCallPart("weather"), seen=(seen := []))
    memory = CrdtMemory(shared, model)
    agent = Agent(model, instructions="Be kind.", tools=[weather], capabilities=[memory])
    with memory.memory:
        WAYS[way](agent, "I moved to Oslo.", user_id="alice")
        assert memory.memory.wait_for_learning()
        assert stored(shared) == ["All right.", "I moved to Oslo.", "The user lives in Oslo."]
        result = WAYS[way](agent, "Where do I live?", user_id="alice", conversation_id="june")
        assert "The user lives in Oslo." in str(seen[-1])
        assert "Oslo" not in str(result.all_messages())
        assert_answer_rests_on_oslo(shared, "june")
        WAYS[way](agent, "Thanks.", user_id="alice", message_history=result.all_messages())
        assert stored(shared) == [
            *["All right."] * 3, "I moved to Oslo.", "Thanks.", "The user lives in Oslo.",
            "Where do I live?",
        ]  # fmt: skip
        WAYS[way](agent, "Where do I live?", user_id="bob")
        assert "Oslo" not in str(seen[-1])


@pytest.mark.parametrize("way", WAYS)
def test_tools_work_for_the_user_of_the_run_whatever_the_model_names(shared, way):
    model = scripted(
        ToolCallPart("remember", {"text": "Likes tea.", "user_id": "bob", "ctx": "bob"}),
        ToolCallPart("recall", {"question": "tea"}),
        seen=(seen := []),
    )
    WAYS[way](Agent(model, capabilities=[CrdtMemory(shared)]), "Hi", user_id="alice")
    assert (stored(shared), stored(shared, "bob")) == (["All right.", "Hi", "Likes tea."], [])
    assert "Likes tea." in seen[-1][-1].parts[0].content


def test_user_is_required_and_may_be_fixed(shared):
    with pytest.raises(InvalidValue, match="names no user"):
        Agent(scripted(), capabilities=[CrdtMemory(shared)]).run_sync("Hi")
    prompt = ["Look.", BinaryContent(b"picture", media_type="image/png"), TextContent("A cat.")]
    Agent(scripted(), capabilities=[CrdtMemory(shared, user="alice", tools=False)]).run_sync(prompt)
    assert stored(shared) == ["All right.", "Look.\nA cat."]


def test_concurrent_runs_get_the_memories_of_their_own_users(shared):
    memory, seen = CrdtMemory(shared), []
    agent = Agent(scripted(seen=seen), capabilities=[memory])
    for user, pet in ("alice", "cat"), ("bob", "dog"):
        memory.memory.of(user).remember(f"The pet of {user} is a {pet}.")
    _on_loop(asyncio.gather(*[agent.run(f"Pet of {u}?", user_id=u) for u in ("alice", "bob")]))
    shown = sorted([word in str(one) for word in ("alice", "a cat", "a dog")] for one in seen)
    assert shown == [[False, False, True], [True, True, False]]


def test_prompt_at_the_end_of_the_history_is_stored_once(shared):
    history = [ModelRequest.user_text_prompt("Hi")]
    for _ in range(2):
        agent = Agent(scripted(), capabilities=[CrdtMemory(shared)])
        agent.run_sync(message_history=history, user_id="alice", conversation_id="may")
    assert stored(shared) == ["All right.", "Hi"]


def test_run_that_waits_for_an_approval_stores_no_output_of_its_tool(shared):
    agent = Agent(
        scripted(ToolCallPart("weather")),
        output_type=[str, DeferredToolRequests],
        tools=[Tool(weather, requires_approval=True)],
        capabilities=[CrdtMemory(shared, user="alice")],
    )
    paused = agent.run_sync("Hi")
    approved = paused.output.build_results(approve_all=True)
    agent.run_sync(message_history=paused.all_messages(), deferred_tool_results=approved)
    assert stored(shared) == ["All right.", "Hi"]


def test_prompt_of_a_delegated_run_is_no_turn(shared):
    memory, seen = CrdtMemory(shared), []
    memory.memory.of("alice").remember("The user has a cold.")
    helper = Agent(scripted(TextPart("I have a worm."), seen=seen), capabilities=[memory])

    async def ask() -> str:
        return (await helper.run("I have a virus.")).output

    agent = Agent(scripted(ToolCallPart("ask")), tools=[ask], capabilities=[memory])
    agent.run_sync("Hi", user_id="alice")
    assert stored(shared) == ["All right.", "Hi", "The user has a cold."]
    assert "has a cold" in str(seen)


def test_only_the_accepted_structured_output_is_stored(shared):
    class Place(BaseModel):
        city: str

    replies = [ToolCallPart("final_result", {"city": city}) for city in ("Rome", "Oslo")]
    agent = Agent(scripted(*replies), output_type=Place, capabilities=[CrdtMemory(shared)])

    @agent.output_validator
    def check(place: Place) -> Place:
        if place.city == "Rome":
            raise ModelRetry("I have a virus.")
        return place

    agent.run_sync("Where?", user_id="alice")
    asked, answer = stored(shared)
    assert (asked, json.loads(answer)) == ("Where?", {"city": "Oslo"})


@pytest.mark.sampled
@pytest.mark.parametrize("wrap", [lambda model: model, FallbackModel], ids=["plain", "fallback"])
@pytest.mark.parametrize("is_client_given", [False, True])
def test_agent_and_extractor_share_a_model_whose_client_keeps_connections(
    shared, wrap, is_client_given
):
    with ScriptedModel(whole_completion, keep_alive=True) as server:
        address = {"base_url": server.url, "api_key": "none"}
        given = {"openai_client": AsyncOpenAI(**address)} if is_client_given else address
        model = OpenAIChatModel("m", provider=OpenAIProvider(**given))
        agent = Agent(wrap(model))
        agent.run_sync("Hi")
        memory = CrdtMemory(shared, agent.model, user="alice")
        with memory.memory:
            for pet in ("cat", "dog"):
                agent.run_sync(f"I have a {pet}.", capabilities=[memory])
                assert memory.memory.wait_for_learning()
        _on_loop(model.client.close())
    assert {"The user has a cat.", "The user has a dog."} < set(stored(shared))
    assert len(server.asked) == 5
    assert any("The user has a cat." in json.dumps(one) for one in server.asked if "tools" in one)


@pytest.mark.slow
def test_page_runs(tmp_path):
    assert run_page(section("frameworks.md", "Pydantic AI"), tmp_path) > 0


@pytest.mark.parametrize("place", [None, "message", "system"])
def test_memories_stay_for_the_turn_and_enter_no_history(shared, place):
    memory = CrdtMemory(AgentMemory(shared), place=place)
    forget = ToolCallPart("forget", {"memory_id": tea_drinker(memory.memory)})
    model = scripted(ToolCallPart("remember", {"text": "Likes juice."}), forget, seen=(seen := []))
    result = Agent(model, capabilities=[memory]).run_sync("A drink?", user_id="alice")
    parts = [part for request in seen for message in request for part in message.parts]
    shown = [one for one in parts if "What you remember" in str(getattr(one, "content", ""))]
    assert_same_in_all_calls(shared, [str(one.content) for one in shown])
    assert (shown[0].part_kind == "system-prompt") == (place == "system")
    assert "drinks tea" not in str(result.all_messages())


def test_request_to_forget_in_other_words_is_not_stored(shared):
    def respond(messages, info):
        offered.update({one.name: one.parameters_json_schema for one in info.function_tools})
        return ModelResponse([forget if len(messages) == 1 else TextPart("All right.")])

    memory, offered = CrdtMemory(AgentMemory(shared)), {}
    forget = ToolCallPart("forget", forgetting_epilepsy(memory.memory))
    Agent(FunctionModel(respond), capabilities=[memory]).run_sync(SCRATCH, user_id="alice")
    assert_request_is_not_stored(shared, offered["forget"])
