"""Deleting many facts, single log entries, and facts that claims of higher trust keep."""

from __future__ import annotations

import pytest

from crdtmem import InvalidValue, Memory
from crdtmem.api.facts import DeletedFacts
from tests.support.fact_samples import facts_of, required
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions


@pytest.mark.slow
def test_delete_all_deletes_every_fact_of_a_scope_and_no_other() -> None:
    async def body(memory: Memory) -> None:
        facts = memory.space("team").facts
        alice, bob = facts.of(user="alice"), facts.of(user="bob")
        for number in range(120):
            await alice.add(f"fact {number}", tags=["odd"] if number % 2 else [])
        await bob.add("Bob likes tea.")
        odd = {"tags": {"contains": "odd"}}
        assert await alice.delete_all(where=odd) == DeletedFacts(60, 0)
        part = await alice.delete_all(limit=25)
        assert (part.deleted, part.after is None) == (25, False)
        assert await alice.delete_all(after=part.after) == DeletedFacts(35, 0)
        assert await alice.delete_all() == DeletedFacts(0, 0)
        assert [fact.text for fact in (await facts.get_all(everybody=True)).facts] == [
            "Bob likes tea."
        ]
        with pytest.raises(InvalidValue):
            await facts.delete_all()
        assert await facts.delete_all(everybody=True) == DeletedFacts(1, 0)

    with_memory(fresh_url(), body)


def test_delete_all_keeps_only_the_facts_of_higher_trust() -> None:
    async def body(memory: Memory) -> None:
        boss, agent = facts_of(memory, "boss", trust=5), facts_of(memory, "agent")
        await boss.add("The office closes at five.")
        for number in range(30):
            await agent.add(f"Visitor {number} came.")
        assert await agent.delete_all() == DeletedFacts(30, 1)
        assert [fact.text for fact in (await boss.get_all()).facts] == [
            "The office closes at five."
        ]

    with_memory(fresh_url(), body)


def test_outcome_names_remaining_claims_of_higher_trust() -> None:
    async def body(regions: Regions) -> None:
        boss, agent = facts_of(regions[0], "boss", trust=5), facts_of(regions[1], "agent")
        made = await boss.add("The office closes at five.", key="closing")
        await agent.add("The office closes at six.", key="closing")
        await regions.exchange()
        deleted = await agent.delete(made.id)
        assert (deleted.action, deleted.reason) == (
            "update",
            "1 claim of higher trust still holds",
        )
        await agent.add("The office closes at six.", key="closing")
        resolved = await agent.resolve(made.id, text="It closes at six.")
        assert resolved.reason == "settled, but 1 claim of higher trust still holds"
        fact = required(await agent.get(made.id))
        assert (fact.text, fact.contested) == ("The office closes at five.", True)
        assert await agent.delete_all() == DeletedFacts(0, 1)
        settled = await boss.resolve(made.id, text="It closes at five.")
        assert settled.reason == "settled"
        assert (await boss.delete(made.id)).action == "delete"

    in_regions(body, "eu", "us")


def test_log_entry_is_removed_by_its_dot() -> None:
    async def body(memory: Memory) -> None:
        log = memory.space("team").log("events")
        await log.extend(["one", "a secret", "three"])
        dots = {entry.value: entry.dot for entry in (await log.read()).siblings}
        removed = await log.remove(dots["a secret"])
        assert removed.results == [1]
        assert await log.get() == ["one", "three"]
        with pytest.raises(InvalidValue):
            await log.remove("a secret")

    with_memory(fresh_url(), body)


def test_delete_all_continues_behind_the_facts_that_it_had_to_keep() -> None:
    async def body(memory: Memory) -> None:
        boss, agent = facts_of(memory, "boss", trust=5), facts_of(memory, "agent")
        for number, writer in enumerate((agent, boss, boss, agent)):
            await writer.add(f"Visitor {number} came.")
        first = await agent.delete_all(limit=2)
        second = await agent.delete_all(limit=2, after=first.after)
        assert (first.deleted + second.deleted, first.kept + second.kept) == (2, 2)
        assert await boss.count() == 2

    with_memory(fresh_url(), body)


def test_delete_all_counts_no_fact_that_is_gone_or_more_trusted_meanwhile() -> None:
    async def body(memory: Memory) -> None:
        boss, agent = facts_of(memory, "boss", trust=5), facts_of(memory, "agent")
        for name in ("Ada", "Bo", "Cy"):
            await agent.add(f"{name} came.", key=name)
        listed = (await agent.get_all()).facts
        await boss.add("Ada stayed away.", key="Ada")
        await boss.delete(required(await boss.get(key="Cy")).id)
        assert [one.text for one in await agent._deleter().purge(listed, [])] == ["Bo came."]
        assert [one.text for one in await agent.get_all()] == ["Ada stayed away."]

    with_memory(fresh_url(), body)
