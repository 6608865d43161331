"""A graph that calls two tools in each turn, in the forms in which a chat can be stored."""

from __future__ import annotations

import operator
from typing import Annotated, Any, TypedDict

from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, ToolMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.graph import START, StateGraph, add_messages
from langgraph.types import interrupt

from crdtmem.integrations.langgraph import CrdtSaver
from crdtmem.testing import Regions
from tests.integrations.langgraph.newer_channels import TRANSCRIPT_CHANNELS

THREAD = {"configurable": {"thread_id": "t"}}


def _folded(state: list[Any], writes: list[Any]) -> Any:
    for write in writes:
        state = add_messages(state, write)
    return state


CHATS = {
    "reducer": add_messages,
    "without ids": operator.add,
    "delta": DeltaChannel(_folded),
    "snapshots": DeltaChannel(_folded, snapshot_frequency=3),
    **TRANSCRIPT_CHANNELS,
}


def shop(chat: Any = add_messages, during: Any = lambda text: None) -> StateGraph:
    """Return a graph in which "pay" asks for an approval, and "trim" removes the first turn."""
    summed = {"notes": Annotated[list, operator.add], "turns": Annotated[int, operator.add]}
    state = TypedDict(
        "state", {"messages": Annotated[list, chat], "amount": int, "paid": int, **summed}
    )

    def call(held):
        text = held["messages"][-1].content
        calls = [{"name": "look", "args": {"for": text}, "id": f"call {n}"} for n in (1, 2)]
        gone = [RemoveMessage(id=one.id) for one in held["messages"][:5] if "trim" in text]
        return {"messages": [*gone, AIMessage("", tool_calls=calls)], "notes": [text], "turns": 1}

    def tools(held):
        calls = held["messages"][-1].tool_calls
        text = calls[0]["args"]["for"]
        during(text)
        is_paid = "pay" in text and interrupt((text, held["amount"]))
        results = [ToolMessage(text, tool_call_id=one["id"]) for one in calls]
        return {"messages": [*results, AIMessage("Done.")]} | (
            {"paid": held["amount"]} if is_paid else {}
        )

    return StateGraph(state).add_sequence([call, tools]).add_edge(START, "call")


def graphs_in(regions: Regions, builder: StateGraph, **options: Any) -> list[Any]:
    return [builder.compile(CrdtSaver(regions.shared(name)), **options) for name in regions]


def say(graph: Any, text: str, config: Any = THREAD, durability: Any = "sync", **more: Any) -> Any:
    return graph.invoke({"messages": [HumanMessage(text)], **more}, config, durability=durability)


def said(state: dict[str, Any], *, may_wait: bool = False) -> list[str]:
    """Return the user's messages, and check that each call is followed by its own results."""
    due: list[tuple[str, str]] = []
    for one in state.get("messages", ()):
        if one.type == "tool":
            due.remove((one.tool_call_id, one.content))
        else:
            assert may_wait or not due
            due = [(call["id"], call["args"]["for"]) for call in getattr(one, "tool_calls", ())]
    return [one.content for one in state.get("messages", ()) if one.type == "human"]


def shown(graph: Any, config: Any = THREAD) -> list[str]:
    return said(graph.get_state(config).values)


def heal(regions: Regions) -> None:
    regions.heal()
    regions.converge()
