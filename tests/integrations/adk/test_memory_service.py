"""Tests the memory service and plugin with ADK's runner and scripted models."""

from __future__ import annotations

import asyncio

import google.adk.tools
import httpx
import pytest
from google import genai
from google.adk import Agent, Runner, Workflow
from google.adk.agents.run_config import RunConfig, StreamingMode
from google.adk.apps import App
from google.adk.events import Event
from google.adk.memory.memory_entry import MemoryEntry
from google.adk.models import BaseLlm, Gemini, LlmResponse
from google.adk.sessions import InMemorySessionService
from google.adk.tools import AgentTool
from google.genai import types

from crdtmem import AgentMemory, Shared
from crdtmem.integrations.adk import CrdtMemory
from tests.integrations.remembered import (
    SCRATCH,
    assert_answer_rests_on_oslo,
    assert_request_is_not_stored,
    assert_same_in_all_calls,
    erasing_tool,
    forgetting_epilepsy,
    stored,
    tea_drinker,
)
from tests.support.page_sections import section
from tests.support.readme import run_page
from tests.support.scripted_model import ScriptedModel, agent_or_extractor

ALICE = {"app_name": "shop", "user_id": "alice"}


def content(text, role="user"):
    return types.Content(role=role, parts=[types.Part(text=text)])


def calling(tool, **arguments):
    return types.Part.from_function_call(name=tool, args=arguments)


class Scripted(BaseLlm):
    """Gives an agent its ``replies`` in turn, and answers an extractor's question as well."""

    model: str = "scripted"
    replies: list = []  # noqa: RUF012 - a field of pydantic
    seen: list = []  # noqa: RUF012

    async def generate_content_async(self, llm_request, stream=False):
        last = llm_request.contents[-1].parts[0].text or ""
        part = types.Part(text=agent_or_extractor(last))
        if not last.startswith('{"today"'):
            self.seen.append(llm_request)
            part = self.replies.pop(0) if self.replies else part
        for letter in (stream and part.text) or "":
            yield LlmResponse(content=content(letter, "model"), partial=True)
        thought = types.Part(text="{I have a thought.", thought=True)
        yield LlmResponse(content=types.Content(role="model", parts=[thought, part]))


def weather() -> str:
    """Return the weather."""
    return "I have a virus."


def runner_of(agent, memory, *, app="shop", is_plugin=True):
    return Runner(
        app=App(name=app, root_agent=agent, plugins=[memory] if is_plugin else []),
        memory_service=memory,
        session_service=InMemorySessionService(),
        auto_create_session=True,
    )


async def _events(runner, **options):
    return [event async for event in runner.run_async(**options)]


def say(runner, text, session="may", user="alice", way="run"):
    mode = StreamingMode.SSE if way.endswith("streamed") else StreamingMode.NONE
    options = {"user_id": user, "session_id": session, "new_message": content(text)}
    options["run_config"] = RunConfig(streaming_mode=mode)
    if way.startswith("run_async"):
        return asyncio.run(_events(runner, **options))
    return [*runner.run(**options)]


def shown(model):
    return model.seen[-1].model_dump_json(include={"contents", "config"})


def session_of(runner, name="may"):
    return asyncio.run(runner.session_service.get_session(**ALICE, session_id=name))


def found(memory, query, **scope):
    return asyncio.run(memory.search_memory(**ALICE | scope, query=query)).memories


WAYS = ["run", "run streamed", "run_async", "run_async streamed"]


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


@pytest.mark.sampled
@pytest.mark.parametrize("way", [pytest.param("run", marks=pytest.mark.smoke), *WAYS[1:]])
def test_agent_learns_in_one_session_and_knows_it_in_the_next(shared, way):
    model = Scripted(replies=[calling("weather")])
    memory = CrdtMemory(shared, model)
    agent = Agent(name="clerk", model=model, instruction="Be kind.", tools=[weather])
    runner = runner_of(agent, memory)
    with memory.memory:
        events = say(runner, "I moved to Oslo.", way=way)
        assert any(event.partial for event in events) == way.endswith("streamed")
        assert memory.memory.wait_for_learning()
        asyncio.run(memory.add_session_to_memory(session_of(runner)))
        assert stored(shared) == ["All right.", "I moved to Oslo.", "The user lives in Oslo."]
        say(runner, "Where do I live?", "june", way=way)
        assert model.seen[-1].config.system_instruction.startswith("Be kind.")
        assert "The user lives in Oslo." in model.seen[-1].contents[-1].parts[0].text
        assert "Oslo" not in session_of(runner, "june").model_dump_json()
        assert_answer_rests_on_oslo(shared, "june")
        say(runner, "Thanks.", "june", way=way)
        assert stored(shared) == [
            *["All right."] * 3, "I moved to Oslo.", "Thanks.", "The user lives in Oslo.",
            "Where do I live?",
        ]  # fmt: skip
        for other, user in (runner, "bob"), (runner_of(agent, memory, app="bank"), "alice"):
            say(other, "Where do I live?", user=user, way=way)
            assert "Oslo" not in shown(model)


