"""Tests that a prompt's searches give together what they give alone, and counts their work."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from crdtmem import Memory
from crdtmem.crdt.turns import ASSISTANT_TURN, USER_TURN
from crdtmem.recall.index_keeper import IndexKeeper
from crdtmem.recall.space_index import Matches
from crdtmem.replica.facts.views import FactViews
from tests.support.inside import run

QUESTION = "Which hotel has the garden number 7?"


def calls_of(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


async def talk(memory, turns):
    async with memory.session(author="agent").transaction() as together:
        facts = together.space("t").facts.of(user="alice", session="old")
        said = {n: await facts.add(f"Hotel {n} has a garden.", source=USER_TURN) for n in turns}
    async with memory.session(author="agent").transaction() as together:
        facts = together.space("t").facts.of(user="alice", session="old")
        for n, turn in said.items():
            await facts.add(f"Enjoy garden {n}.", source=ASSISTANT_TURN)
            kind = "wish" if n % 3 else None
            await facts.add(f"Alice likes garden {n}.", evidence=[f"fact:{turn.id}"], kind=kind)
    return memory.session(author="agent").space("t").facts.of(user="alice")


@pytest.mark.slow
@pytest.mark.parametrize("message", [QUESTION, "Yes, please.", "Where were we?"])
def test_prompt_of_joint_searches_equals_that_of_single_recalls(message):
    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            facts = await talk(memory, range(30))
            old = (await facts.search("likes garden 7."))[-1]
            await facts.relate((await facts.add("Alice hates gardens.")).id, "replaces", old.id)
            said = [("user", "Recommend a hotel with a garden."), ("user", message)]
            joint = await facts.prompt(said, budget_tokens=300)
            with patch.object(Memory, "_joint_recall", None):
                assert await facts.prompt(said, budget_tokens=300) == joint
            assert joint.facts

    run(main)


def test_message_stored_while_the_index_catches_up_does_not_degrade_its_prompt():
    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            facts, ready = await talk(memory, range(3)), memory.recall_indexer.ready

            async def store_when_ready(space, *, whole):
                index = await ready(space, whole=whole)
                await facts.of(session="new").add(QUESTION, source=USER_TURN)
                return index

            with patch.object(memory.recall_indexer, "ready", store_when_ready):
                prompt = await facts.prompt(QUESTION, conversation="new", budget_tokens=300)
            assert prompt.facts
            assert not prompt.degraded

    run(main)


@pytest.mark.deep
def test_prompt_scores_each_question_once_and_reads_no_more_after_many_turns():
    async def main():
        read = []
        async with Memory.open("memory:", tune_gc=False) as memory:
            for turns in (range(50), range(50, 500)):
                facts = await talk(memory, turns)
                with (
                    calls_of(FactViews, "of") as views,
                    calls_of(IndexKeeper, "search") as visits,
                    calls_of(Matches, "__init__") as scorings,
                ):
                    await facts.prompt(QUESTION, conversation="new", budget_tokens=300)
                # The second question is that for standing facts.
                assert (visits.call_count, scorings.call_count) == (1, 2)
                read.append(views.call_count)
        assert read[1] < 1.3 * read[0]

    run(main)
