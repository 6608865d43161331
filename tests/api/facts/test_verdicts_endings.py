"""Tests that a replaced fact stays outdated after its replacement is gone, and what revives it."""

from __future__ import annotations

import pytest

from crdtmem import UnknownName
from crdtmem.crdt.facts.turns import NO_TURNS
from crdtmem.testing import Regions
from tests.support.exported_records import record_transaction
from tests.support.fact_samples import WHERE, added, alice, in_both_layouts, prompt
from tests.support.memories import fresh_url, opened
from tests.support.talking import Talk, fact_text, message, talking

ROME, OSLO = "Alice lives in Rome.", "Alice lives in Oslo."


async def moved(memory, **said):
    """Return Alice's facts and the ids of both homes; each write has another author."""
    (rome,), oslo = await added(alice(memory), ROME), await alice(memory, "bob").add(OSLO, **said)
    await alice(memory, "judge").relate(oslo.id, "replaces", rome)
    return alice(memory, "ops"), rome, oslo.id


async def is_current(facts, name):
    """Return whether a fact holds, which every kind of read must say alike."""
    fact, listed = await facts.get(name), await facts.get_all(where={"id": name})
    (hit,) = await facts.recall(WHERE, where={"id": name})
    assert fact.verdicts == listed[0].verdicts == hit.fact.verdicts
    assert ("outdated" in await prompt(facts, where={"id": name})) == bool(fact.replaced_by)
    assert ("Rome" in (await facts.prompt(WHERE)).text) != bool(fact.replaced_by)
    return not fact.replaced_by


@pytest.mark.sampled
@in_both_layouts
async def test_ending_outlasts_a_new_fact_under_the_same_key_and_an_import(memory):
    facts, rome, oslo = await moved(memory, key="home")
    for text in ("Alice lives in Bern.", OSLO):
        await facts.delete(oslo)
        assert not await is_current(facts, rome)
        await facts.add(text, key="home")
        assert not await is_current(facts, rome)
    await facts.delete(oslo)
    assert "Oslo" not in str((await facts.get(rome)).as_value())
    async with await opened(fresh_url()) as copy:
        for record in [one async for one in memory.export() if one["type"] == "fact"]:
            await copy.commit(record_transaction([record], copy.limits), copy.session().options)
        assert not await is_current(alice(copy), rome)


@pytest.mark.sampled
@in_both_layouts
async def test_ending_goes_by_undo_withdrawal_or_a_new_statement(memory):
    async def in_transaction():
        async with memory.transaction() as together:
            await together.space("team").facts.of(user="alice").add(ROME)

    revivals = (
        lambda: memory.undo(author="bob", since=0),
        lambda: memory.undo(author="judge", since=0),
        lambda: facts.relate(rome, "compatible", oslo),
        lambda: facts.add(ROME),
        in_transaction,
    )
    for revive in revivals:
        facts, rome, oslo = await moved(memory)
        await facts.delete(oslo)
        assert not await is_current(facts, rome)
        await revive()
        assert await is_current(facts, rome)
    with pytest.raises(UnknownName):
        await facts.relate(rome, "compatible", oslo)


@in_both_layouts
async def test_undo_of_the_newer_fact_revives_the_older_one_that_it_restores(memory):
    facts, rome, _ = await moved(memory)
    await alice(memory, "bob").delete(rome)
    await memory.undo(author="bob", since=0)
    assert await is_current(facts, rome)


@in_both_layouts
async def test_corrected_replacement_keeps_the_old_fact_outdated_until_it_is_compared(memory):
    facts, rome, oslo = await moved(memory)
    assert rome in (await facts.update(oslo, text="Her son lives in Oslo.")).reason
    assert str((await facts.get(rome)).replaced_by[oslo]) == "Her son lives in Oslo."
    assert (await facts.judge(lambda *_: "compatible")).calls == 1
    assert await is_current(facts, rome)
    assert (await facts.judge(lambda *_: "replaces")).calls == 0


