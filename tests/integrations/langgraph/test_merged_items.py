"""Items that regions change apart are read with the work of both, by the store and by commands."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from crdtmem import Policy
from crdtmem.integrations.langgraph import CrdtStore
from crdtmem.integrations.langgraph.conformance import letters
from crdtmem.replica.read_results import Reading
from crdtmem.testing import Regions
from tests.integrations.langgraph.scenes import graph_of

_ANN = ("users", "ann")
_NOTES = "# Health\n- none known\n\n# Travel\n- economy\n"
_LARGE = "words " * 200_000


@pytest.fixture
def regions() -> Iterator[Regions]:
    with Regions("eu", "us") as both:
        yield both


def stores_of(regions: Regions, **options: Any) -> list[CrdtStore]:
    return [CrdtStore(regions.shared(name), **options) for name in regions]


@contextmanager
def apart(regions: Regions) -> Iterator[None]:
    regions.converge()
    regions.cut("eu")
    yield
    regions.heal()
    regions.converge()


def value_of(store: CrdtStore, namespace: tuple[str, ...] = _ANN) -> Any:
    item = store.get(namespace, "k")
    return None if item is None else item.value


def edit(store: CrdtStore, old: str, new: str) -> None:
    value = value_of(store)
    store.put(_ANN, "k", {**value, "text": value["text"].replace(old, new)})


def conflicts_of(regions: Regions) -> list[Any]:
    return list(regions.sync("eu").space("store", *_ANN).conflicts())


@pytest.mark.parametrize("options", [{}, {"ttl": {"default_ttl": 60}}, {"author": "agent"}])
@pytest.mark.parametrize("resolver", [None, "latest", "merge"])
def test_lines_of_two_regions_are_read_also_after_the_next_edit(
    regions: Regions, resolver: str | None, options: dict[str, Any]
) -> None:
    eu, us = stores_of(regions, **options)
    if resolver is not None:
        regions.sync("eu").space("store").set_policy(Policy(resolver=resolver))
    eu.put(_ANN, "k", {"text": _NOTES})
    created_at = eu.search(_ANN)[0].created_at
    with apart(regions):
        edit(eu, "none known", "peanut allergy")
        regions.advance(ms=1_000)
        edit(us, "- economy\n", "- economy\n- window seat\n")
    merged = {"text": "# Health\n- peanut allergy\n\n# Travel\n- economy\n- window seat\n"}
    assert value_of(eu) == value_of(us) == merged
    (found,) = us.search(_ANN, filter=merged)
    assert (found.value, found.created_at) == (merged, created_at)
    if resolver is None:
        assert regions.sync("eu").space("store", *_ANN).get("k") == merged
    edit(us, "# Travel", "# Trips")
    regions.converge()
    assert value_of(eu) == {"text": merged["text"].replace("# Travel", "# Trips")}
    assert conflicts_of(regions) == []


@pytest.mark.parametrize("namespace", [_ANN, ("shared",)])
def test_items_that_were_created_apart_merge(regions: Regions, namespace: tuple[str, ...]) -> None:
    eu, us = stores_of(regions)
    with apart(regions):
        eu.put(namespace, "k", {"flight": "LH 1"})
        us.put(namespace, "k", {"hotel": "Grand"})
    merged = {"flight": "LH 1", "hotel": "Grand"}
    assert value_of(eu, namespace) == value_of(us, namespace) == merged
    assert regions.sync("us").space("store", *namespace).get("k") == merged


def test_two_addresses_are_not_mixed_and_stay_listed(regions: Regions) -> None:
    eu, us = stores_of(regions)
    rome = {"city": "Rome", "street": "Via Nuova 9"}
    eu.put(_ANN, "k", {"city": "Rome", "street": "Via Vecchia 1"})
    with apart(regions):
        eu.put(_ANN, "k", {"city": "Oslo", "street": "Storgata 2", "door": "4711"})
        regions.advance(ms=1_000)
        us.put(_ANN, "k", rome)
    assert value_of(eu) == rome
    eu.put(_ANN, "k", {**rome, "checked": True})
    assert value_of(eu) == {**rome, "checked": True}
    assert "Storgata 2" in repr(conflicts_of(regions))


def test_merged_item_expires_as_a_whole(regions: Regions) -> None:
    eu, us = stores_of(regions, ttl={"default_ttl": 1, "refresh_on_read": False})
    eu.put(_ANN, "k", {"a": 0, "b": 0})
    with apart(regions):
        eu.put(_ANN, "k", {"a": 1, "b": 0})
        regions.advance(ms=30_000)
        us.put(_ANN, "k", {"a": 0, "b": 1})
    regions.advance(ms=40_000)
    assert value_of(eu) == {"a": 1, "b": 1}
    regions.advance(ms=30_000)
    assert value_of(eu) is None


def test_merged_item_is_found_by_the_text_of_each_region(regions: Regions) -> None:
    eu, us = stores_of(regions, index={"dims": 26, "embed": letters, "fields": ["a", "b"]})
    eu.put(_ANN, "k", {"a": "x", "b": "y"})
    with apart(regions):
        eu.put(_ANN, "k", {"a": "figs", "b": "y"})
        us.put(_ANN, "k", {"a": "x", "b": "rye"})
    for query in ("figs", "rye"):
        (found,) = eu.search(_ANN, query=query)
        assert (found.value, found.score) == ({"a": "figs", "b": "rye"}, pytest.approx(1))


def test_erasure_removes_a_merged_item(regions: Regions) -> None:
    eu, us = stores_of(regions)
    with apart(regions):
        eu.put(_ANN, "k", {"a": 1})
        us.put(_ANN, "k", {"b": 1})
    regions.sync("eu").erase("ann", reason="asked")
    regions.converge()
    assert value_of(eu) is value_of(us) is None


def test_large_field_that_both_regions_change_is_read_whole_and_listed(regions: Regions) -> None:
    eu, us = stores_of(regions)
    rest = {"kind": "page", "owner": "ann", "language": "en"}
    eu.put(_ANN, "k", {**rest, "text": _LARGE})
    longer, changed = _LARGE * 2, _LARGE.replace("words", "other", 1)
    with apart(regions):
        eu.put(_ANN, "k", {**rest, "text": longer, "flight": "LH 1"})
        regions.advance(ms=1_000)
        us.put(_ANN, "k", {**rest, "text": changed})
    assert value_of(eu) == {**rest, "text": changed, "flight": "LH 1"}
    eu.put(_ANN, "k", {**value_of(eu), "checked": True})
    assert value_of(eu)["text"] == changed
    assert len(conflicts_of(regions)) == 1
    parts = regions.sync("eu").space("store", *_ANN).map("k")
    assert len(parts.get(["$large", "parts"])) == 2
    eu.put(_ANN, "k", {**value_of(eu), "text": longer + "!"})
    assert (conflicts_of(regions), len(parts.get(["$large", "parts"]))) == ([], 1)


def test_versions_too_large_to_merge_stay_listed(regions: Regions) -> None:
    eu, us = stores_of(regions)
    half = _LARGE[:600_000]
    eu.put(_ANN, "k", {"n": 0})
    with apart(regions):
        eu.put(_ANN, "k", {"n": 0, "a": half})
        regions.advance(ms=1_000)
        us.put(_ANN, "k", {"n": 0, "b": half + "!"})
    eu.put(_ANN, "k", {**value_of(eu), "n": 1})
    assert value_of(eu) == {"n": 1, "b": half + "!"}
    (conflict,) = conflicts_of(regions)
    assert half in [one["value"].get("a") for one in conflict.siblings]


@pytest.mark.parametrize("old", [None, {"a": 0, "b": 0}])
def test_versions_that_0_7_0_stored_merge_by_name(
    regions: Regions, old: dict[str, int] | None
) -> None:
    def put_as_0_7_0(region: str, value: dict[str, int], before: dict[str, int] | None) -> None:
        base = Reading(before, (), contested=False, resolver="merge", exists=before is not None)
        register = regions.sync(region).space("store", *_ANN).register("k")
        register.set(value, base=base, metadata={"ttl_ms": 0})

    eu, us = stores_of(regions)
    if old is not None:
        put_as_0_7_0("eu", old, None)
    with apart(regions):
        put_as_0_7_0("eu", {**(old or {}), "a": 1}, old)
        put_as_0_7_0("us", {**(old or {}), "b": 1}, old)
    assert value_of(eu) == us.search(_ANN)[0].value == {"a": 1, "b": 1}
    graph_of(lambda: eu.put(_ANN, "k", {**value_of(eu), "c": 1})).invoke({})
    assert value_of(eu) == {"a": 1, "b": 1, "c": 1}
