"""Tests the two reads of a learner at a node: requests, equal facts, erasures, keys and shards."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager
from dataclasses import fields

import pytest

from crdtmem import AgentMemory, ModelExtractor, NewFact, connect
from crdtmem.api.facts import Fact
from crdtmem.api.facts.briefing import BriefingRequest, ReviewRequest
from crdtmem.api.wire.briefings import FIELDS, MOST_TEXTS
from crdtmem.crdt.facts.turns import NO_TURNS, USER_TURN
from crdtmem.errors import Forbidden, MalformedFrame
from crdtmem.learning import turn_facts
from crdtmem.learning.briefings import briefing_of, review_of
from tests.support.inside import run, settings_of, started
from tests.support.keyed import make_key
from tests.support.shard_fleet import fleet_of
from tests.support.waiting import eventually

SPACE, ALICE = ("memories",), {"user": "alice"}
THINGS = ["garden", "bicycle", "piano", "kitchen", "camera", "boat", "office", "library", "cellar"]
TOWNS = ["Leeds", "Porto", "Graz", "Turku", "Ghent", "Lyon", "Bergen", "Cork", "Split", "Basel"]
NAME = "Nora Quillfeather"


@asynccontextmanager
async def served(folder):
    async with (
        started(settings_of(folder, "n")) as node,
        connect(f"unix://{folder}/n/sock") as client,
    ):
        yield node, client


def facts_at(memory, space=SPACE):
    return memory.space(*space).facts.of(**ALICE)


async def fill(memory, space=SPACE):
    """Store more facts than an extractor is shown, some of them marked or replaced."""
    async with memory.transaction() as together:
        for number in range(90):
            text = f"The user has a {THINGS[number % 9]} in {TOWNS[number % 10]}."
            await facts_at(together, space).add(text, kind=None if number % 20 else "always")
    facts = facts_at(memory, space)
    old = await facts.add("The user lives in Oslo.", tags=["home"], confidence=0.0)
    new = await facts.add("The user lives in Rome.", metadata={"seen": [1, {"a": []}]})
    await facts.relate(new.id, "replaces", old.id)
    await facts.set("user", "speaks", ["Italian", "Norwegian"])
    await facts_at(memory.session(author="bo"), space).add("The user lives in Rome.")


class Recording:
    """A model that repeats each message as a fact, which every second time replaces another."""

    def __init__(self):
        self.questions = []
        self.extractor = ModelExtractor.using(self._answer, "recording")

    async def _answer(self, _instructions, question):
        self.questions.append(asked := json.loads(question))
        replaces = [9] * (len(self.questions) % 2)
        fact = {"quote": asked["user"], "text": f"Said: {asked['user']}", "replaces": replaces}
        return json.dumps({"facts": [fact]})


async def until_idle(memory, agent, space=SPACE):
    """Wait until the agent's learner takes the next turn without a claim by request."""
    assert await agent.await_learning()
    workers = agent._work._learner._workers
    await eventually(lambda: workers and workers[space]._free, "a free slot")
    await eventually(memory.task_reads.awaited_queues, "the idle claim")


async def requests_of_turn(node, agent, space=SPACE):
    """Return the verbs of one learned message, after a first one."""
    chat, requests = agent.of("alice", "may"), node.service.requests
    for text in ("My piano is in Graz.", "My boat is in Cork."):
        await until_idle(node.memory, agent, space)
        requests.clear()
        turns = agent.learned.turns
        await chat.abefore(text)
        await eventually(lambda turns=turns: agent.learned.turns > turns, "the facts")
    return dict(requests)


def test_row_of_a_fact_has_all_its_fields_in_their_order():
    assert tuple(one.name for one in fields(Fact)) == FIELDS


@pytest.mark.slow
@pytest.mark.parametrize("has_key", [False, True])
def test_learner_makes_one_request_before_its_model_and_one_after_it(tmp_path, has_key):
    async def scene():
        async with served(tmp_path) as (node, owner):
            await fill(owner)
            key = (await make_key(owner, "write", *SPACE))["key"] if has_key else None
            async with (
                connect(f"unix://{tmp_path}/n/sock", key=key) as client,
                AgentMemory(client, Recording().extractor) as agent,
            ):
                requests = await requests_of_turn(node, agent)
            assert requests == {"turn": 1, "briefing": 1, "review": 1, "commit": 1}

    run(scene)


@pytest.mark.slow
def test_learner_needs_only_the_shard_of_its_space():
    async def scene():
        async with fleet_of({"": [0], "app": [0, 1]}) as fleet:
            client, space = await fleet.client(), fleet.tenant_on(1)
            await fill(client, space)
            async with AgentMemory(client, Recording().extractor, space=space) as agent:
                assert await agent.await_learning()
                await fleet.stop(0)
                requests = await requests_of_turn(fleet.nodes[1, "eu"], agent, space)
            assert (requests["briefing"], requests["review"], agent.learned.facts) == (1, 1, 2)

    run(scene)


