"""Filters that follow the writes select the same as a scan of the whole table."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.version_vector import Observed
from crdtmem.memory.memory import Memory
from crdtmem.replica import followed_filters, lazy_order
from crdtmem.replica.facts.index import FactQuery
from crdtmem.replica.read_results import SpaceReader
from crdtmem.replica.select import newest as select_newest
from crdtmem.replica.select import selection as select
from tests.support.memories import fresh_url, with_memory

_UNSEEN = Observed(())
_FILTERS: list[dict[str, Any]] = [
    {},
    {"kind": "a"},
    {"kind": "nothing"},
    {"days": {"$gte": 5}},
    {"NOT": {"kind": "a"}, "days": {"$lt": 8}},
    {"days": {"exists": False}},
]


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (followed_filters, lazy_order, select):
        monkeypatch.setattr(module, "FEW", 10)
        monkeypatch.setattr(module, "SLICE", 16)
    monkeypatch.setattr(followed_filters, "_LEAST_JOURNAL", 30)
    monkeypatch.setattr(select_newest, "_TESTED_FIRST", 20)
    monkeypatch.setattr(select_newest, "_FEW_SELECTED", 50)


async def _pages(memory: Memory, **asked: Any) -> list[tuple[str, Any]]:
    found, after = list[tuple[str, Any]](), None
    while True:
        page = await memory.select("many", after=after, **asked)
        found += [(item.key, item.value) for item in page]
        if (after := page.after) is None:
            return found


def _stopped_clock(monkeypatch: pytest.MonkeyPatch) -> int:
    """Let reads take place at this moment, so that nothing expires between two of them."""
    moment = now_us()
    monkeypatch.setattr("crdtmem.runtime.asyncio_runtime.Runtime.wall_us", lambda _: moment)
    return moment


async def _write(memory: Memory, chance: Random) -> None:
    """Write, delete, contest or let expire some registers."""
    space = memory.space("many")
    for _ in range(chance.choice((0, 1, 5, 60))):
        name = f"k{chance.randrange(150)}"
        value = {"kind": chance.choice("ab"), "days": chance.randrange(10)}
        register = space.register(name)
        match chance.randrange(6):
            case 0:
                await register.delete()
            case 1:
                await register.set(value, observed=_UNSEEN)
            case 2:
                await register.set(value, ttl_ms=chance.choice((1, 3_600_000)))
            case 3:
                await register.set(chance.choice((1, "text", {"kind": "a"})))
            case _:
                await register.set(value)


@pytest.mark.slow
def test_filter_selects_and_counts_as_a_scan_after_each_kind_of_write(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scene(memory: Memory) -> None:
        chance = Random(7)
        await memory.space("many").put_many({f"k{at}": {"kind": "a"} for at in range(60)})
        for turn in range(16):
            await _write(memory, chance)
            if turn % 8 == 7:
                resolver = chance.choice(("keep_all", "latest", "maximum"))
                await memory.space("many").set_policy(Policy(resolver))
            _stopped_clock(monkeypatch)
            for where in chance.sample(_FILTERS, 3):
                asked = {"where": where, "limit": chance.choice((3, 7, 100))}
                asked["newest"] = chance.random() < 0.5
                with monkeypatch.context() as patch:
                    patch.setattr(select.Scan, "is_followed", lambda *_: False)
                    expected = await _pages(memory, **asked)
                assert await memory.count("many", where=where) == len(expected)
                assert await _pages(memory, **asked) == expected

    with_memory(fresh_url(), scene)


@pytest.mark.slow
def test_facts_are_counted_as_a_scan_finds_them(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(memory: Memory) -> None:
        chance, ids = Random(3), list[str]()
        space, replica = memory.space("facts"), memory.engine.replica
        queries = [
            FactQuery(scopes, where)
            for scopes in (None, {"user": "u1"})
            for where in ({}, {"tags": "t1"}, {"text": {"contains": "1"}}, {"contested": True})
        ]
        for turn in range(16):
            for _ in range(chance.choice((0, 1, 20))):
                facts = space.facts.of(user=f"u{chance.randrange(3)}")
                ttl_ms = chance.choice((None, None, 1, 3_600_000))
                text = f"Visit {turn} {chance.random()}"
                added = await facts.add(text, tags=[f"t{chance.randrange(3)}"], ttl_ms=ttl_ms)
                ids.append(added.id)
            for identity in chance.sample(ids, min(len(ids), 3)):
                if await space.facts.get(identity) is None:
                    continue
                if chance.random() < 0.3:
                    await space.facts.delete(identity)
                else:
                    claim = {"text": f"Other {chance.random()}", "user": "u1"}
                    contested = space.handle("fact", identity)
                    await contested._do("write", ({"claim": claim},), observed=_UNSEEN)
            moment = _stopped_clock(monkeypatch)
            for query in chance.sample(queries, 4):
                reader = SpaceReader(moment, replica.policy(("facts",)))
                work = replica.facts.matching(("facts",), query, lambda reader=reader: reader)
                expected = await memory.slicer.run(work)
                assert await memory.count_facts(("facts",), query) == len(expected)

    with_memory(fresh_url(), scene)
