"""Bounds the Python calls of a learner's reads, a recall among turns, and ``remember``.

The bounds are at least a fifth above the measured counts, as in ``test_costs``.
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from statistics import median

import pytest

import crdtmem
from crdtmem import AgentMemory, ModelExtractor, Policy, connect
from crdtmem.crdt.facts.fact_ids import citation
from crdtmem.crdt.facts.turns import USER_TURN
from crdtmem.learning.remembering import remember
from tests.support.inside import run, settings_of, started
from tests.support.memories import fresh_url, with_memory
from tests.support.scripted_model import homes_and_pets
from tests.support.waiting import eventually

SOURCE = str(Path(crdtmem.__file__).parent)
THINGS = ["garden", "bicycle", "piano", "kitchen", "camera", "boat", "office", "library", "cellar"]
TOWNS = ["Leeds", "Porto", "Graz", "Turku", "Ghent", "Lyon", "Bergen", "Cork", "Split", "Basel"]


async def calls_of(work, before=None):
    """Return the median calls of the package's functions on this thread, for some numbers."""
    counts = []

    def count(frame, event, _):
        counts[-1] += event == "call" and frame.f_code.co_filename.startswith(SOURCE)

    for number in range(5):
        if before is not None:
            await before()
        counts.append(0)
        sys.setprofile(count)
        try:
            await work(number)
        finally:
            sys.setprofile(None)
    return median(counts)


async def filled(memory, user, turns):
    """Return the facts of a user with some learned turns."""
    await memory.space("memories").set_policy(Policy(facts_per_user=True))
    said = [f"{THINGS[number % 9]} {number} is in {TOWNS[number % 10]}." for number in range(turns)]
    async with memory.transaction() as together:
        facts = together.space("memories").facts.of(user=user, session="old")
        ids = [(await facts.add(f"My {what}", source=USER_TURN)).id for what in said]
    async with memory.transaction() as together:
        facts = together.space("memories").facts.of(user=user, session="old")
        for what, turn_id in zip(said, ids, strict=True):
            await facts.add(f"Her {what}", evidence=[citation(turn_id)])
    return memory.space("memories").facts.of(user=user)


def test_recall_among_learned_turns_stays_within_its_calls():
    async def body(memory):
        facts = await filled(memory, "ann", 100)

        async def recall(number):
            hits = await facts.recall(f"Where is my {THINGS[number % 2]}?")
            assert (len([hit.fact.text for hit in hits]), bool(hits[0].turns)) == (10, True)

        assert 100 < await calls_of(recall) < 950

    with_memory(fresh_url(), body)


def test_unnamed_transcript_takes_no_more_calls_after_other_conversations():
    async def body(memory):
        async def store(user, number):
            said = [("user", f"Question {number}"), ("assistant", f"Answer {number}")]
            await agent.of(user).astore(said)

        for user, turns in (("ann", 5), ("bo", 150)):
            await filled(memory, user, turns)
        async with AgentMemory(memory) as agent:
            short, long = [await calls_of(partial(store, user)) for user in ("ann", "bo")]
        assert 100 < long < 1.1 * short

    with_memory(fresh_url(), body)


def test_remember_takes_no_more_calls_after_a_long_history():
    async def body(memory):
        async def tell(facts, number):
            await remember(facts, f"She has {number} cats.", None, "new")

        short, long = [
            await calls_of(partial(tell, await filled(memory, user, turns)))
            for user, turns in (("ann", 5), ("bo", 150))
        ]
        assert 100 < long < min(1.1 * short, 1_300)

    with_memory(fresh_url(), body)


@pytest.mark.slow
def test_learned_turn_through_a_node_stays_within_its_calls(tmp_path):
    async def model(_instructions, question):
        return homes_and_pets(question)

    async def scene():
        async with (
            started(settings_of(tmp_path, "n")) as node,
            connect(f"unix://{tmp_path}/n/sock") as client,
        ):
            await filled(node.memory, "ann", 100)
            async with AgentMemory(client, ModelExtractor.using(model, "instant")) as agent:
                assert await agent.await_learning()
                chat, workers = agent.of("ann", "new"), agent._work._learner._workers

                async def rest():
                    await eventually(lambda: workers and workers["memories",]._free, "a free slot")
                    await eventually(node.memory.task_reads.awaited_queues, "the idle claim")

                async def turn(number):
                    memories = await chat.abefore(f"I moved to {TOWNS[number]}.")
                    await eventually(lambda: agent.learned.facts > number, "the fact")
                    await chat.aafter("Noted.", memories)

                assert 1_000 < await calls_of(turn, rest) < 36_000

    run(scene)
