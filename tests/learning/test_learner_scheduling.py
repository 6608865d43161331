"""Tests in virtual time that bad turns, outages and floods hold up nobody, and relearning."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import pytest

from crdtmem import AgentMemory, InvalidValue, NewFact, Unreachable
from crdtmem.crdt.facts.turns import NO_TURNS
from crdtmem.testing import Regions
from tests.support.learner_sign import with_absent_learner


class Echo:
    """Finds a fact for each of a turn's first words; ``error`` ends questions that have ``bad``."""

    name, version = "echo", "1"

    def __init__(self, error=None, bad="knife", words=1, takes_s=0.1):
        self.error, self.bad, self.words, self.takes_s = error, bad, words, takes_s
        self.asked = []

    async def extract(self, turn, before, known):
        self.asked.append((turn.user, str(turn), len(known)))
        answered = asyncio.Event()
        asyncio.get_running_loop().call_later(self.takes_s, answered.set)
        await answered.wait()
        if self.error and any(self.bad in str(one) for one in (turn, *before)):
            raise self.error
        return [NewFact(f"Has {word}") for word in str(turn).split()[: self.words]]


@pytest.fixture
def regions():
    with Regions("eu", "us") as started:
        yield started


@pytest.fixture
def agent(regions):
    with ExitStack() as stack:
        yield lambda model, region="eu", **options: stack.enter_context(
            AgentMemory(regions.shared(region), model, **options)
        )


def facts_of(regions, user):
    return regions.sync("eu").space("memories").facts.of(user=user)


def learned(regions, user):
    return sorted(map(str, facts_of(regions, user).get_all(where=NO_TURNS)))


@pytest.mark.parametrize("error", [InvalidValue("no"), Unreachable("late"), RuntimeError("sk-1")])
@pytest.mark.deep
def test_bad_turn_is_set_aside_and_holds_up_no_other_turn(regions, agent, error):
    memory = agent(model := Echo(error))
    memory.of("bob", "talk").store(["knife", "cat", "dog", "eel"])
    memory.of("alice").store(["bees"])
    regions.advance(2_000)
    assert learned(regions, "alice") == ["Has bees"]
    assert not memory.wait_for_learning(timeout_ms=300_000)
    assert learned(regions, "bob") == ["Has cat", "Has dog", "Has eel"]
    (failed,) = memory.failed_turns()
    assert (failed.turn.text, bool(failed.error), "sk-1" in failed.error) == ("knife", True, False)
    model.error = None
    assert [memory.relearn(user="alice"), memory.relearn(), memory.relearn()] == [0, 1, 0]
    assert memory.wait_for_learning()
    assert "Has knife" in learned(regions, "bob")


@pytest.mark.parametrize("error", [Unreachable("limit", retry_after_ms=9_000), RuntimeError()])
@pytest.mark.deep
def test_outage_sets_no_turn_aside_and_costs_few_calls(regions, agent, error):
    memory = agent(model := Echo(error, bad=""))
    for user in "abcdefghijkl":
        memory.of(user).store(["cat"])
    assert not memory.wait_for_learning(timeout_ms=100_000)
    assert memory.learned.failure
    assert len(model.asked) < 70
    model.error = None
    assert memory.wait_for_learning(timeout_ms=200_000)


@pytest.mark.slow
@pytest.mark.parametrize(("error", "takes_s", "said"), [(RuntimeError(), 0, "a"), (None, 9, "ab")])
def test_turn_that_has_to_wait_is_not_claimed_over_and_over(regions, agent, error, takes_s, said):
    agent(Echo(error, bad="", takes_s=takes_s)).of("bob").store([*said])
    regions.advance(5_000)
    tasks = regions.sync("eu").space("memories", "learning").tasks.list()
    assert max(task.number for task in tasks) < 10


@pytest.mark.slow
def test_flood_leaves_calls_for_other_users_and_is_reported(regions, agent, caplog):
    memory = agent(Echo(words=0), calls_per_hour=20)
    memory.of("carol").store(["hello"])
    memory.of("bob").store([f"line {number}" for number in range(25)])
    regions.advance(20_000)
    assert (memory.learned.turns, memory.learned.held_back) == (12, 14)
    assert "calls_per_hour holds back 14 turns" in caplog.text
    memory.of("alice").store(["bees"])
    regions.advance(3_000)
    assert memory.learned.turns == 13
    regions.advance(3_600_000)
    assert memory.wait_for_learning()


@pytest.mark.slow
def test_lone_user_gets_all_calls_and_newcomer_the_next_free_one(regions, agent):
    memory = agent(model := Echo(words=0, takes_s=3), calls_per_hour=20)
    memory.of("bob").store([f"line {number}" for number in range(25)])
    regions.advance(90_000)
    memory.of("alice").store(["bees"])
    regions.advance(3_000)
    assert (memory.learned.turns, memory.learned.held_back) == (20, 6)
    regions.advance(3_500_000)
    regions.advance(15_000)
    assert model.asked[20][0] == "alice"


@pytest.mark.slow
def test_wait_reports_own_failure_once_and_no_earlier_one(regions, agent, caplog):
    memory, other = agent(Echo(InvalidValue("no"))), agent(None)
    memory.of("bob").store(["knife"])
    regions.advance(5_000)
    other.of("alice").store(["bees"])
    assert not memory.wait_for_learning(timeout_ms=1)
    assert other.wait_for_learning()
    assert [memory.wait_for_learning(), memory.wait_for_learning()] == [False, True]
    assert "call relearn()" in caplog.text
    assert other.relearn() == 1
    regions.advance(5_000)
    assert [other.wait_for_learning(), other.wait_for_learning()] == [False, True]
    assert len(other.failed_turns()) == 1


