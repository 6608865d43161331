"""Tests a learner that takes several turns in one call, and counts the requests of a turn."""

from __future__ import annotations

import asyncio
import json
import logging
from collections import Counter
from itertools import pairwise
from types import SimpleNamespace

import pytest

from crdtmem import InvalidValue, Memory, ModelExtractor, Unreachable
from crdtmem.api.facts.messages import Message
from crdtmem.api.facts.model_calls import CallBudget
from crdtmem.api.facts.repetitions import same_groups
from crdtmem.api.jobs.job import Job
from crdtmem.crdt.facts.turns import NO_TURNS, USER_TURN
from crdtmem.crdt.facts.verdicts import MOST_VERDICTS
from crdtmem.learning.authors import PreferredAuthor
from crdtmem.learning.backlog import Backlog
from crdtmem.learning.concurrent_facts import ConcurrentFacts
from crdtmem.learning.counts import Learned
from crdtmem.learning.learner import Learner
from crdtmem.learning.relearning import _turns_of
from crdtmem.learning.turn_comparer import TurnComparer
from crdtmem.recall.column_prompts import ColumnPrompts
from tests.support.memories import fresh_url, with_memory
from tests.support.scripted_model import homes_and_pets, with_later_turns
from tests.support.turns import store_turn
from tests.support.waiting import eventually_answered

pytestmark = pytest.mark.slow

SPACE, SCOPES = ("memories",), {"user": "alice", "session": "may"}
SAID = "I live in Rome.", "I have a cat.", "I moved to Oslo.", "I moved to Lima."
HOLDING = ["The user has a cat.", "The user lives in Lima."]


def model(script=with_later_turns, kind=ModelExtractor):
    return kind.using(lambda _, question: script(question), "scripted")


def facts_of(memory):
    return memory.space(*SPACE).facts.of(user="alice")


def comparer(memory):
    return TurnComparer(memory, SPACE, model(), Learned(), CallBudget(99), PreferredAuthor(""))


async def say(session, *texts):
    ids = []
    for text in texts:
        for turn in (Message("assistant", "I have a robot."), Message("user", text)):
            key = str(session._backend.draw_number())
            stored = await store_turn(session, SPACE, SCOPES, key, turn, learn=True)
        ids.append(stored.id)
    return ids


async def learn_all(memory, extractor):
    async def is_done():
        counts = await memory.space(*SPACE, "learning").tasks.counts()
        return not (counts.waiting or counts.claimed)

    learner, stop = Learner(memory, SPACE, extractor), asyncio.Event()
    running = asyncio.create_task(learner.run(stop=stop))
    await eventually_answered(is_done, "the end of all tasks")
    stop.set()
    await running
    return learner.counts


async def holding(memory):
    facts = await facts_of(memory).get_all(where=NO_TURNS)
    return sorted(str(fact) for fact in facts if not fact.replaced_by)


def test_backlog_takes_one_call_and_one_commit_and_needs_no_comparison():
    async def body(memory):
        turns, counts = await say(memory, *SAID), await learn_all(memory, model())
        assert (counts.calls, counts.turns, counts.verdicts) == (1, 4, 2)
        assert await holding(memory) == HOLDING
        facts = (await facts_of(memory).get_all(where=NO_TURNS))[::-1]
        assert [fact.evidence for fact in facts] == [(f"fact:{name}",) for name in turns]
        assert len({one.recorded_at_us for fact in facts for one in (fact, *fact.verdicts)}) == 1
        tasks = await memory.space(*SPACE, "learning").tasks.list()
        assert [task.result for task in tasks] == [{"facts": [fact.id]} for fact in facts]
        job = Job("finder", SPACE, memory, None, logging.getLogger())
        finder = ConcurrentFacts(
            memory, SPACE, comparer(memory), lambda *_: pytest.fail("report"), job
        )
        await finder.check_present()

    with_memory(fresh_url(), body)


