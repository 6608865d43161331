"""The concurrent runs and the deletions of threads that releases since 0.8.0 have stored count."""

from __future__ import annotations

import operator
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest
from langgraph.graph import START, StateGraph

from crdtmem import Shared
from crdtmem.integrations.langgraph import CrdtSaver, CrdtStore
from tests.compatibility.stores import since, stored_by
from tests.support.capabilities import RELEASES

pytestmark = pytest.mark.smoke

BOTH_RUNS = ["first", "ok", "left", "ok", "right", "ok"]
THREADS = {
    "forked": BOTH_RUNS,
    "joined": [*BOTH_RUNS, "both", "ok"],
    "deleted": [],
    "reused": ["anew", "ok"],
}


class Trip(TypedDict, total=False):
    said: Annotated[list[str], operator.add]


@pytest.mark.parametrize("release", [release for release in RELEASES if since(release, "0.8.0")])
def test_forked_joined_and_deleted_threads_of_a_store_go_on(release: str, tmp_path: Path) -> None:
    builder = StateGraph(Trip).add_node("answer", lambda _: {"said": ["again"]})
    with stored_by(release, tmp_path), Shared(f"sqlite:///{tmp_path}/store.db") as memory:
        graph = builder.add_edge(START, "answer").compile(checkpointer=CrdtSaver(memory))
        for thread, said in THREADS.items():
            config: Any = {"configurable": {"thread_id": thread}}
            assert graph.get_state(config).values.get("said", []) == said
            assert graph.invoke({"said": ["next"]}, config) == {"said": [*said, "next", "again"]}
        # Only the item's title is searched.
        scores = {
            query: CrdtStore(memory).search(("articles",), query=query)[0].score
            for query in ("Night trains", "harbour")
        }
        assert scores["Night trains"] > 0.99 > 0.5 > scores["harbour"]
