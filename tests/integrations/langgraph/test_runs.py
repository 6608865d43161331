"""A run cannot store what it read before an erasure, and the next run is stored."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import UUID

import pytest
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.runtime import Runtime

from crdtmem import ConditionFailed, Shared, Unreachable, connect
from crdtmem.api.langgraph import copying
from crdtmem.api.langgraph.threads import Threads
from crdtmem.integrations.langgraph import CrdtSaver, CrdtStore
from crdtmem.integrations.langgraph.events import CrdtEvents
from tests.integrations.erasure import SECRET
from tests.integrations.langgraph.chats import Plain, chat_graph
from tests.integrations.langgraph.scenes import config_of, joined, keys_below, with_regions
from tests.support.inside import run, settings_of, started
from tests.support.keyed import make_key
from tests.support.shard_fleet import fleet_of
from tests.support.waiting import eventually_answered

ALICE: Any = {"configurable": {"thread_id": "a", "user_id": "alice"}}
DELETE = "Delete my data."
USERS = "users", "{user_id}"


@pytest.fixture
def memory() -> Iterator[Shared]:
    with Shared("memory:") as shared:
        yield shared


def erase(memory: Shared) -> None:
    memory.run(lambda held: held.erase("alice", reason="asked in the chat"))


def roots_with(memory: Shared, words: str) -> set[str]:
    return {one.space[0] for one in memory.run(lambda held: held.mentions(words))}


def agent(delete: Callable[[], None]) -> Any:
    """Return the builder of an agent whose answers and notes repeat the chat's first message."""

    def delete_my_data() -> str:
        """Erase the user."""
        delete()
        return "erased"

    def model(state: MessagesState, runtime: Runtime) -> Any:
        first, last = state["messages"][0].content, state["messages"][-1].content
        if last == DELETE:
            call = {"name": "delete_my_data", "args": {}, "id": "1"}
            return {"messages": [AIMessage("", tool_calls=[call])]}
        if runtime.store is not None:
            runtime.store.put(("users", "alice"), "note", {"text": first})
        return {"messages": [AIMessage(first)]}

    builder = StateGraph(MessagesState).add_node(model).add_node(ToolNode([delete_my_data]))
    builder.add_edge(START, "model").add_edge("tools", "model")
    return builder.add_conditional_edges("model", tools_condition)


@pytest.mark.parametrize("once", [True, False])
@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
@pytest.mark.parametrize("kind", ["new", "large", "subgraph", "unnamed", "awaited"])
def test_run_stores_nothing_after_its_user_was_erased(
    memory: Shared, once: bool, durability: str, kind: str
) -> None:
    def delete() -> None:
        erase(memory)
        # Another read of the thread does not make the run forget its context or its persons.
        graph.get_state(config_of("a"))

    builder, said = agent(delete), [SECRET + " " * 600_000 * (kind == "large"), DELETE]
    if kind == "subgraph":
        builder = StateGraph(MessagesState).add_node("s", builder.compile()).add_edge(START, "s")
    graph = builder.compile(CrdtSaver(memory, store_once=once))
    if kind != "new":
        graph.invoke({"messages": said.pop(0)}, ALICE)

    def invoke(*given: Any) -> Any:
        if kind == "awaited":
            return asyncio.run(graph.ainvoke(*given, durability=durability))
        return graph.invoke(*given, durability=durability)

    with pytest.raises(ConditionFailed) as refusal:
        invoke({"messages": said}, config_of("a") if kind == "unnamed" else ALICE)
    assert refusal.value.details["is_erased"]
    assert keys_below(memory, "checkpoints") == []
    invoke({"messages": "Back."}, ALICE)
    assert [one.content for one in graph.get_state(ALICE).values["messages"]] == ["Back."] * 2


def check_items_and_events(memory: Shared, items: Shared, thread: object) -> None:
    def delete() -> None:
        for one in {memory, items}:
            erase(one)

    graph = agent(delete).compile(CrdtSaver(memory), store=CrdtStore(items, about=USERS))
    config = {"configurable": {"thread_id": thread, "user_id": "alice"}}
    with pytest.raises(ConditionFailed):
        graph.invoke({"messages": [SECRET, DELETE]}, config, durability="exit")
    assert roots_with(items, SECRET) == set()
    with CrdtEvents(memory) as events:
        graph.invoke({"messages": "I am back."}, {**config, "callbacks": [events]})
    roots = roots_with(memory, "I am back") | roots_with(items, "I am back")
    assert roots == {"checkpoints", "store", "runs"}


@pytest.mark.parametrize("thread", ["a", UUID(int=7)])
def test_store_in_another_memory_refuses_only_the_erased_run(memory: Shared, thread: Any) -> None:
    with Shared("memory:") as items:
        check_items_and_events(memory, items, thread)


def test_store_that_is_away_at_the_start_of_a_run_notices_the_erasure(memory: Shared) -> None:
    away = patch.object(CrdtStore, "ask_for", side_effect=Unreachable("it is down"))

    def delete() -> None:
        away.stop()
        erase(items)

    with Shared("memory:") as items:
        graph = agent(delete).compile(CrdtSaver(memory), store=CrdtStore(items))
        away.start()
        with pytest.raises(ConditionFailed):
            graph.invoke({"messages": [SECRET, DELETE]}, ALICE)
        assert roots_with(items, SECRET) == set()


