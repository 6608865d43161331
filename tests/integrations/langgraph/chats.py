"""A graph that only keeps its input: messages, files, and notes in a ``DeltaChannel``."""

from __future__ import annotations

import random
from typing import Annotated, Any, TypedDict

from langchain_core.messages import AnyMessage, HumanMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.graph import START, StateGraph
from langgraph.graph.message import add_messages

from crdtmem import Shared
from crdtmem.integrations.langgraph import CrdtSaver
from tests.integrations.langgraph.scenes import config_of


def appended(state: list[str], writes: list[list[str]]) -> list[str]:
    """Return a state with all writes appended."""
    return [*state, *[text for write in writes for text in write]]


class Plain(TypedDict, total=False):
    messages: Annotated[list[AnyMessage], add_messages]
    files: dict[str, str]


class Chat(Plain, total=False):
    notes: Annotated[list[str], DeltaChannel(appended)]


def chat_graph(saver: CrdtSaver, state: type = Chat) -> Any:
    return StateGraph(state).add_node("n", lambda _: {}).add_edge(START, "n").compile(saver)


def text(number: int, size: int = 1_000) -> str:
    return f"word{number}x " + random.Random(number).randbytes(size // 2).hex()


def say(graph: Any, number: int, size: int = 1_000, user: str = "", **more: Any) -> Any:
    said = {"messages": [HumanMessage(text(number, size), id=f"{number}")], **more}
    return graph.invoke(said, {"configurable": {"thread_id": "a", "user_id": user}})


def ids(graph: Any, thread: str = "a") -> list[int]:
    return [int(one.id) for one in graph.get_state(config_of(thread)).values.get("messages", ())]


def stored_bytes(memory: Shared) -> int:
    async def size(held: Any) -> int:
        space = held.space("checkpoints", "channels", "a", "-")
        keys = await space.keys()
        return sum([
            len(value) if type(value) is bytes else value.get("$blob", {}).get("size", 0)
            for value in await space.get_many(keys)
        ])  # fmt: skip

    return memory.run(size)
