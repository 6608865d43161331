"""Names with accents: composed and decomposed forms reach one space, key, user and member."""

from __future__ import annotations

import asyncio
from typing import Any
from unicodedata import normalize

import pytest

from crdtmem import Memory, Policy
from tests.support.exported_records import record_transaction

COMPOSED, DECOMPOSED = (normalize(form, "Zoé") for form in ("NFC", "NFD"))
FORMS = [(COMPOSED, DECOMPOSED), (DECOMPOSED, COMPOSED)]


def played(scenario: Any) -> None:
    """Run a scenario with a memory of its own."""

    async def play() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            await scenario(memory)

    asyncio.run(play())


@pytest.mark.parametrize(("held", "asked"), FORMS)
def test_reads_find_a_key_under_either_form(held: str, asked: str) -> None:
    async def scenario(memory: Memory) -> None:
        written = await memory.space(held).put(held, 1)
        space = memory.space(asked)
        assert await space.get(asked) == 1
        assert memory.reader(asked)(asked) == 1
        assert await memory.get_many((asked,), [asked, "none"]) == [1, None]
        assert await space.keys() == [held]
        assert len((await space.register(asked).history()).versions) == 1
        assert await space.register(asked).get(as_of=written.context) == 1
        assert [record async for record in memory.export((asked,))]

    played(scenario)


@pytest.mark.parametrize(("held", "asked"), FORMS)
def test_writes_reach_the_name_that_exists(held: str, asked: str) -> None:
    async def scenario(memory: Memory) -> None:
        await memory.space(held).put(held, 1)
        await memory.space(held).counter(held).increment(2)
        await memory.space(asked).put(asked, 2)
        await memory.space(asked).put_many({asked: 3, "other": 4})
        await memory.space(asked).counter(asked).increment(3)
        assert await memory.spaces() == [(held,)]
        assert await memory.space(held).keys() == [held, "other"]
        assert await memory.space(held).get(held) == 3
        assert await memory.space(held).counter(held).get() == 5
        await memory.space(asked).register(asked).delete()
        assert await memory.space(held).get(held) is None

    played(scenario)


def test_exact_unicode_form_of_name_takes_precedence() -> None:
    async def scenario(memory: Memory) -> None:
        # As two nodes of an earlier version left it.
        async with memory.transaction() as both:
            both.space("s").put(COMPOSED, "composed")
            both.space("s").put(DECOMPOSED, "decomposed")
        assert await memory.space("s").get(COMPOSED) == "composed"
        assert await memory.space("s").get(DECOMPOSED) == "decomposed"

    played(scenario)


@pytest.mark.parametrize(("held", "asked"), FORMS)
def test_policy_applies_to_either_unicode_form_of_space(held: str, asked: str) -> None:
    async def scenario(memory: Memory) -> None:
        await memory.space(held).set_policy(Policy(resolver="keep_all"))
        await memory.space(asked).put("k", 1)
        assert await memory.space(asked).get("k") == [1]
        assert (await memory.space(asked).policy()).resolver == "keep_all"
        await memory.space(asked).set_policy(Policy(resolver="latest"))
        assert await memory.space(held).get("k") == 1

    played(scenario)


@pytest.mark.parametrize(("held", "asked"), FORMS)
def test_members_of_sets_and_maps_are_found_under_either_form(held: str, asked: str) -> None:
    async def scenario(memory: Memory) -> None:
        space = memory.space("s")
        for kind in (space.set("k"), space.set("k", remove_wins=True)):
            await kind.add(held)
            await kind.add(asked)
            assert await kind.get() == [held]
            await kind.remove(asked)
            assert await kind.get() == []
        record = space.map("k")
        await record.set([held, "age"], 3)
        await record.set([asked, "age"], 4)
        await record.set([asked, "city"], "Rome")
        await record.apply([asked, "tags"], "set", "add", held)
        await record.apply([held, "tags"], "set", "add", asked)
        assert await record.get() == {held: {"age": 4, "city": "Rome", "tags": [held]}}
        await record.remove(asked)
        await record.update({held: 1})
        await record.update({asked: 2})
        assert await record.get() == {held: 2}

    played(scenario)


@pytest.mark.parametrize(("held", "asked"), FORMS)
def test_facts_of_a_user_are_found_under_either_form(held: str, asked: str) -> None:
    async def scenario(memory: Memory) -> None:
        facts = memory.session(author=held).space("s").facts
        first = await facts.of(user=held).add(f"{held} likes tea.", tags=[held])
        drink = await facts.of(user=held).add("tea", key=held)
        mine = memory.session(author=asked).space("s").facts.of(user=asked)
        assert len((await mine.search(asked)).facts) == 1
        for where in ({"tags": asked}, {"author": asked}, {"text": {"contains": asked}}):
            assert (await mine.get_all(where=where)).facts, where
        assert (await mine.recall("tea")).hits
        assert await mine.get(first.id) is not None
        again = await mine.add("coffee", key=asked)
        assert (again.id, again.action) == (drink.id, "update")
        added = await mine.add("Likes trains.")
        fact = await mine.get(added.id)
        assert fact is not None
        assert fact.user == held
        assert (await mine.delete_all()).deleted == 3
        assert (await facts.get_all(everybody=True)).facts == []

    played(scenario)


def test_set_updates_one_fact_under_either_form() -> None:
    async def scenario(memory: Memory) -> None:
        facts = memory.space("s").facts.of(user="u")
        first = await facts.set(COMPOSED, "lives_in", "Rome")
        second = await facts.set(DECOMPOSED, "lives_in", "Oslo")
        assert first.id == second.id
        (fact,) = (await facts.get_all(where={"subject": DECOMPOSED})).facts
        assert (fact.subject, fact.object, fact.contested) == (COMPOSED, "Oslo", False)

    played(scenario)


def test_import_keeps_names_that_differ_only_in_unicode_form() -> None:
    async def scenario(memory: Memory) -> None:
        async with memory.transaction() as both:
            for form in (COMPOSED, DECOMPOSED):
                both.space("s").put(form, form)
                both.space("s").set("k").add(form)
        exported = [record async for record in memory.export()]
        async with await Memory.open("memory:", tune_gc=False) as other:
            for record in exported:
                await other.commit(record_transaction([record], other.limits))
            assert await other.space("s").keys() == await memory.space("s").keys()
            assert await other.space("s").set("k").get() == await memory.space("s").set("k").get()

    played(scenario)


@pytest.mark.parametrize(("held", "asked"), FORMS)
def test_feed_of_space_has_changes_under_either_unicode_form(held: str, asked: str) -> None:
    async def scenario(memory: Memory) -> None:
        feed = await memory.changes((asked,))
        await memory.space(held).put("k", 1)
        assert (await anext(feed)).space == (held,)
        await feed.close()

    played(scenario)
