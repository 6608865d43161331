"""Pages of facts: newest first, each fact once, also when facts are updated between two pages."""

from __future__ import annotations

import asyncio
import random

import pytest

from crdtmem import Memory
from crdtmem.api.facts import Fact, Facts
from crdtmem.crdt.entries import SEQUENCE_BITS
from crdtmem.crdt.version_vector import Observed
from crdtmem.replica import lazy_order
from crdtmem.replica.facts.views import Position
from tests.support.fact_samples import facts_of
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions


async def rest_of(facts: Facts, after: Position | None, limit: int = 3) -> list[Fact]:
    found: list[Fact] = []
    while after is not None:
        page = await facts.get_all(limit=limit, after=after)
        found += page.facts
        after = page.after
    return found


def test_fact_updated_between_pages_is_listed_once() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        ids = [(await facts.add(f"fact {number}")).id for number in range(12)]
        first = await facts.get_all(limit=3)
        await facts.update(ids[1], confidence=0.9)
        await facts.update(ids[10], confidence=0.9)  # The first page had it.
        second = await facts.get_all(limit=3, after=first.after)
        await facts.update(ids[1], text="fact 1, updated")
        await facts.update(ids[0], confidence=0.9)
        await facts.add("a fact that the first page did not know")
        found = [*first.facts, *second.facts, *await rest_of(facts, second.after)]
        assert [fact.id for fact in found] == ids[::-1]
        assert found[-2].text == "fact 1, updated"
        latest = await facts.get_all(limit=3)
        assert [fact.id for fact in latest.facts][1:] == [ids[0], ids[1]]

    with_memory(fresh_url(), body)


def test_fact_updated_in_another_region_between_pages_is_listed_once() -> None:
    async def body(regions: Regions) -> None:
        facts = facts_of(regions[0])
        ids = [(await facts.add(f"fact {number}")).id for number in range(8)]
        await regions.exchange()
        first = await facts.get_all(limit=3)
        await facts_of(regions[1]).update(ids[2], confidence=0.9)
        await regions.exchange()
        # The next page may come from another region.
        rest = await rest_of(facts_of(regions[2]), first.after)
        assert [fact.id for fact in (*first.facts, *rest)] == ids[::-1]

    in_regions(body)


def test_cursor_without_moment_continues_at_its_position() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        ids = [(await facts.add(f"fact {number}")).id for number in range(6)]
        first = await facts.get_all(limit=2)
        assert first.after is not None
        order, dot = first.after
        replica, sequence = dot >> SEQUENCE_BITS, dot & (1 << 40) - 1
        rest = await rest_of(facts, (order, replica << SEQUENCE_BITS | sequence))
        assert [fact.id for fact in rest] == ids[3::-1]

    with_memory(fresh_url(), body)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("few", [0, 1_000])
@pytest.mark.parametrize("seed", range(3))
def test_pages_list_facts_of_first_page_moment(
    few: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pages are the same whether facts are kept in order or sorted for each page."""
    monkeypatch.setattr(lazy_order, "FEW", few)

    async def body(memory: Memory) -> None:
        chance, space = random.Random(seed), memory.space("a")
        users = [space.facts.of(user=name) for name in ("u0", "u1")]

        async def write(held: list[str], *, removes: bool) -> set[str]:
            """Write something to some facts; returns those that are gone."""
            gone = set()
            for fact_id in chance.sample(held, 4):
                kind = chance.choice(("update", "tag", "contest", "delete" if removes else "add"))
                if kind == "update":
                    await users[0].update(fact_id, text=f"changed {chance.random()}")
                elif kind == "tag":
                    await users[0].update(fact_id, tags=[str(chance.random())])
                elif kind == "contest":
                    claim = {"text": f"not so {chance.random()}", "user": "u0"}
                    parts = space.handle("fact", fact_id)
                    await parts.write({"claim": claim}, observed=Observed(()))
                elif kind == "delete":
                    await users[0].delete(fact_id)
                    gone.add(fact_id)
                else:
                    await chance.choice(users).add(f"new {chance.random()}")
            return gone

        for number in range(60):
            await users[number % 2].add(f"fact {number}")
        for removes in (False, True, False):
            for where in ({}, {"contested": True}):
                began = await users[0].get_all(where=where, limit=1_000)
                shown = [(fact.recorded_at_us, fact.id) for fact in began]
                assert [at for at, _ in shown] == sorted((at for at, _ in shown), reverse=True)
                assert len({name for _, name in shown}) == len(shown)
                everybody = await space.facts.get_all(where=where, limit=1_000, everybody=True)
                mine = [fact.id for fact in everybody if fact.scopes == {"user": "u0"}]
                assert mine == [name for _, name in shown]
                page = await users[0].get_all(limit=7)
                found, gone = [*page.facts], set[str]()
                held = [fact.id for fact in (await users[0].get_all(limit=1_000)).facts]
                while page.after is not None:
                    left = [name for name in held if name not in gone]
                    gone |= await write(left, removes=removes)
                    page = await users[0].get_all(limit=7, after=page.after)
                    found += page.facts
                names = [fact.id for fact in found]
                assert len(names) == len(set(names))
                assert [name for name in names if name not in gone] == [
                    name for name in held if name not in gone
                ]

    with_memory(fresh_url(), body)


def test_reranker_gets_the_preceding_turn_within_a_group_commit() -> None:
    async def body(memory: Memory) -> None:
        facts = memory.space("s").facts.of(user="ada", session="may")
        await asyncio.gather(*[facts.add(f"turn {number}") for number in range(5)])
        turns = (await facts.get_all()).facts
        assert len({turn.recorded_at_us for turn in turns}) < 3
        assert [await facts._turn_before(turn, {}) for turn in turns] == [*turns[1:], None]

    with_memory(fresh_url(), body)