@pytest.mark.slow
def test_extractor_gets_the_same_questions_at_a_node_as_embedded(tmp_path):
    async def questions(memory, space):
        await fill(memory, space)
        async with AgentMemory(memory, (model := Recording()).extractor, space=space) as agent:
            chat = agent.of("alice", "may")
            for thing, town in zip(THINGS[:6], TOWNS, strict=False):
                memories = await chat.abefore(f"I sold the {thing}, and now live in {town}.")
                assert await agent.await_learning()
                await chat.aafter("Noted.", memories)
        return model.questions

    async def scene():
        async with served(tmp_path) as (node, client):
            embedded = await questions(node.memory, ("embedded",))
            assert await questions(client, ("sent",)) == embedded
            assert min(len(one["known"]) for one in embedded) >= 60

    run(scene)


@pytest.mark.slow
def test_facts_of_both_reads_arrive_whole(tmp_path):
    async def scene():
        async with served(tmp_path) as (node, client):
            await fill(client)
            said = facts_at(client).of(session="may")
            texts = "Hello.", "I live in Rome and speak Italian.", "And I have a boat."
            first, turn, later = [(await said.add(one, source=USER_TURN)).id for one in texts]
            briefing = BriefingRequest(ALICE, turn, [later])
            review = ReviewRequest(ALICE, "alice", ["Lives in Oslo"], [first, "gone"], ["gone"])
            for read, wanted in (briefing_of, briefing), (review_of, review):
                own = await read(node.memory, SPACE, wanted)
                assert await read(client, SPACE, wanted) == own
            assert (len(own.close), own.present["gone"], own.lacks_shown) == (3, None, True)
            assert any(one.claims and one.verdicts and one.metadata for one in own.close)

    run(scene)


@pytest.mark.slow
def test_fact_that_only_the_plan_reaches_is_read_again_too(tmp_path, monkeypatch):
    monkeypatch.setattr(turn_facts, "ids_concerned", lambda *_: set())

    async def scene():
        async with served(tmp_path) as (_, client):
            old = await facts_at(client).add("The user lives in Oslo.")

            async def model(_instructions, _question):
                await facts_at(elsewhere).update(old.id, text="The user lives in Bergen.")
                return json.dumps({"facts": [{"quote": "Rome", "text": "Rome.", "replaces": [1]}]})

            async with (
                connect(f"unix://{tmp_path}/n/sock") as elsewhere,
                AgentMemory(client, ModelExtractor.using(model, "model")) as agent,
            ):
                await agent.of("alice", "may").abefore("I moved to Rome.")
                assert await agent.await_learning()
            assert (agent.learned.facts, (await facts_at(client).get(old.id)).verdicts) == (1, ())

    run(scene)


class Erasing:
    """Copies a name from the known facts, and has a person erased during its first call."""

    name, version = "rule", ""

    def __init__(self, erase):
        self.calls, self._erase = 0, erase

    async def extract(self, turn, before, known):
        self.calls += 1
        if self.calls == 1:
            await self._erase()
        return [NewFact(f"{NAME if NAME in str([*map(str, known)]) else 'A friend'} is ill.")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("erased", "calls", "left"), [("friend", 2, ["A friend is ill."]), ("alice", 1, [])]
)
def test_erasure_during_the_call_keeps_the_data_out_at_a_node(tmp_path, erased, calls, left):
    async def scene():
        async with served(tmp_path) as (node, client):

            async def erase():
                places = await node.memory.mentions(NAME)
                await node.memory.erase(erased, reason="asked", places=places, derived=True)

            await facts_at(client).add(f"The user knows {NAME}.")
            async with AgentMemory(client, extractor := Erasing(erase)) as agent:
                await agent.of("alice", "may").abefore("She is ill.")
                await eventually(lambda: extractor.calls, "the call")
                assert await agent.await_learning()
            assert [*map(str, await facts_at(client).get_all(where=NO_TURNS))] == left
            assert (extractor.calls, await client.mentions(NAME)) == (calls, [])

    run(scene)


@pytest.mark.slow
def test_reads_refuse_a_key_for_another_space_and_malformed_requests(tmp_path):
    owner, many = {"user": b"alice"}, (b"a",) * (MOST_TEXTS + 1)

    async def scene():
        async with served(tmp_path) as (_, client):
            key = (await make_key(client, "read", "other"))["key"]
            async with connect(f"unix://{tmp_path}/n/sock", key=key) as keyed:
                for read, wanted in [
                    (briefing_of, BriefingRequest(ALICE, "turn", (), "task:1")),
                    (review_of, ReviewRequest(ALICE, "alice", ["Rome"], ["turn"])),
                ]:
                    await read(keyed, ("other",), wanted)
                    with pytest.raises(Forbidden):
                        await read(keyed, SPACE, wanted)
            for verb, body in [
                ("briefing", None),
                ("briefing", (owner, 7, (), "")),
                ("briefing", ({"team": b"a"}, "turn", (), "")),
                ("review", (owner, 7, (), (), ())),
                ("review", (owner, "alice", many, (), ())),
                ("review", (owner, "alice", (), (7,), ())),
                ("review", (owner, "alice", (), (), (7,))),
            ]:
                with pytest.raises(MalformedFrame):
                    await client.call(verb, (SPACE, body))

    run(scene)
