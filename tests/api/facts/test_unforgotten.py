"""What a model may read of the past."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from crdtmem import AgentMemory, Memory, testing
from crdtmem.api.facts import Facts, unforgotten
from crdtmem.api.facts.unforgotten import UnforgottenPast
from crdtmem.crdt.facts.turns import ASKED, ASSISTANT_TURN, LEARNED, ORIGINS, USER_TURN
from crdtmem.crdt.version_vector import Context
from tests.support.away import send_batches, send_snapshot, two_memories
from tests.support.fact_samples import facts_of, in_both_layouts
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions


async def _texts_at(facts: Facts, moment: Context) -> list[str]:
    return sorted(map(str, await UnforgottenPast(facts).as_of(moment, 100)))


async def _versions(facts: Facts, fact_id: str) -> list[str | None]:
    versions = await UnforgottenPast(facts).versions(fact_id)
    return [None if one.removed else one.value["text"] for one in versions]


@in_both_layouts
async def test_deletion_hides_all_texts_and_an_update_none(memory: Memory) -> None:
    facts = facts_of(memory)
    pin, home = await facts.add("PIN 1111"), await facts.add("In Rome")
    job = await facts.add("A nurse")
    then = await memory.joined()
    await facts.update(pin.id, text="PIN 2222")
    await facts.update(home.id, text="In Oslo")
    await facts.relate((await facts.add("A pilot")).id, "replaces", job.id)
    await facts.delete(pin.id)
    assert await _texts_at(facts, then) == ["A nurse", "In Rome"]
    assert await _versions(facts, pin.id) == [None]
    assert await _versions(facts, home.id) == ["In Rome", "In Oslo"]
    assert "PIN 1111" in map(str, await facts.as_of(then))


@in_both_layouts
async def test_reused_key_shows_only_texts_since_its_deletion(memory: Memory) -> None:
    facts = facts_of(memory)
    made = await facts.add("PIN 1111", key="pin")
    before = await memory.joined()
    async with memory.transaction() as transaction:
        both = transaction.space("team").facts.of(user="u1")
        await both.delete(made.id)
        await both.add("PIN 2222", key="pin")
    after = await memory.joined()
    await facts.add("PIN 3333", key="pin")
    assert (await _texts_at(facts, before), await _texts_at(facts, after)) == ([], ["PIN 2222"])
    assert await _versions(facts, made.id) == [None, "PIN 2222", "PIN 3333"]


def test_deletion_on_a_later_page_of_the_history_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        for text in "abc":
            made = await facts.add(text, key="k")
        await facts.delete(made.id)
        assert await _versions(facts, made.id) == [None]

    monkeypatch.setattr(unforgotten, "_PAGE", 2)
    with_memory(fresh_url(), body)


@in_both_layouts
async def test_undone_deletion_shows_the_text_again(memory: Memory) -> None:
    facts, began_us = facts_of(memory), memory.now_us()
    made = await facts.add("Likes tea")
    then = await memory.joined()
    await facts_of(memory, "mallory").delete(made.id)
    await memory.undo(author="mallory", since=began_us)
    assert await _texts_at(facts, then) == ["Likes tea"]


@in_both_layouts
async def test_verdicts_quote_no_deleted_fact(memory: Memory) -> None:
    facts = facts_of(memory)
    old, rival, secret = [await facts.add(one) for one in ("Healthy", "Fit", "Has epilepsy")]
    await facts.relate(secret.id, "replaces", old.id)
    await facts.relate(secret.id, "conflicts", rival.id)
    then = await memory.joined()
    await facts.delete(secret.id)
    shown = {one.id: one for one in await UnforgottenPast(facts).as_of(then, 100)}
    assert "epilepsy" not in str([one.as_value() for one in shown.values()])
    assert (list(shown[old.id].replaced_by), shown[rival.id].rivals) == ([secret.id], {})


@in_both_layouts
async def test_cut_reply_has_only_its_present_text(memory: Memory) -> None:
    facts = facts_of(memory)
    reply = await facts.add("Mind your epilepsy. Oslo is cold.", source=ASSISTANT_TURN)
    then = await memory.joined()
    await facts.update(reply.id, text="Oslo is cold.")
    assert await _texts_at(facts, then) == await _versions(facts, reply.id) == ["Oslo is cold."]


def test_deleted_facts_take_no_place_among_the_answers() -> None:
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        await facts.add("The bank is in Oslo")
        pins = [await facts.add(f"The bank PIN is {number}") for number in range(5)]
        then = await memory.joined()
        for pin in pins:
            await facts.delete(pin.id)
        found = await UnforgottenPast(facts).recall("What is the bank PIN?", then, 1)
        listed = await UnforgottenPast(facts).as_of(then, 1)
        assert [str(found[0].fact)] == [*map(str, listed)] == ["The bank is in Oslo"]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("forgets", [False, True])
def test_expired_turns_stay_until_their_fact_is_deleted(forgets: bool) -> None:
    async def body(memory: Memory, advance: Callable[[int], Awaitable[None]]) -> None:
        facts, ttl = facts_of(memory), {"ttl_ms": 5_000}
        await facts.add("At the gym", **ttl)
        turn = await facts.add("I have epilepsy", source=USER_TURN, **ttl)
        await facts.add("Epilepsy, I see", source=ASSISTANT_TURN, metadata={ASKED: turn.id}, **ttl)
        then = await memory.joined()
        fact = await facts.add("Has epilepsy")
        echo = await facts.add("Mind your epilepsy", metadata={ORIGINS: {fact.id: []}}, **ttl)
        await facts.update(turn.id, metadata={LEARNED: {"facts": [fact.id]}})
        await advance(30_000)
        assert (await _versions(facts, turn.id))[-1] is None
        if forgets:
            await facts.delete(fact.id)
        turns = [] if forgets else ["Epilepsy, I see", "I have epilepsy"]
        assert await _texts_at(facts, then) == ["At the gym", *turns]
        assert ("Mind your epilepsy" in await _versions(facts, echo.id)) != forgets

    with testing.Regions("eu") as regions:
        regions.run(body(regions["eu"], regions.advance))


def test_claim_that_survives_a_deletion_is_shown_without_the_deleted_one() -> None:
    async def body(regions: Regions) -> None:
        trusted, guest = facts_of(regions[0], "ada", 5), facts_of(regions[1], "bob")
        made = await trusted.add("In Oslo", key="home")
        await guest.add("In prison", key="home")
        await regions.exchange()
        then = await regions[1].joined()
        assert (await guest.get(made.id)).contested
        await guest.delete(made.id)
        (shown,) = await UnforgottenPast(guest).as_of(then, 100)
        assert (shown.text, shown.contested, shown.authors) == ("In Oslo", False, ("ada",))
        assert "prison" not in str(shown.as_value())

    in_regions(body, "eu", "us")


def test_deletion_that_arrives_in_a_snapshot_hides_the_text() -> None:
    async def body() -> None:
        async with two_memories() as (present, away):
            facts = facts_of(present)
            pin, home = await facts.add("PIN 1111", key="pin"), await facts.add("In Rome")
            await facts.update(home.id, text="In Oslo")
            await send_batches(present, away)
            await facts.delete(pin.id)
            await facts.add("PIN 2222", key="pin")
            await send_snapshot(present, away)
            assert await _versions(facts_of(away), pin.id) == ["PIN 2222"]
            assert await _versions(facts_of(away), home.id) == ["In Rome", "In Oslo"]

    asyncio.run(body())


def test_no_moment_of_a_chat_shows_what_its_agent_has_forgotten() -> None:
    async def body(memory: Memory) -> None:
        facts, moments = memory.space("memories").facts.of(user="alice"), []
        request = "Scratch what I told you about my epilepsy."
        async with AgentMemory(memory) as agents:
            chat = agents.of("alice", "may")
            await chat.aremember("The user has epilepsy.", kind="always")
            known = await chat.abefore("Any sport, with my condition?")
            await chat.aafter("You have epilepsy. Try hiking.", known)
            known = await chat.abefore(f"{request} I live in Oslo.")
            moments.append(await memory.joined())
            assert "You have epilepsy. Try hiking." in await _texts_at(facts, moments[0])
            (fact,) = await facts.get_all(where={"text": "The user has epilepsy."})
            await chat.acall_tool("forget", {"memory_id": fact.id, "request": request})
            await chat.aafter("Done.", known)
            moments.append(await memory.joined())
        for moment in moments:
            texts = await _texts_at(facts, moment)
            assert "Try hiking." in texts
            assert "epilepsy" not in str(texts)

    with_memory(fresh_url(), body)
