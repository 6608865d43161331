"""Tests ``CrdtMemory`` with the SDK's runners and scripted models."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from agents import (
    Agent,
    GuardrailFunctionOutput,
    InputGuardrailTripwireTriggered,
    OpenAIChatCompletionsModel,
    RunConfig,
    RunHooks,
    Runner,
    function_tool,
    input_guardrail,
    set_trace_processors,
)
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call
from openai import AsyncOpenAI

from crdtmem import AgentMemory, Shared
from crdtmem.integrations.openai import CrdtMemory, CrdtSession
from tests.integrations.remembered import (
    SCRATCH,
    assert_answer_rests_on_oslo,
    assert_request_is_not_stored,
    assert_same_in_all_calls,
    forgetting_epilepsy,
    stored,
    tea_drinker,
)
from tests.support import scripted_model
from tests.support.scripted_model import agent_or_extractor, whole_completion

# ``run_sync`` shuts down the generators of a loop that its next call uses again.
pytestmark = pytest.mark.filterwarnings(
    "ignore:asynchronous generator .* after loop.shutdown_asyncgens"
)


@function_tool
def weather() -> str:
    return "I have a virus."


def calling(tool, **arguments):
    return [function_call(tool, arguments, call_id=tool)]


def scripted(*first):
    """Return a model that gives some outputs, and then answers agents and extractors."""

    def respond(call):
        last = call.input if isinstance(call.input, str) else ""
        return [assistant_message(agent_or_extractor(last))]

    return ScriptedModel([*first, *[ModelStep.respond(respond)] * 9])


async def _streamed(*given, **options):
    result = Runner.run_streamed(*given, **options)
    events = [event.data async for event in result.stream_events() if hasattr(event, "data")]
    return "".join(one.delta for one in events if one.type == "response.output_text.delta")


def _on_loop(run):
    return asyncio.get_event_loop().run_until_complete(run)


WAYS = {
    "run_sync": lambda *given, **options: Runner.run_sync(*given, **options).final_output,
    "run": lambda *given, **options: _on_loop(Runner.run(*given, **options)).final_output,
    "run_streamed": lambda *given, **options: _on_loop(_streamed(*given, **options)),
}


@pytest.fixture
def shared():
    set_trace_processors([])  # The default one would send traces to OpenAI.
    with Shared("memory:") as opened:
        yield opened


@pytest.mark.sampled
@pytest.mark.parametrize("way", WAYS)
def test_agent_learns_in_one_conversation_and_knows_it_in_the_next(shared, way):
    model, memory = scripted(calling("weather")), CrdtMemory(shared, scripted())
    agent = Agent(name="Clerk", instructions="Be kind.", model=model, tools=[weather])
    with memory.memory:
        assert (
            WAYS[way](agent, "I moved to Oslo.", **memory.for_run("alice", "may")) == "All right."
        )
        assert memory.memory.wait_for_learning()
        assert stored(shared) == ["All right.", "I moved to Oslo.", "The user lives in Oslo."]
        session = CrdtSession("june", shared)
        WAYS[way](agent, "Where do I live?", session=session, **memory.for_run("alice", "june"))
        assert model.last_call.system_instructions == "Be kind."
        assert "The user lives in Oslo." in model.last_call.input[0]["content"]
        assert "Oslo" not in str(_on_loop(session.get_items()))
        assert_answer_rests_on_oslo(shared, "june")
        WAYS[way](agent, "Thanks.", session=session, **memory.for_run("alice", "june"))
        assert stored(shared) == [
            *["All right."] * 3, "I moved to Oslo.", "Thanks.", "The user lives in Oslo.",
            "Where do I live?",
        ]  # fmt: skip
        WAYS[way](agent, "Where do I live?", **memory.for_run("bob"))
        assert model.last_call.system_instructions == "Be kind."


@pytest.mark.parametrize("way", WAYS)
def test_tools_work_for_the_user_of_the_run_whatever_the_model_names(shared, way):
    model = scripted(
        calling("remember", text="Likes tea.", user_id="bob"),
        [function_call("forget", "[]", call_id="forget")],
        calling("recall", question="tea"),
    )
    memory = CrdtMemory(shared)
    WAYS[way](Agent(name="Clerk", model=model, tools=memory.tools), "Hi", **memory.for_run("alice"))
    assert (stored(shared), stored(shared, "bob")) == (["All right.", "Hi", "Likes tea."], [])
    assert "pass a text as memory_id" in model.last_call.input[-3]["output"]
    assert "Likes tea." in model.last_call.input[-1]["output"]


def test_tool_fails_in_a_run_without_a_user(shared):
    model = scripted(calling("recall", question="tea"))
    with pytest.raises(Exception, match="names no user"):
        Runner.run_sync(Agent(name="Clerk", model=model, tools=CrdtMemory(shared).tools), "Hi")


@pytest.mark.parametrize("way", WAYS)
def test_request_to_an_agent_as_tool_and_history_of_a_handoff_are_no_turns(shared, way):
    memory = CrdtMemory(shared)
    helper = Agent(name="Helper", model=scripted([assistant_message("I have a worm.")]))
    expert = Agent(name="expert", model=scripted())
    first = scripted(calling("ask", input="I have a virus."), calling("transfer_to_expert"))
    agent = Agent(name="Clerk", model=first, tools=[helper.as_tool("ask", "")], handoffs=[expert])
    memory.memory.of("alice").remember("The user likes tea.")
    options = memory.for_run("alice", run_config=RunConfig(nest_handoff_history=True))
    WAYS[way](agent, "Tea for me?", **options)
    assert stored(shared) == ["All right.", "Tea for me?", "The user likes tea."]
    assert "likes tea" in expert.model.last_call.system_instructions


def test_output_of_a_tool_that_ends_the_run_is_no_turn(shared):
    model = scripted(calling("weather"))
    agent = Agent(
        name="Clerk", model=model, tools=[weather], tool_use_behavior="stop_on_first_tool"
    )
    Runner.run_sync(agent, "Hi", **CrdtMemory(shared).for_run("alice"))
    assert stored(shared) == ["Hi"]


@pytest.mark.parametrize("are_options_new", [False, True])
def test_run_that_waits_for_an_approval_stores_its_turn_once(shared, are_options_new):
    tools, memory = [replace(weather, needs_approval=True)], CrdtMemory(shared)
    agent = Agent(name="Clerk", model=scripted(calling("weather")), tools=tools)
    options = memory.for_run("alice")
    paused = Runner.run_sync(agent, "Hi", **options)
    state = paused.to_state()
    state.approve(paused.interruptions[0])
    Runner.run_sync(agent, state, **(memory.for_run("alice") if are_options_new else options))
    assert stored(shared) == ["All right.", "Hi"]


@pytest.mark.parametrize("way", WAYS)
def test_input_that_a_guardrail_blocks_is_not_stored(shared, way):
    @input_guardrail(run_in_parallel=False)
    def block(*_):
        return GuardrailFunctionOutput(None, tripwire_triggered=True)

    agent = Agent(name="Clerk", model=scripted(), input_guardrails=[block])
    with pytest.raises(InputGuardrailTripwireTriggered):
        WAYS[way](agent, "I have a virus.", **CrdtMemory(shared).for_run("alice"))
    assert stored(shared) == []


def test_filter_and_hooks_of_the_program_still_run(shared):
    called = []

    class Hooks(RunHooks):
        async def on_tool_end(self, *_):
            called.append("tool")

        async def on_agent_end(self, *_):
            called.append("agent")

    config = RunConfig(
        group_id="may",
        call_model_input_filter=lambda call: replace(call.model_data, instructions="Be brief."),
    )
    agent = Agent(name="Clerk", model=scripted(calling("weather")), tools=[weather])
    options = CrdtMemory(shared).for_run("alice", run_config=config, hooks=Hooks())
    for text in ("Hi", "Bye"):
        Runner.run_sync(agent, text, **options)
    assert called == ["tool", "agent", "agent"]
    assert agent.model.last_call.system_instructions.startswith("Be brief.")
    assert stored(shared) == ["All right.", "All right.", "Bye", "Hi"]
    assert len(shared.run(lambda memory: memory.space("memories").audit("may"))) == 2


def test_agent_and_extractor_share_a_model_whose_client_keeps_connections(shared):
    with scripted_model.ScriptedModel(whole_completion, keep_alive=True) as server:
        client = AsyncOpenAI(base_url=server.url, api_key="none", max_retries=0)
        agent = Agent(name="Clerk", model=OpenAIChatCompletionsModel("m", client))
        Runner.run_sync(agent, "Hi")
        memory = CrdtMemory(shared, agent.model)
        with memory.memory:
            for pet in ("cat", "dog"):
                Runner.run_sync(agent, f"I have a {pet}.", **memory.for_run("alice"))
                assert memory.memory.wait_for_learning()
        _on_loop(client.close())
    assert {"The user has a cat.", "The user has a dog."} < set(stored(shared))
    assert len(server.asked) == 5


def test_name_of_a_model_serves_as_the_extractor(shared, monkeypatch):
    def respond(asked):
        text = agent_or_extractor(asked["input"][-1]["content"])
        return 200, {"id": "1", "output": [assistant_message(text).model_dump()]}, {}

    with scripted_model.ScriptedModel(respond) as server:
        monkeypatch.setenv("OPENAI_BASE_URL", server.url)
        monkeypatch.setenv("OPENAI_API_KEY", "none")
        with CrdtMemory(shared, "m").memory as memory:
            memory.of("alice").before("I have a cat.")
            assert memory.wait_for_learning()
    assert (server.asked[0]["model"], "The user has a cat." in stored(shared)) == ("m", True)


@pytest.mark.parametrize("way", WAYS)
def test_memories_beside_the_message_stay_fixed_in_a_turn_and_enter_no_history(shared, way):
    memory = CrdtMemory(AgentMemory(shared), place="message")
    tea, session = tea_drinker(memory.memory), CrdtSession("may", shared)
    model = scripted(calling("remember", text="Likes juice."), calling("forget", memory_id=tea))
    agent = Agent(name="Clerk", instructions="Be kind.", model=model, tools=memory.tools)
    WAYS[way](agent, "A drink?", session=session, **memory.for_run("alice", "may"))
    assert_same_in_all_calls(shared, [one.input[0]["content"] for one in model.calls])
    assert {one.system_instructions for one in model.calls} == {"Be kind."}
    history = _on_loop(session.get_items())
    assert [one["content"] for one in history if one.get("role") == "user"] == ["A drink?"]


def test_request_to_forget_in_other_words_is_not_stored(shared):
    memory = CrdtMemory(AgentMemory(shared))
    model = scripted(calling("forget", **forgetting_epilepsy(memory.memory)))
    agent = Agent(name="Clerk", model=model, tools=memory.tools)
    WAYS["run"](agent, SCRATCH, **memory.for_run("alice", "may"))
    (forget,) = [one for one in model.last_call.tools if one.name == "forget"]
    assert_request_is_not_stored(shared, forget.params_json_schema)
