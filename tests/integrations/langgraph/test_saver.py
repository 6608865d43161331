"""Checkpoints of any size are kept, shared between processes, and deleted without a rest."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from operator import add
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.graph import END, START, StateGraph
from langgraph.types import Command, interrupt

from crdtmem import InvalidValue, Shared
from crdtmem.integrations.langgraph import CrdtSaver
from tests.integrations.langgraph.chats import appended
from tests.integrations.langgraph.scenes import DELETED, config_of, keys_below
from tests.support.processes import NodeProcess


def check_conformance(url: str, **options: Any) -> None:
    """Run LangGraph's own suite, with a new thread for each of its tests."""

    @checkpointer_test(name="CrdtSaver")
    async def saver() -> AsyncGenerator[CrdtSaver]:
        async with CrdtSaver(url, **options) as opened:
            yield opened

    report = asyncio.run(validate(saver))
    assert {name: result.failures for name, result in report.results.items()} == {
        name: [] for name in report.results
    }
    assert all(result.passed for result in report.results.values())
    assert len(report.results) == 8


@pytest.mark.slow
def test_saver_has_all_capabilities_of_langgraph() -> None:
    check_conformance("memory:")


@pytest.mark.slow
def test_saver_that_stores_once_and_expires_has_all_capabilities() -> None:
    check_conformance("memory:", store_once=True, ttl_ms=3_600_000)


@pytest.mark.slow
def test_saver_of_node_has_all_capabilities(tmp_path: Path) -> None:
    with NodeProcess(tmp_path) as node:
        check_conformance(node.url)


class Notes(TypedDict, total=False):
    notes: Annotated[list[str], add]
    last: str


def notes_graph(saver: CrdtSaver, text: str = "a note", **state: Any) -> Any:
    """Return a graph whose one node adds a note."""

    def write(_: Notes) -> Notes:
        return {"notes": [text], "last": text}

    builder = StateGraph(Notes)
    builder.add_node("write", write)
    builder.add_edge(START, "write")
    builder.add_edge("write", END)
    return builder.compile(checkpointer=saver, **state)


def test_large_channels_are_kept_and_deleted_without_a_rest() -> None:
    large = "words " * 300_000
    with Shared("memory:") as memory:
        saver = CrdtSaver(memory)
        for _ in range(2):
            notes_graph(saver, large).invoke({"notes": ["first"]}, config_of("a"))
        notes_graph(saver).invoke({}, config_of("b"))
        assert notes_graph(saver).get_state(config_of("a")).values["notes"] == [
            "first", large, "first", large,
        ]  # fmt: skip
        saver.copy_thread("a", "c")
        saver.delete_thread("a")
        assert saver.get_tuple(config_of("a")) is None
        assert keys_below(memory, "checkpoints", "threads", "a") == []
        assert keys_below(memory, "checkpoints", "channels", "a") == [DELETED]
        assert notes_graph(saver).get_state(config_of("b")).values["last"] == "a note"
        copied = notes_graph(saver).get_state(config_of("c"))
        assert (copied.values["last"], len(copied.values["notes"])) == (large, 4)


@pytest.mark.slow
def test_checkpoint_with_long_metadata_and_many_channels_is_kept() -> None:
    with Shared("memory:") as memory:
        saver = CrdtSaver(memory)
        checkpoint = empty_checkpoint()
        values = {f"c{number}": number for number in range(11_000)}
        checkpoint["channel_values"] = values
        checkpoint["channel_versions"] = dict.fromkeys(values, "1")
        said: Any = {"source": "input", "step": -1, "note": "long " * 300_000, "team": "x"}
        config = {"configurable": {"thread_id": "a", "checkpoint_ns": ""}}
        saver.put(config, checkpoint, said, checkpoint["channel_versions"])
        (found,) = saver.list(None, filter={"team": "x"})
        assert found.metadata == saver.get_tuple(config_of("a")).metadata == said
        assert found.checkpoint["channel_values"] == values
        saver.prune(["a"], strategy="delete")
        assert keys_below(memory, "checkpoints") == [DELETED]


