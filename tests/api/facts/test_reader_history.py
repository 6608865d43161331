"""Past versions of facts, and feeds of conflicts."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem.api.facts import Fact, Said, settle
from crdtmem.crdt.policy import Policy
from crdtmem.errors import UnknownName
from crdtmem.memory.memory import Memory
from tests.support.fact_samples import facts_of, required
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions
from tests.support.waiting import eventually, eventually_answered


def test_facts_as_of_moment_exclude_later_ones() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        home = await facts.set("alice", "lives_in", "Rome")
        gone = await facts.add("soon deleted", tags=["t"])
        short = await facts.add("short-lived", ttl_ms=60_000)
        kept = await facts.add("kept")
        then = await memory.joined()
        await facts.set("alice", "lives_in", "Oslo")
        await facts.delete(gone.id)
        await facts.add("later")
        await facts.update(kept.id, tags=["new"])
        past = {fact.id: fact for fact in await facts.as_of(then)}
        assert past.keys() == {home.id, gone.id, short.id, kept.id}
        assert past[home.id].object == "Rome"
        assert (past[gone.id].text, past[gone.id].tags) == ("soon deleted", ("t",))
        assert past[kept.id].tags == ()
        assert [f.id for f in await facts.as_of(then, where={"object": "Rome"})] == [home.id]
        assert await facts.as_of(then, where={"object": "Oslo"}) == []
        assert required(await facts.get(gone.id, as_of=then)).text == "soon deleted"
        now = {fact.text for fact in await facts.as_of(await memory.joined())}
        assert now == {None, "short-lived", "kept", "later"}

    with_memory(fresh_url(), body)


def test_history_of_deleted_fact_is_read_only_in_its_scope() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        made = await facts.add("first words", key="k")
        await facts_of(memory, "bob").add("second words", key="k")
        await facts.delete(made.id)
        page = await facts.history(made.id)
        told = [(v.author, v.removed, v.value["text"] if v.value else None)
                for v in page.versions if v.field == "claim"]  # fmt: skip
        assert told == [
            ("ada", False, "first words"),
            ("bob", False, "second words"),
            ("ada", True, None),
        ]
        with pytest.raises(UnknownName):
            await memory.space("team").facts.of(user="u2").history(made.id)

    with_memory(fresh_url(), body)


def test_past_conflict_is_resolved_by_policy_of_that_time() -> None:
    async def body(regions: Regions) -> None:
        for number, memory in enumerate(regions.memories):
            await facts_of(memory).set("alice", "age", 40 + number)
        await regions.exchange()
        then = await regions[0].joined()
        await regions[0].space("team").set_policy(Policy(predicates=(("age", "minimum", 1),)))
        (now,) = (await facts_of(regions[0]).get_all()).facts
        (past,) = await facts_of(regions[0]).as_of(then)
        assert (now.object, past.object) == (40, 42)

    in_regions(body)


def test_contested_facts_as_of_moment_have_values_of_that_time() -> None:
    async def body(regions: Regions) -> None:
        eu, us = facts_of(regions[0]), facts_of(regions[1], "bob")
        for name in ("lives_in", "works_in", "was_in"):
            await eu.set("alice", name, "Rome")
            await us.set("alice", name, "Oslo", ttl_ms=60_000 if name == "was_in" else None)
        await regions.exchange()
        then = await regions[0].joined()
        await eu.set("alice", "works_in", "Bergen")
        past = await eu.as_of(then)
        assert len(past) == 3
        for fact in past:
            alone = required(await eu.get(fact.id, as_of=then))
            assert fact.contested
            assert (fact.object, fact.claims) == (alone.object, alone.claims)

    in_regions(body)


def test_disagreements_are_reported_once_when_opened_and_settled() -> None:
    async def body(regions: Regions) -> None:
        eu = facts_of(regions[0])
        feed = await eu.disagreements()
        home = await eu.set("alice", "lives_in", "Rome")
        await facts_of(regions[1], "bob").set("alice", "lives_in", "Oslo")
        await regions.exchange()
        event = await anext(feed)
        assert (event.kind, event.id) == ("opened", home.id)
        cursor = feed.cursor
        await eu.resolve(home.id, object="Rome")
        event = await anext(feed)
        assert (event.kind, event.id) == ("settled", home.id)
        await feed.close()
        again = await eu.disagreements(after=cursor)
        assert (await anext(again)).kind == "settled"
        await again.close()

    in_regions(body)


def test_slow_judge_settles_present_and_later_disagreements() -> None:
    async def body(regions: Regions) -> None:
        eu, us = facts_of(regions[0], "judge"), facts_of(regions[1], "bob")

        async def judge(fact: Fact) -> Said:
            return {"object": max(str(claim.object) for claim in fact.claims)}

        async def disagree(name: str) -> None:
            await eu.set("alice", name, "Rome")
            await us.set("alice", name, "Oslo")
            await regions.exchange()

        await disagree("before")
        judging = asyncio.create_task(settle(eu, judge, await eu.disagreements()))
        await disagree("after")

        async def settled() -> bool:
            return {fact.object for fact in (await eu.get_all()).facts} == {"Rome"} and (
                await eu.conflicts() == []
            )

        await eventually_answered(settled, "end of both conflicts")
        judging.cancel()
        await eventually(judging.done, "the judge has ended")

    in_regions(body)
