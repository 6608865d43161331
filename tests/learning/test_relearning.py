"""Tests in virtual time that a second reading undoes no correction, and revives no ended matter."""

from __future__ import annotations

import pytest

from crdtmem import AgentMemory, InvalidValue, NewFact, Policy
from crdtmem.api.facts.fact import began_us
from crdtmem.crdt.facts.turns import LEARNED, NO_TURNS, text_digest
from crdtmem.crdt.limits import Limits
from crdtmem.testing import Regions
from tests.support.exported_records import record_transaction


class Topics:
    """Finds each ``topic=value`` of a turn, and relates it to the known facts of that topic."""

    name, version = "topics", "1"

    def __init__(self):
        self.is_blind = self.refuses = False
        self.ending = ""
        self.relates = lambda _word: True

    async def extract(self, turn, _before, known):
        if self.refuses:
            raise InvalidValue("no")
        found = []
        for word in [] if self.is_blind else str(turn).split():
            alike = [one for one in known if str(one)[:3] == word[:3] and self.relates(word)]
            same = [one.id for one in alike if str(one) == word]
            others = [one.id for one in alike if one.id not in same]
            found.append(NewFact(word + self.ending, replaces=others, repeats=same))
        return found


class Talk:
    """The memory of one user, whose every message has its own conversation."""

    def __init__(self, regions):
        self.regions, self.model, self.memory = regions, Topics(), regions.sync("eu")
        self.agent = AgentMemory(regions.shared("eu"), self.model)
        self.facts = self.facts_by("")

    def facts_by(self, author):
        return self.memory.session(author=author).space("memories").facts.of(user="ida")

    def say(self, text, *, is_missed=False):
        self.regions.advance(10)
        self.model.is_blind = is_missed
        self.agent.of("ida", f"at {self.regions.elapsed_ms}").store([text])
        assert self.agent.wait_for_learning() != self.model.refuses
        self.model.is_blind = self.model.refuses = False

    def learn_without_digests(self, text, learned):
        """Store a turn and one fact, with a mark that has no digests."""
        turn = self.facts.get(self.facts.add(text, source="turn:user").id)
        self.regions.advance(10)
        with self.memory.session(author="extractor").transaction() as together:
            facts = together.space("memories").facts.of(user="ida")
            said = {"evidence": [f"fact:{turn.id}"], "valid_at": began_us(turn)}
            added = facts.add(learned, key=f"{turn.id} 0", **said)
            facts.update(turn.id, metadata={LEARNED: {"facts": [added.id], "verdicts": []}})
        self.regions.advance(1)
        return turn.id

    def id_of(self, text):
        return self.facts.get_all(where={**NO_TURNS, "text": text}).facts[0].id

    def relearned(self, *, all_turns=True):
        """Read the turns again, and return the current facts."""
        self.agent.relearn(all_turns=all_turns)
        assert self.agent.wait_for_learning()
        facts = self.facts.get_all(where=NO_TURNS)
        return sorted(str(one) for one in facts if not (one.replaced_by or one.invalid_at_us))


@pytest.fixture
def talk():
    with Regions("eu") as regions, (made := Talk(regions)).agent:
        yield made


@pytest.mark.slow
@pytest.mark.parametrize("since", ["nothing", "expiry", "import"])
@pytest.mark.parametrize("corrector", [None, "ida", "extractor"])
def test_relearning_tells_corrected_from_intact_fact_without_digests(talk, corrector, since):
    talk.memory.space("memories").set_policy(Policy(history_days=1))
    turn_id = talk.learn_without_digests("car=van pet=owl", "car=van")
    if corrector:
        talk.facts_by(corrector).update(talk.id_of("car=van"), text="a friend has a van")
    if since == "expiry":
        for _ in range(3):
            talk.regions.advance(days=2)
    records = [one for one in talk.memory.export("memories") if one["type"] == "fact"]
    with Regions("eu", seed=1) as elsewhere, (copy := Talk(elsewhere)).agent:
        elsewhere.advance(60_000)
        for record in records:
            writer = elsewhere["eu"].session(author=record["author"])
            elsewhere.run(writer.commit(record_transaction([record], Limits())))
        used = copy if since == "import" else talk
        expected = ["a friend has a van"] if corrector else ["car=van", "pet=owl"]
        assert used.relearned() == expected
        digests = used.facts.get(turn_id).metadata[LEARNED].get("digests")
        assert digests == (None if corrector else [*map(text_digest, expected)])


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["", " as before"])
@pytest.mark.parametrize("end", ["successor", "deleted", "verdict", "validity", "correction"])
def test_relearning_revives_no_ended_fact_from_its_turn_or_a_repetition(talk, end, ending):
    talk.say("car=van")
    talk.say("car=van pet=owl", is_missed=True)
    van, left = talk.id_of("car=van"), ["car=bus"]
    if end == "successor":
        talk.say("car=bus")
    elif end == "deleted":
        talk.say("car=bus")
        talk.facts.delete(talk.id_of("car=bus"))
        left = []
    elif end == "verdict":
        talk.facts.relate(talk.facts.add("goes on foot").id, "replaces", van)
        left = ["goes on foot"]
    elif end == "validity":
        talk.facts.update(van, invalid_at=talk.regions["eu"].now_us())
        left = []
    else:
        talk.facts.update(van, text="car=bus")
    talk.model.ending = ending
    assert talk.relearned() == [*left, "pet=owl" + ending]


def test_relearning_restores_no_corrected_text_from_another_turn(talk):
    talk.say("car=van")
    talk.say("car=van", is_missed=True)
    talk.facts.update(talk.id_of("car=van"), text="a friend has a van")
    assert talk.relearned() == ["a friend has a van"]


@pytest.mark.sampled
@pytest.mark.parametrize("noticed_at", ["car=van", "car=bus"])
def test_relearning_makes_no_missed_fact_current_after_a_later_change(talk, noticed_at):
    talk.say("car=van", is_missed=True)
    talk.say("car=bus")
    talk.model.relates = noticed_at.__eq__
    assert talk.relearned() == ["car=bus"]


@pytest.mark.slow
def test_relearning_adds_missed_return_to_an_ended_fact(talk):
    talk.say("car=van")
    talk.say("car=bus")
    talk.say("car=van", is_missed=True)
    assert talk.relearned() == ["car=van"]


@pytest.mark.slow
@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize("metadata", [{}, {LEARNED: {"facts": [], "digests": []}}])
def test_relearning_learns_nothing_from_a_replaced_turn(talk, is_queued, metadata):
    turn = talk.facts.add("car=van", source="turn:user", session="one", metadata=metadata)
    if is_queued:
        with AgentMemory(talk.regions.shared("eu")) as operator:
            assert operator.relearn(all_turns=True) == 1
    talk.facts.relate(talk.facts.add("goes on foot").id, "replaces", turn.id)
    assert talk.relearned() == ["goes on foot"]


def test_retry_of_failed_turn_conflicts_with_a_newer_fact(talk):
    talk.model.refuses = True
    talk.say("car=van")
    talk.say("car=bus")
    assert talk.relearned(all_turns=False) == ["car=bus", "car=van"]
    assert talk.facts.get(talk.id_of("car=bus")).rivals
