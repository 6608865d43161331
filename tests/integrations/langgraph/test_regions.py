"""Stores and checkpointers of two regions keep every write, also while the regions are parted."""

from __future__ import annotations

import asyncio
import json
from functools import partial
from pathlib import Path
from typing import Any, TypedDict

import pytest
from langgraph.graph import END, START, StateGraph
from langgraph.types import Command, interrupt

from crdtmem import Shared
from crdtmem.errors import NotCovered
from crdtmem.integrations.langgraph import CrdtSaver, CrdtStore, batch
from tests.integrations.langgraph.scenes import graph_of, joined, with_regions
from tests.support.linked import LinkedNodes

_DOCS = ("team", "docs")


async def add(store: CrdtStore, key: str, name: str) -> None:
    """Read an item, add a name to its value, and put it back, as an agent does."""
    item = await store.aget(_DOCS, key)
    assert item is not None
    item.value[name] = True
    await store.aput(_DOCS, key, item.value)


@pytest.mark.slow
@pytest.mark.smoke
def test_puts_of_two_regions_are_kept_also_during_a_cut(tmp_path: Path) -> None:
    async def scene(pair: LinkedNodes, here: Shared, there: Shared) -> None:
        stores = CrdtStore(here), CrdtStore(there)

        async def put(first: int, count: int) -> None:
            await asyncio.gather(
                *[
                    stores[number % 2].aput(_DOCS, f"k{number}", {"n": number})
                    for number in range(first, first + count)
                ]
            )

        await put(0, 400)
        pair.part()
        await put(400, 100)
        pair.join()
        await joined(here, there)
        for store in stores:
            found = await store.asearch(_DOCS, limit=1_000)
            assert sorted(item.value["n"] for item in found) == list(range(500))

    with_regions(tmp_path, scene)


@pytest.mark.slow
def test_concurrent_changes_of_one_item_are_all_kept(tmp_path: Path) -> None:
    async def scene(pair: LinkedNodes, here: Shared, there: Shared) -> None:
        stores = CrdtStore(here), CrdtStore(there)
        await stores[0].aput(_DOCS, "plan", {"begun": True})
        await joined(here, there)
        pair.part()
        steps = [partial(add, stores[number % 2], "plan", f"n{number}") for number in range(20)]
        await graph_of(*steps).ainvoke({})
        pair.join()
        await joined(here, there)
        for store in stores:
            item = await store.aget(_DOCS, "plan")
            assert item is not None
            assert item.value == {"begun": True, **{f"n{number}": True for number in range(20)}}
            # A search sees the merged item, too.
            found = await store.asearch(_DOCS, filter={"n0": True, "n1": True})
            assert [one.value for one in found] == [item.value]

    with_regions(tmp_path, scene)