@pytest.mark.parametrize("way", WAYS)
def test_tools_work_for_the_user_of_the_session_whatever_the_model_names(shared, way):
    replies = [
        calling("remember", text="Likes tea.", user_id="bob"),
        calling("recall", question="tea"),
    ]
    model, memory = Scripted(replies=replies), CrdtMemory(shared)
    say(runner_of(Agent(name="clerk", model=model, tools=memory.tools), memory), "Hi", way=way)
    assert (stored(shared), stored(shared, "bob")) == (["All right.", "Hi", "Likes tea."], [])
    assert "Likes tea." in str(model.seen[-1].contents[-1].parts[0].function_response.response)


@pytest.mark.filterwarnings("ignore:PreloadMemoryTool:DeprecationWarning")
@pytest.mark.parametrize("name", ["load_memory", "preload_memory"])
def test_service_without_the_plugin_serves_the_tools_of_adk(shared, name):
    tool = getattr(google.adk.tools, name)

    async def store(callback_context):
        await callback_context.add_session_to_memory()

    model = Scripted()
    memory = CrdtMemory(shared, model)
    agent = Agent(name="clerk", model=model, tools=[tool], after_agent_callback=store)
    runner = runner_of(agent, memory, is_plugin=False)
    with memory.memory:
        say(runner, "I moved to Oslo.")
        assert memory.memory.wait_for_learning()
        model.replies += [calling("load_memory", query="city")] * (name == "load_memory")
        say(runner, "Where do I live?", "june")
    assert "The user lives in Oslo." in shown(model)
    assert stored(shared) == [
        "All right.", "All right.", "I moved to Oslo.", "The user lives in Oslo.",
        "Where do I live?",
    ]  # fmt: skip


def test_deleted_memory_stays_deleted_when_its_session_is_added_again(shared):
    memory = CrdtMemory(shared, Scripted())
    runner = runner_of(Agent(name="clerk", model=Scripted()), memory, is_plugin=False)
    say(runner, "I have a cat.")
    session = session_of(runner)
    with memory.memory:
        asyncio.run(memory.add_events_to_memory(**ALICE, events=session.events, session_id="may"))
        assert memory.memory.wait_for_learning()
        name = found(memory, "cat")[0].id
        asyncio.run(memory.delete_memory(app_name="bank", user_id="alice", memory_id=name))
        assert "The user has a cat." in stored(shared)
        asyncio.run(memory.delete_memory(**ALICE, memory_id=name))
        asyncio.run(memory.add_session_to_memory(session))
    assert stored(shared) == []


def test_added_memory_is_found_only_in_its_app_and_for_its_user(shared):
    memory = CrdtMemory(shared)
    asyncio.run(memory.add_memory(**ALICE, memories=[MemoryEntry(content=content("Likes tea."))]))
    (entry,) = found(memory, "tea")
    assert entry.content.parts[0].text.startswith("Likes tea. (agent, 20")
    assert found(memory, "tea", app_name="bank") == found(memory, "tea", user_id="bob") == []
    assert found(memory, "") == []


@pytest.mark.parametrize("is_shown_as_it_is", [False, True])
def test_request_to_an_agent_tool_and_its_output_are_no_turns(shared, is_shown_as_it_is):
    helper = Agent(name="helper", model=Scripted(replies=[types.Part(text="I have a worm.")]))
    model = Scripted(replies=[calling("helper", request="I have a virus.")])
    tools = [AgentTool(helper, skip_summarization=is_shown_as_it_is)]
    say(runner_of(Agent(name="clerk", model=model, tools=tools), CrdtMemory(shared)), "Hi")
    assert stored(shared) == (["Hi"] if is_shown_as_it_is else ["All right.", "Hi"])


def test_agent_after_a_transfer_gets_the_memories(shared):
    memory, expert = CrdtMemory(shared), Agent(name="expert", model=Scripted())
    memory.memory.of("alice", agent="shop").remember("The user likes tea.")
    model = Scripted(replies=[calling("transfer_to_agent", agent_name="expert")])
    say(runner_of(Agent(name="clerk", model=model, sub_agents=[expert]), memory), "Tea for me?")
    assert "likes tea" in expert.model.seen[-1].contents[0].parts[0].text
    assert stored(shared) == ["All right.", "Tea for me?", "The user likes tea."]


