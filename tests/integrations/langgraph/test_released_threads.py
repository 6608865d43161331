"""The threads that each release has stored load whole, with crdtmem's results as their classes."""

from __future__ import annotations

import operator
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, StateGraph

from crdtmem import Claim, Event, Fact, Recollection, Shared, SyncMemory, Task
from crdtmem.integrations.langgraph import CrdtSaver, CrdtStore
from tests.compatibility.stores import since, stored_by
from tests.support.capabilities import RELEASES
from tests.support.store_commands import command

pytestmark = pytest.mark.smoke

in_all_releases = pytest.mark.parametrize("release", [*RELEASES][1:])
TYPES = [Claim, Event, Fact, Recollection, Task]
SAID = ["one" * 200, "ok", "two" * 200, "ok"]


class Trip(TypedDict, total=False):
    said: Annotated[list[str], operator.add]
    results: dict[str, Any]


def check_threads(saver: CrdtSaver, release: str) -> None:
    builder = StateGraph(Trip).add_node("answer", lambda _: {"said": ["again"]})
    graph = builder.add_edge(START, "answer").compile(checkpointer=saver)
    for thread in ("trip", "once") if since(release, "0.5.0") else ("trip",):
        config: Any = {"configurable": {"thread_id": thread}}
        history = [one.values.get("said", []) for one in graph.get_state_history(config)]
        assert history == [SAID[:count] for count in (4, 3, 2, 2, 1, 0)]
        graph.invoke({"said": ["three"]}, config)
        saver.prune([thread])
        values = graph.get_state(config).values
        assert values["said"] == [*SAID, "three", "again"]
        fact = values["results"]["fact"]
        assert (type(fact), fact.text, fact.user) == (Fact, "Alice likes tea.", "alice")
        assert {one.author: type(one) for one in fact.claims} == {"ada": Claim, "bea": Claim}
        hit = values["results"]["hit"]
        assert (type(hit), type(hit.fact), hit.fact.id) == (Recollection, Fact, fact.id)
        if since(release, "0.3.0"):
            task = values["results"]["task"]
            assert (type(task), task.value, task.result) == (Task, "mow", "mown")
            event = values["results"]["event"]
            assert (type(event), event.value) == (Event, {"day": "2026-03-01"})


@pytest.mark.sampled
@in_all_releases
@pytest.mark.parametrize("has_own_serde", [False, True])
def test_threads_and_items_of_a_store_go_on(
    release: str, has_own_serde: bool, tmp_path: Path
) -> None:
    options: Any = {"types": TYPES}
    if has_own_serde:
        options = {"serde": JsonPlusSerializer(allowed_msgpack_modules=TYPES)}
    with stored_by(release, tmp_path), Shared(f"sqlite:///{tmp_path}/store.db") as memory:
        check_threads(CrdtSaver(memory, **options), release)
        assert CrdtStore(memory).get(("users", "ada"), "home").value == {"city": "Oslo"}


@pytest.mark.sampled
@in_all_releases
def test_threads_of_an_export_go_on(release: str, tmp_path: Path) -> None:
    store = tmp_path / "imported.db"
    with stored_by(release, tmp_path):
        SyncMemory.open(store).close()
        command(store, "import", str(tmp_path / "export.jsonl"))
        with Shared(f"sqlite:///{store}") as memory:
            check_threads(CrdtSaver(memory, types=TYPES), release)
