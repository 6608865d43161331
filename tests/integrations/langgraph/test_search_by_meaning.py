"""A store without an index finds items by the meaning of their words, whoever wrote them."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from langgraph.store.base import PutOp

from crdtmem import InvalidValue, Memory, Policy, Shared, connect
from crdtmem.integrations.langgraph import CrdtStore
from crdtmem.integrations.langgraph.conformance import letters
from crdtmem.replica.select import meanings, vectors
from crdtmem.testing import Regions
from tests.compatibility.released_node import unpacked
from tests.support import inside
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess
from tests.support.shard_fleet import fleet_of

_ANN = ("users", "ann")
_TEXTS = {
    "food": "She is allergic to peanuts and avoids shellfish.",
    "pet": "Her golden retriever is called Biscuit.",
    "work": "She works as a nurse on night shifts at the hospital.",
    "trip": "She prefers a window seat on long flights.",
}
_QUESTIONS = {"food": "food allergies", "pet": "dog", "work": "medical job", "trip": "air travel"}
_TIME = "2026-03-01T09:30:00.123456+00:00"
_FILLER = "The quarterly report lists revenue and taxes.\n"


@pytest.fixture
def memory() -> Iterator[Shared]:
    with Shared("memory:") as shared:
        yield shared


@pytest.fixture
def store(memory: Shared) -> CrdtStore:
    return filled(CrdtStore(memory))


def filled(store: CrdtStore) -> CrdtStore:
    store.batch([PutOp(_ANN, key, {"content": text}) for key, text in _TEXTS.items()])
    return store


def scores(store: CrdtStore, query: str, **options: Any) -> dict[str, Any]:
    return {item.key: item.score for item in store.search(_ANN, query=query, **options)}


def best(store: CrdtStore, query: str) -> str:
    return next(iter(scores(store, query)))


@pytest.mark.parametrize(
    "shape",
    [
        lambda text: {"content": text},
        lambda text: {"kind": "Memory", "content": {"content": text}},
        lambda text: {"content": text, "encoding": "utf-8", "modified_at": _TIME},
        lambda text: {"content": [text], "created_at": _TIME},
        lambda text: {"id": "1528553b-0900-4363-8dc2-c6b72844096e", "n": 3, "note": text},
    ],
)
def test_only_the_words_of_an_item_count(memory: Shared, shape: Any) -> None:
    store = CrdtStore(memory)
    store.batch([PutOp(_ANN, key, shape(text)) for key, text in _TEXTS.items()])
    assert {key: best(store, asked) for key, asked in _QUESTIONS.items()} == {k: k for k in _TEXTS}
    assert scores(store, _TEXTS["pet"])["pet"] == pytest.approx(1)


def test_items_without_words_come_last_on_pages_that_fit_together(store: CrdtStore) -> None:
    store.put(_ANN, "count", {"n": 1, "at": _TIME})
    store.put(_ANN, "image", {"content": "aGVsbG8=", "encoding": "base64"})
    found = scores(store, "dog")
    assert [*found.items()][4:] == [("count", None), ("image", None)]
    assert [*found.values()][:4] == sorted([*found.values()][:4], reverse=True)
    assert [key for n in (0, 2, 4) for key in scores(store, "dog", limit=2, offset=n)] == [*found]
    assert [*scores(store, "dog", filter={"content": _TEXTS["work"]})] == ["work"]
    assert set(scores(store, " ").values()) == {None}
    with pytest.raises(InvalidValue):
        scores(store, "\ud800")


@pytest.mark.parametrize(
    ("index", "found"),
    [
        (False, set()), (["absent"], set()), (["a"], {"food"}), (["b[*].c"], {"pet", "work"}),
        (["b[-1]"], {"work"}), (["{a,d.e}"], {"food", "trip"}), (["d.*", "a"], {"food", "trip"}),
    ],
)  # fmt: skip
def test_put_chooses_the_searched_fields(memory: Shared, index: Any, found: set[str]) -> None:
    food, pet, work, trip = _TEXTS.values()
    value, store = {"a": food, "b": [{"c": pet}, {"c": work}], "d": {"e": trip}}, CrdtStore(memory)
    store.put(_ANN, "k", value, index=index)
    each = {key: scores(store, text)["k"] for key, text in _TEXTS.items()}
    assert {key for key, score in each.items() if score == pytest.approx(1)} == found
    assert found or set(each.values()) == {None}
    store.put(_ANN, "k", value)
    assert scores(store, "dog")["k"] is not None


def test_search_follows_changes_through_other_interfaces(memory: Shared, store: CrdtStore) -> None:
    assert best(store, "dog") == "pet"
    changed = {"content": "She plays the violin."}
    memory.run(lambda held: held.space("store", *_ANN).update("pet", lambda _: changed))
    memory.run(lambda held: held.space("store", *_ANN).put("new", {"text": "A poodle puppy."}))
    assert (best(store, "dog"), best(store, "musical instrument")) == ("new", "pet")
    store.delete(_ANN, "new")
    assert "new" not in scores(store, "dog")
    assert scores(store, _TEXTS["pet"])["pet"] < 0.3


def test_erased_item_leaves_the_results_and_the_cache(memory: Shared, store: CrdtStore) -> None:
    store.put(("faq",), "hours", {"content": "We open at nine."})
    assert store.search((), query="dog")[0].key == "pet"
    memory.run(lambda held: held.erase("ann", reason="request"))
    assert [item.key for item in store.search((), query="dog")] == ["hours"]

    async def cached(held: Any) -> list[str]:
        entries = held.local_reads._key_orders.meanings.cache._entries.values()
        return [key for entry in entries for _, key in entry._rows]

    assert memory.run(cached) == ["hours"]


@pytest.mark.parametrize("searched", [meanings.TEXT_CHARACTERS, 1_000_000])
def test_sentence_within_a_large_item_is_found(
    store: CrdtStore, monkeypatch: pytest.MonkeyPatch, searched: int
) -> None:
    monkeypatch.setattr(meanings, "TEXT_CHARACTERS", searched)
    text = _FILLER * 10_000 + "She plays the violin in an orchestra.\n" * 40 + _FILLER * 14_000
    store.put(_ANN, "file", {"content": text, "encoding": "utf-8"})
    (found,) = store.search(_ANN, query="classical music", limit=1)
    assert found.value["content"] == text
    assert (found.score or 0) > 0.25


def test_vectors_of_an_index_and_of_the_built_in_model_never_meet(memory: Shared) -> None:
    def embed(texts: list[str]) -> list[list[float]]:
        return [[*vector, *[0.0] * 230] for vector in letters(texts)]

    plain = filled(CrdtStore(memory))
    indexed = CrdtStore(memory, index={"dims": 256, "embed": embed})
    indexed.put(_ANN, "own", {"content": "She plays the violin."})
    indexed.put(_ANN, "hidden", {"content": "She plays the violin."}, index=False)
    found = scores(plain, "She plays the violin.")
    assert (found["own"], found["hidden"]) == (pytest.approx(1), None)
    assert [key for key, score in scores(indexed, "dog").items() if score is not None] == ["own"]


def test_merged_item_is_found_by_both_edits_and_not_by_a_deleted_line() -> None:
    food, pet, work, trip = (f"{text}\n" for text in _TEXTS.values())
    with Regions("eu", "us") as regions:
        eu, us = [CrdtStore(regions.shared(name)) for name in regions]
        eu.put(_ANN, "k", {"content": pet + _FILLER + food})
        regions.converge()
        assert scores(eu, "dog") == scores(us, "dog")
        regions.cut("eu")
        eu.put(_ANN, "k", {"content": work + _FILLER + food})
        us.put(_ANN, "k", {"content": pet + _FILLER + trip})
        regions.heal()
        regions.converge()
        for store in eu, us:
            assert scores(store, work + _FILLER + trip) == {"k": pytest.approx(1)}


def test_search_renews_a_ttl_and_keeps_an_item_unsearched() -> None:
    with Regions("eu") as regions:
        store = CrdtStore(regions.shared("eu"), ttl={"default_ttl": 1})
        filled(store).put(_ANN, "hidden", {"content": "dog"}, index=False)
        store.put(_ANN, "pet", {"content": _TEXTS["pet"]})
        store.put(_ANN, "puppy", {"content": "a puppy"})
        regions.advance(40_000)
        assert len(scores(store, "dog", filter={"content": {"$ne": "a puppy"}})) == 5
        regions.advance(40_000)
        found = scores(store, "dog")
        assert (next(iter(found)), found["hidden"], "puppy" in found) == ("pet", None, False)


def test_items_beyond_the_cache_get_the_same_scores(
    store: CrdtStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = scores(store, "dog")
    monkeypatch.setattr(vectors, "CACHED_BYTES", 1)
    with CrdtStore("memory:") as other:
        assert scores(filled(other), "dog") == expected


def test_cancelled_search_leaves_no_item_half_embedded() -> None:
    async def run() -> None:
        async with await Memory.open("memory:") as memory:
            store = CrdtStore(memory)
            await store.asearch(_ANN, query="dog")
            await store.aput(_ANN, "file", {"content": _FILLER * 15_000})
            search = asyncio.create_task(store.asearch(_ANN, query="dog"))
            cache: Any = memory.local_reads._key_orders.meanings
            (entry,) = cache.cache._entries.values()
            while entry._taking is None and not search.done():  # noqa: ASYNC110
                await asyncio.sleep(0)
            assert search.cancel()
            assert (await store.asearch(_ANN, query="taxes"))[0].score is not None

    asyncio.run(run())


@pytest.mark.slow
def test_node_gives_the_scores_of_an_embedded_memory(tmp_path: Path, store: CrdtStore) -> None:
    with NodeProcess(tmp_path) as node, CrdtStore(node.url) as remote:
        assert scores(filled(remote), "dog") == scores(store, "dog")


@pytest.mark.slow
def test_items_that_0_7_0_stored_are_found(tmp_path: Path) -> None:
    needs("releases")
    url = f"sqlite:///{tmp_path}/items.db"
    program = f"""
