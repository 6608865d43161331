"""A ``TranscriptChannel`` holds the same messages as a list that each checkpoint keeps whole."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.messages import AnyMessage, HumanMessage, RemoveMessage
from langgraph.channels.transcript import TranscriptChannel
from langgraph.graph import START, StateGraph
from langgraph.graph.message import REMOVE_ALL_MESSAGES, add_messages

from crdtmem import Shared
from crdtmem.integrations.langgraph import CrdtSaver
from tests.integrations.langgraph.scenes import DELETED, config_of, joined, keys_below, with_regions


class Chat(TypedDict, total=False):
    messages: Annotated[list[AnyMessage], TranscriptChannel]


class PlainChat(TypedDict, total=False):
    messages: Annotated[list[AnyMessage], add_messages]


def chat_graph(saver: CrdtSaver, state: type = Chat) -> Any:
    """Return a graph whose two nodes answer with a message each."""

    def answer(name: str) -> Any:
        def said(chat: Any) -> Any:
            number = len(chat["messages"])
            return {"messages": [HumanMessage(f"{name} {number}", id=f"{name}{number}")]}

        return said

    builder = StateGraph(state).add_node("a", answer("a")).add_node("b", answer("b"))
    return builder.add_edge(START, "a").add_edge("a", "b").compile(checkpointer=saver)


def texts(state: Any) -> list[str]:
    return [message.content for message in state.values.get("messages", ())]


def some_messages(draw: random.Random, held: list[AnyMessage], turn: int) -> list[AnyMessage]:
    """Return new messages, a changed one, or the removal of one or all."""
    said = [HumanMessage(f"turn {turn}", id=f"t{turn}")]
    match draw.randrange(5):
        case 0 if held:
            return [HumanMessage(f"changed in {turn}", id=draw.choice(held).id)]
        case 1 if held:
            return [RemoveMessage(draw.choice(held).id), *said]
        case 2 if draw.random() < 0.2:
            return [RemoveMessage(REMOVE_ALL_MESSAGES), *said]
    return said


@pytest.mark.slow
def test_transcript_holds_the_messages_of_a_plain_list() -> None:
    draw = random.Random(7)
    with Shared("memory:") as memory:
        saver = CrdtSaver(memory)
        graph, plain = chat_graph(saver), chat_graph(saver, PlainChat)
        for turn in range(25):
            held = plain.get_state(config_of("plain")).values.get("messages", [])
            said = some_messages(draw, held, turn)
            plain.invoke({"messages": said}, config_of("plain"))
            graph.invoke({"messages": said}, config_of("a"))
            if turn % 10 == 9:
                saver.prune(["a", "plain"])
            histories = [
                [texts(state) for state in one.get_state_history(config_of(thread))]
                for one, thread in ((plain, "plain"), (graph, "a"))
            ]
            assert histories[0] == histories[1], turn
        saver.copy_thread("a", "copy")
        saver.delete_thread("a")
        assert texts(graph.get_state(config_of("copy"))) == histories[0][0]
        assert keys_below(memory, "checkpoints", "channels", "a") == [DELETED]


def test_checkpoint_adds_only_new_messages_to_a_transcript() -> None:
    with Shared("memory:") as memory:
        graph = chat_graph(CrdtSaver(memory))
        long = HumanMessage("words " * 10_000, id="long")
        graph.invoke({"messages": [long]}, config_of("a"))
        for turn in range(5):
            graph.invoke({"messages": [HumanMessage("more", id=f"m{turn}")]}, config_of("a"))

        async def size(held: Any) -> int:
            ((name,),) = [await held.spaces(prefix=("checkpoints", "channels", "a"))]
            keys = await held.space(*name).keys()
            return sum(len(value) for value in await held.space(*name).get_many(keys))

        # The input of the first turn holds the long message once more.
        assert memory.run(size) < 3 * len(long.content)


def test_prune_keeps_the_origin_of_a_fork() -> None:
    with CrdtSaver("memory:") as saver:
        graph = chat_graph(saver)
        graph.invoke({"messages": [HumanMessage("first", id="1")]}, config_of("a"))
        for turn in range(4):
            # Each turn changes the last message, so each forks off the one before.
            last = graph.get_state(config_of("a")).values["messages"][-1]
            changed = [HumanMessage(f"changed {turn}", id=last.id)]
            graph.invoke({"messages": changed}, config_of("a"))
            state = texts(graph.get_state(config_of("a")))
            saver.prune(["a"])
            assert texts(graph.get_state(config_of("a"))) == state
        assert state[0] == "first"


@pytest.mark.slow
def test_regions_that_go_on_with_one_transcript_both_keep_their_messages(tmp_path: Path) -> None:
    async def scene(pair: Any, here: Shared, there: Shared) -> None:
        graphs = [chat_graph(CrdtSaver(memory)) for memory in (here, there)]
        await graphs[0].ainvoke({"messages": [HumanMessage("hello", id="0")]}, config_of("a"))
        await joined(here, there)
        pair.part()
        said = [{"messages": [HumanMessage(name, id=name)]} for name in ("eu", "us")]
        await asyncio.gather(
            *[graph.ainvoke(one, config_of("a")) for graph, one in zip(graphs, said, strict=True)]
        )
        pair.join()
        await joined(here, there)
        for graph in graphs:
            history = [texts(state) async for state in graph.aget_state_history(config_of("a"))]
            for name in ("eu", "us"):
                assert ["hello", "a 1", "b 2", name, "a 4", "b 5"] in history

    with_regions(tmp_path, scene)
