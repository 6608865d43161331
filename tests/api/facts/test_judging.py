"""Tests judges: which pairs they get, what their answers can do, and that one judges at a time."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from crdtmem import Claim, InvalidValue, PairScreen, SyncMemory, Unreachable
from tests.support.fact_samples import added, alice, conflicts, in_both_layouts, prompt, relations
from tests.support.noting_judge import OSLO, PARIS, ROME, Noting, judging
from tests.support.regions import in_regions
from tests.support.waiting import eventually, eventually_answered

# ------------------------------------------------------------------ the nearest facts


@in_both_layouts
async def test_add_returns_the_nearest_earlier_facts_of_the_same_user(memory):
    facts, everybody = alice(memory), memory.space("team").facts
    rome, *_ = await added(facts, ROME, "The printer is out of toner.")
    await everybody.of(user="bob").add("Alice moved to Oslo!")
    done = await everybody.add(OSLO, user="alice", nearest=1)
    assert [fact.id for fact in done.nearest] == [rome]
    assert await facts.nearest(rome) == []
    assert (await facts.add(PARIS)).nearest == ()
    with pytest.raises(InvalidValue):
        await facts.add("Never written.", nearest=21)
    assert await facts.count() == 4


@in_both_layouts
async def test_nearest_prefers_what_the_author_said_before_to_the_replies_of_a_partner(memory):
    user, assistant = (alice(memory, name).of(session="may") for name in ("alice", "assistant"))
    (own,) = await added(user, "I have 380 a month for food.")
    await added(assistant, "Your food budget could go up this month.")
    later = alice(memory, "alice")
    (nearest,) = (await later.add("My food budget is up to 450 this month.", nearest=1)).nearest
    assert nearest.id == own


# ------------------------------------------------------------------ one pass


@in_both_layouts
async def test_judge_is_asked_once_about_each_pair_and_its_name_is_stored(memory):
    facts, judge = alice(memory), Noting()
    rome, _, oslo = await added(facts, ROME, "Alice likes tea.", OSLO)
    first, second = await facts.judge(judge), await facts.judge(judge)
    assert (first.complete, dict(first.verdicts)["replaces"], second.calls) == (True, 1, 0)
    assert set(judge.asked.values()) == {1}
    assert (ROME, OSLO) in judge.asked
    verdict = await facts.verdict(oslo, rome)
    assert (verdict.relation, verdict.judge, verdict.version) == ("replaces", "noting", "3")


@in_both_layouts
async def test_max_calls_ends_a_pass_and_the_next_one_goes_on(memory):
    facts, judge = alice(memory), Noting()
    await added(facts, *[f"Alice has visited town {number}." for number in range(5)])
    first = await facts.judge(judge, max_calls=4)
    assert (first.calls, first.complete) == (4, False)
    assert ((await facts.judge(judge)).calls, len(judge.asked)) == (5, 9)


@pytest.mark.parametrize("answer", ["Replaces, I think", "replaced_by", None, ["same"]])
def test_answer_that_is_no_relation_stores_nothing(answer):
    with SyncMemory.open("memory:") as memory:
        facts = alice(memory)
        rome, oslo = facts.add(ROME).id, facts.add(OSLO).id
        counts = facts.judge(lambda earlier, later: answer)
        assert (counts.calls, counts.invalid, facts.verdict(oslo, rome)) == (1, 1, None)


@in_both_layouts
async def test_trusted_judge_cannot_let_a_guest_replace_a_trusted_claim(memory):
    (rome,) = await added(alice(memory, "clerk", 1), ROME)
    (oslo,) = await added(alice(memory, "guest"), OSLO)
    await alice(memory, "judge", 9).judge(Noting())
    assert await relations(alice(memory), rome) == {oslo: "conflicts"}


@in_both_layouts
async def test_fact_that_is_written_later_about_an_earlier_time_is_the_replaced_one(memory):
    facts = alice(memory)
    oslo = (await facts.add(OSLO, valid_at="2025-01-01T00:00:00Z")).id
    rome = (await facts.add(ROME, valid_at="2020-01-01T00:00:00Z")).id
    await facts.judge(Noting())
    assert await relations(facts, oslo) == {rome: "replaces"}


@in_both_layouts
async def test_answer_about_a_fact_that_was_erased_during_the_call_is_dropped(memory):
    facts = alice(memory)
    await facts.add(ROME, about=["carl"])
    (oslo,) = await added(facts, OSLO)

    async def slow(earlier, later):
        await memory.erase("carl", reason="asked")
        return "compatible"

    assert (await facts.judge(slow)).dropped == 1
    assert "judged" not in (await memory.read("team", "fact", oslo)).value


@in_both_layouts
async def test_asynchronous_judge_has_begun_when_its_call_is_cancelled(memory):
    """Otherwise its coroutine is dropped, with the warning that it was never awaited."""
    facts, noting = alice(memory), Noting()

    async def function(earlier, later):
        return await noting(earlier, later)

    for judge in (noting, function):
        noting.asked.clear()
        judging = facts._judging(judge, 3, None, below=False, everybody=False)
        calling = asyncio.create_task(judging.call(ROME, OSLO))
        await asyncio.sleep(0)
        calling.cancel()
        await asyncio.wait([calling])
        assert noting.asked == {(ROME, OSLO): 1}


def test_upcoming_fact_of_another_region_is_no_conflict_and_outdates_nothing_yet():
    async def body(regions):
        facts = alice(regions[0])
        oslo = await alice(regions[1], "bob").add(OSLO, valid_at="2125-01-01T00:00Z")
        (rome,) = await added(facts, ROME)
        await regions.exchange()
        await facts.judge(Noting())
        assert await relations(facts, oslo.id) == {rome: "replaces"}
        assert await relations(facts, rome) == {}

    in_regions(body, "eu", "us")


def test_fact_that_knew_the_earlier_one_of_another_region_replaces_it():
    async def body(regions):
        (rome,) = await added(alice(regions[0]), ROME)
        await regions.exchange()
        (oslo,) = await added(alice(regions[1], "bob"), OSLO)
        await regions.exchange()
        await alice(regions[0]).judge(Noting())
        assert await relations(alice(regions[0]), oslo) == {rome: "replaces"}

    in_regions(body, "eu", "us")


# ------------------------------------------------------------------ in the background


@in_both_layouts
async def test_following_judge_takes_present_facts_new_ones_and_spaces_below(memory):
    judge, below = Noting(), memory.space("team", "eu").facts.of(user="carl")
    await added(alice(memory), ROME, OSLO)
    await added(memory.space("other").facts.of(user="alice"), OSLO, PARIS)
    async with judging(memory.space("team").facts, judge, below=True, everybody=True) as counts:
        await eventually(lambda: counts and counts[0].facts == 2, "the first pass")
        await added(below, ROME, PARIS)
        await eventually(lambda: counts[0].facts == 4, "the new facts")
    assert judge.asked == {(ROME, OSLO): 1, (ROME, PARIS): 1}
    assert ROME not in await prompt(below)


@in_both_layouts
async def test_writes_go_on_while_the_judge_hangs_or_is_away_and_are_judged_afterwards(memory):
    facts, judge, called, release = alice(memory), Noting(), asyncio.Event(), asyncio.Event()

    async def hanging(earlier, later):
        called.set()
        await release.wait()
        return await judge(earlier, later)

    judge.error = Unreachable("the model is away")
    async with judging(facts, hanging) as counts:
        await added(facts, ROME, OSLO)
        await called.wait()
        await added(facts, PARIS)
        release.set()
        await eventually(lambda: counts and "away" in counts[0].failure, "the failure")
        judge.error = None
        await eventually(lambda: (OSLO, PARIS) in judge.asked and not counts[0].failure, "verdicts")


@in_both_layouts
async def test_following_judge_keeps_its_budget_and_its_lease_while_it_waits(memory):
    facts, judge = alice(memory), Noting()
    await added(facts, *[f"Alice has visited town {number}." for number in range(5)])

    async def has_waited():
        return ((await memory.space("team").get(key)) or {}).get("renewals", 0) > 8

    async with judging(facts, judge, calls_per_hour=2):
        (key,) = await eventually_answered(memory.space("team").keys, "the lease")
        await eventually_answered(has_waited, "renewals")
    assert judge.asked.total() == 2
    assert (await memory.space("team").get(key))["holder"] == ""


def test_regions_with_a_judge_each_ask_once_about_pairs_that_meet_after_a_cut():
    async def body(regions):
        judge, sides = Noting(), [alice(regions[0]), alice(regions[1], "bob")]

        async def are_in_conflict():
            await regions.exchange()
            return all([await conflicts(side) for side in sides])

        # A pause is a thirtieth of this, and has to outlast an exchange on a busy machine.
        patient = {"takeover_ms": 15_000}
        async with judging(sides[0], judge, **patient), judging(sides[1], judge, **patient):
            await added(sides[0], "The boiler is old.", "The boiler is loud.", ROME)
            await added(sides[1], OSLO)
            await eventually(lambda: judge.asked, "a verdict during the cut")
            await eventually_answered(are_in_conflict, "the conflict")
        assert [await conflicts(side) for side in sides] == [[[ROME, OSLO]]] * 2
        assert judge.asked[ROME, OSLO] == 1

    in_regions(body, "eu", "us")


@in_both_layouts
async def test_second_process_takes_over_from_a_holder_that_hangs(memory):
    facts, judge, called = alice(memory), Noting(), asyncio.Event()

    async def hanging(earlier, later):
        called.set()
        await asyncio.Future()

    await added(facts, ROME, OSLO)
    async with judging(facts, hanging):
        await called.wait()
        async with judging(facts, judge):
            await eventually(lambda: judge.asked, "the takeover")
    assert [*judge.asked] == [(ROME, OSLO)]


# ------------------------------------------------------------------ the screen


@pytest.mark.deep
def test_screen_passes_all_until_it_has_learned_and_then_about_half_with_all_findings():
    chance, screen = Random(1), PairScreen()
    things = ["budget", "rent", "salary", "deposit", "fee", "loan"]
    chores = ["The dog needs a walk.", "Bring the ladder back.", "We had soup.", "It rains a lot."]

    def pair():
        thing, is_finding = chance.choice(things), chance.random() < 0.1
        old = f"The {thing} is {chance.randrange(900)} euros."
        new = f"The {thing} is now 1{chance.randrange(900)} euros."
        other = f"{chance.choice(chores)} {chance.choice(chores)} {chance.choice(things)}"
        return Claim(text=old), Claim(text=new if is_finding else other), is_finding

    assert all(screen.passes(*pair()[:2]) for _ in range(20))
    for _ in range(400):
        screen.learn(*pair())
    tried = [pair() for _ in range(200)]
    passed = [one for one in tried if screen.passes(*one[:2])]
    assert 70 <= len(passed) <= 110
    assert [one for one in passed if one[2]] == [one for one in tried if one[2]]


@in_both_layouts
async def test_screen_learns_from_stored_verdicts_and_a_spared_pair_gets_none(memory):
    class Refusing:
        learned = None

        def learn(self, earlier, later, is_finding):
            self.learned = str(earlier), str(later), is_finding

        def passes(self, earlier, later):
            return False

    facts, screen = alice(memory), Refusing()
    rome, oslo, paris = await added(facts, ROME, OSLO, PARIS)
    await facts.relate(oslo, "replaces", rome)
    counts = await facts.judge(Noting(), screen=screen)
    assert (screen.learned, counts.calls, counts.spared) == ((ROME, OSLO, True), 0, 1)
    assert await facts.verdict(paris, oslo) is None
