"""Items beyond the limit of a value are kept whole, found, merged, and deleted without a rest."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from langgraph.store.base import PutOp

from crdtmem import LimitExceeded, Shared
from crdtmem.integrations.langgraph import CrdtStore, large
from crdtmem.integrations.langgraph.conformance import letters
from tests.integrations.langgraph.scenes import in_a_step, joined, with_regions
from tests.support.linked import LinkedNodes
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until

_DOCS = ("docs",)
_TEXT = "words " * 500_000
_OTHER = "other " * 300_000


def value_of(store: CrdtStore, key: str = "a") -> Any:
    item = store.get(_DOCS, key)
    return None if item is None else item.value


def rest_of(memory: Shared, key: str = "a") -> Any:
    """Return what lies beside an item."""
    return memory.run(lambda held: held.space("store", *_DOCS).map(key).get())


def parts_of(memory: Shared, key: str = "a") -> int:
    """Return how many values an item holds in parts."""
    held = rest_of(memory, key).get("$large", {})
    assert held.get("writes", {}).keys() == held.get("parts", {}).keys()
    return len(held.get("parts", {}))


def check_large_item(memory: Shared) -> None:
    store = CrdtStore(memory)
    value = {"kind": "page", "text": _TEXT, "more": {"by": "ada", "pages": [_OTHER, 1]}}
    store.put(_DOCS, "a", value)
    store.put(_DOCS, "b", {"kind": "page"})
    assert value_of(store) == value
    for wanted in ({"kind": "page", "more.by": "ada"}, {"more": {"$ne": 1}, "text": {"$ne": ""}}):
        found = {item.key: item.value for item in store.search(_DOCS, filter=wanted)}
        assert found["a"] == value
    assert parts_of(memory) == 2
    store.put(_DOCS, "a", {**value, "text": "short"})
    assert (value_of(store)["text"], parts_of(memory)) == ("short", 1)
    store.delete(_DOCS, "a")
    assert (value_of(store), rest_of(memory)) == (None, {})
    store.put(_DOCS, "a", value)
    store.put(_DOCS, "a", {"kind": "note"})
    assert (value_of(store), rest_of(memory)) == ({"kind": "note"}, {})
    assert [item.key for item in store.search((), filter={"kind": "note"})] == ["a"]


def test_large_item_is_found_changed_and_deleted_without_a_rest() -> None:
    with Shared("memory:") as memory:
        check_large_item(memory)


@pytest.mark.slow
def test_node_keeps_large_items(tmp_path: Path) -> None:
    with NodeProcess(tmp_path) as node, Shared(node.url) as memory:
        check_large_item(memory)


@pytest.mark.slow
@in_a_step
def test_changes_of_tasks_to_one_large_item_are_all_kept() -> None:
    async def run(store: CrdtStore) -> None:
        await store.aput(_DOCS, "a", {"text": _TEXT, "other": _OTHER})
        all_read = asyncio.Barrier(4)

        async def change(name: str, value: Any) -> None:
            item = await store.aget(_DOCS, "a")
            assert item is not None
            await all_read.wait()
            await store.aput(_DOCS, "a", {**item.value, name: value})

        changes = {"text": _TEXT + "!", "other": _OTHER + "!", "new": _TEXT + "?", "n": 1}
        await asyncio.gather(*[change(*one) for one in changes.items()])
        item = await store.aget(_DOCS, "a")
        assert item is not None
        assert item.value == changes

    with Shared("memory:") as memory:
        asyncio.run(run(CrdtStore(memory)))
        assert parts_of(memory) == 3


def test_item_that_looks_like_a_reference_is_kept_as_it_is() -> None:
    value = {"x": {"$large": {"id": "0", "parts": 1, "size": 1}}, "y": {"$large": "z"}}
    with CrdtStore("memory:") as store:
        store.put(_DOCS, "a", value)
        assert value_of(store) == value


@pytest.mark.slow
def test_batch_with_large_items_is_written_as_a_whole_or_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    index = {"dims": 26, "embed": letters, "fields": ["text"]}
    with CrdtStore("memory:", index=index) as store:
        puts = {f"k{number}": {"text": _TEXT + "e" * number, "n": number} for number in range(3)}
        puts |= {f"s{number}": {"text": "figs", "n": number} for number in range(50)}
        store.batch([PutOp(_DOCS, key, value) for key, value in puts.items()])
        found = store.search(_DOCS, query="words words", limit=60)
        assert {item.key: item.value for item in found} == puts
        assert found[0].key == "k0"
        monkeypatch.setattr(large, "ITEM_BYTES", 2_000_000)
        with pytest.raises(LimitExceeded, match="of at most 2,000,000"):
            store.batch([PutOp(("none",), "a", {}), PutOp(("none",), "b", {"x": _TEXT})])
        assert store.search(("none",)) == []


def test_large_item_expires_with_its_parts() -> None:
    with Shared("memory:") as memory:
        store = CrdtStore(memory)
        store.put(_DOCS, "a", {"text": _TEXT}, ttl=60)
        store.put(_DOCS, "b", {"text": _TEXT}, ttl=1 / 600)

        def ends_us(datatype: str) -> set[int | None]:
            handle = memory.run(
                lambda held: held.space("store", *_DOCS).handle(datatype, "a").read()
            )
            return {one.expires_at_us for one in handle.siblings}

        assert None not in ends_us("map") | ends_us("register")
        wait_until(lambda: store.get(_DOCS, "b", refresh_ttl=False) is None, "the item to expire")
        # A put that is slower than the lifetime writes the parts again, which then end later.
        wait_until(lambda: rest_of(memory, "b") == {}, "its parts to expire")
        store.put(_DOCS, "a", {"text": _TEXT}, ttl=None)
        assert ends_us("map") == ends_us("register") == {None}


@pytest.mark.slow
def test_regions_that_change_small_fields_of_a_large_item_list_no_conflict(tmp_path: Path) -> None:
    async def scene(pair: LinkedNodes, here: Shared, there: Shared) -> None:
        await CrdtStore(here).aput(_DOCS, "a", {"text": _TEXT})
        await joined(here, there)
        pair.part()
        for memory, name in ((here, "read"), (there, "filed")):
            await CrdtStore(memory).aput(_DOCS, "a", {"text": _TEXT, name: True})
        pair.join()
        await joined(here, there)
        assert not await here.ask(lambda held: held.space("store", *_DOCS).conflicts())

    with_regions(tmp_path, scene)


def test_regions_that_change_and_delete_a_large_item_keep_it_whole(tmp_path: Path) -> None:
    async def scene(pair: LinkedNodes, here: Shared, there: Shared) -> None:
        stores = CrdtStore(here), CrdtStore(there)
        for key in "ab":
            await stores[0].aput(_DOCS, key, {"text": _TEXT, "other": _OTHER})
        await joined(here, there)
        pair.part()
        # Both change one item, and one deletes what the other changes.
        for store, name in zip(stores, ("text", "other"), strict=True):
            item = await store.aget(_DOCS, "a")
            assert item is not None
            await store.aput(_DOCS, "a", {**item.value, name: _OTHER + name})
        item = await stores[0].aget(_DOCS, "b")
        assert item is not None
        await stores[0].aput(_DOCS, "b", {**item.value, "n": 1})
        await stores[1].adelete(_DOCS, "b")
        pair.join()
        await joined(here, there)
        for store in stores:
            a, b = await store.aget(_DOCS, "a"), await store.aget(_DOCS, "b")
            assert a is not None
            assert b is not None
            assert a.value == {"text": _OTHER + "text", "other": _OTHER + "other"}
            assert b.value == {"text": _TEXT, "other": _OTHER, "n": 1}
        for key in "ab":
            await stores[1].adelete(_DOCS, key)
        await joined(here, there)
        for memory in (here, there):
            left = await memory.ask(lambda held: held.spaces(prefix=("store",)))
            assert left == []

    with_regions(tmp_path, scene)
