"""A correction or a settlement keeps a fact's replacements and citations; other verdicts end."""

from __future__ import annotations

from itertools import permutations

import pytest

from crdtmem.crdt.datatypes.fact import claim_digest
from tests.support.exported_records import record_transaction
from tests.support.fact_samples import added, alice, in_both_layouts, prompt, relations
from tests.support.memories import fresh_url, opened, with_memory
from tests.support.regions import in_regions
from tests.support.talking import talking

TYPO, ROME, OSLO = "Alice lives in Rme.", "Alice lives in Rome.", "Alice lives in Oslo."
BERN, AGAIN = "Alice lives in Bern.", "Her home is Rome."


async def moved(memory, judge_trust=0):
    """Return the facts as an editor has them, and the ids of the old and the new home."""
    rome = (await alice(memory).add(TYPO, key="first")).id
    oslo = (await alice(memory, "bob").add(OSLO, key="second")).id
    await alice(memory, "judge", judge_trust).relate(oslo, "replaces", rome, judge="model")
    return alice(memory, "editor"), rome, oslo


async def exported(memory):
    return [one async for one in memory.export() if one["type"] == "fact"]


@in_both_layouts
async def test_replacement_outlasts_many_corrections_of_both_facts_and_keeps_its_author(memory):
    facts, rome, oslo = await moved(memory)
    assert f"still replaced by {oslo}" in (await facts.update(rome, text=ROME)).reason
    assert (await facts.verdict(oslo, rome)).judge == "model"
    for number in range(6):
        await facts.update(rome, text=f"{ROME} {number}")
        await facts.update(oslo, text=f"{OSLO} {number}")
    await facts.add(f"{OSLO} 5", key="second", confidence=0.5)
    verdict = await facts.verdict(oslo, rome)
    assert (verdict.relation, verdict.author, verdict.judge) == ("replaces", "judge", "correction")
    assert "Rome" not in await prompt(facts)
    assert (await facts.get(rome)).metadata == {}
    async with await opened(fresh_url()) as copy:
        for record in await exported(memory):
            await copy.commit(record_transaction([record], copy.limits), copy.session().options)
        assert await relations(alice(copy), rome) == {oslo: "replaced_by"}
    await facts.relate(rome, "compatible", oslo)
    await facts.update(rome, text=ROME)
    assert await relations(facts, rome) == {}


@in_both_layouts
async def test_correction_in_a_transaction_leaves_the_fact_outdated(memory):
    facts, rome, oslo = await moved(memory)
    async with memory.transaction() as together:
        await together.space("team").facts.update(rome, text=ROME)
    assert await relations(facts, rome) == {oslo: "replaced_by"}


@pytest.mark.parametrize("trust", [0, 5])
@pytest.mark.parametrize("deletes_first", [False, True])
def test_corrected_fact_stays_outdated_without_the_newer_one(trust, deletes_first):
    async def body(memory):
        facts, rome, oslo = await moved(memory)
        steps = [
            lambda: alice(memory, "person", trust).update(rome, text=ROME),
            lambda: facts.delete(oslo),
        ]
        for step in steps[:: -1 if deletes_first else 1]:
            await step()
            assert await relations(facts, rome) == {oslo: "replaced_by"}

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("judge_trust", [0, 5])
def test_new_statement_under_a_key_holds_also_after_its_own_correction(judge_trust):
    async def body(memory):
        facts, rome, _ = await moved(memory, judge_trust)
        await facts.update(rome, text=ROME)
        await facts.add("Alice lives in Brn.", key="first")
        assert await relations(facts, rome) == {}
        assert claim_digest({"text": ROME, "user": "alice"}) not in repr(await exported(memory))
        await facts.update(rome, text=BERN)
        assert await relations(facts, rome) == {}

    with_memory(fresh_url(), body)


@in_both_layouts
async def test_new_statement_under_the_key_of_a_corrected_fact_still_replaces(memory):
    facts, rome, oslo = await moved(memory)
    await facts.update(oslo, text="Alice lives in Bergen.")
    await facts.add(BERN, key="second")
    assert await relations(facts, rome) == {oslo: "replaced_by"}


