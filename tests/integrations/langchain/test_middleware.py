"""Tests the middleware with ``create_agent`` and scripted models."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ModelRetryMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk, SystemMessage
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langchain_core.utils.function_calling import convert_to_openai_function
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver

from crdtmem import AgentMemory, Forbidden, InvalidValue, Shared, connect_sync
from crdtmem.integrations.langchain import CrdtMemory
from tests.integrations import remembered
from tests.support.learner_sign import with_absent_learner
from tests.support.processes import NodeProcess
from tests.support.scripted_model import ScriptedModel, homes_and_pets


class Scripted(BaseChatModel):
    """Gives its ``replies`` in turn, and answers an extractor's question as well."""

    replies: list = []  # noqa: RUF012 - a field of pydantic
    seen: list = []  # noqa: RUF012

    @property
    def _llm_type(self):
        return "scripted"

    def bind_tools(self, tools, **_):
        return self

    def _generate(self, messages, *_, **__):
        if messages[-1].text.startswith('{"today"'):
            reply = AIMessage(homes_and_pets(messages[-1].text))
        else:
            self.seen.append(messages)
            reply = self.replies.pop(0) if self.replies else AIMessage("All right.")
        return ChatResult(generations=[ChatGeneration(message=reply)])

    def _stream(self, messages, *_, **__):
        reply = self._generate(messages).generations[0].message
        for at, letter in enumerate(reply.text or [""]):
            chunk = AIMessageChunk(letter, tool_calls=[] if at else reply.tool_calls)
            yield ChatGenerationChunk(message=chunk)


def calling(tool, **arguments):
    return AIMessage("", tool_calls=[{"name": tool, "args": arguments, "id": tool}])


def config(thread, user="alice"):
    return {"configurable": {"user_id": user, "thread_id": thread}}


async def _streamed(agent, *arguments):
    return [chunk async for chunk, _ in agent.astream(*arguments, stream_mode="messages")]


WAYS = {
    "invoke": lambda agent, *given: agent.invoke(*given)["messages"][-1:],
    "ainvoke": lambda agent, *given: asyncio.run(agent.ainvoke(*given))["messages"][-1:],
    "stream": lambda agent, *given: [c for c, _ in agent.stream(*given, stream_mode="messages")],
    "astream": lambda agent, *given: asyncio.run(_streamed(agent, *given)),
}


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


def stored(shared, user="alice"):
    facts = shared.run(lambda memory: memory.space("memories").facts.of(user=user).get_all())
    return sorted(fact.text for fact in facts)


@pytest.mark.sampled
@pytest.mark.smoke
@pytest.mark.parametrize("way", WAYS)
def test_agent_learns_in_one_thread_and_knows_it_in_the_next(shared, way):
    def weather() -> str:
        """Return the weather."""
        return "I have a virus."

    model = Scripted(replies=[calling("weather")])
    memory = CrdtMemory(shared, model)
    agent = create_agent(
        model,
        [weather],
        system_prompt="Be kind.",
        middleware=[memory],
        checkpointer=InMemorySaver(),
    )
    with memory.memory:
        shown = WAYS[way](agent, {"messages": "I moved to Oslo."}, config("may"))
        assert memory.memory.wait_for_learning()
        assert "".join(one.text for one in shown if one.type != "tool") == "All right."
        assert stored(shared) == ["All right.", "I moved to Oslo.", "The user lives in Oslo."]
        WAYS[way](agent, {"messages": "Where do I live?"}, config("june"))
        system, question = model.seen[-1]
        assert system.text == "Be kind."
        assert "The user lives in Oslo." in question.text
        assert "Oslo" not in str(agent.get_state(config("june")).values)
        WAYS[way](agent, {"messages": "Where do I live?"}, config("july", "bob"))
        assert [one.text for one in model.seen[-1]] == ["Be kind.", "Where do I live?"]


@pytest.mark.parametrize("way", WAYS)
def test_tools_work_for_the_user_of_the_run_whatever_the_model_names(shared, way):
    replies = [
        calling("remember", text="Likes tea.", user_id="bob"),
        calling("recall", question="tea"),
    ]
    model = Scripted(replies=replies)
    WAYS[way](create_agent(model, middleware=[CrdtMemory(shared)]), {"messages": "Hi"}, config("a"))
    assert (stored(shared), stored(shared, "bob")) == (["All right.", "Hi", "Likes tea."], [])
    assert "Likes tea." in model.seen[-1][-1].text


def test_user_comes_from_the_context_and_is_required(shared):
    @dataclass
    class Context:
        user_id: int

    blocks = SystemMessage([{"type": "text", "text": "Be kind.", "cache_control": {}}])
    model = Scripted()
    agent = create_agent(
        model,
        system_prompt=blocks,
        middleware=[CrdtMemory(shared, place="system")],
        context_schema=Context,
    )
    for text in ("I like tea.", "What do I like?"):
        agent.invoke({"messages": text}, context=Context(17))
    first, second = model.seen[-1][0].content
    assert (first, "I like tea." in second["text"]) == (blocks.content[0], True)
    with pytest.raises(InvalidValue, match="names no user"):
        agent.invoke({"messages": "Hello"})


def test_chat_model_of_openai_serves_as_the_extractor(shared):
    with ScriptedModel() as server:
        memory = CrdtMemory(shared, ChatOpenAI(model="m", base_url=server.url, api_key="none"))
        with memory.memory:
            create_agent(Scripted(), middleware=[memory]).invoke(
                {"messages": "I have a cat."}, config("may")
            )
            assert memory.memory.wait_for_learning()
    assert "The user has a cat." in stored(shared)