@in_both_layouts
async def test_replacement_that_a_transaction_corrects_outlasts_its_deletion(memory):
    facts, rome, oslo = await moved(memory)
    async with memory.transaction() as together:
        await together.space(*facts._space).facts.update(oslo, text="Alice lives in Bergen.")
    assert not await is_current(facts, rome)
    await facts.delete(oslo)
    assert not await is_current(facts, rome)


@in_both_layouts
async def test_repetition_shares_an_ending_until_it_is_stated_again(memory):
    facts, rome, oslo = await moved(memory)
    (again,) = await added(facts, "Her home is Rome.")
    await facts.relate(again, "same", rome)
    await facts.delete(oslo)
    assert not await is_current(facts, again)
    await facts.add("Her home is Rome.")
    assert await is_current(facts, again)


@in_both_layouts
async def test_ending_yields_only_to_its_own_trust(memory):
    facts, rome, oslo = await moved(memory)
    await alice(memory, "clerk", 5).relate(oslo, "replaces", rome)
    await facts.delete(oslo)
    assert "higher trust" in (await facts.relate(rome, "compatible", oslo)).reason
    assert "outdated" in (await facts.add(ROME)).reason
    await alice(memory, "owner", 6).update(rome, confidence=1.0)
    assert await is_current(facts, rome)


@in_both_layouts
async def test_replacement_outside_a_scope_is_not_taken_for_gone(memory):
    facts, bank = alice(memory), alice(memory).of(agent="bank")
    (rome,), (oslo,) = await added(bank, ROME), await added(facts, OSLO)
    await facts.relate(oslo, "replaces", rome)
    assert await is_current(bank, rome)


@pytest.mark.slow
def test_turns_of_ended_doses_are_outdated_and_name_no_present_dose():
    with talking() as talk:
        for dose in ("ten", "five", "three"):
            talk.say(f"My dose is {dose}.", dose)
        talk.facts.of(session="three").delete_all()
        lines = [one for one in talk.prompt("What is my dose?").splitlines() if "dose" in one]
        assert len(lines) == 2
        assert all(one.startswith("- My dose") and one.endswith(", outdated)") for one in lines)
        talk.say("Now my dose is ten.")
        assert "The user's dose is ten." in talk.prompt()


@pytest.mark.slow
@pytest.mark.parametrize("by_id", [False, True])
def test_turn_stays_outdated_after_its_replaced_fact_is_deleted_alone(by_id):
    with talking() as talk:
        for dose in ("ten", "three"):
            talk.say(f"My dose is {dose}.", dose)
        if by_id:
            talk.facts.delete(talk.ids()[fact_text("dose", "ten")], linked=False)
        talk.facts.delete_all(where=NO_TURNS)
        lines = [one for one in talk.prompt("What is my dose?").splitlines() if "dose" in one]
        assert {("is ten" in one, "outdated" in one) for one in lines} == {
            (True, True),
            (False, False),
        }


@pytest.mark.slow
def test_earlier_message_that_is_loaded_later_revives_no_ended_fact():
    with talking() as talk:
        for dose in ("ten", "three"):
            talk.say(f"My dose is {dose}.", dose)
        talk.facts.of(session="three").delete_all()
        talk.say([{**message("My dose is ten."), "created_at": "2020-01-01"}], "archive")
        assert [bool(one.replaced_by) for one in talk.facts.every(where=NO_TURNS)] == [True, True]


@pytest.mark.slow
@pytest.mark.parametrize("correcting", [0, 1])
def test_message_that_both_regions_have_learned_stays_ended(correcting):
    with Regions("eu", "us", model="hashed") as regions:
        talks = [Talk(regions, name) for name in regions.names]
        with talks[0].agent, talks[1].agent:
            regions.cut("eu")
            for talk in talks:
                talk.say([message("My dose is ten.")])
                regions.advance(5_000)
            talks[correcting].say("My dose is three.", "june")
            talks[correcting].facts.of(session="june").delete_all()
            regions.heal()
            regions.advance(60_000)
            assert not any(fact_text("dose", "ten") in talk.prompt() for talk in talks)