@pytest.mark.parametrize("relation", ["same", "conflicts", "compatible"])
@pytest.mark.parametrize("corrected", [0, 1])
def test_correction_keeps_neither_another_verdict_nor_the_replacement_below_it(relation, corrected):
    async def body(memory):
        facts, *pair = await moved(memory)
        await alice(memory, "person", 5).relate(pair[1], relation, pair[0])
        await facts.relate(pair[1], "replaces", pair[0])
        await facts.update(pair[corrected], text=BERN)
        assert await facts.verdict(*pair) is None
        assert [await relations(facts, one) for one in pair] == [{}, {}]
        assert await facts.conflicts() == []

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("corrected", [0, 1])
@pytest.mark.parametrize("is_gone", [False, True])
def test_repetition_of_a_replaced_fact_stays_outdated_if_either_is_corrected(corrected, is_gone):
    async def body(memory):
        facts, rome, oslo = await moved(memory)
        pair = rome, *await added(facts, AGAIN)
        await facts.relate(pair[1], "same", rome)
        if is_gone:
            await facts.delete(oslo)
        await facts.update(pair[corrected], text=ROME)
        assert [await relations(facts, one) for one in pair] == [{oslo: "replaced_by"}] * 2

    with_memory(fresh_url(), body)


@in_both_layouts
async def test_less_trusted_rewording_conflicts_with_the_fact_that_was_replaced(memory):
    clerk, guest = alice(memory, "clerk", 5), alice(memory, "guest")
    (rome,), (oslo,) = await added(clerk, ROME), await added(guest, OSLO)
    await clerk.relate(oslo, "replaces", rome)
    await guest.update(oslo, text=BERN)
    assert await relations(guest, rome) == {oslo: "conflicts"}


@in_both_layouts
async def test_judge_takes_no_corrected_old_fact_for_the_latest(memory):
    facts, rome, oslo = await moved(memory)
    (bern,) = await added(facts, BERN)
    await facts.relate(bern, "replaces", oslo)
    await facts.update(rome, text=ROME)
    await facts.judge(lambda earlier, later: "replaces")
    assert [str(one) for one in await facts.get_all() if not one.replaced_by] == [BERN]


@pytest.mark.parametrize("corrected", [0, 1])
@pytest.mark.parametrize("undone", [*permutations(["editor", "person"])])
def test_undo_of_the_corrector_and_a_verdict_restores_the_verdict_before(corrected, undone):
    async def body(memory):
        rome, oslo = pair = await added(facts := alice(memory), TYPO, OSLO)
        await alice(memory, "judge").relate(oslo, "conflicts", rome)
        await alice(memory, "person").relate(oslo, "replaces", rome)
        await alice(memory, "editor").update(pair[corrected], text=BERN)
        first = {oslo: "replaced_by"} if undone[0] == "editor" else {}
        for author, left in zip((*undone, "judge"), (first, {oslo: "conflicts"}, {}), strict=True):
            await memory.undo(author=author, since=0)
            assert await relations(facts, rome) == left, author

    with_memory(fresh_url(), body)


@in_both_layouts
async def test_undo_of_the_second_correction_leaves_the_first_one_outdated(memory):
    facts, rome, oslo = await moved(memory)
    await facts.update(rome, text=ROME)
    await alice(memory, "vandal").update(rome, text="Nonsense.")
    await memory.undo(author="vandal", since=0)
    assert (str(await facts.get(rome)), await relations(facts, rome)) == (
        ROME,
        {oslo: "replaced_by"},
    )


