"""A side of the suite ``regions``: a LangGraph chat with a checkpointer and a store.

Each turn reads and writes one item of the store. The graph runs with its default options, so
``invoke`` returns when all its checkpoints are written.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from crdtmem import Shared
from tests.bench.turns_data import turn_of
from tests.bench.turns_sides import serve
from tests.support.waiting import wait_until

_THREAD: Final = {"configurable": {"thread_id": "chat"}}
_PROFILE: Final = ("users", "ada"), "profile"


def _turns_in(store: Any) -> int:
    profile = store.get(*_PROFILE)
    return profile.value["turns"] if profile else 0


def _answer(_state: Any) -> dict[str, Any]:
    from langgraph.config import get_store

    number = _turns_in(store := get_store())
    store.put(*_PROFILE, {"turns": number + 1})
    return {"messages": [("ai", turn_of(0, number).answer)]}


@contextmanager
def _graph_at(url: str) -> Iterator[Any]:
    """Yield the graph with PostgreSQL's saver and store, or with those of a node."""
    from langgraph.checkpoint.postgres import PostgresSaver
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.store.postgres import PostgresStore

    from crdtmem.integrations.langgraph import CrdtSaver, CrdtStore

    builder = StateGraph(MessagesState).add_node("answer", _answer).add_edge(START, "answer")
    if url.startswith("postgresql:"):
        with (
            PostgresSaver.from_conn_string(url) as saver,
            PostgresStore.from_conn_string(url) as store,
        ):
            saver.setup()
            store.setup()
            yield builder.compile(saver, store=store)
    else:
        with Shared(url) as memory:
            yield builder.compile(CrdtSaver(memory), store=CrdtStore(memory))


class Chat:
    """One thread of the graph."""

    def __init__(self, url: str) -> None:
        self._stack = ExitStack()
        self._graph = self._stack.enter_context(_graph_at(url))
        self._turns = 0

    def talk(self, users: list[int]) -> list[tuple[float]]:
        """Take a turn for each item, as ``turns_agent`` does; return the seconds of each."""
        times_s = []
        for user in users:
            asked = {"messages": [("user", turn_of(user, self._turns).asked)]}
            began_s = time.perf_counter()
            self._graph.invoke(asked, _THREAD)
            times_s.append((time.perf_counter() - began_s,))
            self._turns += 1
        return times_s

    def check(self, url: str) -> None:
        """Fail unless the whole chat and the store's item can soon be read at a URL."""
        said = [text for number in range(self._turns) for text in turn_of(0, number)[1:]]
        with _graph_at(url) as graph:

            def has_all() -> bool:
                messages = graph.get_state(_THREAD).values.get("messages", ())
                is_whole = [one.content for one in messages] == said
                return is_whole and _turns_in(graph.store) == self._turns

            wait_until(has_all, f"whole chat at {url}")

    def close(self) -> None:
        """Close the saver and the store."""
        self._stack.close()


if __name__ == "__main__":
    serve(Chat)
