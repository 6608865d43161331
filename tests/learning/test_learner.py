"""Tests learning: its facts and verdicts, and that failures lose no turn and double no fact."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager, suppress

import pytest

from crdtmem import Memory, ModelExtractor, NewFact, Policy, Unreachable
from crdtmem.api.facts.long_messages import PART_CHARACTERS
from crdtmem.api.facts.messages import Message
from crdtmem.crdt.facts.turns import NO_TURNS
from crdtmem.learning import known_facts, learner
from crdtmem.learning.learner import Learner
from crdtmem.learning.turn_facts import TurnFacts
from crdtmem.learning.turns import parts_of
from tests.support.inside import run
from tests.support.regions import in_regions
from tests.support.scripted_model import homes_and_pets
from tests.support.turns import store_turn
from tests.support.waiting import eventually

SPACE = ("memories",)


class Scripted:
    """An extractor that counts its calls, and awaits ``before`` in each."""

    name, version = "scripted", "1"

    def __init__(self, before=None):
        self.calls, self._before = 0, before
        self._model = ModelExtractor.using(lambda _, asked: homes_and_pets(asked), self.name)

    async def extract(self, *arguments):
        self.calls += 1
        if self._before is not None:
            await self._before()
        return await self._model.extract(*arguments)


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(learner, "_FIRST_PAUSE_S", 0.001)


def facts_of(memory, **scopes):
    return memory.space(*SPACE).facts.of(user="alice", **scopes)


async def say(session, text, talk="may", **said):
    scopes, turn = {"user": "alice", "session": talk}, Message("user", text)
    return await store_turn(session, SPACE, scopes, text, turn, learn=True, **said)


@asynccontextmanager
async def learning(session, extractor, **options):
    worker = Learner(session, SPACE, extractor, **options)
    running = asyncio.create_task(worker.run(stop=asyncio.Event()))
    try:
        yield worker.counts
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


async def result_of(memory, stored):
    task = await memory.space(*SPACE, "learning").tasks.wait(stored.task, timeout_ms=50_000)
    assert task.state == "done"
    return task.result


async def learned(memory):
    facts = await facts_of(memory).get_all(where=NO_TURNS)
    return sorted((fact.text, bool(fact.replaced_by)) for fact in facts)


def with_memory(body):
    async def opened():
        async with Memory.open("memory:") as memory:
            await body(memory)

    run(opened)


@pytest.mark.parametrize("per_user", [False, True])
def test_new_fact_replaces_the_known_one_and_names_its_turn(per_user):
    async def body(memory):
        await memory.space(*SPACE).set_policy(Policy(facts_per_user=per_user))
        await say(memory, "I live in Rome, and I have a cat.")
        await say(memory, "Nice weather.")
        last = await say(memory, "I moved to Oslo.", "june")
        async with learning(memory, Scripted()) as counts:
            (name,) = (await result_of(memory, last))["facts"]
        assert await learned(memory) == [
            ("The user has a cat.", False),
            ("The user lives in Oslo.", False),
            ("The user lives in Rome.", True),
        ]
        fact = await facts_of(memory).get(name)
        assert (fact.author, fact.session, fact.about) == ("extractor", "june", ("alice",))
        assert (fact.evidence, fact.verdicts[0].judge) == ((f"fact:{last.id}",), "scripted")
        assert (counts.turns, counts.facts, counts.verdicts) == (3, 3, 1)

    with_memory(body)


class Fixed:
    """An extractor that finds one fact, which has a relation to the nearest known fact."""

    name, version = "fixed", "1"

    def __init__(self, relation, kind, during=None):
        self._relation, self._kind, self._during = relation, kind, during

    async def extract(self, turn, before, known):
        self.known = known
        if self._during is not None:
            await self._during()
        return [NewFact(str(turn), kind=self._kind, **{self._relation: [known[0].id]})]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("old", "relation", "given", "trust", "stored"),
    [
        (None, "repeats", "always", 0, "always"),
        (None, "repeats", "urgent", 0, None),
        ("always", "repeats", "", 0, "always"),
        ("", "repeats", "always", 0, ""),
        ("", "repeats", "always", 1, "always"),
        ("always", "replaces", "wish", 0, "always"),
        ("", "replaces", "always", 0, "always"),
    ],
)
def test_learned_fact_respects_the_kind_of_the_known_fact(old, relation, given, trust, stored):
    async def body(memory):
        facts, session = facts_of(memory), memory.session(trust=trust)
        known = await facts.add("Takes 5 mg.")
        turn = await say(session, "I take five milligrams.")
        extractor = Fixed(relation, given, lambda: facts.update(known.id, kind=old))
        async with learning(session, extractor):
            (name,) = (await result_of(memory, turn))["facts"]
        assert (await facts.get(name)).metadata.get("_kind") == stored

    with_memory(body)


def test_extractor_gets_sixty_nearest_facts_and_those_marked_always():
    async def body(memory):
        facts, extractor = facts_of(memory), Fixed("repeats", "")
        marked = await facts.add("Uses a wheelchair.", kind="always")
        await asyncio.gather(*[facts.add(f"Liked the hotel {number}.") for number in range(70)])
        async with learning(memory, extractor):
            await result_of(memory, await say(memory, "I liked the hotel."))
        assert (len(extractor.known), extractor.known[10].id) == (61, marked.id)

    with_memory(body)


def test_turn_that_is_learned_late_replaces_no_newer_fact():
    async def body(memory):
        await say(memory, "I moved to Oslo.")
        old = await say(memory, "I live in Rome.", valid_at="2001-01-01T00:00:00Z")
        async with learning(memory, Scripted()):
            await result_of(memory, old)
        assert [is_replaced for _, is_replaced in await learned(memory)] == [False, False]
        assert len(await facts_of(memory).conflicts()) == 1

    with_memory(body)


@pytest.mark.parametrize("error", [Unreachable("down"), RuntimeError("a key: sk-1")])
def test_model_that_fails_for_long_loses_no_turn(error):
    failures = []

    async def fail():
        if extractor.calls <= 5:
            raise error

    async def body(memory):
        stored = await say(memory, "I have a cat.")
        async with learning(memory, extractor, progress=lambda so: failures.append(so.failure)):
            await result_of(memory, stored)
        assert await learned(memory) == [("The user has a cat.", False)]

    extractor = Scripted(fail)
    with_memory(body)
    assert [bool(one) and "sk-1" not in one for one in failures] == [True] * 5 + [False]


@pytest.mark.parametrize("step", ["_store", "_relate", "_finish"])
@pytest.mark.parametrize("is_done", [False, True])
def test_learner_that_ends_at_any_step_doubles_no_fact_and_loses_no_verdict(
    monkeypatch, step, is_done
):
    async def body(memory):
        await facts_of(memory).add("The user lives in Rome.")
        stored, real, reached = await say(memory, "I moved to Oslo."), getattr(TurnFacts, step), []

        async def hang(*arguments):
            if is_done:
                await real(*arguments)
            reached.append(True)
            await asyncio.Future()

        async def commit_facts_alone(_learner, _turn, writes, writer):
            await writer._commit_steps(writes.steps)
            return False

        extractor = Scripted()
        with monkeypatch.context() as patch:
            patch.setattr(TurnFacts, step, hang)
            if step != "_store":  # The other steps follow only a commit that refused the verdicts.
                patch.setattr(TurnFacts, "_commit", commit_facts_alone)
            async with learning(memory, extractor):
                await eventually(lambda: reached, "the step")
        async with learning(memory, extractor):
            await result_of(memory, stored)
        assert await learned(memory) == [
            ("The user lives in Oslo.", False),
            ("The user lives in Rome.", True),
        ]
        assert extractor.calls == (2 if (step, is_done) == ("_store", False) else 1)

    with_memory(body)


def test_regions_that_learn_one_turn_apart_have_one_fact():
    async def body(regions):
        for memory in regions.memories:
            async with learning(memory, Scripted()):
                await result_of(memory, await say(memory, "I have a cat."))
        await regions.exchange()
        for memory in regions.memories:
            assert await learned(memory) == [("The user has a cat.", False)]

    in_regions(body, "eu", "us")


REMOVALS = {
    "delete": lambda memory: facts_of(memory, session="may").delete_all(),
    "erase": lambda memory: memory.erase("alice", reason="asked"),
}


@pytest.mark.parametrize("removal", REMOVALS)
@pytest.mark.parametrize("during_call", [False, True])
def test_facts_go_with_their_conversation_or_person(removal, during_call):
    async def body(memory):
        stored, tasks = await say(memory, "I have a cat."), memory.space(*SPACE, "learning").tasks
        ended = []
        extractor = Scripted((lambda: REMOVALS[removal](memory)) if during_call else None)
        async with learning(memory, extractor, progress=ended.append):
            await eventually(lambda: ended, "the end of the turn")
        if not during_call:
            await REMOVALS[removal](memory)
        assert [*await facts_of(memory).get_all()] == []
        assert (await tasks.get(stored.task.id) is None) == (removal == "erase")

    with_memory(body)


def test_undo_of_the_extractor_takes_facts_and_verdicts_and_leaves_turns():
    async def body(memory):
        await facts_of(memory).add("The user lives in Rome.")
        async with learning(memory, Scripted()):
            stored = await say(memory, "I moved to Oslo.")
            await result_of(memory, stored)
        await memory.undo(author="extractor", since=0)
        assert await learned(memory) == [("The user lives in Rome.", False)]
        assert (await facts_of(memory).get(stored.id)).text == "I moved to Oslo."

    with_memory(body)


def test_fact_has_the_labels_expiry_and_trust_of_its_turn():
    async def body(memory):
        said = {"tags": ["pets"], "metadata": {"shop": 3}, "ttl_ms": 3_600_000}
        stored = await say(memory.session(trust=-1), "I have a cat.", **said)
        async with learning(memory.session(trust=5), Scripted()):
            (name,) = (await result_of(memory, stored))["facts"]
        fact, turn = await facts_of(memory).get(name), await facts_of(memory).get(stored.id)
        assert (fact.tags, fact.metadata, fact.trust) == (("pets",), {"shop": 3}, -1)
        assert fact.expires_at_us == pytest.approx(turn.expires_at_us, abs=30e6)

    with_memory(body)


def test_invalid_answer_ends_its_task_and_keeps_the_turn():
    async def body(memory):
        async with learning(memory, ModelExtractor.using(lambda *_: "banana", "m")) as counts:
            stored = await say(memory, "I have a cat.")
            assert "list of facts" in (await result_of(memory, stored))["error"]
        assert (counts.invalid, await facts_of(memory).count()) == (1, 1)

    with_memory(body)


def test_learner_makes_no_call_beyond_its_budget():
    class Quiet(Scripted):
        async def extract(self, turn, *_):
            self.calls += 1
            return [NewFact(f"Said {turn}")]

    async def body(memory):
        for name in "abcd":
            turn = Message("user", name)
            await store_turn(memory, SPACE, {"user": name}, name, turn, learn=True)
        extractor, tasks = Quiet(), memory.space(*SPACE, "learning").tasks
        async with learning(memory, extractor, calls_per_hour=2) as counts:
            await eventually(lambda: counts.turns == 2, "two turns")
        assert (extractor.calls, len(await tasks.list("done")) <= 2) == (2, True)

    with_memory(body)


@pytest.mark.parametrize("text", ["word " * 3_000, "字" * 9_000, "a\ud800b", "A line.\n" * 900])
def test_parts_of_a_message_have_all_its_letters(text):
    parts = dict(parts_of(Message("user", text), 1)).values()
    assert all(0 < len(part.text) <= PART_CHARACTERS for part in parts)
    letters = "".join(text.replace("\ud800", "?").split())
    assert "".join("".join(part.text for part in parts).split()) == letters


@pytest.mark.parametrize(
    ("case", "calls", "verdicts"),
    [("far", 2, 1), ("shown", 1, 1), ("no budget", 1, 0), ("invalid", 2, 0), ("empty", 2, 0)],
)
def test_extractor_is_asked_again_if_a_close_fact_was_not_shown(monkeypatch, case, calls, verdicts):
    monkeypatch.setattr(known_facts, "_KNOWN_FACTS", 60 if case == "shown" else 3)

    def model(_, question):
        old = [number for number, text in json.loads(question)["known"].items() if "Leeds" in text]
        fact = {"quote": "Cardiff", "text": "The user lives in Cardiff.", "replaces": old}
        faulty = {"invalid": "Sorry", "empty": '{"facts": []}'}
        return faulty[case] if old and case in faulty else json.dumps({"facts": [fact]})

    async def body(memory):
        await facts_of(memory).add("The user lives in Leeds.")
        for n in range(6):
            await facts_of(memory).add(f"Has unpacked {n} boxes.")
        turn = await say(memory, "All boxes are unpacked in Cardiff.")
        extractor, budget = ModelExtractor.using(model, "model"), 1 if case == "no budget" else 9
        async with learning(memory, extractor, calls_per_hour=budget) as counts:
            await result_of(memory, turn)
        assert (counts.calls, counts.facts, counts.verdicts) == (calls, 1, verdicts)

    with_memory(body)
