"""The middleware finds a run's user where the saver, the store and the events find it."""

import asyncio
from types import SimpleNamespace

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.language_models.fake_chat_models import FakeMessagesListChatModel
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState, StateGraph
from langgraph.types import Command

from crdtmem import AgentMemory, InvalidValue, Shared, Team
from crdtmem.integrations.langchain import CrdtMemory
from crdtmem.integrations.langgraph import CrdtSaver

ASKED = {"messages": "I am Ms Miller, and need a clinic."}
THREAD = {"configurable": {"thread_id": "t"}}


class Scripted(FakeMessagesListChatModel):
    def bind_tools(self, tools, **options):
        return self


def find_clinic(need: str) -> str:
    """Find a clinic."""
    return "North Clinic has a free bed."


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


@pytest.fixture
def memory(shared):
    with AgentMemory(shared, team=Team("desk", learn_from=["find_clinic"])) as opened:
        yield opened


def clerk(memory, *more, saver=None, **options):
    call = {"name": "find_clinic", "args": {"need": "a bed for Ms Miller"}, "id": "1"}
    model = Scripted(responses=[AIMessage("", tool_calls=[call]), AIMessage("North, Ms Miller.")])
    middleware = [CrdtMemory(memory, **options), *more]
    return create_agent(model, [find_clinic], middleware=middleware, checkpointer=saver)


def marks(shared):
    return {one.about for one in shared.run(lambda held: held.mentions("Miller"))}


def is_shared(memory):
    return "Miller" in memory.of("bob").before("Which clinic has a bed?", store=False).text


@pytest.mark.parametrize(
    "given",
    [
        {"config": {"metadata": {"user_id": 0}}},
        {"config": {"configurable": {"langgraph_auth_user_id": "0", "user_id": 0}}},
        {"config": {"configurable": {"langgraph_auth_user": SimpleNamespace(identity="0")}}},
        {"context": {"user_id": 0}},
    ],
    ids=["metadata", "server", "account", "context"],
)
def test_user_of_the_run_goes_before_the_constructors(shared, memory, given):
    clerk(memory, user="bob").invoke(ASKED, **given)
    assert (marks(shared), is_shared(memory)) == ({("0",)}, False)


@pytest.mark.parametrize(
    "config",
    [
        {"configurable": {"langgraph_auth_user_id": "ada", "user_id": "bob"}},
        {"configurable": {"langgraph_auth_user_id": "ada"}, "metadata": {"user_id": "bob"}},
        {"configurable": {"user_id": "ada"}, "metadata": {"user_id": "bob"}},
    ],
)
def test_run_that_names_two_users_is_refused(shared, memory, config):
    with pytest.raises(InvalidValue, match=r"authenticated|names 2 users"):
        clerk(memory).invoke(ASKED, config)
    assert marks(shared) == set()


@pytest.mark.parametrize("is_nested", [False, True], ids=["agent", "subgraph"])
def test_user_of_the_constructor_marks_all_checkpoints(shared, memory, is_nested):
    graph = clerk(memory, saver=None if is_nested else CrdtSaver(shared), user="ada")
    if is_nested:
        builder = StateGraph(MessagesState).add_node("clerk", graph).set_entry_point("clerk")
        graph = builder.compile(CrdtSaver(shared))
    assert asyncio.run(graph.ainvoke(ASKED, THREAD)).keys() == {"messages"}
    assert graph.get_state(THREAD).values.keys() == {"messages"}
    assert marks(shared) == {("ada",)}


@pytest.mark.sampled
@pytest.mark.parametrize("is_async", [False, True], ids=["invoke", "ainvoke"])
@pytest.mark.parametrize("has_own_saver", [True, False], ids=["CrdtSaver", "other saver"])
@pytest.mark.parametrize("user", ["ada", None])
def test_resumed_run_shares_only_without_a_user(shared, memory, user, has_own_saver, is_async):
    saver = CrdtSaver(shared) if has_own_saver else InMemorySaver()
    agent = clerk(memory, HumanInTheLoopMiddleware({"find_clinic": True}), saver=saver)
    agent.invoke(ASKED, {"configurable": {"thread_id": "t", "user_id": user}})
    approval = Command(resume={"decisions": [{"type": "approve"}]})
    asyncio.run(agent.ainvoke(approval, THREAD)) if is_async else agent.invoke(approval, THREAD)
    assert is_shared(memory) == (user is None)
    assert marks(shared) == {(user,) if user else ()}


def test_new_message_without_a_user_gets_no_memories_of_the_threads_user(shared):
    agent = clerk(shared, saver=CrdtSaver(shared))
    agent.invoke(ASKED, {"configurable": {"thread_id": "t", "user_id": "ada"}})
    with pytest.raises(InvalidValue, match="names no user"):
        agent.invoke(ASKED, THREAD)


@pytest.mark.parametrize("has_saver", [True, False])
def test_agent_with_its_own_thread_keeps_the_callers_user(shared, memory, has_saver):
    agent = clerk(memory, saver=CrdtSaver(shared) if has_saver else None)
    builder = StateGraph(MessagesState).add_node("ask", lambda _: agent.invoke(ASKED, THREAD))
    builder.set_entry_point("ask").compile().invoke(ASKED, {"configurable": {"user_id": "ada"}})
    assert (marks(shared), is_shared(memory)) == ({("ada",)}, False)