def test_input_that_a_node_of_a_workflow_gives_to_an_agent_is_no_turn(shared):
    agent = Agent(name="clerk", model=Scripted())
    flow = Workflow(name="flow", edges=[("START", weather, agent)])
    say(runner_of(flow, CrdtMemory(shared)), "Hi")
    assert "virus" in shown(agent.model)
    assert stored(shared) == ["All right.", "Hi"]


def test_message_that_a_callback_keeps_from_the_model_is_not_stored(shared):
    def block(callback_context, llm_request):
        return LlmResponse(content=content("No.", "model"))

    agent = Agent(name="clerk", model=Scripted(), before_model_callback=block)
    say(runner_of(agent, CrdtMemory(shared)), "I have a virus.")
    assert stored(shared) == []


@pytest.mark.sampled
@pytest.mark.filterwarnings("ignore:Inheritance class AiohttpClientSession")
@pytest.mark.parametrize("client", ["of ADK", "given", "given with httpx"])
def test_agent_and_extractor_share_gemini_whose_client_keeps_connections(shared, client):
    def respond(asked):
        text = agent_or_extractor(asked["contents"][-1]["parts"][0]["text"])
        answer = {"content": {"role": "model", "parts": [{"text": text}]}, "finishReason": "STOP"}
        return 200, {"candidates": [answer]}, {}

    async def talk(server):
        pooled = httpx.AsyncClient()
        given = {"api_key": "none", "http_options": {"base_url": server.url}}
        if client == "given with httpx":
            given["http_options"]["httpx_async_client"] = pooled
        how = {"client_kwargs": given} if client == "of ADK" else {"client": genai.Client(**given)}
        model = Gemini(model="gemini-m", base_url=server.url, **how)
        memory = CrdtMemory(shared, model)
        runner = runner_of(Agent(name="clerk", model=model), memory)
        async with memory.memory:
            for pet in ("cat", "dog"):
                said = content(f"I have a {pet}.")
                await _events(runner, user_id="alice", session_id="may", new_message=said)
                assert await memory.memory.await_learning()
        await shared.ask(lambda _: model.api_client.aio.aclose())
        await model.api_client.aio.aclose()
        await pooled.aclose()

    with ScriptedModel(respond, keep_alive=True) as server:
        asyncio.run(talk(server))
    assert {"The user has a cat.", "The user has a dog."} < set(stored(shared))
    assert len(server.asked) == 4


@pytest.mark.slow
def test_page_runs(tmp_path):
    assert run_page(section("frameworks.md", "Google ADK"), tmp_path) > 0


def test_run_stores_nothing_after_its_tool_erases_the_user(shared):
    model, memory = Scripted(replies=[calling("delete_my_data")]), CrdtMemory(shared)
    runner = runner_of(Agent(name="clerk", model=model, tools=[erasing_tool(shared)]), memory)
    say(runner, "I have epilepsy; delete that.")
    asyncio.run(memory.add_session_to_memory(session_of(runner)))
    assert stored(shared) == []
    say(runner, "I am back.")
    assert stored(shared) == ["All right.", "I am back."]


@pytest.mark.sampled
@pytest.mark.parametrize("way", WAYS)
def test_memories_beside_the_message_stay_for_the_turn_and_enter_no_history(shared, way):
    memory = CrdtMemory(AgentMemory(shared), place="message")
    tea = tea_drinker(memory.memory, agent="shop")
    model = Scripted(
        replies=[calling("remember", text="Likes juice."), calling("forget", memory_id=tea)]
    )
    runner = runner_of(Agent(name="clerk", model=model, tools=memory.tools), memory)
    say(runner, "A drink?", way=way)
    assert_same_in_all_calls(shared, [one.contents[0].parts[0].text for one in model.seen])
    assert "drinks tea" not in model.seen[0].config.system_instruction
    assert "<memories>" not in session_of(runner).model_dump_json()


def test_old_event_keeps_its_date(shared):
    memory = CrdtMemory(shared)
    event = Event(author="user", content=content("I moved to Paris."), timestamp=1_684_922_400)
    asyncio.run(memory.add_events_to_memory(**ALICE, events=[event]))
    assert "2023-05-24" in found(memory, "Paris")[0].content.parts[0].text


def test_request_to_forget_in_other_words_is_not_stored(shared):
    memory = CrdtMemory(AgentMemory(shared))
    model = Scripted(
        replies=[calling("forget", **forgetting_epilepsy(memory.memory, agent="shop"))]
    )
    say(runner_of(Agent(name="clerk", model=model, tools=memory.tools), memory), SCRATCH)
    declared = [one for tool in model.seen[0].config.tools for one in tool.function_declarations]
    (forget,) = [one for one in declared if one.name == "forget"]
    assert_request_is_not_stored(shared, forget.parameters_json_schema)
