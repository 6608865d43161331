"""Items of many spaces are selected by filter and page, the same in every face."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import pytest

from crdtmem import InvalidToken, InvalidValue, LimitExceeded, SyncMemory, UnknownName
from tests.support.depth import interfaces
from tests.support.faces import open_face
from tests.support.processes import NodeProcess

ITEMS = {
    ("shop",): {"a": {"kind": "tea", "price": 3}, "b": "plain text"},
    ("shop", "eu"): {
        "a": {"kind": "tea", "price": 4.5, "tags": ["green", "cold"]},
        "z": {"kind": "cup", "price": 9, "size": {"cm": 8, "in": None}},
    },
    ("shop", "us"): {"k": {"kind": "cup", "price": 12, "size.cm": 7}},
    ("shopping",): {"list": {"kind": "tea"}},
}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path_factory.mktemp("node"), "--http=127.0.0.1:0") as started:
        yield started


@pytest.fixture(
    scope="module", params=interfaces("sync_embedded", "sync_client", "http", "http_msgpack")
)
def memory(request: pytest.FixtureRequest, node: NodeProcess) -> Iterator[SyncMemory]:
    with open_face(request.param, node) as opened:
        for space, values in ITEMS.items():
            for key, value in values.items():
                opened.space(*space).put(key, value)
        yield opened


def places(memory: SyncMemory, prefix: Any = ("shop",), **asked: Any) -> list[str]:
    """Return the items of all pages as texts."""
    found: list[str] = []
    after = None
    while True:
        page = memory.select(prefix, after=after, **asked)
        assert len(page) <= asked["limit"] if "limit" in asked else page.after is None
        found += ["/".join((*item.space, item.key)) for item in page]
        after = page.after
        if after is None:
            return found


def test_select_returns_items_of_spaces_with_prefix_in_order(memory: SyncMemory) -> None:
    everything = ["shop/a", "shop/b", "shop/eu/a", "shop/eu/z", "shop/us/k"]
    assert places(memory) == places(memory, "shop") == everything
    for limit in (1, 2, 4, 5):
        assert places(memory, limit=limit) == everything
    assert places(memory, ("shop", "eu")) == ["shop/eu/a", "shop/eu/z"]
    assert places(memory, ("sho",)) == []
    assert [place for place in places(memory, ()) if place.startswith("shop")] == [
        *everything,
        "shopping/list",
    ]
    assert memory.count("shop") == 5


@pytest.mark.parametrize("newest", [False, True])
def test_select_returns_all_items_or_the_limit_across_pages(
    memory: SyncMemory, monkeypatch: pytest.MonkeyPatch, newest: bool
) -> None:
    everything = [(item.space, item.key) for item in memory.select("shop", newest=newest)]
    monkeypatch.setattr("crdtmem.replica.select.selection.ITEMS_AT_MOST", 2)
    whole = memory.select("shop", newest=newest)
    first = memory.select("shop", newest=newest, limit=3)
    rest = memory.select("shop", newest=newest, after=first.after)
    assert (len(whole), len(first), whole.after, rest.after) == (5, 3, None, None)
    for items in (whole.items, first.items + rest.items):
        assert [(item.space, item.key) for item in items] == everything


def test_item_has_the_reading_of_its_key(memory: SyncMemory) -> None:
    (item,) = memory.select(("shop", "us"))
    reading = memory.space("shop", "us").register("k").read()
    assert item.value == reading.value == ITEMS["shop", "us"]["k"]
    assert item.reading.observed == reading.observed
    assert item.reading.siblings == reading.siblings
    assert reading.context.vector.dominates(item.reading.context.vector)


@pytest.mark.parametrize(
    ("where", "keys"),
    [
        ({"kind": "tea"}, "shop/a shop/eu/a"),
        ({"kind": "tea", "price": {"$gt": 3}}, "shop/eu/a"),
        ({"price": {"$gte": 4.5, "lt": 12}}, "shop/eu/a shop/eu/z"),
        ({"price": {"$lte": 3}}, "shop/a"),
        ({"price": {"$lt": math.inf, "$gt": -(10**400)}}, "shop/a shop/eu/a shop/eu/z shop/us/k"),
        ({"price": {"$gt": 10**40}}, ""),
        ({"kind": {"$in": ["cup", "pot"]}}, "shop/eu/z shop/us/k"),
        ({"kind": {"$ne": "cup"}}, "shop/a shop/b shop/eu/a"),
        ({"tags": ["green", "cold"]}, "shop/eu/a"),
        ({"tags": "green"}, ""),
        ({"tags": {"$contains": "green"}}, "shop/eu/a"),
        ({"size.cm": {"$exists": True}}, "shop/eu/z shop/us/k"),
        ({"size.in": {"$exists": True}}, "shop/eu/z"),
        ({"size.in": None, "price": 9}, "shop/eu/z"),
        ({"size": {"$eq": {"cm": 8, "in": None}}}, "shop/eu/z"),
        ({"OR": [{"price": 3}, {"size.cm": 7}]}, "shop/a shop/us/k"),
        ({"NOT": {"price": {"$exists": True}}}, "shop/b"),
    ],
)
def test_filter_is_applied_to_values(memory: SyncMemory, where: dict[str, Any], keys: str) -> None:
    assert places(memory, where=where) == keys.split()
    assert places(memory, where=where, limit=1) == keys.split()
    assert memory.count("shop", where=where) == len(keys.split())


def test_newest_first_selection_ends_with_items_written_meanwhile(memory: SyncMemory) -> None:
    space = memory.space("news", "today")
    for key in "abcde":
        space.put(key, key)
    assert places(memory, "news", newest=True, limit=2) == [f"news/today/{key}" for key in "edcba"]
    first = memory.select("news", newest=True, limit=2)
    # Without the second part of the listing, its reader would miss this item.
    space.put("b", "again")
    rest = [
        item.value
        for after in [first.after]
        for item in memory.select("news", newest=True, after=after)
    ]
    assert rest == ["c", "a", "again"]
    for key in "abcde":
        space.delete(key)


def test_cursor_survives_writes_before_and_after_it(memory: SyncMemory) -> None:
    space = memory.space("paged")
    space.put_many(dict.fromkeys("bdf", 1))
    page = memory.select("paged", limit=2)
    space.put_many({"a": 2, "e": 2})
    space.delete("d")
    assert [item.key for item in memory.select("paged", after=page.after)] == ["e", "f"]
    for key in "abef":
        space.delete(key)


def test_other_datatypes_are_selected_by_name(memory: SyncMemory) -> None:
    space = memory.space("typed")
    space.map("m").update({"kind": "tea", "deep": {"er": 1}})
    space.flag("f").enable()
    assert [item.value for item in memory.select("typed", datatype="flag")] == [True]
    found = memory.select("typed", datatype="map", where={"deep.er": 1})
    assert [item.key for item in found] == ["m"]
    assert memory.count("typed", datatype="map", where={"deep.er": 2}) == 0


def test_nearest_items_have_scores(memory: SyncMemory) -> None:
    space = memory.space("near")
    for key, vector in {"x": [1.0, 0.0], "y": [0.0, 2.0]}.items():
        space.register(key).set(key, metadata={"vectors": vector})
    space.put("z", "without")
    found = memory.select("near", near=[3, 4])
    assert [(item.key, item.score) for item in found] == [("y", 0.8), ("x", 0.6), ("z", None)]
    found = memory.select("near", near=[0, 0], metric="l2", limit=1)
    assert [(item.key, item.score) for item in found] == [("x", -1.0)]
    with pytest.raises(InvalidValue, match="not both"):
        memory.select("near", near=[1, 2], newest=True)


def test_spaces_and_keys_are_listed_by_prefix_and_backwards(memory: SyncMemory) -> None:
    assert memory.spaces(prefix=("shop",)) == [("shop",), ("shop", "eu"), ("shop", "us")]
    assert memory.spaces(prefix=("shop", "eu")) == [("shop", "eu")]
    space = memory.space("backwards")
    space.put_many(dict.fromkeys(("a", "ab", "abc", "b"), 1))
    assert space.keys(reverse=True) == ["b", "abc", "ab", "a"]
    assert space.keys(reverse=True, limit=1) == ["b"]
    assert space.keys(reverse=True, prefix="a", limit=2) == ["abc", "ab"]
    assert space.keys(reverse=True, prefix="a", after="abc") == ["ab", "a"]
    assert memory.keys(("backwards",), 1, prefix="a") == ["a", "ab", "abc"]


def test_malformed_selection_is_refused(memory: SyncMemory) -> None:
    with pytest.raises(InvalidValue, match="no operator is called"):
        memory.select("shop", where={"price": {"$near": 3}})
    with pytest.raises(InvalidValue, match="a filter is a dict"):
        memory.select("shop", where=["price"])  # type: ignore[arg-type]
    with pytest.raises(InvalidValue, match="a page of 0 items"):
        memory.select("shop", limit=0)
    with pytest.raises(LimitExceeded, match="conditions"):
        memory.select("shop", where={"AND": [{"a": n} for n in range(201)]})
    with pytest.raises(UnknownName, match="no datatype"):
        memory.select("shop", datatype="tree")
    with pytest.raises(InvalidValue, match="not ordered by time"):
        memory.select("shop", datatype="set", newest=True)
    page = memory.select("shop", limit=1)
    for cursor in ("s1.x", "nonsense", page.after):
        with pytest.raises(InvalidToken, match="does not belong to such a selection"):
            memory.select("shop", after=cursor, newest=True)


def test_resolver_of_selection_merges_and_filters_concurrent_values(memory: SyncMemory) -> None:
    trip = memory.space("concurrent").register("trip")
    trip.delete()  # The interfaces share one node.
    nothing = trip.read().observed
    trip.set({"city": "Rome"}, observed=nothing)
    trip.set({"nights": 5}, observed=nothing)  # As if written in another region at the same time.
    merged = memory.select("concurrent", resolver="merge").items[0]
    assert merged.value == {"city": "Rome", "nights": 5}
    assert merged.reading.contested
    assert merged.reading.resolver == "merge@1"
    kept = memory.select("concurrent", resolver="keep_all").items[0].value
    assert kept == [{"city": "Rome"}, {"nights": 5}]
    wanted = {"nights": 5, "city": "Rome"}
    assert len(memory.select("concurrent", resolver="merge", where=wanted)) == 1
    assert len(memory.select("concurrent", where=wanted)) == 0
    with pytest.raises(UnknownName):
        memory.select("concurrent", resolver="best")
