"""Tests verdicts: what they do to reads, recall and prompts, and when they end."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem import ConditionFailed, InvalidValue, LimitExceeded, UnknownName, settle
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.verdicts import MOST_VERDICTS, RELATIONS
from tests.support.exported_records import record_transaction
from tests.support.fact_samples import (
    WHERE,
    added,
    alice,
    conflicts,
    in_both_layouts,
    prompt,
    relations,
)
from tests.support.memories import fresh_url, opened, with_memory
from tests.support.regions import in_regions
from tests.support.waiting import eventually, eventually_answered

ROME, OSLO, PARIS = "Alice lives in Rome.", "Her flat is by the Oslo fjord.", "Paris is her home."


async def texts(facts, question=WHERE, **more):
    return [str(hit.fact) for hit in await facts.recall(question, **more)]


# ------------------------------------------------------------------ recall and prompts


@in_both_layouts
async def test_replacement_comes_first_although_it_shares_no_word_with_the_question(memory):
    facts = alice(memory)
    rome, oslo = await added(facts, ROME, OSLO)
    assert await texts(facts, count=1) == [ROME]
    await facts.relate(oslo, "replaces", rome, judge="model", version="2")
    assert await texts(facts, count=1) == [OSLO]
    first, second = await facts.recall(WHERE)
    assert (first.instead_of, second.fact.id, first.weak) == (rome, rome, False)
    assert first.score == pytest.approx(sum(first.parts.values()))
    (verdict,) = second.fact.verdicts
    assert (verdict.relation, str(verdict.claim)) == ("replaced_by", OSLO)
    assert (verdict.judge, verdict.version, verdict.author) == ("model", "2", "ada")
    assert ROME not in await prompt(facts)
    assert await facts.count() == 2


@in_both_layouts
async def test_question_about_the_past_shows_the_replaced_fact_behind_its_replacement(memory):
    facts = alice(memory)
    rome, oslo = await added(facts, ROME, OSLO)
    await facts.relate(oslo, "replaces", rome)
    (line,) = (await prompt(facts, "Where did Alice live before?")).splitlines()
    assert line.startswith(f"- {OSLO}")
    assert f"before: {ROME}" in line


@in_both_layouts
async def test_chain_of_replacements_leads_to_its_end_and_back_to_a_fact_that_holds_again(memory):
    facts = alice(memory)
    rome, oslo, paris = await added(facts, ROME, OSLO, PARIS)
    await facts.relate(oslo, "replaces", rome)
    await facts.relate(paris, "replaces", oslo)
    assert await texts(facts, count=1) == [PARIS]
    assert len((await prompt(facts)).splitlines()) == 1
    past = await prompt(facts, "Where did Alice live first?")
    assert past.startswith(f"- {PARIS}")
    assert past.count("before: ") == 2
    await facts.relate(rome, "replaces", paris)
    (line,) = (await prompt(facts)).splitlines()
    assert line.startswith(f"- {ROME}")
    assert "outdated" not in line


@in_both_layouts
async def test_filter_keeps_a_replacement_out_and_the_prompt_says_outdated(memory):
    facts = alice(memory)
    rome, oslo = await added(facts, ROME) + await added(alice(memory, "bob"), OSLO)
    await facts.relate(oslo, "replaces", rome)
    assert await texts(facts, where={"author": "ada"}) == [ROME]
    assert (await prompt(facts, where={"author": "ada"})).endswith(", outdated)")


@in_both_layouts
async def test_long_text_that_is_replaced_stays_in_the_prompt_as_outdated(memory):
    facts = alice(memory)
    long, oslo = await added(facts, ROME + " She also keeps bees." * 20, OSLO)
    await facts.relate(oslo, "replaces", long)
    first, second = (await prompt(facts)).splitlines()
    assert first.startswith(f"- {OSLO}")
    assert second.endswith(", outdated)")


@in_both_layouts
async def test_same_facts_stand_once_in_a_prompt_as_the_more_trusted_one(memory):
    facts = alice(memory)
    (rome,), (trusted,) = await added(facts, ROME), await added(alice(memory, "clerk", 2), "Roma.")
    await facts.relate(rome, "same", trusted)
    (line,) = (await prompt(facts)).splitlines()
    assert line.startswith("- Roma. (clerk")


@in_both_layouts
async def test_prompt_puts_both_sides_of_a_conflict_into_one_line(memory):
    facts = alice(memory)
    (rome,), (oslo,) = await added(facts, ROME), await added(alice(memory, "bob"), OSLO)
    await facts.relate(oslo, "conflicts", rome)
    built = await facts.assemble(WHERE, budget_tokens=500)
    (line,) = built.text.splitlines()
    assert line.startswith(f"- {ROME} (ada, ")
    assert f"; contradicted by: {OSLO}, bob, " in line
    assert built.skipped == 0


@in_both_layouts
async def test_verdict_compatible_overrules_the_guess_from_words(memory):
    facts = alice(memory)
    await added(facts, "I like tea.", "The dog is called Bruno.", "I play chess.")
    old, new = await added(facts, "My budget is 3,000 euros.", "My budget is now 4,200 euros.")
    assert (await facts.recall("What is my budget?"))[0].instead_of == old
    await facts.relate(new, "compatible", old)
    assert not any(hit.instead_of for hit in await facts.recall("What is my budget?"))
    assert (await facts.get(new)).verdicts == ()
    assert (await facts.verdict(old, new)).relation == "compatible"


# ------------------------------------------------------------------ trust


@in_both_layouts
async def test_verdict_hides_no_claim_of_higher_trust(memory):
    guest, clerk = alice(memory, "guest"), alice(memory, "clerk", 1)
    rome, paris = await added(clerk, ROME, PARIS)
    (oslo,) = await added(guest, OSLO)
    assert "conflicts" in (await guest.relate(oslo, "replaces", rome)).reason
    assert await relations(guest, rome) == {oslo: "conflicts"}
    assert "compatible" in (await guest.relate(paris, "same", rome)).reason
    assert (await prompt(guest, "Oslo fjord flat")).startswith(f"- {ROME}")


@in_both_layouts
async def test_replacement_ends_when_a_more_trusted_author_claims_the_old_fact(memory):
    facts = alice(memory)
    rome, oslo = await added(facts, ROME, OSLO)
    await facts.relate(oslo, "replaces", rome)
    await alice(memory, "clerk", 1).update(rome, confidence=1.0)
    assert await facts.verdict(oslo, rome) is None
    assert ROME in await prompt(facts)


@in_both_layouts
async def test_higher_trust_overrules_a_verdict_and_is_not_overruled(memory):
    judge, person = alice(memory, "judge"), alice(memory, "person", 5)
    rome, oslo = await added(judge, ROME, OSLO)
    await judge.relate(oslo, "conflicts", rome)
    await person.relate(rome, "compatible", oslo)
    for relation in RELATIONS:
        await judge.relate(oslo, relation, rome)
        assert (await judge.verdict(oslo, rome)).author == "person"
        assert await relations(judge, rome) == await relations(judge, oslo) == {}
    assert await memory.conflicts() == []


# ------------------------------------------------------------------ conflicts


@in_both_layouts
async def test_conflict_is_listed_once_and_settled_without_deleting_a_fact(memory):
    facts = alice(memory)
    rome, oslo = await added(facts, ROME, OSLO)
    async with await facts.disagreements() as feed:
        await facts.relate(rome, "conflicts", oslo)
        (fact,) = await facts.conflicts()
        assert (fact.id, fact.contested, [*fact.rivals]) == (oslo, True, [rome])
        assert await memory.space("team").facts.conflicts(everybody=True) == [fact]
        assert await facts.count(where={"conflict": True}) == 1
        (listed,) = await memory.conflicts()
        assert [one["value"]["text"] for one in listed.siblings] == [OSLO, ROME]
        opened_step = await anext(feed)
        assert (opened_step.kind, opened_step.fact.claims) == ("opened", fact.claims)
        done = await facts.resolve(oslo, dot=fact.rivals[rome].dot, expect=fact.observed)
        assert (done.id, done.reason) == (rome, "settled")
        step = await anext(feed)
        assert (step.kind, step.id) == ("settled", oslo)
    assert await relations(facts, oslo) == {rome: "replaced_by"}
    assert (await facts.conflicts(), await memory.conflicts()) == ([], [])


@in_both_layouts
async def test_delete_of_the_earlier_fact_settles_the_conflict_in_feed_and_count(memory):
    facts = alice(memory)
    rome, oslo = await added(facts, ROME, OSLO)
    await facts.relate(oslo, "conflicts", rome)
    assert await facts.count(where={"conflict": True}) == 1
    async with await facts.disagreements() as feed:
        await facts.delete(rome)
        step = await anext(feed)
    assert (step.kind, step.id) == ("settled", oslo)
    assert await facts.count(where={"conflict": True}) == 0


@in_both_layouts
async def test_three_facts_that_contradict_each_other_are_one_conflict(memory):
    facts = alice(memory)
    rome, oslo, paris = await added(facts, ROME, OSLO, PARIS)
    for later, earlier in ((oslo, rome), (paris, rome), (paris, oslo)):
        await facts.relate(later, "conflicts", earlier)
    assert await conflicts(facts) == [sorted([ROME, OSLO, PARIS])]
    await facts.resolve(paris, text="Alice lives in Bern.")
    assert await conflicts(facts) == []
    (line,) = (await prompt(facts)).splitlines()
    assert "Bern" in line


@in_both_layouts
async def test_rival_that_was_not_observed_or_has_more_trust_stays_after_a_settlement(memory):
    facts = alice(memory)
    (paris,) = await added(alice(memory, "clerk", 1), PARIS)
    rome, oslo = await added(facts, ROME, OSLO)
    await facts.relate(oslo, "conflicts", rome)
    (seen,) = await facts.conflicts()
    await facts.relate(oslo, "conflicts", paris)
    for expect in (seen.observed, None):
        assert paris in (await facts.resolve(oslo, dot=seen.dot, expect=expect)).reason
        assert await relations(facts, oslo) == {rome: "replaces", paris: "conflicts"}


@in_both_layouts
async def test_settle_passes_both_claims_to_a_function_written_for_keyed_facts(memory):
    facts = alice(memory)
    (rome,), oslo = await added(facts, ROME), (await facts.add(OSLO, confidence=0.1)).id
    await facts.relate(oslo, "conflicts", rome)

    async def surest(fact):
        return {"text": max(fact.claims, key=lambda claim: claim.confidence or 1).text}

    async def is_settled():
        return not await facts.conflicts()

    async with await facts.disagreements() as feed:
        settling = asyncio.create_task(settle(facts, surest, feed))
        await eventually_answered(is_settled, "the settlement")
        settling.cancel()
    (line,) = (await prompt(facts)).splitlines()
    assert line.startswith(f"- {ROME}")


async def settled_by(facts, choose, is_done):
    """Run ``settle`` until a condition holds and its own writes are read; return its calls."""
    calls = []

    async def judge(fact):
        calls.append([str(claim) for claim in fact.claims])
        return {"text": choose(fact.claims).text} if fact.user == "alice" else None

    async with await facts.disagreements(everybody=True) as feed:
        settling = asyncio.create_task(settle(facts, judge, feed))
        await eventually_answered(is_done, "the settlement")
        # The feed keeps its order, so the judge gets this conflict last.
        bobs = facts.of(user="bob")
        await bobs.relate((await bobs.add("Yes.")).id, "conflicts", (await bobs.add("No.")).id)
        await eventually(lambda: "Yes." in calls[-1], "the last conflict")
        settling.cancel()
    return calls[:-1]


@in_both_layouts
async def test_settle_leaves_one_fact_of_a_chain_of_conflicts(memory):
    facts = alice(memory)
    rome, oslo, paris = await added(facts, ROME, OSLO, PARIS)
    await facts.relate(oslo, "conflicts", rome)
    await facts.relate(paris, "conflicts", oslo)

    async def is_done():
        return await relations(facts, paris) == {oslo: "replaces", rome: "replaces"}

    newest = partial(max, key=lambda claim: claim.order)
    calls = await settled_by(memory.space("team").facts, newest, is_done)
    assert calls == [[PARIS, OSLO], [PARIS, ROME]]
    assert await facts.count() == 3


@pytest.mark.parametrize("is_keyed", [False, True])
def test_settle_asks_once_about_a_conflict_for_which_it_lacks_the_trust(is_keyed):
    async def run():
        async with await opened(fresh_url()) as memory:
            facts, key = alice(memory), "home" if is_keyed else None
            rome = await alice(memory, "clerk", 1).add(ROME, key=key)
            oslo = await facts.add(OSLO, key=key)
            if not is_keyed:
                await facts.relate(oslo.id, "conflicts", rome.id)
            before = await memory.joined()

            async def has_written():
                return await memory.joined() != before

            newest = partial(max, key=lambda claim: claim.order)
            assert len(await settled_by(memory.space("team").facts, newest, has_written)) == 1
            assert len(await facts.conflicts()) == 1

    asyncio.run(run())


@in_both_layouts
async def test_settlement_by_text_chooses_the_side_that_has_it_or_adds_a_fact(memory):
    facts = alice(memory)
    rome, oslo = await added(facts, ROME, OSLO)
    await facts.relate(oslo, "conflicts", rome)
    assert ((await facts.resolve(oslo, text=ROME)).id, await facts.count()) == (rome, 2)
    assert (await facts.add(ROME)).reason == "it is already known"
    await facts.add(OSLO)
    paris = (await facts.resolve(oslo, text=PARIS)).id
    assert await relations(facts, paris) == {rome: "replaces", oslo: "replaces"}
    assert ((await facts.add(PARIS)).id, str(await facts.get(oslo))) == (paris, OSLO)
    await facts.add(OSLO)
    assert await conflicts(facts) == [sorted([OSLO, PARIS])]


@in_both_layouts
async def test_settlement_by_text_keeps_the_key_of_a_fact(memory):
    facts = alice(memory)
    (rome,), oslo = await added(facts, ROME), (await facts.add(OSLO, key="home")).id
    await facts.relate(oslo, "conflicts", rome)
    await facts.resolve(oslo, text=PARIS)
    assert str(await facts.get(key="home")) == PARIS
    assert await relations(facts, oslo) == {rome: "replaces"}


@in_both_layouts
async def test_verdict_outlasts_another_case_and_an_end_of_validity(memory):
    facts = alice(memory)
    rome, oslo = await added(facts, ROME, OSLO)
    await alice(memory, "carol", 5).relate(oslo, "replaces", rome)
    await alice(memory, "bob").add(OSLO.upper())
    await facts.update(rome, invalid_at="2020-01-01T00:00:00Z")
    assert await relations(facts, rome) == {oslo: "replaced_by"}


@in_both_layouts
async def test_fact_is_replaced_together_with_the_one_that_says_the_same(memory):
    facts = alice(memory)
    rome, again, oslo = await added(facts, ROME, "Alice's home is in Rome.", OSLO)
    await facts.relate(again, "same", rome)
    await facts.relate(oslo, "replaces", rome)
    assert "Rome" not in await prompt(facts, "Where is Alice's home?")


@in_both_layouts
async def test_prompt_quotes_no_rival_that_the_filter_or_the_budget_excludes(memory):
    facts = alice(memory)
    (rome,), (oslo,) = await added(alice(memory, "clerk", 1), ROME), await added(facts, OSLO)
    await facts.relate(oslo, "conflicts", rome)
    filtered = await prompt(facts, where={"trust": {"gte": 1}})
    assert filtered.startswith(f"- {ROME}")
    assert filtered.endswith(", contested)")
    assert (await facts.assemble(WHERE, budget_tokens=16)).text == filtered


@in_both_layouts
async def test_replaced_fact_that_is_stated_again_conflicts_with_its_replacement(memory):
    facts = alice(memory)
    rome, oslo = await added(facts, ROME, OSLO)
    await facts.relate(oslo, "replaces", rome)
    assert (await facts.add(ROME)).reason == f"it is already known, and now conflicts with {oslo}"
    await alice(memory, "person", 5).relate(oslo, "replaces", rome)
    assert (await facts.add(ROME)).reason == f"it is already known, and is outdated by {oslo}"


@in_both_layouts
async def test_fact_that_is_stated_again_conflicts_with_the_end_of_its_chain(memory):
    facts = alice(memory)
    rome, oslo, paris = await added(facts, ROME, OSLO, PARIS)
    await facts.relate(oslo, "replaces", rome)
    await facts.relate(paris, "replaces", oslo)
    await facts.add(ROME)
    assert await conflicts(facts) == [sorted([ROME, PARIS])]


def test_regions_that_learn_opposite_things_apart_list_one_conflict_after_they_meet():
    async def body(regions):
        east, west = alice(regions[0]), alice(regions[1], "bob")
        await added(east, ROME)
        await added(west, "Alice moved to Oslo.")
        await regions.exchange()
        judged = await east.judge(lambda earlier, later: "replaces")
        assert dict(judged.verdicts) == {"conflicts": 1}
        await regions.exchange()
        (fact,) = await west.conflicts()
        assert await east.conflicts() == [fact]
        await alice(regions[1], "person", 1).resolve(fact.id, dot=fact.dot)
        await regions.exchange()
        assert await east.conflicts() == []
        assert await prompt(east) == await prompt(west)
        assert ROME not in await prompt(east)

    in_regions(body, "eu", "us")


# ------------------------------------------------------------------ the end of a verdict


@in_both_layouts
async def test_verdict_ends_with_either_claim_and_does_not_return_with_equal_words(memory):
    facts = alice(memory)
    for changed in (0, 1):
        pair = await added(facts, f"{ROME} {changed}", f"{OSLO} {changed}")
        text = str(await facts.get(pair[changed]))
        # Only a replacement outlasts a correction: see ``test_corrections``.
        await facts.relate(pair[1], "same" if changed else "conflicts", pair[0])
        await facts.update(pair[changed], confidence=0.5, tags=["checked"])
        assert await facts.verdict(*pair) is not None
        for written in ("Something else.", text):
            await facts.update(pair[changed], text=written)
            assert await facts.verdict(*pair) is None
        await facts.relate(pair[1], "conflicts", pair[0])
        await facts.delete(pair[changed])
        await facts.add(text)
        assert await relations(facts, pair[0]) == await relations(facts, pair[1]) == {}


@pytest.mark.sampled
@in_both_layouts
async def test_cached_answer_ends_when_the_replacement_expires(memory):
    facts = alice(memory)
    (rome,), oslo = await added(facts, ROME), (await facts.add(OSLO, ttl_ms=1_500)).id
    await facts.relate(oslo, "replaces", rome)

    async def has_expired():
        return await texts(facts, count=1) == [ROME]

    await eventually_answered(has_expired, "the expiry")
    assert (await prompt(facts)).endswith(", outdated)")


@pytest.mark.sampled
@in_both_layouts
async def test_reads_of_the_past_have_the_verdicts_of_their_moment(memory):
    facts = alice(memory)
    rome, oslo = await added(facts, ROME, OSLO)
    before = await memory.joined()
    await facts.relate(oslo, "replaces", rome)
    during, listed = await memory.joined(), (await facts.get_all()).facts
    await facts.delete(oslo)
    assert await relations(facts, rome, as_of=before) == {}
    assert [one.gone for one in (await facts.get(rome)).verdicts] == [True]
    assert await relations(facts, rome, as_of=during) == {oslo: "replaced_by"}
    assert [one.verdicts for one in await facts.as_of(during)] == [one.verdicts for one in listed]
    assert await texts(facts, count=1, as_of=before) == [ROME]
    assert await texts(facts, count=1, as_of=during) == [OSLO]
    everybody = memory.space("team").facts
    assert await texts(everybody, count=1, as_of=during, everybody=True) == [OSLO]


@in_both_layouts
async def test_verdict_changes_neither_weak_hits_nor_the_context_of_past_facts(memory):
    facts, question = alice(memory), "Where does the user live?"
    kiel, visby = await added(facts, "The ferry leaves from Kiel.", "The ferry leaves from Visby.")
    await facts.relate(visby, "replaces", kiel)
    strong = [str(hit.fact) for hit in await facts.recall(question) if not hit.weak]
    assert await texts(facts, question, min_score=0) == strong
    assert [one.context for one in await facts.as_of(await memory.joined())] == [None, None]


@in_both_layouts
async def test_undo_takes_back_a_verdict_a_judged_claim_and_the_change_that_ended_one(memory):
    facts = alice(memory)
    (rome,), (oslo,) = await added(facts, ROME), await added(alice(memory, "bob"), OSLO)
    await alice(memory, "judge").relate(oslo, "conflicts", rome)
    await alice(memory, "person").relate(rome, "replaces", oslo)
    await alice(memory, "editor").update(oslo, text=PARIS)
    for author, holds in (("editor", "replaces"), ("person", "conflicts"), ("judge", None)):
        await memory.undo(author=author, since=0)
        assert (await relations(facts, rome)).get(oslo) == holds, author
    await facts.relate(oslo, "conflicts", rome)
    await memory.undo(author="bob", since=0)
    assert (await relations(facts, rome), await memory.conflicts()) == ({}, [])


@in_both_layouts
async def test_erasure_of_either_claim_takes_the_verdict_from_the_other_fact(memory):
    facts = alice(memory)
    (rome,) = await added(facts, ROME)
    about_carl = (await facts.add("Carl says that she lives in Oslo.", about=["carl"])).id
    unmarked = (await facts.add("Dora says Paris.")).id
    for other in (about_carl, unmarked):
        await facts.relate(other, "conflicts", rome)
    await memory.erase("carl", reason="asked")
    await memory.erase("dora", reason="asked", places=await memory.mentions("Dora"))

    async def is_gone():
        held = await memory.read("team", "fact", rome), await facts.history(rome)
        shown = repr((held[0].value, held[1].as_value()))
        return about_carl not in shown and unmarked not in shown

    await eventually_answered(is_gone, "the erasure")
    assert await texts(facts) == [ROME]


@in_both_layouts
async def test_verdict_makes_the_other_fact_no_part_of_a_persons_mentions_or_export(memory):
    facts = alice(memory)
    (rome,) = await added(facts, ROME)
    about_carl = (await facts.add("Carl says that she lives in Oslo.", about=["carl"])).id
    await facts.relate(about_carl, "conflicts", rome)
    exported = [record["key"] async for record in memory.export(about="carl", history=True)]
    mentions = await memory.mentions(about="carl")
    assert {*exported} == {mention.key for mention in mentions} == {about_carl}
    await memory.erase("carl", reason="asked", places=mentions, derived=True)
    assert await texts(facts) == [ROME]


@in_both_layouts
async def test_export_and_import_keep_the_verdict_that_rules(memory):
    facts = alice(memory)
    rome, oslo, paris = await added(facts, ROME, OSLO, PARIS)
    await alice(memory, "person", 5).relate(oslo, "conflicts", rome)
    await facts.relate(oslo, "same", rome)
    await facts.relate(paris, "compatible", rome)
    async with await opened(fresh_url()) as copy:
        for record in [record async for record in memory.export()]:
            if record["type"] == "fact":
                made = record_transaction([record], copy.limits)
                await copy.commit(made, copy.session().options)
        assert await conflicts(alice(copy)) == [sorted([ROME, OSLO])]
        assert (await alice(copy).verdict(oslo, rome)).author == "person"
        assert (await alice(copy).verdict(paris, rome)).relation == "compatible"


def test_move_to_the_spaces_of_users_keeps_verdicts():
    async def run():
        async with await opened(fresh_url()) as memory:
            facts = alice(memory)
            rome, oslo = await added(facts, ROME, OSLO)
            await alice(memory, "judge").relate(oslo, "conflicts", rome)
            before = await facts.conflicts(), await memory.conflicts()
            assert (await memory.move_facts("team")).moved == 2
            assert (await facts.conflicts(), await memory.conflicts()) == before

    asyncio.run(run())


# ------------------------------------------------------------------ refusals and limits


@in_both_layouts
async def test_verdict_shows_no_fact_of_another_user_or_scope(memory):
    facts, everybody = alice(memory), memory.space("team").facts
    may, june = facts.of(session="may"), facts.of(session="june")
    (rome,), (oslo,) = await added(may, ROME), await added(june, OSLO)
    (bobs,) = await added(everybody.of(user="bob"), PARIS)
    with pytest.raises(InvalidValue, match="two users"):
        await everybody.relate(bobs, "replaces", rome)
    with pytest.raises(UnknownName):
        await may.relate(await june.get(oslo), "replaces", rome)
    await facts.relate(oslo, "conflicts", rome)
    assert await relations(may, rome) == {}
    assert (await may.get_all())[0].verdicts == ()
    assert (await texts(may), await june.conflicts()) == ([ROME], [])
    assert OSLO not in await prompt(may)


@in_both_layouts
async def test_relate_refuses_bad_arguments_and_a_fact_that_changed_since_it_was_read(memory):
    facts = alice(memory)
    rome, oslo = await added(facts, ROME, OSLO)
    for arguments in ((rome, "outdates", oslo), (rome, "same", rome), (rome, "same", None)):
        with pytest.raises(InvalidValue):
            await facts.relate(*arguments)
    read = await facts.get(rome)
    await facts.update(rome, text=PARIS)
    with pytest.raises(ConditionFailed):
        await facts.relate(oslo, "replaces", read)
    assert "judged" not in (await memory.read("team", "fact", oslo)).value


@pytest.mark.deep
@in_both_layouts
async def test_fact_with_too_many_verdicts_refuses_more_until_one_has_ended(memory):
    facts = alice(memory)
    hub, last, *others = await added(facts, *[f"Note {n}." for n in range(MOST_VERDICTS + 2)])
    for other in others:
        await facts.relate(other, "same", hub)
    with pytest.raises(LimitExceeded):
        await facts.relate(last, "same", hub)
    await facts.delete(others[0])
    await facts.relate(last, "same", hub)
    assert len(await relations(facts, hub)) == MOST_VERDICTS


ROOM = 6


@pytest.fixture
def small_room(monkeypatch):
    for module in ("crdtmem.crdt.datatypes.fact", "crdtmem.crdt.facts.verdicts"):
        monkeypatch.setattr(f"{module}.MOST_VERDICTS", ROOM)


async def filled(facts, hub, relation):
    """Relate new facts to a fact until it has no room for more; return their ids."""
    others = await added(facts, *[f"{relation} {n}." for n in range(ROOM)])
    for other in others:
        await facts.relate(hub, relation, other)
    return others


async def judged(memory, fact_id):
    return {one["fact_id"] for one in (await memory.read("team", "fact", fact_id)).value["judged"]}


@pytest.mark.parametrize("relation", ["compatible", "conflicts"])
@pytest.mark.usefixtures("small_room")
def test_verdict_of_higher_trust_takes_the_room_of_the_oldest_of_lowest_trust(relation):
    async def body(memory):
        guest, clerk = alice(memory, "guest"), alice(memory, "clerk", 5)
        rome, oslo = await added(clerk, ROME, OSLO)
        notes = await filled(guest, rome, relation)
        await alice(memory, "aide", 1).relate(rome, "compatible", notes[0])
        assert (await clerk.relate(oslo, "replaces", rome)).reason == ""
        assert await judged(memory, rome) == {oslo, notes[0], *notes[2:]}
        assert await relations(clerk, notes[1]) == {}
        with pytest.raises(LimitExceeded):
            await guest.relate(rome, relation, notes[1])
        assert (await clerk.verdict(oslo, rome)).relation == "replaces"

    with_memory(fresh_url(), body)


@pytest.mark.usefixtures("small_room")
def test_verdicts_of_rising_trust_stay_within_the_room_and_compatible_goes_first():
    async def body(memory):
        guest = alice(memory, "guest")
        hub, *later = await added(guest, ROME, OSLO, PARIS, "Alice has left.")
        notes = await filled(guest, hub, "same")
        await guest.relate(hub, "compatible", notes[-1])
        for trust, other in enumerate(later, 1):
            await alice(memory, f"author {trust}", trust).relate(hub, "conflicts", other)
        assert await judged(memory, hub) == {*later, *notes[2:-1]}

    with_memory(fresh_url(), body)


@pytest.mark.usefixtures("small_room")
def test_undo_of_a_verdict_restores_the_verdict_whose_room_it_took():
    async def body(memory):
        guest = alice(memory, "guest")
        rome, oslo = await added(guest, ROME, OSLO)
        notes = await filled(guest, rome, "same")
        await alice(memory, "clerk", 5).relate(oslo, "replaces", rome)
        await memory.session(author="admin", trust=5).undo(author="clerk", since=0)
        assert await relations(guest, rome) == dict.fromkeys(notes, "same")

    with_memory(fresh_url(), body)


@in_both_layouts
async def test_verdict_commits_with_the_other_writes_of_a_transaction(memory):
    facts = alice(memory)
    rome, oslo = await added(facts, ROME, OSLO)
    async with memory.transaction() as transaction:
        inside = transaction.space("team").facts.of(user="alice")
        await inside.relate(oslo, "replaces", rome)
        assert await relations(facts, rome) == {}
        with pytest.raises(InvalidValue, match="transaction"):
            await inside.add(PARIS, nearest=3)
    assert await relations(facts, rome) == {oslo: "replaced_by"}


@in_both_layouts
async def test_conflict_by_a_verdict_is_listed_also_from_a_packed_table(memory):
    facts, state = alice(memory), memory.engine.replica.state
    rome, oslo = await added(facts, ROME, OSLO)
    await facts.relate(oslo, "conflicts", rome)
    listed = await memory.conflicts()
    state.packing.allowance_bytes = 0
    while memory.engine.replica.pack():
        continue
    assert all(
        table.packed for table in state.tables.values() if table.datatype == FACT and table.size
    )
    assert await memory.conflicts() == listed
    assert len(await memory.space("team").facts.conflicts(everybody=True)) == 1


# ------------------------------------------------------------------ convergence

_FACT = st.integers(0, 2)
_STEP = st.tuples(
    st.integers(0, 1),
    st.integers(0, 1),
    st.sampled_from([*RELATIONS, *RELATIONS, "delete", "add", "exchange"]),
    _FACT,
    _FACT,
)


@pytest.mark.property
@given(st.lists(_STEP, max_size=12))
def test_regions_agree_on_verdicts_and_both_facts_show_the_same_one(steps):
    async def body(regions):
        said = ROME, OSLO, PARIS
        ids = await added(alice(regions[0]), *said)
        await regions.exchange()
        for region, trust, step, one, other in steps:
            facts = alice(regions[region], f"agent{region}", trust)
            held = {fact.id: fact for fact in await facts.get_all()}
            if step == "exchange":
                await regions.exchange()
            elif step == "add":
                await facts.add(said[one])
            elif step == "delete":
                await facts.delete_all(where={"id": ids[one]})
            elif one != other and {ids[one], ids[other]} <= held.keys():
                await facts.relate(ids[one], step, ids[other])
        await regions.exchange()
        east, west = alice(regions[0]), alice(regions[1])
        listed = (await east.get_all()).facts
        assert listed == (await west.get_all()).facts
        assert await prompt(east) == await prompt(west)
        verdicts = [(fact.id, one) for fact in listed for one in fact.verdicts]
        deleted = {ids[one] for _, _, step, one, _ in steps if step == "delete"}
        assert all(
            v.relation == "replaced_by" and v.fact_id in deleted for _, v in verdicts if v.gone
        )
        shown = {(name, v.fact_id): v.relation for name, v in verdicts if not v.gone}
        mirrored = {"replaces": "replaced_by", "replaced_by": "replaces"}
        assert shown == {pair[::-1]: mirrored.get(one, one) for pair, one in shown.items()}
        for fact in listed:
            assert (await west.get(fact.id)).verdicts == fact.verdicts
        groups = [{fact.id, *fact.rivals} for fact in await east.conflicts()]
        for pair, relation in shown.items():
            assert relation != "conflicts" or any({*pair} <= group for group in groups)
        assert bool(await prompt(east)) == bool(listed)

    in_regions(body, "eu", "us")