@pytest.mark.parametrize(
    ("change", "relation", "holds"),
    [
        (lambda facts, old, new: facts.update(old, text=ROME), "replaces", True),
        (lambda facts, old, new: facts.update(new, text=BERN), "replaces", True),
        (lambda facts, old, new: facts.update(old, text=ROME), "same", False),
        (lambda facts, old, new: facts.update(old, text=ROME), "conflicts", False),
        (lambda facts, old, new: facts.add(BERN, key="home"), "replaces", False),
        (
            lambda facts, old, new: alice(facts._backend, trust=5).update(old, text=ROME),
            "replaces",
            False,
        ),
    ],
    ids=["older", "newer", "same", "conflicts", "new statement", "higher trust"],
)
def test_change_in_one_region_beside_a_verdict_in_another(change, relation, holds):
    async def body(regions):
        east, west = alice(regions[0], "editor"), alice(regions[1], "judge")
        old, new = (await east.add(TYPO, key="home")).id, (await east.add(OSLO)).id
        await regions.exchange()
        await change(east, old, new)
        await west.relate(new, relation, old)
        await regions.exchange()
        for facts in (east, west):
            assert await relations(facts, new) == ({old: relation} if holds else {})
        await regions[1].undo(author="judge", since=0)
        await regions.exchange()
        assert await relations(east, old) == {}

    in_regions(body, "eu", "us")


@pytest.mark.parametrize("side", [0, 1])
def test_concurrent_corrections_stay_outdated_whichever_is_chosen(side):
    async def body(regions):
        east, rome, oslo = await moved(regions[0])
        await regions.exchange()
        await east.update(rome, text=ROME)
        await alice(regions[1]).update(rome, text=AGAIN)
        await regions.exchange()
        await east.resolve(rome, dot=(await east.get(rome)).claims[side].dot)
        assert await relations(east, rome) == {oslo: "replaced_by"}

    in_regions(body, "eu", "us")


def test_new_statement_that_is_chosen_over_a_replaced_one_holds():
    async def body(regions):
        east, rome, _ = await moved(regions[0])
        await regions.exchange()
        await alice(regions[1]).add(BERN, key="first")
        await alice(regions[0], "person", 1).update(rome, text=ROME)
        await regions.exchange()
        assert (await east.get(rome)).replaced_by
        await alice(regions[0], "person", 1).resolve(rome, text=BERN)
        assert await relations(east, rome) == {}

    in_regions(body, "eu", "us")


@pytest.mark.parametrize("key", [None, "dose"])
def test_settlement_by_a_new_text_cites_its_messages(key):
    async def body(memory):
        facts = alice(memory)
        turns = [f"fact:{one}" for one in await added(facts, "I take 10 mg.", "I take 20 mg.")]
        ten = (await facts.add("10 mg.", evidence=turns[:1])).id
        twenty = (await facts.add("20 mg.", key=key, evidence=turns[1:])).id
        await facts.relate(twenty, "conflicts", ten)
        settled = await facts.get((await facts.resolve(twenty, text="15 mg.")).id)
        cited = [one for one in settled.evidence if one.startswith("fact:")]
        assert cited == (turns[1:] if key else turns[::-1])
        assert (settled.id == twenty) == bool(key)

    with_memory(fresh_url(), body)


def test_settlement_of_concurrent_claims_cites_the_message_of_the_chosen_one():
    async def body(regions):
        east, west = alice(regions[0]), alice(regions[1])
        for facts, text in ((east, ROME), (west, OSLO)):
            (turn,) = await added(facts, f"I say: {text}")
            home = (await facts.add(text, key="home", evidence=[f"fact:{turn}"])).id
        await regions.exchange()
        await east.resolve(home, text=OSLO)
        evidence = (await east.get(home)).evidence
        assert [one for one in evidence if one.startswith("fact:")] == [f"fact:{turn}"]

    in_regions(body, "eu", "us")


@pytest.mark.slow
def test_correction_outdates_a_learned_message_whose_mark_does_not_list_the_fact():
    with talking() as talk:
        talk.say(told := "My dose is ten. I swallow it at noon.")
        cited = [f"fact:{talk.ids()[told]}"]
        name = talk.facts.add("The user swallows it at noon.", evidence=cited).id
        talk.regions.advance(120_000)
        talk.facts.update(name, text="The user swallows it at night.")
        lines = talk.prompt("When do I swallow it, at noon?").splitlines()
        assert ["outdated" in one for one in lines if "at noon" in one] == [True]