def test_events_whose_key_cannot_read_the_thread_get_its_persons(tmp_path: Path) -> None:
    def check(url: str, key: str) -> None:
        with Shared(url) as memory, Shared(url, key=key) as limited:
            graph = agent(list).compile(CrdtSaver(memory))
            graph.invoke({"messages": SECRET}, ALICE)
            with CrdtEvents(limited) as events:
                graph.invoke({"messages": SECRET}, {**config_of("a"), "callbacks": [events]})
            assert "runs" in roots_with(memory, SECRET)
            erase(memory)
            assert roots_with(memory, SECRET) == set()

    async def scene() -> None:
        url = f"unix://{tmp_path}/n/sock"
        async with started(settings_of(tmp_path, "n")), connect(url) as owner:
            await asyncio.to_thread(check, url, (await make_key(owner, "write", "runs"))["key"])

    run(scene)


def test_store_on_another_shard_refuses_only_the_erased_run() -> None:
    def check(url: str) -> None:
        with Shared(url) as memory:
            check_items_and_events(memory, memory, "a")

    async def scene() -> None:
        async with fleet_of({"": [0], "store": 1}) as fleet:
            await asyncio.to_thread(check, fleet.url(0))

    run(scene)


def test_events_of_a_graph_without_saver_end_with_the_erasure(memory: Shared) -> None:
    def delete() -> None:
        events.close()
        erase(memory)

    with CrdtEvents(memory) as events:
        graph = agent(delete).compile()
        graph.invoke({"messages": [SECRET, DELETE]}, {**ALICE, "callbacks": [events]})
    assert roots_with(memory, SECRET) == set()


def test_run_outlasts_the_erasure_of_another_user(memory: Shared) -> None:
    graph = agent(partial(erase, memory)).compile(CrdtSaver(memory))
    bob = {"configurable": {"thread_id": "b", "user_id": "bob"}}
    assert graph.invoke({"messages": ["Hi.", DELETE]}, bob) == graph.get_state(bob).values


@pytest.mark.parametrize("once", [True, False])
def test_run_does_not_store_erased_words_again(memory: Shared, once: bool) -> None:
    async def erase_words(held: Any) -> None:
        await held.erase("alice", reason="asked for it", places=await held.mentions(SECRET))

    graph = agent(partial(memory.run, erase_words)).compile(CrdtSaver(memory, store_once=once))
    with pytest.raises(ConditionFailed, match="has been erased since this run read it"):
        graph.invoke({"messages": [SECRET, DELETE]}, config_of("a"), durability="sync")
    assert roots_with(memory, SECRET) == set()


def test_checkpoint_that_was_read_outside_a_run_is_not_put_back(memory: Shared) -> None:
    saver = CrdtSaver(memory)
    chat_graph(saver, Plain).invoke({"messages": SECRET}, ALICE)
    found = saver.get_tuple(ALICE)
    erase(memory)
    with pytest.raises(ConditionFailed, match="erased"):
        saver.put(found.config, {**found.checkpoint, "id": "z"}, found.metadata, {})


def test_copy_ends_when_its_user_is_erased(memory: Shared, monkeypatch: pytest.MonkeyPatch) -> None:
    async def copy_late(threads: Threads, writer: Any, spaces: Any, keys: Any, _: int) -> None:
        await threads.memory.erase("alice", reason="asked for it")
        await writer.space(*spaces[1]).put_many(dict.fromkeys(keys, SECRET))

    saver = CrdtSaver(memory)
    chat_graph(saver).invoke({"messages": SECRET}, ALICE)
    monkeypatch.setattr(copying, "_copy_keys", copy_late)
    with pytest.raises(ConditionFailed, match="erased"):
        saver.copy_thread("a", "b")


@pytest.mark.timeout(180)
@pytest.mark.parametrize("is_parted", [pytest.param(False, marks=pytest.mark.smoke), True])
def test_no_file_of_two_regions_has_the_words_of_a_user_whom_a_tool_erased(
    tmp_path: Path, is_parted: bool
) -> None:
    def regions_with(words: str) -> set[str]:
        found = set()
        for path in filter(Path.is_file, tmp_path.rglob("*")):
            with suppress(FileNotFoundError):
                if words.encode() in path.read_bytes():
                    found.add(path.relative_to(tmp_path).parts[0])
        return found

    async def scene(pair: Any, here: Shared, there: Shared) -> None:
        def say(text: str) -> None:
            with CrdtEvents(here) as events:
                graph.invoke({"messages": text}, {**ALICE, "callbacks": [events]})

        async def is_complete() -> bool:
            listed = [await one.ask(lambda held: held.erasures()) for one in (here, there)]
            return all(erasure["complete"] for (erasure,) in listed)

        # In a partition, the run's own node learns of the erasure only after the run has ended.
        builder = agent(partial(erase, there if is_parted else here))
        graph = builder.compile(
            CrdtSaver(here, store_once=True), store=CrdtStore(here, about=USERS)
        )
        await asyncio.to_thread(say, SECRET)
        await joined(here, there)
        assert regions_with(SECRET) == {"a", "b"}
        if is_parted:
            pair.part()
            await asyncio.to_thread(say, DELETE)
            pair.join()
        else:
            with pytest.raises(ConditionFailed, match="erased"):
                await asyncio.to_thread(say, DELETE)
        await joined(here, there)
        await eventually_answered(is_complete, "a complete erasure")
        await asyncio.to_thread(say, "I am back.")
        await joined(here, there)
        assert (regions_with(SECRET), regions_with("I am back.")) == (set(), {"a", "b"})

    with_regions(tmp_path, scene)
