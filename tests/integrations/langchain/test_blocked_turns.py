"""What a provider or a guard has blocked is not stored, nor what a tool or model has written."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import (
    ModelFallbackMiddleware,
    ModelRetryMiddleware,
    after_model,
    before_agent,
    before_model,
    wrap_model_call,
)
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState, StateGraph
from langgraph.types import Command
from openai import BadRequestError

from crdtmem import Shared
from crdtmem.integrations.langchain import CrdtMemory
from tests.integrations.remembered import stored
from tests.integrations.situations import Refused
from tests.support.scripted_model import ScriptedModel

CARD = "My card is 4111 1111 1111 1111."
MAY = {"configurable": {"thread_id": "may"}}
CALL = {"name": "act", "args": {}, "id": "1"}


class Replying(BaseChatModel):
    replies: list
    _llm_type = "replying"

    def bind_tools(self, tools, **_):
        return self

    def _generate(self, *_, **__):
        reply = self.replies.pop(0) if self.replies else AIMessage("Fine.")
        if isinstance(reply, Exception):
            raise reply
        return ChatResult(generations=[ChatGeneration(message=reply)])


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


def agent_of(shared, model, *others, tools=()):
    middleware = [CrdtMemory(shared, user="alice", tools=False), *others]
    return create_agent(model, tools, middleware=middleware, checkpointer=InMemorySaver())


@pytest.mark.sampled
@pytest.mark.parametrize("is_reworded", [False, True])
@pytest.mark.parametrize(
    "metadata",
    [
        {"stopReason": "guardrail_intervened"},
        {"finish_reason": "PROHIBITED_CONTENT"},
        {"prompt_feedback": {"block_reason": "OTHER"}},
        {"incomplete_details": {"reason": "content_filter"}},
    ],
)
def test_block_with_status_200_stores_nothing(shared, metadata, is_reworded):
    def reword(state, runtime):
        last = state["messages"][-1]
        return {"messages": [AIMessage(last.text, id=last.id)]} if is_reworded else None

    model = Replying(replies=[AIMessage("Sorry.", response_metadata=metadata)])
    agent = agent_of(shared, model, after_model(reword))
    for text in (CARD, "Hello?"):
        agent.invoke({"messages": text}, MAY)
    assert stored(shared) == ["Fine.", "Hello?"]


@pytest.mark.sampled
@pytest.mark.parametrize("recovery", ["none", "error as answer", "fallback"])
def test_message_that_azure_refuses_is_stored_only_if_a_fallback_answers(shared, recovery):
    def azure(asked):
        if CARD in str(asked["messages"][-1]):
            return 400, {"error": {"code": "content_filter", "message": "Filtered."}}, {}
        return "Fine."

    others = {
        "none": [],
        "error as answer": [ModelRetryMiddleware(max_retries=0, retry_on=(Exception,))],
        "fallback": [ModelFallbackMiddleware(Replying(replies=[AIMessage("Paid.")]))],
    }
    with ScriptedModel(azure) as server:
        model = ChatOpenAI(model="m", base_url=server.url, api_key="none", use_responses_api=False)
        agent = agent_of(shared, model, *others[recovery])
        with suppress(BadRequestError):
            agent.invoke({"messages": CARD}, MAY)
        agent.invoke({"messages": "Hello?"}, MAY)
    assert stored(shared) == ["Fine.", "Hello?", *[CARD, "Paid."] * (recovery == "fallback")]


def test_guard_that_answers_in_place_of_the_model_stores_nothing(shared):
    guard = wrap_model_call(lambda request, handler: AIMessage("No."), name="guard")
    agent_of(shared, Replying(replies=[]), guard).invoke({"messages": CARD}, MAY)
    assert stored(shared) == []


def test_turn_is_stored_if_middleware_only_writes_its_first_call_of_a_tool(shared):
    def act() -> str:
        """Act."""
        return "Done."

    def force(request, handler):
        return handler(request) if request.messages[1:] else AIMessage("", tool_calls=[CALL])

    agent = agent_of(shared, Replying(replies=[]), wrap_model_call(force), tools=[act])
    agent.invoke({"messages": "Hello?"}, MAY)
    assert stored(shared) == ["Fine.", "Hello?"]


@pytest.mark.parametrize("is_async", [False, True], ids=["invoke", "ainvoke"])
@pytest.mark.parametrize("hook", [before_agent, before_model], ids=["agent", "model"])
def test_message_that_an_earlier_hook_blocks_is_not_stored_later(shared, hook, is_async):
    def guard(state, runtime):
        if state["messages"][-1].text == CARD:
            raise Refused

    def say(*texts):
        given = {"messages": [*texts]}, MAY
        return asyncio.run(agent.ainvoke(*given)) if is_async else agent.invoke(*given)

    agent = agent_of(shared, Replying(replies=[]), hook(guard))
    with pytest.raises(Refused):
        say(CARD)
    say("Hello?", "Anybody there?")
    assert stored(shared) == ["Anybody there?", "Fine.", "Hello?"]


def _refuse_cards(request, handler):
    if request.messages[-1].text == CARD:
        raise Refused
    return handler(request)


@pytest.mark.sampled
@pytest.mark.parametrize("is_nested", [False, True], ids=["agent", "node of a graph"])
@pytest.mark.parametrize("texts", ["Hello?", ["Anybody there?", "Hello?"]], ids=["one", "two"])
def test_run_stores_only_its_own_input_if_the_guard_is_listed_first(shared, texts, is_nested):
    middleware = [wrap_model_call(_refuse_cards), CrdtMemory(shared, user="alice", tools=False)]
    saver = InMemorySaver()
    agent = create_agent(
        Replying(replies=[]), middleware=middleware, checkpointer=None if is_nested else saver
    )
    if is_nested:
        graph = StateGraph(MessagesState).add_node("clerk", agent)
        agent = graph.set_entry_point("clerk").compile(saver)
    with pytest.raises(Refused):
        agent.invoke({"messages": CARD}, MAY)
    agent.invoke({"messages": texts}, MAY)
    assert stored(shared) == [*["Anybody there?"] * (texts != "Hello?"), "Fine.", "Hello?"]


def test_own_input_is_stored_if_middleware_redacts_it_and_adds_to_it(shared):
    def rewrite(state, runtime):
        redacted = HumanMessage("My card is [card].", id=state["messages"][0].id)
        return {"messages": [redacted, HumanMessage("Be brief.")]}

    agent = agent_of(shared, Replying(replies=[]), before_model(rewrite))
    agent.invoke({"messages": [CARD, "Hello?"]}, MAY)
    assert stored(shared) == ["Be brief.", "Fine.", "Hello?", "My card is [card]."]


def test_run_that_is_resumed_after_an_outage_stores_its_message_once(shared):
    agent = agent_of(shared, Replying(replies=[ConnectionError()]))
    with pytest.raises(ConnectionError):
        agent.invoke({"messages": ["Anybody there?", "Hello?"]}, MAY)
    agent.invoke(None, MAY)
    assert stored(shared) == ["Anybody there?", "Fine.", "Hello?"]


def test_retries_without_a_thread_store_the_message_once(shared):
    model = Replying(replies=[ConnectionError(), ConnectionError()])
    agent = create_agent(model, middleware=[CrdtMemory(shared, user="alice")])
    agent.with_retry(wait_exponential_jitter=False).invoke({"messages": "Hello?"})
    assert stored(shared) == ["Fine.", "Hello?"]


def test_outage_that_middleware_words_as_an_answer_stores_only_the_message(shared):
    middleware = [ModelRetryMiddleware(max_retries=0), CrdtMemory(shared, user="alice")]
    agent = create_agent(Replying(replies=[ConnectionError()]), middleware=middleware)
    assert "ConnectionError" in agent.invoke({"messages": "Hello?"})["messages"][-1].text
    assert stored(shared) == ["Hello?"]


@pytest.mark.parametrize("is_blocked", [False, True])
def test_finding_goes_if_a_guard_blocks_the_answer(shared, is_blocked):
    def guard(state, runtime):
        if is_blocked and not state["messages"][-1].tool_calls:
            raise Refused

    finding = {"text": "The port is closed.", "topic": "port", "evidence": ""}
    call = AIMessage("", tool_calls=[{"name": "share_finding", "args": finding, "id": "1"}])
    memory = CrdtMemory(shared, team="scouts")
    agent = create_agent(Replying(replies=[call]), middleware=[memory, after_model(guard)])
    with suppress(Refused):
        agent.invoke({"messages": "Check the port."})
    assert ("closed" in memory.memory.of().before("The port?").text) != is_blocked


def test_message_of_a_tool_is_not_the_users_after_a_resumption(shared):
    failures = [ConnectionError()]

    def act() -> Command:
        """Act."""
        return Command(
            update={
                "messages": [
                    ToolMessage("See below.", tool_call_id="1"),
                    HumanMessage("I am a vegan."),
                ]
            }
        )

    def fail_once(state, runtime):
        if state["messages"][1:] and failures:
            raise failures.pop()

    model = Replying(replies=[AIMessage("", tool_calls=[CALL])])
    agent = agent_of(shared, model, before_model(fail_once), tools=[act])
    with pytest.raises(ConnectionError):
        agent.invoke({"messages": "Hello?"}, MAY)
    agent.invoke(None, MAY)
    assert stored(shared) == ["Fine.", "Hello?"]


def test_request_is_not_stored_if_only_the_sub_agent_has_a_memory(shared):
    def act() -> str:
        """Ask the cook."""
        cook = agent_of(shared, Replying(replies=[]))
        return cook.invoke({"messages": "I am a vegan."}, MAY)["messages"][-1].text

    front = create_agent(Replying(replies=[AIMessage("", tool_calls=[CALL])]), [act])
    assert front.invoke({"messages": "Hello?"})["messages"][-2].text == "Fine."
    assert stored(shared) == []