import crdtmem
from crdtmem.integrations.langgraph import CrdtStore
assert crdtmem.__file__.startswith({str(tmp_path)!r})
with CrdtStore({url!r}) as store:
    for key, text in {_TEXTS!r}.items():
        store.put({_ANN!r}, key, {{"content": text}})
    store.put({_ANN!r}, "file", {{"content": {_FILLER!r} * 24_000}})
"""
    environment = unpacked("0.7.0", tmp_path / "released")
    subprocess.run([sys.executable, "-c", program], env=environment, cwd=tmp_path, check=True)
    with CrdtStore(url) as store:
        assert (best(store, "dog"), best(store, "tax income")) == ("pet", "file")


@pytest.mark.slow
def test_search_ranks_the_items_of_several_shards() -> None:
    async def scenario() -> None:
        rules = {"": 0, "store/pet": 1, "store/work": 1}
        async with fleet_of(rules, ("eu",)) as fleet, connect(fleet.url(0, "eu")) as client:
            store = CrdtStore(client)
            for key, text in _TEXTS.items():
                await store.aput((key,), key, {"content": text})
            for key, asked in _QUESTIONS.items():
                assert (await store.asearch((), query=asked))[0].key == key

    inside.run(scenario)


def test_items_are_read_filtered_and_ranked_as_a_late_schema_merges_them() -> None:
    topics = [_TEXTS["work"], _TEXTS["trip"], _TEXTS["pet"]]
    schema = {"properties": {"topic": {"enum": topics, "x-merge": "max"}}}
    with Regions("eu", "us") as regions:
        eu, us = [CrdtStore(regions.shared(name)) for name in regions]
        eu.put(_ANN, "other", {"topic": "She has a cat."})
        eu.put(_ANN, "latest", {"topic": topics[0]})
        regions.converge()
        regions.cut("eu")
        eu.put(_ANN, "latest", {"topic": topics[2]})
        regions.advance(ms=1_000)
        us.put(_ANN, "latest", {"topic": topics[1]})
        regions.heal()
        regions.converge()
        assert us.search(_ANN, query="golden retriever", limit=1)[0].key == "other"
        regions.sync("us").space("store", "users").set_policy(Policy(schema=schema))
        assert us.get(_ANN, "latest").value == {"topic": topics[2]}
        assert [item.key for item in us.search(_ANN, filter={"topic": topics[2]})] == ["latest"]
        assert us.search(_ANN, query="golden retriever", limit=1)[0].key == "latest"