def test_prune_collects_values_that_no_checkpoint_names() -> None:
    with Shared("memory:") as memory:
        saver = CrdtSaver(memory)
        graph = notes_graph(saver)
        for _ in range(5):
            state = graph.invoke({"notes": ["more"]}, config_of("a"))
        before = len(keys_below(memory, "checkpoints", "channels", "a"))
        saver.prune(["a"])
        (kept,) = saver.list(config_of("a"))
        assert graph.get_state(config_of("a")).values == state
        versions = kept.checkpoint["channel_versions"]
        assert len(keys_below(memory, "checkpoints", "channels", "a")) <= len(versions) + 1 < before
        graph.invoke({}, config_of("a"))
        saver.prune(["a"], strategy="delete")
        assert keys_below(memory, "checkpoints") == [DELETED]
        with pytest.raises(InvalidValue, match="strategy"):
            saver.prune(["a"], strategy="keep_none")


class Deltas(TypedDict, total=False):
    notes: Annotated[list[str], DeltaChannel(appended, snapshot_frequency=4)]


def test_prune_keeps_what_a_delta_channel_builds_upon() -> None:
    builder = StateGraph(Deltas)
    builder.add_node("write", lambda state: {"notes": [f"{len(state.get('notes', ()))}"]})
    builder.add_edge(START, "write")
    with CrdtSaver("memory:") as saver:
        graph = builder.compile(checkpointer=saver)
        for turn in range(7):
            state = graph.invoke({"notes": ["more"]}, config_of("a"))
            listed = len(list(saver.list(config_of("a"))))
            saver.prune(["a"])
            assert graph.get_state(config_of("a")).values == state, turn
            assert len(list(saver.list(config_of("a")))) <= listed
        assert len(state["notes"]) == 14
        assert len(list(saver.list(config_of("a")))) < 7 * 2


def test_graph_goes_on_from_a_file_without_an_event_loop(tmp_path: Path) -> None:
    def ask(_: Notes) -> Notes:
        return {"last": interrupt("Which?")}

    builder = StateGraph(Notes)
    builder.add_node("ask", ask)
    builder.add_edge(START, "ask")
    with CrdtSaver(tmp_path / "agents.db") as saver:
        asked = builder.compile(checkpointer=saver).invoke({"notes": ["a"]}, config_of("a"))
        assert asked["__interrupt__"][0].value == "Which?"
    with CrdtSaver(tmp_path / "agents.db") as saver:
        graph = builder.compile(checkpointer=saver)
        ended = graph.invoke(Command(resume="this"), config_of("a"))
        assert ended == {"notes": ["a"], "last": "this"}
        history = list(graph.get_state_history(config_of("a")))
        assert [state.metadata["step"] for state in history] == [1, 0, -1]


def test_listing_covers_threads_and_filters_metadata() -> None:
    with CrdtSaver("memory:") as saver:
        for thread in "abc":
            config = {**config_of(thread), "metadata": {"team": "x" if thread < "c" else "y"}}
            notes_graph(saver).invoke({}, config)
        assert len({one.config["configurable"]["thread_id"] for one in saver.list(None)}) == 3
        found = list(saver.list(None, filter={"team": "x", "step": 1}))
        assert [one.config["configurable"]["thread_id"] for one in found] == ["b", "a"]
        first = next(saver.list(config_of("a")))
        earlier = saver.list(config_of("a"), before=first.config)
        assert [one.metadata["step"] for one in earlier] == [0, -1]
        assert list(saver.list(config_of("a"), limit=0)) == []


def test_branches_draw_different_versions() -> None:
    with CrdtSaver("memory:") as saver:
        first = saver.get_next_version(None, None)
        assert saver.get_next_version(first, None) != saver.get_next_version(first, None)
        assert first < saver.get_next_version(first, None)


def test_call_without_await_on_a_loop_is_answered() -> None:
    async def run() -> None:
        with CrdtSaver("memory:") as saver:
            assert saver.get_tuple(config_of("a")) is None

    asyncio.run(run())
