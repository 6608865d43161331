"""A graph that only keeps its input: messages, files, and notes in a ``DeltaChannel``."""

from __future__ import annotations

from typing import Annotated, Any, TypedDict

from langchain_core.messages import AnyMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.graph import START, StateGraph
from langgraph.graph.message import add_messages

from crdtmem.integrations.langgraph import CrdtSaver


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