@pytest.mark.slow
def test_read_that_refreshes_ttl_hides_no_write_of_another_region(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Every read prolongs, however little of the item's time is over.
    monkeypatch.setattr(batch, "FRESH_PART", 10**12)

    async def end_us(memory: Shared, key: str) -> int:
        reading = await memory.ask(lambda held: held.space("store", *_DOCS).register(key).read())
        ends_us = reading.siblings[0].expires_at_us
        assert ends_us is not None
        return ends_us

    async def scene(pair: LinkedNodes, here: Shared, there: Shared) -> None:
        reading, writing = CrdtStore(here, ttl={"default_ttl": 60}), CrdtStore(there)
        for number in range(10):
            await reading.aput(_DOCS, f"k{number}", {"new": False})
        await joined(here, there)
        pair.part()
        for number in range(10):
            await writing.aput(_DOCS, f"k{number}", {"new": True})
            before_us = await end_us(here, f"k{number}")
            await reading.aget(_DOCS, f"k{number}")
            assert await end_us(here, f"k{number}") > before_us
        pair.join()
        await joined(here, there)
        for store in (reading, writing):
            found = await store.asearch(_DOCS, limit=20)
            assert [item.value for item in found] == [{"new": True}] * 10

    with_regions(tmp_path, scene)


class Trip(TypedDict, total=False):
    city: str
    booked: str


def trip_graph(saver: CrdtSaver) -> Any:
    """Return a graph that asks a person before it books."""

    def choose(_: Trip) -> Trip:
        return {"city": "Oslo"}

    def book(state: Trip) -> Trip:
        return {"booked": f"{state['city']}: {interrupt('Which hotel?')}"}

    builder = StateGraph(Trip)
    builder.add_node("choose", choose)
    builder.add_node("book", book)
    builder.add_edge(START, "choose")
    builder.add_edge("choose", "book")
    builder.add_edge("book", END)
    return builder.compile(checkpointer=saver)


@pytest.mark.slow
@pytest.mark.smoke
def test_interrupted_graph_goes_on_in_another_region(tmp_path: Path) -> None:
    async def scene(pair: LinkedNodes, here: Shared, there: Shared) -> None:
        config = {"configurable": {"thread_id": "trip"}}
        asked = await trip_graph(CrdtSaver(here)).ainvoke({}, config)
        assert asked["__interrupt__"][0].value == "Which hotel?"
        await joined(here, there)
        pair.part()
        graph = trip_graph(CrdtSaver(there))
        ended = await graph.ainvoke(Command(resume="Grand"), config)
        assert ended == {"city": "Oslo", "booked": "Oslo: Grand"}
        pair.join()
        await joined(here, there)
        state = await trip_graph(CrdtSaver(here)).aget_state(config)
        assert (state.values, state.next) == (ended, ())

    with_regions(tmp_path, scene)


@pytest.mark.slow
def test_thread_that_was_handed_over_waits_for_its_checkpoint(tmp_path: Path) -> None:
    async def scene(pair: LinkedNodes, here: Shared, there: Shared) -> None:
        config = {"configurable": {"thread_id": "trip", "customer": "ada"}}
        pair.part()
        saver = CrdtSaver(here)
        await trip_graph(saver).ainvoke({}, config)
        sent = json.loads(json.dumps(await saver.ahandover(config)))
        hurried = trip_graph(CrdtSaver(there, timeout_ms=1))
        for call in (hurried.ainvoke(Command(resume="Grand"), sent), hurried.aget_state(sent)):
            with pytest.raises(NotCovered, match="'trip' was handed over"):
                await call
        resumed = asyncio.create_task(
            trip_graph(CrdtSaver(there, timeout_ms=60_000)).ainvoke(Command(resume="Grand"), sent)
        )
        pair.join()
        assert await resumed == {"city": "Oslo", "booked": "Oslo: Grand"}
        state = await hurried.aget_state(config)
        assert state.metadata == {"source": "loop", "step": 2, "parents": {}, "customer": "ada"}

    with_regions(tmp_path, scene)


@pytest.mark.slow
def test_answer_to_a_question_that_has_not_arrived_is_refused(tmp_path: Path) -> None:
    async def scene(pair: LinkedNodes, here: Shared, there: Shared) -> None:
        config = {"configurable": {"thread_id": "trip"}}
        graphs = [trip_graph(CrdtSaver(memory)) for memory in (here, there)]
        await graphs[0].ainvoke({}, config)
        first = await graphs[0].ainvoke(Command(resume="Grand"), config)
        await joined(here, there)
        assert await graphs[1].ainvoke(Command(resume="Grand"), config) == first
        pair.part()
        await graphs[0].ainvoke({}, config)
        with pytest.raises(NotCovered, match="'trip' waits for no such answer here"):
            await graphs[1].ainvoke(Command(resume="Ritz"), config)
        pair.join()
        await joined(here, there)
        ended = await graphs[1].ainvoke(Command(resume="Ritz"), config)
        assert ended == {"city": "Oslo", "booked": "Oslo: Ritz"}

    with_regions(tmp_path, scene)


@pytest.mark.slow
def test_thread_is_not_begun_anew_when_it_is_resumed_before_it_has_arrived(tmp_path: Path) -> None:
    async def scene(pair: LinkedNodes, here: Shared, there: Shared) -> None:
        config = {"configurable": {"thread_id": "trip"}}
        pair.part()
        await trip_graph(CrdtSaver(here)).ainvoke({}, config)
        graph = trip_graph(CrdtSaver(there))
        with pytest.raises(NotCovered, match="'trip' waits for no such answer here"):
            await graph.ainvoke(Command(resume="Grand"), config)
        assert (await graph.aget_state(config)).next == ()
        pair.join()
        await joined(here, there)
        ended = await graph.ainvoke(Command(resume="Grand"), config)
        assert ended == {"city": "Oslo", "booked": "Oslo: Grand"}

    with_regions(tmp_path, scene)