def test_refresh_lists_waiting_and_claimed_tasks_in_one_round_trip():
    events = []

    async def listed(_state, **_):
        events.append("asked")
        await asyncio.sleep(0)
        events.append("answered")
        return []

    asyncio.run(Backlog(SimpleNamespace(list=listed)).refresh())
    assert events == ["asked", "asked", "answered", "answered"]


def test_turns_of_one_group_commit_share_a_call():
    async def body(memory):
        turns = [Message("user", text) for text in SAID]
        await asyncio.gather(
            *[store_turn(memory, SPACE, SCOPES, one.text, one, learn=True) for one in turns]
        )
        assert ((await learn_all(memory, model())).calls, await holding(memory)) == (1, HOLDING)

    with_memory(fresh_url(), body)


@pytest.mark.deep
def test_long_chain_of_replacements_ends_in_one_fact():
    async def body(memory):
        await say(memory, *[f"I moved to Town{number}." for number in range(260)])
        assert (await learn_all(memory, model())).verdicts == 259

    with_memory(fresh_url(), body)


class Overriding(ModelExtractor):
    """A subclass whose ``extract`` has to see every turn."""

    async def extract(self, turn, before, known):
        return await super().extract(turn, before, known)


def all_in_first_list(question):
    answer = json.loads(with_later_turns(question))
    facts = [fact for some in (answer["facts"], *answer["later"]) for fact in some]
    return json.dumps({"facts": facts, "later": [[] for _ in answer["later"]]})


@pytest.mark.parametrize(
    "extractor",
    [
        model(kind=Overriding),
        model(homes_and_pets),
        model(all_in_first_list),
        model(lambda question: with_later_turns(question).replace('"number"', '"n"')),
    ],
)
def test_extractor_that_cannot_answer_several_turns_is_asked_about_each(extractor):
    async def body(memory):
        await say(memory, *SAID)
        assert ((await learn_all(memory, extractor)).calls, await holding(memory)) == (4, HOLDING)

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("place", [0, 2, 4])
def test_refused_turn_holds_back_no_other_turn_of_its_call(place):
    def refusing(question):
        if "knife" in question:
            raise InvalidValue("refused")
        return with_later_turns(question)

    async def body(memory):
        await say(memory, *SAID[:place], "I have a knife.", *SAID[place:])
        counts = await learn_all(memory, model(refusing))
        assert (counts.invalid, counts.turns, await holding(memory)) == (1, 4, HOLDING)

    with_memory(fresh_url(), body)


def test_turns_stay_together_after_a_rate_limit():
    errors = [Unreachable("limit", retry_after_ms=1)]

    def limited(question):
        if errors:
            raise errors.pop()
        return with_later_turns(question)

    async def body(memory):
        await say(memory, *SAID)
        assert (await learn_all(memory, model(limited))).calls == 2

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("is_erased", [False, True])
def test_turn_that_is_removed_during_the_call_leaves_no_fact(is_erased):
    async def body(memory):
        turns, asked = await say(memory, *SAID), []

        async def complete(_, question):
            asked.append(question)
            if is_erased:
                await memory.erase("alice", reason="asked")
            elif len(asked) == 1:
                await facts_of(memory).delete(turns[1])
            return with_later_turns(question)

        await learn_all(memory, ModelExtractor.using(complete, "scripted"))
        assert await holding(memory) == ([] if is_erased else HOLDING[1:])
        assert ["cat" in one for one in asked] == ([True] if is_erased else [True, False])

    with_memory(fresh_url(), body)


def test_reply_between_the_turns_of_a_call_is_not_read_after_its_deletion():
    async def body(memory):
        await say(memory, *SAID[:2])
        asked, facts = [], facts_of(memory)

        async def complete(_, question):
            asked.append(question.count("robot"))
            if len(asked) == 1:
                await facts.delete((await facts.search("robot"))[0].id)
            return with_later_turns(question)

        await learn_all(memory, ModelExtractor.using(complete, "scripted"))
        assert (asked, len(await holding(memory))) == ([2, 1], 2)

    with_memory(fresh_url(), body)