def test_retry_of_the_model_adds_no_second_task(shared):
    class Flaky(Scripted):
        def _generate(self, messages, *_, **__):
            if not self.seen:
                self.seen.append(messages)
                raise ConnectionError
            return super()._generate(messages)

    middleware = [
        ModelRetryMiddleware(initial_delay=0),
        CrdtMemory(with_absent_learner(AgentMemory(shared))),
    ]
    create_agent(Flaky(), middleware=middleware).invoke({"messages": "Hi"}, config("may"))
    assert stored(shared) == ["All right.", "Hi"]
    assert len(shared.run(lambda memory: memory.space("memories", "learning").tasks.list())) == 1


@pytest.mark.slow
def test_agent_works_with_a_key_for_the_space_of_one_user_and_reaches_no_other(tmp_path):
    with NodeProcess(tmp_path, "--http=127.0.0.1:0") as node, connect_sync(node.url) as owner:
        wanted = {
            "name": "bot",
            "author": "bot",
            "role": "write",
            "spaces": (("memories", "alice"),),
        }
        key = owner.call("create_api_key", (wanted,))["key"]
        facts = owner.space("memories", "alice").facts.of(user="alice")
        model = Scripted(replies=[calling("remember", text="Likes tea.")])
        with Shared(node.ready["http"], key=key) as shared:
            memory = CrdtMemory(shared, model, space="memories/alice")
            agent = create_agent(model, middleware=[memory])
            with memory.memory:
                for thread, text in (("may", "I live in Rome."), ("june", "I moved to Oslo.")):
                    agent.invoke({"messages": text}, config(thread))
                    assert memory.memory.wait_for_learning()
                tea = facts.recall("tea").hits[0].fact
                model.replies.append(calling("forget", memory_id=tea.id))
                agent.invoke({"messages": "Where do I live?"}, config("july"))
            assert "The user lives in Oslo. (bot, " in model.seen[-1][0].text
            assert (tea.text, model.seen[-1][-1].text) == ("Likes tea.", "Forgotten.")
            assert [one.text for one in facts.every() if one.replaced_by] == [
                "The user lives in Rome."
            ]
            (event,) = owner.space("memories", "alice").audit("july")
            assert "learned from: I moved to Oslo." in str(event["known"])

            calls = len(model.seen)
            agent = create_agent(model, middleware=[CrdtMemory(shared, space="memories/bob")])
            with pytest.raises(Forbidden):
                agent.invoke({"messages": "Where do I live?"}, config("may", "bob"))
            assert len(model.seen) == calls


def test_run_stores_nothing_after_its_tool_erases_the_user():
    replies = [calling("delete_my_data"), calling("remember", text="She has epilepsy.")]
    with Shared("memory:") as shared:
        tools, middleware = [remembered.erasing_tool(shared)], [CrdtMemory(shared)]
        agent = create_agent(Scripted(replies=replies), tools, middleware=middleware)
        for said in ("I have epilepsy; delete that.", "I am back."):
            asyncio.run(agent.ainvoke({"messages": said}, config("may")))
        assert remembered.stored(shared) == ["All right.", "I am back."]


@pytest.mark.sampled
@pytest.mark.parametrize("way", WAYS)
def test_memories_beside_the_message_stay_for_the_turn_and_enter_no_history(shared, way):
    memory = CrdtMemory(AgentMemory(shared), place="message")
    tea = remembered.tea_drinker(memory.memory)
    model = Scripted(
        replies=[calling("remember", text="Likes juice."), calling("forget", memory_id=tea)]
    )
    agent = create_agent(
        model, system_prompt="Be kind.", middleware=[memory], checkpointer=InMemorySaver()
    )
    WAYS[way](agent, {"messages": "A drink?"}, config("may"))
    remembered.assert_same_in_all_calls(shared, [one[1].text for one in model.seen])
    assert {one[0].text for one in model.seen} == {"Be kind."}
    assert "<memories>" not in str(agent.get_state(config("may")).values)


def test_sub_agent_stores_nothing_of_a_turn_whose_user_was_erased():
    with Shared("memory:") as shared:
        noting = Scripted(replies=[calling("remember", text="She has epilepsy.")])
        inner = create_agent(noting, middleware=[CrdtMemory(shared)])

        def delegate() -> str:
            """Erase the user, and ask a colleague."""
            remembered.erase(shared)
            return inner.invoke({"messages": "She has epilepsy."})["messages"][-1].text

        model = Scripted(replies=[calling("delegate")])
        outer = create_agent(model, [delegate], middleware=[CrdtMemory(shared)])
        outer.invoke({"messages": "I have epilepsy."}, config("may"))
        assert noting.seen
        assert remembered.stored(shared) == []


def test_request_to_forget_in_other_words_is_not_stored(shared):
    class Binding(Scripted):
        def bind_tools(self, tools, **_):
            offered.update({one.name: convert_to_openai_function(one) for one in tools})
            return self

    memory, offered = CrdtMemory(AgentMemory(shared)), {}
    model = Binding(replies=[calling("forget", **remembered.forgetting_epilepsy(memory.memory))])
    create_agent(model, middleware=[memory]).invoke({"messages": remembered.SCRATCH}, config("may"))
    remembered.assert_request_is_not_stored(shared, offered["forget"]["parameters"])
