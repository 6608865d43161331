"""Concurrent tasks that read a record, change a field and write it back keep all changes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem import Policy, SyncMemory
from crdtmem.api.session import MemoryBase
from crdtmem.client.client import connect
from crdtmem.errors import InvalidValue
from crdtmem.memory.memory import Memory
from crdtmem.testing import Regions
from tests.support.cluster import clients_of, converge, make_cluster
from tests.support.memories import fresh_url, with_memory
from tests.support.processes import start_all
from tests.support.served_memory import play, served

TASKS = 20


async def change_at_once(memory: MemoryBase, first: int = 0) -> None:
    """Let tasks read the record at the same moment, and put it back with one name changed."""
    record = memory.space("team").register("plan")
    barrier = asyncio.Barrier(TASKS)

    async def change(number: int) -> None:
        reading = await record.read()
        await barrier.wait()
        await record.set({**reading.value, f"n{number}": number}, base=reading)

    await asyncio.gather(*map(change, range(first, first + TASKS)))


def names(tasks: int) -> dict[str, int]:
    """Return what so many tasks add."""
    return {f"n{number}": number for number in range(tasks)}


@pytest.mark.parametrize("resolver", ["edits", "latest", "merge"])
def test_concurrent_tasks_keep_all_changes_of_record(resolver: str) -> None:
    async def body(memory: Memory) -> None:
        space = memory.space("team")
        await space.set_policy(Policy(resolver=resolver))
        await space.put("plan", {"title": "trip"})
        await change_at_once(memory)
        reading = await space.register("plan").read()
        assert reading.value == {"title": "trip", **names(TASKS)}
        assert not reading.contested

    with_memory(fresh_url(), body)


def test_concurrent_tasks_of_client_keep_all_changes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served("unix", tmp_path) as here, await connect(here.url) as client:
            await client.space("team").put("plan", {})
            first = await client.space("team").register("plan").read()
            await change_at_once(client)
            reading = await client.space("team").register("plan").read()
            assert reading.value == names(TASKS)
            assert reading.created_us == first.created_us

    play(scenario)


@pytest.mark.slow
def test_record_keeps_changes_of_two_regions(tmp_path: Path) -> None:
    async def scene() -> None:
        async with clients_of(nodes) as clients:
            space = clients[0].space("team")
            await space.set_policy(Policy(resolver="merge"))
            await space.put("plan", {})
            await converge(clients)
            both = [change_at_once(client, TASKS * at) for at, client in enumerate(clients)]
            await asyncio.gather(*both)
            await converge(clients)
            for client in clients:
                assert await client.space("team").get("plan") == dict(
                    sorted(names(2 * TASKS).items())
                )

    nodes = make_cluster(tmp_path, ("eu", "us"))
    try:
        start_all(nodes)
        asyncio.run(scene())
    finally:
        for node in nodes:
            node.kill()


def test_write_with_base_keeps_unchanged_fields() -> None:
    with SyncMemory.open("memory:") as memory:
        record = memory.space("team").register("plan")
        absent = record.read()
        record.set({"a": 1}, base=absent)
        record.set({"b": 1}, base=absent)
        reading = record.read()
        assert reading.value == {"a": 1, "b": 1}
        assert record.set({"a": 1, "b": 1}, base=reading).count == 0
        record.set("text", base=reading)
        assert record.get() == "text"


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize(
    ("old", "theirs", "mine", "merged"),
    [
        ({"a": {"x": 1, "y": 1}}, {"a": {"x": 2, "y": 1}}, {"a": {"x": 1}}, {"a": {"x": 2}}),
        (["a", "b"], ["first", "a", "b"], ["a", "b", "last"], ["first", "a", "b", "last"]),
        ("a\nb\nc\n", "A\nb\nc\n", "a\nb\nC\n", "A\nb\nC\n"),
        (None, ["theirs"], ["mine"], ["theirs", "mine"]),
        (1, 2, 1, 2),
    ],
)
def test_write_with_base_merges_at_any_depth(
    old: object, theirs: object, mine: object, merged: object, in_transaction: bool
) -> None:
    with SyncMemory.open("memory:") as memory:
        space = memory.space("team")
        if old is not None:
            space.put("plan", old)
        reading = space.register("plan").read()
        space.put("plan", theirs)
        with memory.transaction() as batch:
            written = batch.space("team") if in_transaction else space
            written.register("plan").set(mine, base=reading)
        assert (space.get("plan"), list(space.conflicts())) == (merged, [])


@pytest.mark.parametrize("value", [{}, [], "", None, 0])
def test_write_with_the_base_of_an_empty_key_stores_an_empty_value(value: object) -> None:
    with SyncMemory.open("memory:") as memory:
        record = memory.space("team").register("plan")
        record.set(value, base=record.read())
        assert (record.read().exists, record.get()) == (True, value)


def test_write_with_base_is_not_changed_by_an_edit_of_the_reading_in_place() -> None:
    with SyncMemory.open("memory:") as memory:
        record = memory.space("team").register("plan")
        record.set({"days": [1]})
        reading = record.read()
        record.set({"days": [1], "city": "Rome"})
        reading.value["days"].append(2)
        record.set(reading.value, base=reading)
        assert record.get() == {"days": [1, 2], "city": "Rome"}


def test_write_with_base_lists_the_value_that_it_clashes_with() -> None:
    with SyncMemory.open("memory:") as memory:
        space, rest = memory.space("team"), {"name": "Ada", "city": "Rome", "meal": "any"}
        space.put("plan", {**rest, "seat": "any"})
        reading = space.register("plan").read()
        space.put("plan", {**rest, "seat": "aisle"})
        space.register("plan").set({**rest, "seat": "window"}, base=reading)
        (conflict,) = space.conflicts()
        assert conflict.value == {**rest, "seat": "window"}
        assert {one["value"]["seat"] for one in conflict.siblings} == {"aisle", "window"}


def test_writes_with_base_in_two_regions_merge_without_a_policy() -> None:
    with Regions("eu", "us") as regions:
        eu, us = (regions.sync(name).space("trips").register("ada") for name in regions)
        eu.set({"flight": {"seat": "aisle", "meal": "any"}})
        regions.converge()
        regions.cut("eu")
        eu.set({"flight": {"seat": "aisle", "meal": "no nuts"}}, base=eu.read())
        us.set({"flight": {"seat": "window", "meal": "any"}}, base=us.read())
        regions.heal()
        regions.converge()
        assert eu.get() == us.get() == {"flight": {"seat": "window", "meal": "no nuts"}}


def test_change_of_a_maps_member_with_a_base_merges_at_any_depth() -> None:
    with SyncMemory.open("memory:") as memory:
        trips = memory.space("team").map("trips")
        trips.set("rome", {"days": ["arrive", "walk"], "hotel": {"name": "Grand"}})
        base = trips.get("rome")
        trips.set("rome", {**base, "days": ["pack", "arrive", "walk"]})
        changed = {**base, "days": ["arrive", "walk", "leave"]}
        trips.apply("rome", "register", "change", [], changed, base)
        assert trips.get("rome") == {**base, "days": ["pack", "arrive", "walk", "leave"]}


def test_base_must_be_a_reading_without_observed_or_expect() -> None:
    with SyncMemory.open("memory:") as memory:
        record = memory.space("team").register("plan")
        reading = record.read()
        with pytest.raises(InvalidValue, match="the base of a write is a dict"):
            record.set({}, base={})  # type: ignore[arg-type]
        with pytest.raises(InvalidValue, match="observed or expect beside it"):
            record.set({}, base=reading, expect=reading.observed)
