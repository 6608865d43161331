"""Tests that facts which were learned concurrently are compared, and that no others are."""

from __future__ import annotations

import asyncio
import json

import pytest

from crdtmem import InvalidValue, ModelExtractor, Policy
from crdtmem.api.facts.messages import Message
from crdtmem.api.facts.model_calls import CallBudget
from crdtmem.crdt.facts.turns import NO_TURNS
from crdtmem.learning import concurrent_facts
from crdtmem.learning.authors import PreferredAuthor
from crdtmem.learning.counts import Learned
from crdtmem.learning.learner import Learner
from crdtmem.learning.turn_facts import AUTHOR, MARK, TurnFacts
from crdtmem.testing import Regions
from tests.support.scripted_model import homes_and_pets
from tests.support.turns import store_turn

SPACE = ("memories",)
ALICE = {"user": "alice"}


class Service:
    """Regions whose turns a test learns one by one, and whose learners only compare."""

    def __init__(self, regions):
        self.regions, self.asked, self.learners = regions, [], []
        self.answer, self.slow_ms = homes_and_pets, 100
        self.extractor = ModelExtractor.using(self._complete, "scripted")

    async def _complete(self, _, question):
        self.asked.append(json.loads(question))
        await self.regions.advance(self.slow_ms)
        return self.answer(question)

    def say(self, region, text, scopes=ALICE):
        turn = Message("user", text)
        stored = store_turn(self.regions[region], SPACE, scopes, text, turn, learn=False)
        return self.regions.run(stored).id

    def learn(self, region, *turns, scopes=ALICE):
        parts = self.extractor, Learned(), CallBudget(1_000), PreferredAuthor(AUTHOR)
        learner = TurnFacts(self.regions[region], SPACE, *parts)

        async def at_once():
            await asyncio.gather(*[learner.learn(turn, scopes) for turn in turns])

        self.regions.run(at_once())

    def tell(self, region, text, scopes=ALICE):
        turn = self.say(region, text, scopes)
        self.learn(region, turn, scopes=scopes)
        return turn

    def tell_apart(self, scopes=ALICE):
        self.regions.cut("eu")
        return {
            "eu": self.tell("eu", "I live in Oslo.", scopes),
            "us": self.tell("us", "I have a cat. I live in Lima.", scopes),
        }

    def start(self, *names, **options):
        async def start():
            for name in names:
                learner = Learner(self.regions[name], SPACE, self.extractor)
                self.learners.append(
                    asyncio.create_task(learner.run(stop=asyncio.Event(), **options))
                )

        self.regions.run(start())

    def meet(self, ms=3_000):
        self.regions.heal()
        self.regions.converge()
        self.regions.advance(ms)

    def facts(self, region="eu"):
        return self.regions.sync(region).space(*SPACE).facts

    def holding(self):
        facts = self.facts().get_all(where=NO_TURNS, everybody=True)
        return sorted(fact.text for fact in facts if not fact.replaced_by)

    def conflicts(self, region="eu"):
        found = self.facts(region).conflicts(everybody=True)
        return [sorted(str(claim).split()[-1] for claim in fact.claims) for fact in found]


@pytest.fixture
def service():
    with Regions("eu", "us", "ap") as regions:
        yield Service(regions)


@pytest.mark.slow
@pytest.mark.parametrize("scopes", [ALICE, {"agent": "scout"}, {"run": "7"}])
@pytest.mark.parametrize("starts_late", [False, True])
def test_homes_that_were_learned_apart_conflict(service, scopes, starts_late):
    service.regions.sync("eu").space(*SPACE).set_policy(Policy(facts_per_user=starts_late))
    service.tell("eu", "I live in Rome.", scopes)
    service.meet(0)
    service.tell_apart(scopes)
    if starts_late:
        service.meet(0)
    service.start("us")
    service.meet()
    assert (service.conflicts(), len(service.asked)) == ([["Lima.", "Oslo."]], 4)
    assert "contradicted by" in service.facts().of(**scopes).prompt("Where do I live?").text


@pytest.mark.deep
def test_learners_of_three_regions_come_to_rest(service, monkeypatch):
    monkeypatch.setattr(concurrent_facts, "_READS_PER_SAVE", 1)
    service.start(*service.regions, *service.regions)
    service.regions.cut("ap")
    service.tell_apart()
    service.tell("ap", "I live in Pune.")
    service.meet(15_000)
    calls, cursor = len(service.asked), service.regions.sync("eu").space(*SPACE, "comparing")
    saved = cursor.get("cursor")
    service.start("eu")
    service.meet(70_000)
    assert service.conflicts() == [["Lima.", "Oslo.", "Pune."]]
    assert (len(service.asked), cursor.get("cursor")) == (calls, saved)
    assert calls <= 3 + 6


@pytest.mark.slow
def test_learner_of_several_groups_compares_in_each(service):
    service.start("us", groups=[("empty",), SPACE])
    service.tell_apart()
    service.meet()
    assert service.conflicts() == [["Lima.", "Oslo."]]


def test_facts_in_order_or_of_other_owners_cost_no_call_and_no_write(service):
    service.start("eu", "us")
    for region, city in ("eu", "Rome"), ("us", "Bonn"):
        service.tell(region, f"I live in {city}.")
        service.meet(0)
    service.regions.cut("eu")
    service.tell("eu", "I live in Oslo.", {**ALICE, "agent": "a"})
    service.tell("us", "I live in Lima.", {"user": "bob", "agent": "a"})
    service.tell("us", "I live in Pune.", {"agent": "a"})
    service.meet()
    assert len(service.asked) == 5
    assert not service.regions.sync("eu").spaces(prefix=(*SPACE, "comparing"))


