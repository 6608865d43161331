"""After a failover, no event of a thread is published without the persons of that thread."""

from __future__ import annotations

import pytest
from langgraph.graph import START, MessagesState, StateGraph

from crdtmem import CrdtmemError, NotCovered
from crdtmem.integrations.langgraph import CrdtSaver
from crdtmem.integrations.langgraph.events import CrdtEvents
from tests.support.unreplicated import two_regions


@pytest.mark.slow
def test_events_of_thread_with_unreplicated_persons_are_dropped() -> None:
    builder = StateGraph(MessagesState).add_node("answer", lambda _: {"messages": [("ai", "Yes")]})
    builder.add_edge(START, "answer")
    with two_regions() as outage:
        graph = builder.compile(CrdtSaver(outage.shared))

        def say(thread: str, events: list[CrdtEvents], **named: str) -> None:
            config = {"configurable": {"thread_id": thread, **named}, "callbacks": events}
            graph.invoke({"messages": "Hello"}, config)

        say("bob", [], user_id="bob")
        with outage.unreplicated():
            say("ann", [], user_id="ann")
        with CrdtEvents(outage.shared) as events:
            say("bob", [events])
            with pytest.raises(NotCovered):
                say("ann", [events])
            with pytest.raises(CrdtmemError, match="lacks 2 events"):
                events.close()
        published = outage.regions.sync("us").space("runs").stream("events").read().events
        assert [(one.key, one.kind) for one in published] == [("bob", "message"), ("bob", "answer")]
