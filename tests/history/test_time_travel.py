"""Tests reads of the past against a fresh replica that joined exactly the same."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.api.versions import KeyHistory, Version
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.entries import pack_dot
from crdtmem.memory.memory import Memory
from tests.history.past_worlds import KEY, PastWorld, small_index
from tests.support.depth import deep, examples, quick_first
from tests.support.kernel_node import SPACE
from tests.support.memories import REGISTER
from tests.support.seeds import seeds
from tests.support.strategies import OPERATIONS


@pytest.fixture(autouse=True, scope="module")
def _small() -> Iterator[None]:
    with small_index():
        yield


def _steps(datatype: str) -> st.SearchStrategy[list[tuple[Any, ...]]]:
    """Return stories about one key: mostly writes, and replicas that join them."""
    who, other = st.integers(0, 2), st.integers(1, 2)
    ttl = st.sampled_from([0, 0, 0, 1, 4, 9]) if datatype == "register" else st.just(0)
    write = st.tuples(st.just("write"), who, st.just(datatype), OPERATIONS[datatype], ttl)
    step = st.one_of(
        *[write] * 6,
        st.tuples(st.just("write"), who, st.just("register"), OPERATIONS["register"], st.just(0)),
        st.tuples(st.just("learn"), other, who),
        st.tuples(st.just("learn"), other, who),
        st.tuples(st.just("join"), other),
        st.tuples(st.just("join"), other),
        st.tuples(st.just("set_policy"), who, st.sampled_from(["latest", "majority", "keep_all"])),
    )
    return st.lists(step, min_size=3, max_size=16)


async def _play(datatype: str, steps: list[tuple[Any, ...]], url: str = "") -> PastWorld:
    """Play a story, then read every moment of it."""
    world = await PastWorld.open(url)
    try:
        for name, *arguments in steps:
            await getattr(world, name)(*arguments)
        for who in (1, 2):
            await world.join(who)
        for vector in world.moments:
            await world.check(vector, datatype)
    finally:
        await world.memory.close()
    return world


@pytest.mark.smoke
@pytest.mark.parametrize("datatype", quick_first(sorted(DATATYPES), 5))
@settings(max_examples=examples(25))
@given(data=st.data())
def test_past_read_equals_replica_that_joined_exactly_its_context(
    datatype: str, data: st.DataObject
) -> None:
    world = asyncio.run(_play(datatype, data.draw(_steps(datatype))))
    assert not world.gaps


# ------------------------------------------------------------------ what is not in the log

_TYPES = ("register", "counter", "set", "map", "log")
_SIMPLE: dict[str, list[tuple[Any, ...]]] = {
    "register": [("set", 1), ("set", 2), ("delete",)],
    "counter": [("increment", 3), ("reset",)],
    "set": [("add", "a"), ("add", "b"), ("remove", "a")],
    "map": [("set", "a", 1), ("apply", "c", "counter", "increment", 2), ("delete", "a")],
    "log": [("append", 5), ("delete",)],
}


def _drawn(chance: random.Random) -> tuple[Any, ...]:
    """Return a random step of a story with snapshots, cuts and restarts."""
    other, who = chance.randint(1, 2), chance.randint(0, 2)
    datatype = chance.choice(_TYPES)
    ttl = chance.choice([0, 0, 0, 4]) if datatype == "register" else 0
    kinds: list[tuple[int, tuple[Any, ...]]] = [
        (10, ("write", who, datatype, chance.choice(_SIMPLE[datatype]), ttl)),
        (3, ("learn", other, who)),
        (2, ("join", other)),
        (1, ("install", other)),
        (1, ("compare", other, chance.randint(0, 2))),
        (1, ("cut",)),
        (2, ("shorten",)),
        (1, ("restart",)),
    ]
    weights = [weight for weight, _ in kinds]
    return chance.choices([step for _, step in kinds], weights)[0]


async def _story(seed: int, url: str = "") -> tuple[int, int]:
    """Play a random story and read every moment; return the numbers of answers and of gaps."""
    chance = random.Random(seed)
    world = await PastWorld.open(url)
    held = 0
    try:
        for _ in range(chance.randint(4, 18)):
            name, *arguments = _drawn(chance)
            await getattr(world, name)(*arguments)
        for who in (1, 2):
            await world.join(who)
        for vector in world.moments:
            for datatype in _TYPES:
                held += await world.check(vector, datatype)
    finally:
        await world.memory.close()
    return held, len(world.gaps)


def _stories(seeds: range) -> None:
    held = gaps = 0
    for seed in seeds:
        found = asyncio.run(_story(seed))
        held, gaps = held + found[0], gaps + found[1]
    # A test of the test: a world in which everything or nothing is held shows little.
    assert min(held, gaps) > 20


def test_past_reads_are_exact_or_raise_history_gap_after_snapshots_and_cuts() -> None:
    _stories(range(3))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_past_reads_are_exact_or_raise_history_gap_in_many_long_stories() -> None:
    _stories(range(1_000, 1_000 + deep(60, usually=20)))


@pytest.mark.parametrize("seed", seeds(1, of=4))
def test_past_reads_are_exact_or_raise_history_gap_with_store_on_disk(
    tmp_path: Path, seed: int
) -> None:
    asyncio.run(_story(seed, f"sqlite:///{tmp_path / 'store.db'}"))


# ------------------------------------------------------------------ versions


async def _pages(memory: Memory, datatype: int, limit: int) -> list[Version]:
    found: list[Version] = []
    page = KeyHistory([], "0@0000000000000001:1", [])
    while page.cursor is not None:
        page = await memory.history(SPACE, datatype, KEY, after=page.cursor, limit=limit)
        assert len(page.versions) <= limit
        assert page.versions or not found
        found += page.versions
    return found


@pytest.mark.smoke
@pytest.mark.parametrize("seed", seeds(3, of=12))
def test_pages_list_every_delta_of_key_once_in_canonical_order(seed: int) -> None:
    async def story() -> None:
        chance = random.Random(seed)
        world = await PastWorld.open()
        for _ in range(14):
            datatype = chance.choice(_TYPES)
            who = chance.randint(0, 2)
            await world.write(who, datatype, chance.choice(_SIMPLE[datatype]), 0)
            if chance.random() < 0.4:
                await world.learn(chance.randint(1, 2), chance.randint(0, 2))
        for who in (1, 2):
            await world.join(who)
        for datatype in _TYPES:
            code = DATATYPES[datatype].code
            expected = sorted(
                (segment.stamp.order, delta[0])
                for batch in world.batches.values()
                for segment in batch.segments
                if (segment.space, segment.datatype) == (SPACE, code)
                for delta in segment.deltas()
            )
            for limit in (1, 3, 100):
                found = await _pages(world.memory, code, limit)
                told = [(version.order, _dot(version.dot)) for version in found]
                assert told == expected
        await world.memory.close()

    asyncio.run(story())


def _dot(text: str) -> int:
    replica, _, sequence = text.partition(":")
    return pack_dot(int(replica, 16), int(sequence))


@pytest.mark.smoke
def test_history_lists_live_versions_and_missing_ranges_of_snapshot() -> None:
    async def story() -> None:
        world = await PastWorld.open()
        for value in (1, 2, 3):
            await world.write(1, "register", ("set", value), 0)
        await world.install(1)
        await world.write(0, "register", ("set", 4), 0)
        history = await world.memory.history(SPACE, REGISTER, KEY)
        assert [version.value for version in history.versions] == [3, 4]
        assert [version.superseded for version in history.versions] == [
            None,
            (history.versions[0].dot,),
        ]
        assert history.missing == [[2, 1, 3]]
        await world.memory.close()

    asyncio.run(story())
