"""Plays the table of situations with LangChain, in both orders of middleware."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import AgentMiddleware
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_config
from langgraph.graph import MessagesState, StateGraph
from langgraph.types import Command, interrupt

from crdtmem import Shared
from crdtmem.integrations.langchain import CrdtMemory
from crdtmem.integrations.langchain import run as langchain_run
from tests.integrations.remembered import stored
from tests.integrations.situations import RAW, SITUATIONS, Refused, check_situation, redact
from tests.integrations.teamwork import (
    ANSWER,
    LOOK,
    QUESTION,
    SCOUTS,
    TEAMWORK,
    check_teamwork,
    port_status,
)


class Model(GenericFakeChatModel):
    refuses: bool = False
    seen: list = []  # noqa: RUF012 - a field of pydantic

    def bind_tools(self, tools, **_):
        return self

    def _generate(self, messages, *_, **__):
        if self.refuses:
            raise Refused
        self.seen.append(messages)
        return super()._generate(messages)


def redacted(message):
    return message.model_copy(update={"content": redact(message.text)})


class Guard(AgentMiddleware):
    def __init__(self, event):
        self.event = event

    def wrap_model_call(self, request, handler):
        if self.event == "block input":
            raise Refused
        if self.event == "redact input":
            request = request.override(messages=[*map(redacted, request.messages)])
        return handler(request)

    async def awrap_model_call(self, request, handler):
        return await self.wrap_model_call(request, handler)

    def after_agent(self, state, runtime):
        if self.event == "block output":
            raise Refused
        if self.event == "redact output":
            return {"messages": [redacted(state["messages"][-1])]}
        return None


def play(order, is_async, memory, run):
    middleware = [CrdtMemory(memory, user="alice"), Guard(run.event)][::order]

    def act():
        """Do what the situation demands."""
        if run.event == "sub-agent":
            helper = create_agent(Model(messages=iter([RAW])), middleware=middleware)
            return helper.invoke({"messages": RAW})["messages"][-1].text
        if run.event == "hand-off":
            return Command(goto="expert", graph=Command.PARENT)
        return interrupt("May I?")

    calls = [AIMessage("", tool_calls=[{"name": "act", "args": {}, "id": "1"}])]
    replies = [*calls * (run.event in ("sub-agent", "hand-off", "interrupt")), run.answer]
    model = Model(messages=iter(replies), refuses=run.event == "model refuses")
    agent = create_agent(model, [act], middleware=middleware, checkpointer=InMemorySaver())
    if run.event == "hand-off":
        team = StateGraph(MessagesState).add_node("clerk", agent).add_node("expert", agent)
        agent = team.set_entry_point("clerk").compile()
    config = {"configurable": {"thread_id": "may"}}
    resumes = [Command(resume="Yes.")] * (run.event == "interrupt")
    for given in [{"messages": [HumanMessage(run.text, id="m1")]}, *resumes]:
        asyncio.run(agent.ainvoke(given, config)) if is_async else agent.invoke(given, config)
    return model.seen


@pytest.mark.sampled
@pytest.mark.parametrize("is_async", [False, True], ids=["invoke", "ainvoke"])
@pytest.mark.parametrize("order", [1, -1], ids=["memory first", "memory last"])
@pytest.mark.parametrize("name", SITUATIONS)
def test_memory_holds_only_the_outcome(name, order, is_async):
    check_situation(name, partial(play, order, is_async))


@pytest.mark.sampled
@pytest.mark.parametrize("is_async", [False, True], ids=["invoke", "ainvoke"])
@pytest.mark.parametrize("name", [name for name in SITUATIONS if not name.startswith("output")])
def test_turn_is_stored_with_one_warning_without_private_hook(name, is_async, monkeypatch, caplog):
    def public_config():
        given = get_config()["configurable"]
        public = {key: given[key] for key in given if not key.startswith("__")}
        return {**get_config(), "configurable": public}

    monkeypatch.setattr(langchain_run, "get_config", public_config)
    langchain_run._warn_once.cache_clear()
    check_situation(name, partial(play, 1, is_async))
    assert caplog.text.count("does not show CrdtMemory the end of a run") == 1


def test_message_whose_response_a_content_filter_ends_is_not_stored():
    reply = AIMessage("", response_metadata={"finish_reason": "content_filter"})
    with Shared("memory:") as shared:
        middleware = [CrdtMemory(shared, user="alice")]
        create_agent(Model(messages=iter([reply])), middleware=middleware).invoke({"messages": RAW})
        assert stored(shared) == []


def work(is_async, memories, user, route, call):
    middleware = [*map(CrdtMemory, memories)]

    def calling(name, args):
        first = AIMessage("", tool_calls=[{"name": name, "args": args, "id": name}])
        return Model(messages=iter([first, ANSWER]))

    def delegate():
        """Pass the work to the scout."""
        if route == "hand-off":
            return Command(goto="scout", graph=Command.PARENT)
        return scout.invoke({"messages": QUESTION})["messages"][-1].text

    model = calling(*call)
    scout = create_agent(model, [port_status], middleware=middleware, name="scout")
    chief = create_agent(calling("delegate", {}), [delegate], middleware=middleware, name="chief")
    graph = StateGraph(MessagesState).add_node(chief).add_node(scout)
    agent = scout if route == "direct" else graph.set_entry_point("chief").compile()
    given = {"messages": QUESTION}, {"configurable": {"user_id": user}}
    asyncio.run(agent.ainvoke(*given)) if is_async else agent.invoke(*given)
    return model.seen


@pytest.mark.sampled
@pytest.mark.parametrize("is_async", [False, True], ids=["invoke", "ainvoke"])
@pytest.mark.parametrize("name", TEAMWORK)
def test_agent_works_in_a_team(name, is_async):
    check_teamwork(name, partial(work, is_async))


@pytest.mark.parametrize("order", [1, -1], ids=["user first", "team first"])
@pytest.mark.parametrize("user", ["alice", ""])
def test_result_is_shared_only_if_no_adapter_names_a_user(user, order):
    with Shared("memory:") as shared:
        team = CrdtMemory(shared, team=SCOUTS, tools=False)
        adapters = [CrdtMemory(shared, user=user, team="clerks", tools=False), team][::order]
        call = AIMessage("", tool_calls=[{"name": LOOK[0], "args": LOOK[1], "id": "1"}])
        model = Model(messages=iter([call, ANSWER]))
        create_agent(model, [port_status], middleware=adapters).invoke({"messages": QUESTION})
        assert ("strike" in team.memory.of().before(QUESTION).text) != bool(user)
