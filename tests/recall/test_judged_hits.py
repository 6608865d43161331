"""Tests which fact comes first once verdicts count."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem import Facts, Memory
from tests.bench.verdicts import first_places_judged
from tests.recall.short_facts import short_facts
from tests.support.memories import fresh_url, with_memory


async def written(memory: Memory, *texts: str) -> tuple[Facts, list[str]]:
    facts = memory.session(author="ada").space("team").facts.of(user="alice")
    return facts, [(await facts.add(text)).id for text in texts]


async def found(facts: Facts, question: str, count: int = 10) -> list[str]:
    return [hit.fact.id for hit in await facts.recall(question, count=count)]


def test_two_matches_of_a_changed_fact_add_up_but_do_not_outrank_the_best_hit() -> None:
    async def body(memory: Memory) -> None:
        facts, (answer, old, new, *_) = await written(
            memory,
            "The chief engineer of the harbour crane is Ann.",
            "The chief engineer of the harbour ferry is Bob.",
            "The chief engineer of the harbour ferry is Cem.",
            "The crane is blue.", "A crane needs oil.", "Dan sold a crane.", "Tea is at four.",
        )  # fmt: skip
        await facts.relate(new, "replaces", old)
        hits = await facts.recall(
            "Who is the chief engineer of the harbour crane?", weights={"update": 0}
        )
        assert [hit.fact.id for hit in hits[:3]] == [answer, new, old]
        assert hits[1].score > hits[2].score + 0.01

    with_memory(fresh_url(), body)


def test_correction_of_an_event_comes_first_for_a_question_in_the_past_tense() -> None:
    async def body(memory: Memory) -> None:
        facts, (rome, oslo, lives, moved) = await written(
            memory, "Ann was born in Rome.", "Her birthplace is Oslo.",
            "Bob lives in Kiel.", "His home is Visby.",
        )  # fmt: skip
        await facts.relate(oslo, "replaces", rome)
        await facts.relate(moved, "replaces", lives)
        assert await found(facts, "Where was Ann born?", 2) == [oslo, rome]
        assert "Rome" not in (await facts.assemble("Where was Ann born?", budget_tokens=500)).text
        assert await found(facts, "Where was Ann born originally?", 1) == [rome]
        assert await found(facts, "Where did Bob live?", 1) == [lives]

    with_memory(fresh_url(), body)


@pytest.mark.deep
def test_right_verdicts_keep_the_newest_answer_first_among_short_facts_of_one_form() -> None:
    first = asyncio.run(first_places_judged(short_facts(3)))
    assert min(first["unchanged"], first["changed"]) >= 0.95
