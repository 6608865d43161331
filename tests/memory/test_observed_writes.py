"""Writes with ``observed``, and first updates, merge as any concurrent edits do."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem import ConditionFailed, Memory, Policy
from crdtmem.history.time_travel import HistoryReader
from crdtmem.testing import Regions

PROFILE = {"name": "Ann", "city": "Rome", "allergies": ["milk"], "seat": "aisle"}


@pytest.fixture
def regions(either_sync):
    with Regions("eu", "us") as made:
        yield made


def spaces_of(regions):
    return [regions.sync(name).space("users") for name in regions]


@pytest.mark.parametrize("other_region", [False, True])
def test_write_merges_with_the_edit_that_replaced_its_reading(regions, other_region):
    eu, us = spaces_of(regions)
    eu.put("ann", PROFILE)
    regions.converge()
    token = str(eu.register("ann").read().observed)
    (us if other_region else eu).put("ann", PROFILE | {"allergies": ["nuts"]})
    regions.converge()
    eu.register("ann").set(PROFILE | {"city": "Oslo"}, observed=token)
    reading = eu.register("ann").read()
    eu.register("ann").set(reading.value | {"seat": "window"}, observed=reading.observed)
    regions.converge()
    assert us.get("ann") == PROFILE | {"allergies": ["nuts"], "city": "Oslo", "seat": "window"}
    assert not us.conflicts()


def test_write_that_clashes_with_the_newer_edit_is_listed(regions):
    eu, _ = spaces_of(regions)
    eu.put("ann", PROFILE)
    reading = eu.register("ann").read()
    eu.put("ann", PROFILE | {"city": "Bern", "seat": "window"})
    eu.register("ann").set(PROFILE | {"city": "Oslo"}, observed=reading.observed)
    (conflict,) = eu.conflicts()
    assert conflict.value == PROFILE | {"city": "Oslo", "seat": "window"}
    assert {sibling["value"]["city"] for sibling in conflict.siblings} == {"Bern", "Oslo"}


def test_member_of_a_map_merges_with_the_edit_that_replaced_its_reading(regions):
    lists = spaces_of(regions)[0].map("lists")
    lists.update({"ann": ["milk"], "bob": ["tea"]})
    reading = lists.read()
    lists.set("ann", ["nuts", "milk"])
    lists.set("ann", ["milk", "figs"], observed=reading.observed)
    assert lists.get() == {"ann": ["nuts", "milk", "figs"], "bob": ["tea"]}


def test_write_is_refused_if_the_history_lacks_its_reading(regions, monkeypatch):
    async def nothing(*_):
        return []

    eu, _ = spaces_of(regions)
    eu.put("ann", PROFILE)
    reading = eu.register("ann").read()
    eu.put("ann", newer := PROFILE | {"allergies": ["nuts"]})
    monkeypatch.setattr(HistoryReader, "entries", nothing)
    with pytest.raises(ConditionFailed, match="no longer holds the value that was read"):
        eu.register("ann").set(PROFILE | {"city": "Oslo"}, observed=reading.observed)
    assert (eu.get("ann"), eu.conflicts()) == (newer, [])


def test_workers_that_write_with_observed_lose_no_addition(tmp_path):
    async def add(register, worker):
        for turn in range(6):
            reading = await register.read()
            await register.set([*reading.value, f"{worker} {turn}"], observed=reading.observed)

    async def work():
        async with await Memory.open(f"sqlite:///{tmp_path}/a.db") as memory:
            register = memory.space("team").register("notes")
            await register.set([])
            await asyncio.gather(*[add(register, worker) for worker in "abc"])
            return await register.read()

    reading = asyncio.run(work())
    assert sorted(reading.value) == [f"{worker} {turn}" for worker in "abc" for turn in range(6)]
    assert not reading.contested


def test_first_updates_merge_as_edits_of_their_default(regions):
    eu, us = spaces_of(regions)
    default = {"tags": ["new", "trial"], "week": [0, 0, 0], "plan": "free"}
    regions.cut("eu")
    eu.update("ann", lambda old: old | {"tags": ["trial"], "week": [1, 0, 0]}, default=default)
    us.update("ann", lambda old: old | {"plan": "paid", "week": [0, 0, 2]}, default=default)
    regions.heal()
    regions.converge()
    assert us.get("ann") == {"tags": ["trial"], "week": [1, 0, 2], "plan": "paid"}
    assert not us.conflicts()


def test_first_puts_and_updates_of_other_defaults_are_listed(regions):
    eu, us = spaces_of(regions)
    regions.cut("eu")
    for space, position, default in ((eu, [41, 12], {"a": 1}), (us, [59, 10], {"b": 1})):
        space.put("position", position)
        space.update("ann", lambda old: old | {"c": 1}, default=default)
        regions.advance(ms=10)
    regions.heal()
    regions.converge()
    assert (us.get("position"), us.get("ann")) == ([59, 10], {"b": 1, "c": 1})
    assert {conflict.key for conflict in us.conflicts()} == {"position", "ann"}


def test_first_update_writes_its_default_unchanged_under_any_resolver(regions):
    for space, resolver in zip(spaces_of(regions), ("edits", "latest"), strict=True):
        space.set_policy(Policy(resolver=resolver))
        space.update(resolver, lambda old: old, default={"a": 1})
        assert space.get(resolver) == {"a": 1}