@pytest.mark.sampled
@pytest.mark.parametrize("step", [1, -1])
def test_correction_replaces_the_fact_that_a_racing_learner_stored(service, step):
    service.start("eu")
    turns = [service.say("eu", f"I live in {city}.") for city in ("Oslo", "Rome")]
    service.learn("eu", *turns[::step])
    service.meet()
    assert (service.holding(), len(service.asked)) == (["The user lives in Rome."], 3)


@pytest.mark.slow
def test_comparison_survives_a_crash_during_the_call(service):
    service.tell_apart()
    service.slow_ms = 10_000
    service.start("us")
    service.meet()
    assert (len(service.asked), service.conflicts()) == (3, [])
    service.regions.restart("us")
    service.start("us")
    service.meet(60_000)
    assert service.conflicts() == [["Lima.", "Oslo."]]
    service.learners[0].exception()


@pytest.mark.slow
@pytest.mark.parametrize("error", [InvalidValue("refused"), RuntimeError("a key: sk-1")])
def test_failing_comparison_holds_up_no_other_and_is_repeated(service, error):
    def refusing(question):
        if "Bonn" in question:
            raise error
        return homes_and_pets(question)

    service.regions.cut("eu")
    for region, city in ("eu", "Bonn"), ("us", "Pune"):
        service.tell(region, f"I live in {city}.", {"user": "bob"})
    service.tell_apart()
    service.answer = refusing
    service.start("us")
    service.meet()
    assert service.conflicts() == [["Lima.", "Oslo."]]
    tasks = service.regions.sync("us").space(*SPACE, "comparing").tasks.list()
    assert ["sk-1" in task.error for task in tasks if task.error] == [False]
    service.answer = homes_and_pets
    service.meet(20_000)
    assert len(service.conflicts()) == 2


def test_reworded_answer_and_marks_without_a_context_give_the_conflict(service):
    for region, turn in service.tell_apart().items():
        mark = service.facts(region).get(turn).metadata[MARK]
        del mark["read"], mark["at_us"]
        service.facts(region).update(turn, metadata={MARK: mark})
    service.answer = lambda question: homes_and_pets(question).replace("The user", "She")
    service.start("eu")
    service.meet()
    assert (service.conflicts(), len(service.holding())) == ([["Lima.", "Oslo."]], 3)


@pytest.mark.slow
def test_extractor_gets_the_nearest_of_many_concurrent_facts(service):
    service.tell_apart()
    for kind in "cat", "dog":
        service.tell("eu", " ".join(f"I have a {kind}{number}." for number in range(35)))
    service.start("eu")
    service.meet()
    assert (service.conflicts(), len(service.asked[-1]["known"])) == ([["Lima.", "Oslo."]], 60)


@pytest.mark.slow
@pytest.mark.parametrize("is_stored_twice", [False, True])
@pytest.mark.parametrize("second", [slice(None), slice(None, None, -1), slice(1, 2), slice(0)])
def test_turn_that_was_learned_on_both_sides_keeps_one_answer(service, is_stored_twice, second):
    text = "I have a cat. I live in Lima."
    service.tell("eu", "I live in Rome.")
    service.meet(0)
    turn = service.say("eu", text)
    if is_stored_twice:
        service.say("us", text)
    else:
        service.meet(0)
    service.start("eu", "us")
    service.regions.cut("eu")
    service.learn("eu", turn)
    service.answer = lambda asked: json.dumps(
        {"facts": json.loads(homes_and_pets(asked))["facts"][second]}
    )
    service.learn("us", turn)
    service.meet()
    assert service.holding() == ["The user has a cat.", "The user lives in Lima."]
    assert (service.conflicts(), len(service.asked)) == ([], 3)


def test_erasure_takes_a_waiting_comparison(service):
    service.tell_apart()
    service.answer = lambda _: "nonsense"
    service.start("us")
    service.meet(500)
    tasks = service.regions.sync("us").space(*SPACE, "comparing").tasks
    assert len(tasks.list()) == 1
    service.regions.sync("us").erase("alice", reason="asked")
    assert not tasks.list()


def test_note_of_an_agent_is_learned_without_the_turns_of_its_users(service):
    service.tell("eu", "Be brief.", {"agent": "clerk"})
    service.tell("eu", "I have a cat.", {**ALICE, "agent": "clerk"})
    service.tell("eu", "Be gentle.", {"agent": "clerk"})
    assert service.asked[-1]["before"] == [{"user": "Be brief."}]


@pytest.mark.slow
def test_deleting_a_line_of_replaced_facts_reads_each_history_once(service, monkeypatch):
    versions_of, read = concurrent_facts.versions_of, []

    async def counted(facts, fact_id):
        read.append(fact_id)
        return await versions_of(facts, fact_id)

    monkeypatch.setattr(concurrent_facts, "versions_of", counted)
    service.start("eu")
    for number in range(12):
        service.tell("eu", f"I live in Town{number}.")
    *replaced, _ = reversed(service.facts().get_all(where=NO_TURNS, everybody=True))
    for fact in replaced:
        service.facts().delete(fact.id)
        service.regions.advance(100)
    assert [read.count(fact.id) for fact in replaced] == [1] * 11
    assert service.holding() == ["The user lives in Town11."]