def test_turn_of_lower_trust_shares_no_commit():
    async def body(memory):
        await say(memory, SAID[0])
        await say(memory.session(trust=-1), SAID[2])
        await learn_all(memory, model())
        assert [fact.trust for fact in await facts_of(memory).conflicts()] == [-1]

    with_memory(fresh_url(), body)


def test_refused_verdict_costs_no_fact_and_no_other_verdict():
    async def body(memory):
        facts = facts_of(memory)
        full = await facts.add("The user has a cat.", kind="always")
        for number in range(MOST_VERDICTS):
            await facts.relate(full.id, "compatible", (await facts.add(f"Was {number}.")).id)
        await say(memory, *SAID)
        counts = await learn_all(memory, model())
        assert (counts.facts, counts.verdicts) == (4, 2)

    with_memory(fresh_url(), body)


def test_paraphrases_that_are_linked_step_by_step_are_one_line():
    async def body(memory):
        facts = facts_of(memory)
        texts = "Lives in Oslo.", "Resides up north.", "Has a northern home.", "Lives in Oslo now."
        for one, other in pairwise([(await facts.add(text)).id for text in texts]):
            await facts.relate(one, "same", other)
        assert len((await facts.assemble("Oslo", budget_tokens=500)).facts) == 1
        assert len((await facts.prompt("Is it Oslo?")).facts) == 1

    with_memory(fresh_url(), body)


def test_repetitions_are_one_line_and_are_replaced_together():
    def naming_one(question):
        (fact,) = json.loads(homes_and_pets(question))["facts"]
        return json.dumps({"facts": [{**fact, "replaces": [1]}]})

    async def body(memory):
        facts = facts_of(memory)
        await say(memory, *["I moved to Oslo."] * 36)
        assert (await learn_all(memory, model())).verdicts < 2 * 36
        assert len({*same_groups(await facts.get_all(where=NO_TURNS)).values()}) == 1
        prompt = await facts.assemble("Oslo", budget_tokens=2_000, where=NO_TURNS)
        assert prompt.text.count("lives in Oslo") == 1
        await say(memory, SAID[3])
        await learn_all(memory, model(naming_one))
        assert await holding(memory) == HOLDING[1:]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize(
    ("text", "reads"), [("I have a pet{}.", 5), ("I moved to Town{}.", 6), ("I moved to Oslo.", 7)]
)
def test_requests_of_a_turn_do_not_grow_with_earlier_turns(monkeypatch, text, reads):
    calls, expected = Counter(), {"read": reads, "nearest": 1, "find_facts": 1, "_commit": 1}

    def counting(name, method):
        return lambda *given, **named: calls.update([name]) or method(*given, **named)

    async def body(memory):
        for number in range(12):
            (turn,) = await say(memory, text.format(number))
            calls.clear()
            await comparer(memory).learn(turn, {"user": "alice"})
            assert number < 2 or calls == expected

    for name in (*expected, "recall"):
        owner = ColumnPrompts if name == "nearest" else Memory
        monkeypatch.setattr(owner, name, counting(name, getattr(owner, name)))
    with_memory(fresh_url(), body)


def test_model_gets_preceding_turns_while_a_peers_clock_is_ahead():
    async def body(memory):
        def script(question):
            asked.append(json.loads(question)["before"])
            return with_later_turns(question)

        asked = []
        memory.engine.replica.clock.receive(memory.now_us() + 60_000_000)
        await say(memory, *SAID)
        await learn_all(memory, model(script))
        assert asked == [[{"assistant": "I have a robot."}]]

    with_memory(fresh_url(), body)


def test_relearning_lists_all_turns_of_a_group_commit():
    async def body(memory):
        facts = facts_of(memory)
        await asyncio.gather(*[facts.add(f"turn {at}", source=USER_TURN) for at in range(1_200)])
        assert len(await _turns_of(facts, "alice")) == 1_200

    with_memory(fresh_url(), body)