def test_wait_ignores_failure_that_was_mended_before(regions, agent):
    memory = agent(model := Echo(InvalidValue("no")))
    memory.of("bob").store(["knife"])
    regions.advance(5_000)
    model.error = None
    assert (memory.relearn(), memory.wait_for_learning()) == (1, True)


def test_wait_reports_failure_among_more_turns_than_it_tracks(regions, agent, monkeypatch):
    monkeypatch.setattr("crdtmem.agent.background_work._AWAITED_TASKS", 2)
    memory = agent(Echo(InvalidValue("no")))
    for word in ("knife", "cat", "dog"):
        memory.of(word).store([word])
    regions.advance(5_000)
    assert [memory.wait_for_learning(), memory.wait_for_learning()] == [False, True]


@pytest.mark.parametrize("was_learned", [True, False])
@pytest.mark.parametrize("users", ["a", "abcd"])
@pytest.mark.slow
def test_relearning_leaves_half_of_the_calls_for_later_turns(regions, agent, was_learned, users):
    with agent(Echo(words=0) if was_learned else None) as former:
        for number in range(8):
            former.of(users[number % len(users)]).store([f"line {number}"])
        assert former.wait_for_learning() == was_learned
    memory = agent(Echo(words=0), calls_per_hour=6)
    assert memory.relearn(all_turns=True) == 8
    regions.advance(10_000)
    assert (memory.learned.calls, memory.learned.held_back) == (3, 5)
    memory.of("a").store(["cat", "dog", "eel"])
    regions.advance(5_000)
    assert (memory.learned.calls, memory.learned.held_back) == (6, 5)
    for _ in range(3):
        regions.advance(3_600_000)
        regions.advance(5_000)
    assert memory.wait_for_learning()


@pytest.mark.parametrize("place", ["eu", "us", "cut"])
@pytest.mark.parametrize("has_priority", [True, False])
@pytest.mark.slow
def test_new_turn_goes_before_queued_old_turns(regions, agent, monkeypatch, place, has_priority):
    monkeypatch.setattr("crdtmem.learning.backlog._MOST_TASKS", 3)
    with_absent_learner(agent(None)).of("a").store([*"vwxyz"])
    with agent(Echo(words=0)) as former:
        assert former.wait_for_learning()
    if has_priority:
        agent(None).relearn(all_turns=True)
    else:
        tasks = regions.sync("eu").space("memories", "learning").tasks
        for task in tasks.list():
            tasks.add({**task.value, "again": True})
    with_absent_learner(agent(None, "eu" if place == "eu" else "us")).of("a").store(["new"])
    regions.converge()
    if place == "cut":
        regions.cut("us")
    memory = agent(model := Echo(words=0))
    assert memory.wait_for_learning() == (place != "cut")
    asked = [text for _, text, _ in model.asked]
    assert [text for text in asked if text != "new"] == [*"vwxyz"]
    assert place == "cut" or asked[0] == "new"


@pytest.mark.parametrize("places", [("eu", "eu", "eu"), ("eu", "us", "us"), ("us", "us")])
@pytest.mark.deep
def test_several_learners_read_each_users_turns_once_and_in_order(agent, places):
    model, memory, said = Echo(takes_s=3), with_absent_learner(agent(None)), [*"abcd"]
    for region in places:
        assert agent(model, region).wait_for_learning()
    for user in "xyz":
        memory.of(user).store(said)
    assert memory.wait_for_learning()
    for user in "xyz":
        assert [one[1:] for one in model.asked if one[0] == user] == [
            *zip(said, range(4), strict=True)
        ]


@pytest.mark.slow
def test_turns_of_a_region_that_is_cut_off_hold_up_no_local_turn(regions, agent):
    far = with_absent_learner(agent(None, "us"))
    for user in "abcdef":
        far.of(user).store(["cat"])
    regions.converge()
    regions.cut("us")
    memory = agent(Echo())
    memory.of("a").store(["dog"])
    regions.advance(10_000)
    assert learned(regions, "a") == ["Has dog"]
    regions.heal()
    assert memory.wait_for_learning(timeout_ms=120_000)


@pytest.mark.slow
def test_failed_turn_is_listed_until_it_is_deleted_or_erased(regions, agent):
    memory = agent(Echo(InvalidValue("no")))
    for user in "ab":
        memory.of(user).store(["knife"])
    assert not memory.wait_for_learning()
    regions.advance(days=8)
    assert len(memory.failed_turns()) == 2
    facts_of(regions, "a").delete_all()
    regions.sync("eu").erase("b", reason="asked")
    assert (memory.failed_turns(), memory.relearn(), memory.wait_for_learning()) == ([], 0, True)


@pytest.mark.parametrize(
    ("change", "left"),
    [("", ["Has cat", "Has dog"]), ("delete", []), ("undo", []), ("correct", ["Has a lynx"])],
)
@pytest.mark.slow
def test_better_model_doubles_no_fact_and_brings_none_back(regions, agent, change, left):
    memory, facts = agent(model := Echo()), facts_of(regions, "alice")
    memory.of("alice").store(["cat dog"])
    assert memory.wait_for_learning()
    (fact,) = facts.get_all(where=NO_TURNS)
    if change == "delete":
        facts.delete(fact.id)
    elif change == "undo":
        regions.sync("eu").undo(author="extractor", since=1)
    elif change == "correct":
        facts.update(fact.id, text="Has a lynx")
    model.words = 2
    for _ in range(2):
        assert memory.relearn(all_turns=True) == (not change)
        assert memory.wait_for_learning()
        assert learned(regions, "alice") == left
