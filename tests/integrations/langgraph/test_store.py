"""A store keeps the changes of parallel nodes of a graph; outside a graph, a put replaces."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from threading import Barrier
from typing import Any

import pytest
from langchain_core.runnables.config import ContextThreadPoolExecutor
from langgraph.graph import START, StateGraph
from langgraph.runtime import Runtime
from langgraph.store.base import GetOp, PutOp

from crdtmem import Forbidden, InvalidValue, LimitExceeded, Memory, Policy, Shared, SyncMemory
from crdtmem.integrations.langgraph import CrdtStore, batch, large, shown
from crdtmem.integrations.langgraph.conformance import letters
from crdtmem.testing import Regions
from tests.integrations.langgraph.scenes import graph_of, in_a_step
from tests.support.keyed import make_key
from tests.support.processes import NodeProcess

_DOCS = ("docs",)


def value_of(store: CrdtStore, key: str) -> Any:
    item = store.get(_DOCS, key)
    return None if item is None else item.value


@in_a_step
def test_changes_of_tasks_of_one_step_that_read_the_same_item_are_all_kept() -> None:
    async def run(store: CrdtStore) -> None:
        await store.aput(_DOCS, "plan", {"old": 0, "gone": 0})
        all_read = asyncio.Barrier(20)

        async def change(number: int) -> None:
            item = (await store.asearch(_DOCS))[0]
            await all_read.wait()
            item.value.pop("gone")
            await store.aput(_DOCS, "plan", {**item.value, f"n{number}": number})

        await asyncio.gather(*map(change, range(20)))
        item = await store.aget(_DOCS, "plan")
        assert item is not None
        assert item.value == {"old": 0, **{f"n{number}": number for number in range(20)}}

    with CrdtStore("memory:") as store:
        asyncio.run(run(store))


@in_a_step
def test_changes_of_threads_of_one_step_that_read_the_same_item_are_all_kept() -> None:
    with CrdtStore("memory:") as store, ContextThreadPoolExecutor(8) as threads:
        store.put(_DOCS, "plan", {})
        all_read = Barrier(8)

        def change(number: int) -> None:
            value = value_of(store, "plan")
            all_read.wait()
            store.put(_DOCS, "plan", {**value, f"n{number}": number})

        list(threads.map(change, range(8)))
        assert value_of(store, "plan") == {f"n{number}": number for number in range(8)}


@in_a_step
def test_task_puts_back_what_its_parent_read() -> None:
    async def run(mine: CrdtStore, other: CrdtStore) -> None:
        await mine.aput(_DOCS, "plan", {})
        item = await mine.aget(_DOCS, "plan")
        assert item is not None
        await other.aput(_DOCS, "plan", {"a": 1})
        await asyncio.create_task(mine.aput(_DOCS, "plan", {**item.value, "b": 1}))

    with Shared("memory:") as memory:
        asyncio.run(run(CrdtStore(memory), CrdtStore(memory)))
        assert value_of(CrdtStore(memory), "plan") == {"a": 1, "b": 1}


@pytest.mark.parametrize("reads", [False, True])
@pytest.mark.parametrize("where", ["node", "task", "subgraph"])
def test_node_takes_back_its_own_put_and_keeps_anothers(where: str, reads: bool) -> None:
    async def change() -> None:
        if reads:
            await mine.aget(_DOCS, "mail")
        await mine.aput(_DOCS, "mail", {"on": True})

    async def step() -> None:
        old = await mine.aget(_DOCS, "mail")
        assert old is not None
        if where == "subgraph":
            await graph_of(change).ainvoke({})
        else:
            await (change() if where == "node" else asyncio.create_task(change()))
        await other.aput(_DOCS, "mail", {"on": True, "seen": 1})
        await mine.aput(_DOCS, "mail", old.value)

    with Shared("memory:") as memory:
        mine, other = CrdtStore(memory), CrdtStore(memory)
        mine.put(_DOCS, "mail", {"on": False})
        asyncio.run(graph_of(step).ainvoke({}))
        assert value_of(mine, "mail") == {"on": False, "seen": 1}


def test_put_of_a_node_replaces_what_was_read_before_its_step() -> None:
    async def run(store: CrdtStore) -> None:
        await store.aput(_DOCS, "mail", {"on": False})
        await store.aget(_DOCS, "mail")
        for on in (True, False):
            await graph_of(partial(store.aput, _DOCS, "mail", {"on": on})).ainvoke({})

    with CrdtStore("memory:") as store:
        asyncio.run(run(store))
        assert value_of(store, "mail") == {"on": False}


def test_read_of_one_step_is_forgotten_in_the_next() -> None:
    with Shared("memory:") as memory:
        mine, other = CrdtStore(memory), CrdtStore(memory)
        mine.put(_DOCS, "mail", {"on": False})
        steps = [
            ("read", lambda _: mine.get(_DOCS, "mail") and None),
            ("other", lambda _: other.put(_DOCS, "mail", {"on": True, "seen": 1})),
            ("put", lambda _: mine.put(_DOCS, "mail", {"on": False})),
        ]
        StateGraph(dict).add_sequence(steps).add_edge(START, "read").compile().invoke({})
        assert value_of(mine, "mail") == {"on": False}


def test_put_outside_a_graph_replaces_also_after_a_read() -> None:
    with Shared("memory:") as memory:
        mine, other = CrdtStore(memory), CrdtStore(memory)
        mine.put(_DOCS, "mail", {"on": False})
        old = value_of(mine, "mail")
        other.put(_DOCS, "mail", {"on": True, "seen": 1})
        mine.put(_DOCS, "mail", old)
        assert value_of(other, "mail") == old


@in_a_step
def test_step_forgets_its_oldest_read_beyond_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shown, "SHOWN_AT_MOST", 2)
    with Shared("memory:") as memory:
        mine, other = CrdtStore(memory), CrdtStore(memory)
        assert [value_of(mine, key) for key in "abc"] == [None] * 3
        for store, name in ((other, "theirs"), (mine, "mine")):
            store.batch([PutOp(_DOCS, key, {name: 1}) for key in "abc"])
        assert [len(value_of(other, key)) for key in "abc"] == [1, 2, 2]


def test_parallel_nodes_keep_each_others_lines_and_list_a_clash() -> None:
    both_read = Barrier(2)

    def edit(old: str, new: str) -> None:
        item = value_of(store, "likes")
        both_read.wait()
        store.put(_DOCS, "likes", {**item, "text": item["text"].replace(old, new), "by": new})

    with SyncMemory.open("memory:") as memory:
        store, rest = CrdtStore(memory), {"encoding": "utf-8", "kind": "note", "owner": "ann"}
        store.put(_DOCS, "likes", {**rest, "text": "tea: green\nseat: any\ncity: Rome\n", "by": ""})
        graph_of(partial(edit, "green", "black"), partial(edit, "Rome", "Oslo")).invoke({})
        assert value_of(store, "likes")["text"] == "tea: black\nseat: any\ncity: Oslo\n"
        (conflict,) = memory.space("store", *_DOCS).conflicts()
        assert {one["value"]["by"] for one in conflict.siblings} == {"black", "Oslo"}


@pytest.mark.parametrize("resolver", ["edits", "latest"])
def test_choosing_a_side_of_an_item_keeps_the_edits_that_the_store_has_merged(resolver) -> None:
    start = {"name": "Ada", "plan": "free", "born": 1990, "city": "Rome", "phone": "1", "diet": []}
    with Regions("eu", "us") as regions:
        eu, us = (CrdtStore(regions.sync(name)) for name in regions)
        space = regions.sync("us").space("store", *_DOCS)
        space.set_policy(Policy(resolver=resolver))
        us.put(_DOCS, "ada", start)
        regions.converge()
        regions.cut("eu")
        eu.put(_DOCS, "ada", start | {"city": "Oslo", "diet": ["no nuts"]})
        us.put(_DOCS, "ada", start | {"city": "Bern", "phone": "2"})
        regions.heal()
        regions.converge()
        (conflict,) = space.conflicts()
        assert conflict.value == value_of(us, "ada")
        assert {path: sorted(cities) for path, cities in conflict.parts.items()} == {
            ("city",): ["Bern", "Oslo"]
        }
        (chosen,) = [side["value"] for side in conflict.siblings if side["region"] == "eu"]
        assert space.settle(lambda _: chosen, follow=False) == 1
        regions.converge()
        assert value_of(eu, "ada") == start | {"city": "Oslo", "diet": ["no nuts"], "phone": "2"}


def test_changes_of_parallel_nodes_of_a_graph_are_all_kept() -> None:
    both_read = Barrier(2)

    def change(name: str) -> Any:
        def node(_: dict[str, Any], runtime: Runtime) -> None:
            item = runtime.store.get(_DOCS, "plan")
            both_read.wait()
            item.value[name] = True
            runtime.store.put(_DOCS, "plan", item.value)

        return node

    builder = StateGraph(dict)
    for name in ("flight", "hotel"):
        builder.add_node(name, change(name))
        builder.add_edge(START, name)
    with CrdtStore("memory:") as store:
        store.put(_DOCS, "plan", {"city": "Oslo"})
        builder.compile(store=store).invoke({})
        assert value_of(store, "plan") == {"city": "Oslo", "flight": True, "hotel": True}


@in_a_step
def test_put_without_a_read_replaces_the_item_whole() -> None:
    with Shared("memory:") as memory:
        mine, other = CrdtStore(memory), CrdtStore(memory)
        mine.put(_DOCS, "state", {"state": "idle"})
        mine.put(_DOCS, "state", {"state": "idle", "turn": 1})
        other.put(_DOCS, "state", {"state": "busy", "by": "bob"})
        mine.put(_DOCS, "state", {"state": "idle", "turn": 1})
        assert value_of(other, "state") == {"state": "idle", "turn": 1}


@in_a_step
def test_put_that_failed_is_repeated_upon_the_same_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large, "ITEM_BYTES", 1_200_000)
    with Shared("memory:") as memory:
        mine, other = CrdtStore(memory), CrdtStore(memory)
        mine.put(_DOCS, "a", {"x": 1})
        value = value_of(mine, "a")
        other.put(_DOCS, "a", {"x": 1, "y": 1})
        with pytest.raises(LimitExceeded):
            mine.put(_DOCS, "a", {**value, "z": "large" * 300_000})
        mine.put(_DOCS, "a", {**value, "z": 1})
        assert value_of(other, "a") == {"x": 1, "y": 1, "z": 1}


@pytest.mark.slow
def test_batch_beyond_a_transaction_is_written_in_parts() -> None:
    with CrdtStore("memory:", index={"dims": 26, "embed": letters}) as store:
        store.batch([PutOp(_DOCS, f"n{number}", {"n": number}) for number in range(10_500)])
        assert len(store.search(_DOCS, limit=11_000)) == 10_500
        texts = {f"t{number}": {"text": "words " * 50_000} for number in range(20)}
        store.batch([PutOp(("texts",), key, value) for key, value in texts.items()])
        assert {item.key for item in store.search(("texts",), limit=20)} == texts.keys()


def test_namespaces_of_any_depth_are_listed_and_searched() -> None:
    deep = tuple("abcdefghijklmnop")
    names = [deep[:depth] for depth in (1, 6, 7, 8, 9, 16)] + [(*deep[:6], "x"), (*deep[:7], "x")]
    index = {"dims": 26, "embed": letters}
    with CrdtStore("memory:", index=index) as store:
        for number, name in enumerate(names):
            store.put(name, "k", {"text": "z" + "a" * number, "depth": len(name)})
        assert set(store.list_namespaces()) == set(names)
        assert store.list_namespaces(prefix=deep[:9]) == [deep[:9], deep]
        assert set(store.list_namespaces(suffix=("x",))) == set(names[-2:])
        for name in names:
            item = store.get(name, "k")
            assert item is not None
            assert (item.namespace, item.value["depth"]) == (name, len(name))
        for depth in range(10):
            below = [name for name in reversed(names) if name[:depth] == deep[:depth]]
            found = store.search(deep[:depth], limit=20)
            assert [item.namespace for item in found] == below
            found = store.search(deep[:depth], query="z", limit=2, offset=1)
            assert [item.namespace for item in found] == below[::-1][1:3]
        store.delete(deep, "k")
        assert store.search(deep) == []
        with pytest.raises(InvalidValue, match="period"):
            store.batch([GetOp((*deep[:7], "h.i"), "k")])


@in_a_step
def test_item_deleted_since_its_read_is_put_back_whole() -> None:
    with Shared("memory:") as memory:
        mine, other = CrdtStore(memory), CrdtStore(memory)
        mine.put(_DOCS, "a", {"x": 1, "y": 1})
        value = value_of(mine, "a")
        other.delete(_DOCS, "a")
        mine.put(_DOCS, "a", {**value, "x": 2})
        assert value_of(other, "a") == {"x": 2, "y": 1}


@in_a_step
def test_merged_item_is_found_by_the_texts_of_both_changes() -> None:
    embedded: list[str] = []

    def embed(texts: Sequence[str]) -> list[list[float]]:
        embedded.extend(texts)
        return letters(texts)

    index = {"dims": 26, "embed": embed, "fields": ["a", "b"]}
    with Shared("memory:") as memory:
        mine, other = CrdtStore(memory, index=index), CrdtStore(memory, index=index)
        mine.put(_DOCS, "k", {"a": "x", "b": "y"})
        read = [value_of(store, "k") for store in (mine, other)]
        mine.put(_DOCS, "k", {**read[0], "a": "figs"})
        other.put(_DOCS, "k", {**read[1], "b": "rye"})
        for query in ("figs", "rye"):
            (found,) = mine.search(_DOCS, query=query)
            assert found.score == pytest.approx(1)
        assert embedded.count("x") == 2


def test_read_prolongs_an_item_unless_it_is_told_not_to(monkeypatch: pytest.MonkeyPatch) -> None:
    with Shared("memory:") as memory:
        store = CrdtStore(memory, ttl={"default_ttl": 60})
        store.put(_DOCS, "a", {"x": 1})

        def end_us() -> int | None:
            reading = memory.run(lambda held: held.space("store", *_DOCS).register("a").read())
            return reading.siblings[0].expires_at_us

        written_us = end_us()
        store.get(_DOCS, "a")
        # Too little of its time is over.
        assert end_us() == written_us
        monkeypatch.setattr(batch, "FRESH_PART", 10**12)
        store.get(_DOCS, "a", refresh_ttl=False)
        store.search(_DOCS, refresh_ttl=False)
        assert end_us() == written_us
        store.search(_DOCS)
        searched_us = end_us()
        store.get(_DOCS, "a")
        assert (written_us or 0) < (searched_us or 0) < (end_us() or 0)
        store.put(_DOCS, "a", {"x": 1}, ttl=None)
        assert end_us() is None


def test_open_memory_serves_every_loop_and_thread() -> None:
    async def run() -> None:
        async with await Memory.open("memory:") as memory:
            store = CrdtStore(memory, author="ada")
            await store.aput(_DOCS, "a", {"x": 1})
            assert await asyncio.to_thread(value_of, store, "a") == {"x": 1}
            other_loop = asyncio.to_thread(asyncio.run, store.aget(_DOCS, "a"))
            assert (await other_loop).value == {"x": 1}
            reading = await memory.space("store", *_DOCS).register("a").read()
            assert reading.siblings[0].author == "ada"

    asyncio.run(run())


def test_what_is_no_memory_is_refused() -> None:
    with (
        SyncMemory.open("memory:") as memory,
        pytest.raises(InvalidValue, match="expected a memory for the adapter, got SyncSpace"),
    ):
        CrdtStore(memory.space("store"))  # type: ignore[arg-type]
    with pytest.raises(InvalidValue, match="distance_type"):
        CrdtStore("memory:", index={"dims": 26, "embed": letters, "distance_type": "far"})


def test_arguments_that_python_takes_for_something_else_are_refused() -> None:
    with CrdtStore("memory:") as store:
        for call in (
            lambda: store.put("users", "a", {}),  # type: ignore[arg-type]
            lambda: store.get("users", "a"),  # type: ignore[arg-type]
            lambda: store.search("users"),  # type: ignore[arg-type]
        ):
            with pytest.raises(InvalidValue, match=r"\('users',\)"):
                call()
        with pytest.raises(InvalidValue, match="pass a dict"):
            store.put(("users",), "a", "likes tea")  # type: ignore[arg-type]


def test_key_that_only_reads_gets_items_that_expire(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch, "FRESH_PART", 10**12)
    with NodeProcess(tmp_path, "--http=127.0.0.1:0") as node, Shared(node.url) as operator:
        CrdtStore(operator).put(_DOCS, "a", {"x": 1}, ttl=60)
        made = operator.run(lambda client: make_key(client, "read", "store"))
        with Shared(node.ready["http"], key=made["key"]) as memory:
            reader = CrdtStore(memory)
            assert value_of(reader, "a") == {"x": 1}
            assert [item.key for item in reader.search((), filter={"x": 1})] == ["a"]
            assert reader.list_namespaces() == [_DOCS]
            with pytest.raises(Forbidden):
                reader.put(_DOCS, "a", {"x": 2})
