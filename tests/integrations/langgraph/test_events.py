"""Runs of real graphs become events, without and with ``await``, also if they fail or pause."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, interrupt

from crdtmem import CrdtmemError, Shared, open_calls
from crdtmem.integrations.langgraph import CrdtSaver
from crdtmem.integrations.langgraph.events import CrdtEvents


@tool
def weather(city: str) -> str:
    """Return the weather."""
    if city == "Nowhere":
        raise ValueError("no such city")
    return f"rain in {city}"


@tool
def pay(amount: int) -> str:
    """Pay once a person agrees."""
    return "paid" if interrupt(f"Pay {amount}?") else "refused"


@tool
async def sleep() -> str:
    """Sleep for ever."""
    await asyncio.Event().wait()
    return ""


def calling(*calls: tuple[str, dict[str, Any]]) -> AIMessage:
    made = [
        {"name": name, "args": given, "id": f"{name}{n}"} for n, (name, given) in enumerate(calls)
    ]
    return AIMessage("", tool_calls=made)


def agent(*answers: AIMessage) -> Any:
    model = GenericFakeChatModel(messages=iter(answers))

    async def ask(state: MessagesState) -> Any:
        return {"messages": [await model.ainvoke(state["messages"])]}

    builder = StateGraph(MessagesState)
    builder.add_node("model", ask)
    builder.add_node("tools", ToolNode([weather, pay, sleep], handle_tool_errors=True))
    builder.add_edge(START, "model").add_conditional_edges("model", tools_condition)
    return builder.add_edge("tools", "model").compile(InMemorySaver())


@pytest.fixture
def memory() -> Iterator[Shared]:
    with Shared("memory:") as shared:
        yield shared


def events_of(memory: Shared) -> list[Any]:
    return memory.run(lambda held: held.space("runs").stream("events").read()).events


def test_parallel_calls_are_answered_and_an_interrupt_asks_for_approval(memory: Shared) -> None:
    graph = agent(
        calling(("weather", {"city": "Oslo"}), ("weather", {"city": "Nowhere"})),
        calling(("pay", {"amount": 3})),
        AIMessage("Done."),
    )

    async def run() -> None:
        with CrdtEvents(memory) as events:
            config = {"configurable": {"thread_id": "ada"}, "callbacks": [events]}
            await graph.ainvoke({"messages": [("user", "Hello")]}, config)
            async for _ in graph.astream(Command(resume=True), config):
                pass

    asyncio.run(run())
    events = events_of(memory)
    assert {event.key for event in events} == {"ada"}
    named = {event.dot: event for event in events}
    answered = [
        (event.kind, named[event.answers].value, event.value) for event in events if event.answers
    ]
    assert sorted(answered[:2], key=str) == [
        ("error", {"city": "Nowhere"}, "ValueError('no such city')"),
        ("result", {"city": "Oslo"}, "rain in Oslo"),
    ]
    assert [one[0] for one in answered[2:]] == ["paused", "approval", "result", "answer"]
    assert answered[3][2] == ["Pay 3?"]
    assert answered[4][2] == "paid"
    assert answered[5][1:] == ("Command(resume=True)", "Done.")
    assert events[0].value == {"messages": [["user", "Hello"]]}
    assert {event.headers.get("tool") for event in events if event.kind == "call"} == {
        "weather",
        "pay",
    }


def test_cancelled_run_leaves_no_open_call(memory: Shared) -> None:
    async def run() -> None:
        with CrdtEvents(memory) as events:
            begun = asyncio.Event()
            add = events.add

            def noted(kind: str, *given: Any, **more: Any) -> None:
                add(kind, *given, **more)
                if kind == "call":
                    begun.set()

            events.add = noted  # type: ignore[method-assign]
            config = {"configurable": {"thread_id": "ada"}, "callbacks": [events]}
            asked = agent(calling(("sleep", {}))).ainvoke({"messages": [("user", "Hi")]}, config)
            task = asyncio.create_task(asked)
            await begun.wait()
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(run())
    assert [event.kind for event in events_of(memory)] == ["message", "call", "error", "error"]
    stream = memory.run(lambda held: held.space("runs").stream("events").view(open_calls))
    assert stream == {}


def test_graph_without_messages_answers_with_its_result_on_a_running_loop(memory: Shared) -> None:
    def double(state: dict[str, int]) -> dict[str, int]:
        return {"n": state["n"] * 2}

    graph = StateGraph(dict).add_node("double", double).add_edge(START, "double").compile()

    async def run() -> None:
        with CrdtEvents(memory, space=("team", "log"), stream="graphs") as events:
            graph.invoke({"n": 2}, {"callbacks": [events]})

    asyncio.run(run())
    read = memory.run(lambda held: held.space("team", "log").stream("graphs").read()).events
    assert [(event.kind, event.value) for event in read] == [
        ("message", {"n": 2}),
        ("answer", {"n": 4}),
    ]
    assert read[0].key == read[1].key != ""


def test_closed_memory_does_not_disturb_a_run(caplog: pytest.LogCaptureFixture) -> None:
    memory = Shared("memory:")
    memory.close()
    events = CrdtEvents(memory)
    config = {"configurable": {"thread_id": "ada"}, "callbacks": [events]}
    state = asyncio.run(agent(AIMessage("Hi.")).ainvoke({"messages": [("user", "Hi")]}, config))
    with pytest.raises(CrdtmemError, match="lacks 2 events"):
        events.close()
    assert state["messages"][-1].content == "Hi."
    assert all("events of agents are lost" in line for line in caplog.messages)
    assert len(caplog.messages) == 2


@pytest.mark.sampled
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("place", ["configurable", "metadata", "context", "server"])
def test_events_get_the_mark_and_author_of_checkpoints(
    memory: Shared, place: str, is_async: bool
) -> None:
    answers = iter(
        [calling(("weather", {"city": "Oslo"}), ("pay", {"amount": 3})), AIMessage("Ok")]
    )
    builder = StateGraph(MessagesState).add_node("model", lambda _: {"messages": [next(answers)]})
    builder.add_node("tools", ToolNode([weather, pay])).add_edge("tools", "model")
    builder.add_edge(START, "model").add_conditional_edges("model", tools_condition)
    graph = builder.compile(CrdtSaver(memory, author="clerk"))

    def run(said: Any, named: dict[str, Any]) -> None:
        with CrdtEvents(memory) as events:
            configurable = {"thread_id": "t", **named.get("configurable", {})}
            if "server" in named:
                configurable["langgraph_auth_user_id"] = "ada"
            config = {"configurable": configurable, "callbacks": [events]}
            given = said, config | {"metadata": named.get("metadata", {})}
            if is_async:
                asyncio.run(graph.ainvoke(*given, context=named.get("context")))
            else:
                graph.invoke(*given, context=named.get("context"))

    run({"messages": [("user", "Hello")]}, {place: {"user_id": "ada"}})
    # The resumption names no user, as is usual for the answer of an approval.
    run(Command(resume=True), {})
    kinds = {event.kind for event in events_of(memory)}
    assert kinds == {"message", "call", "result", "paused", "approval", "answer"}
    written = memory.run(lambda held: held.mentions(author="clerk"))
    assert [one.about for one in written if one.space == ("runs",)] == [("ada",)] * len(
        events_of(memory)
    )
    memory.run(lambda held: held.erase("ada", reason="asked for it"))
    assert events_of(memory) == []
