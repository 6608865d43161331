"""Tests that the labels, postings and cosines which an index keeps follow the changes of facts."""

from __future__ import annotations

from random import Random
from unittest.mock import patch

import pytest

from crdtmem import Memory
from crdtmem.api.facts.kinds import KINDS, of_kind
from crdtmem.crdt.datatypes.fact import WISH
from crdtmem.crdt.facts.turns import NO_TURNS, USER_TURN
from crdtmem.recall.query_terms import question_words
from crdtmem.replica.facts.index import FactIndex
from tests.support.inside import run
from tests.support.waiting import eventually, set_clock_ahead


async def write(facts, trusted, draw):
    text = " ".join(draw.choices(["red", "garden", "hotel", "train", "quiet", "lake"], k=4))
    added = await facts.add(
        text, key=str(draw.randrange(30)), kind=draw.choice(KINDS),
        source=draw.choice([None, None, USER_TURN]), ttl_ms=draw.choice([None, 3_600_000]),
    )  # fmt: skip
    if draw.random() < 0.1:
        await trusted.delete(added.id)


async def found(facts, where):
    hits = await facts.recall("quiet garden", count=50, where=where)
    listed = await facts.get_all(where=where)
    return [(hit.dot, hit.parts) for hit in hits], [fact.id for fact in listed]


@pytest.mark.slow
def test_used_index_answers_like_a_new_one_that_tests_each_fact(monkeypatch):
    draw, filters = Random(1), [NO_TURNS, {**NO_TURNS, **of_kind(WISH)}]

    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            spaces = [memory.session(author=f"a{n}", trust=n).space("t") for n in (0, 0, 1)]
            writers = [space.facts.of(user="alice") for space in spaces]
            for round_ in range(8):
                if round_ == 6:
                    set_clock_ahead(monkeypatch, 7_200_000)
                for _ in range(8):
                    await write(draw.choice(writers), writers[-1], draw)
                    kept = [await found(writers[0], where) for where in filters]
                await memory.recall_indexer.rebuild(("t",))
                # No row serves a filter under AND.
                assert kept == [await found(writers[0], {"AND": [where]}) for where in filters]
            assert all(hits for hits, _ in kept)

    run(main)


def test_learners_filter_looks_at_no_fact_and_admits_the_same():
    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            facts, draw = memory.session(author="a").space("t").facts.of(user="alice"), Random(2)
            for _ in range(20):
                await write(facts, facts, draw)
            asked = {"count": 50, "at_least": await memory.joined()}
            tested = await facts.recall("garden", where={"AND": [NO_TURNS]}, **asked)
            with patch.object(FactIndex, "matching_in", side_effect=AssertionError):
                assert (await facts.recall("garden", where=NO_TURNS, **asked)).hits == tested.hits
            assert 0 < len(tested) < await facts.count()

    run(main)


def test_erasure_clears_the_analysed_questions():
    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            facts = memory.session(author="a").space("t").facts.of(user="alice")
            await facts.add("Has a quiet garden")
            await facts.recall("Is my garden quiet?")
            assert question_words.cache_info().currsize
            await memory.erase("alice", reason="asked")
            await eventually(lambda: not question_words.cache_info().currsize, "an empty cache")

    run(main)
