"""Tests that cosines of any model are read alike, and which hits are weak."""

from __future__ import annotations

from contextlib import closing

import numpy as np
import pytest

from crdtmem import AgentMemory, Memory
from crdtmem.api.facts.search_query import WITHOUT_FLOOR
from crdtmem.errors import Unreachable
from crdtmem.recall.documents import SearchDocument
from crdtmem.recall.embedders.base import FunctionEmbedder
from crdtmem.recall.embedders.choice import TRANSFORMERS
from crdtmem.recall.embedders.traits import measured_traits
from crdtmem.recall.space_index import SpaceIndex
from tests.recall.embedding_models import MODELS, remember
from tests.support.fact_samples import facts_of
from tests.support.memories import fresh_url, with_memory

FACTS = (
    "The backup job runs at midnight", "Invoices are approved by the finance team",
    "The lift in building C is out of order", "Keeps a parrot", "Alice cannot eat nuts.",
    "The conference is in Lisbon", "Wants all reports as spreadsheets",
)  # fmt: skip
ANSWERED = {"When is the backup?": 0, "Who approves invoices?": 1, "Is the elevator broken?": 2}
UNANSWERED = (
    "How long do whales live?", "Who painted this portrait?", "Wie hoch ist der Eiffelturm?",
)  # fmt: skip


class Crowded:
    """The default model, with all vectors moved towards one direction, as e5 has them."""

    def __init__(self) -> None:
        self.calls, self.fails_from = 0, 1_000
        self.embedder = FunctionEmbedder(self._embed, "crowded", 257)

    def _embed(self, texts):
        self.calls += 1
        if self.calls >= self.fails_from:
            raise Unreachable("the model is away", hint="try again")
        rows = MODELS("static").embed(texts).rows.astype(float)
        rows /= np.linalg.norm(rows, axis=1, keepdims=True)
        return np.hstack([rows, np.full((len(texts), 1), 0.8)])


@pytest.mark.parametrize("is_crowded", [False, True])
def test_unrelated_question_gets_an_empty_prompt_on_request(is_crowded):
    async def body(memory: Memory) -> None:
        if is_crowded:
            memory.recall_indexer.use(Crowded().embedder)
        facts = facts_of(memory)
        await remember(facts, FACTS)
        for question, at in ANSWERED.items():
            assert str((await facts.recall(question, min_score=0))[0].fact) == FACTS[at]
        for question in UNANSWERED[: 2 if is_crowded else 3]:
            assert (await facts.assemble(question, budget_tokens=500, min_score=0)).text == ""
            found = await facts.recall(question, weights={"recency": 900})
            assert [hit.weak for hit in found] == [True] * len(FACTS)

    with_memory(fresh_url(), body)


def test_model_is_measured_once_and_its_unrelated_cosines_become_0():
    model = Crowded()
    traits = measured_traits(model.embedder)
    assert (measured_traits(model.embedder), model.calls) == (traits, 2)
    assert 350_000 < traits.usual < 450_000
    assert traits.standardised(np.array([traits.usual, 0])).tolist() == [0, 0]


def test_answer_is_degraded_while_the_model_cannot_be_measured():
    async def body(memory: Memory) -> None:
        model, facts = Crowded(), facts_of(memory)
        memory.recall_indexer.use(model.embedder)
        await facts.add(FACTS[0])
        await memory.recall_indexer.ready(facts._space, whole=True)
        model.fails_from = model.calls + 2
        found = await facts.recall("When is the backup?")
        assert found.degraded
        assert [*found[0].parts] == ["lexical"]
        model.fails_from = 1_000
        assert "semantic" in (await facts.recall("When is the backup?"))[0].parts

    with_memory(fresh_url(), body)


def test_weak_answer_stays_first_and_brings_its_replacement():
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        old, new = await facts.add(FACTS[4]), await facts.add("That test was a false alarm.")
        await facts.add(FACTS[0])
        await facts.relate(new.id, "replaces", old.id)
        both = await facts.recall("Allergies?", count=2)
        assert {hit.fact.id for hit in both} == {old.id, new.id}
        assert not await facts.recall("Allergies?", min_score=0)

    with_memory(fresh_url(), body)


def test_floor_takes_no_hit_from_a_caller_that_has_not_asked_for_it():
    with AgentMemory("memory:") as memory:
        chat = memory.of("alice")
        chat.remember(FACTS[4])
        assert FACTS[4] in chat.call_tool("recall", "Allergies?")

    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        await facts.add(FACTS[4])
        assert (await facts.recall("Allergies?"))[0].weak
        assert (await facts.recall("Allergies?", min_score=WITHOUT_FLOOR))[0].score > 0

    with_memory(fresh_url(), body)


def test_standing_wish_is_not_weak_for_a_request_that_nothing_else_matches():
    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        await facts.add("Bitte immer metrische Einheiten verwenden.")
        assert len(await facts.recall("Schreib mir ein Gedicht für die Feier", min_score=0)) == 1

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("repeats", [1, 4])
def test_answer_to_the_end_of_a_long_message_is_not_weak(repeats):
    chatter = [
        "Good",
        "morning,",
        "hope",
        "your",
        "weekend",
        "went",
        "well,",
        "mine",
        "was",
        "rainy",
        "and",
        "we",
        "stayed",
        "indoors",
        "playing",
        "cards",
        "yesterday,",
        "then",
        "visited",
        "grandma,",
        "who",
        "baked",
        "a",
        "wonderful",
        "plum",
        "cake",
    ]
    message = " ".join([word + "x" * number for number in range(repeats) for word in chatter])

    async def body(memory: Memory) -> None:
        facts = facts_of(memory)
        await remember(facts, FACTS)
        found = await facts.recall(f"{message}. Anyway, who approves invoices?", min_score=0)
        assert str(found[0].fact) == FACTS[1]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize(
    ("text", "question", "cosine", "is_weak"),
    [
        ("Runs ten kilometres on Sunday", "Will it rain on Sunday afternoon?", 0.3, False),
        ("每个星期天跑十公里", "明天会下雨吗", 0.35, True),
        ("每个星期天跑十公里", "做什么运动", 0.45, False),
        ("每个星期天跑十公里", "星期天做什么", 0.1, False),
        ("Wears shoes of size 39", "How tall am I?", 0.36, False),
        ("Trägt Schuhgröße 39", "Wie groß bin ich?", 0.36, True),
    ],
)
def test_multilingual_floor_is_higher_outside_english_and_ignores_a_shared_ideograph(
    text, question, cosine, is_weak
):
    name, version = TRANSFORMERS["multilingual"].split("/")
    vectors = {text: [1.0, 0.0], question: [cosine, (1 - cosine**2) ** 0.5]}
    embedder = FunctionEmbedder(lambda texts: [vectors[one] for one in texts], name, 2, version)
    with closing(SpaceIndex(2, is_small=True)) as index:
        index.add([SearchDocument("fact", 1, text)])
        index.add_vectors([1], embedder.embed([text]).rows)
        (vector,) = embedder.embed([question]).rows
        hits = index.search(question, vector, traits=measured_traits(embedder))
    assert (not hits) == is_weak
