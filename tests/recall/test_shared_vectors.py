"""Tests vectors that are replicated with facts, and writes while the model fails."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.entries import VECTOR, as_siblings
from crdtmem.crdt.limits import Limits
from crdtmem.errors import Closed, InvalidValue
from crdtmem.memory.memory import Memory
from crdtmem.recall.embedders.base import FunctionEmbedder
from crdtmem.replica.transaction import Operation, Options, Transaction
from tests.recall.embedding_models import TEXTS, Model, count_all_as_large, letters, told
from tests.support.fact_samples import facts_of
from tests.support.memories import fresh_url, opened, with_memory
from tests.support.regions import Regions, in_regions
from tests.support.waiting import PATIENCE_S, eventually

SPACE = ("team",)
FACT = DATATYPES["fact"].code


def vectors(memory: Memory, fact_id: str) -> list[Any]:
    """Return the vectors that were written with a fact's claims."""
    slots = memory.engine.state.table(SPACE, FACT).slots
    place: Any = slots[fact_id]
    return [entry[2].metadata.get(VECTOR) for entry in as_siblings(place[CLAIM])]


def test_regions_hold_equal_vectors_though_their_models_round_differently() -> None:
    async def body(regions: Regions) -> None:
        models = [Model(processor) for processor in range(3)]
        for model, memory in zip(models, regions.memories, strict=True):
            model.used_by(memory)
        for number, text in enumerate(TEXTS):
            await facts_of(regions[number % 3]).add(text)
        await regions.exchange()
        rows = []
        for memory, model in zip(regions.memories, models, strict=True):
            await facts_of(memory).recall("Bruno", count=5)
            own = TEXTS[models.index(model) :: 3]
            assert [text for text in model.texts if text in TEXTS] == [*own]
            index = memory.recall_indexer._indexes[SPACE].keeper.index
            slots = [index.catalogue.slot(dot) for dot in sorted(index.catalogue)]
            rows.append([index.vectors.arrays()[0][slot].tolist() for slot in slots])
        assert rows[0] == rows[1] == rows[2]

    in_regions(body)


def test_concurrent_texts_are_embedded_together_and_once() -> None:
    async def body(memory: Memory) -> None:
        model = Model()
        model.used_by(memory)
        model.may_answer.clear()
        first = asyncio.create_task(facts_of(memory).add("first"))
        await eventually(lambda: bool(model.asked), "a question to the model")
        others = [
            asyncio.create_task(facts_of(memory, author).add(text))
            for author in ("ada", "bob")
            for text in ("second", "third")
        ]
        await eventually(lambda: len(memory.shared_vectors._asked) == 3, "three texts that wait")
        model.may_answer.set()
        await asyncio.gather(first, *others)
        # Who came second decides anew, upon what the first one wrote.
        assert model.asked[:2] == [["first"], ["second", "third"]]

    with_memory(fresh_url(), body)


def test_write_waits_briefly_for_hanging_model_and_next_write_not_at_all() -> None:
    async def body(memory: Memory) -> None:
        model = Model()
        model.used_by(memory)
        model.may_answer.clear()
        facts = memory.session(author="ada", timeout_ms=100).space("team").facts.of(user="u1")
        made = await facts.add("Bruno barks")
        assert vectors(memory, made.id) == [None]
        again = await facts.add("Bruno sleeps")
        assert vectors(memory, again.id) == [None]
        assert model.texts == ["Bruno barks"], "it was left alone"
        model.may_answer.set()
        assert len((await facts.recall("Bruno")).hits) == 2
        (report,) = await memory.recall_indexer.status()
        assert report.without_vector == 0

    with_memory(fresh_url(), body)


def test_fact_is_written_without_vector_while_model_is_away() -> None:
    async def body(memory: Memory) -> None:
        model = Model()
        model.used_by(memory)
        model.is_away = True
        made = await facts_of(memory).add("Bruno barks")
        assert vectors(memory, made.id) == [None]
        assert [str(hit.fact) for hit in (await facts_of(memory).recall("Bruno")).hits]

    with_memory(fresh_url(), body)


def test_vector_is_stored_only_with_its_claim() -> None:
    async def body(regions: Regions) -> None:
        for processor, memory in enumerate(regions.memories):
            Model(processor).used_by(memory)
        one, other = facts_of(regions[0], "ada"), facts_of(regions[1], "bob")
        made = await one.add("the meeting is at nine", key="meeting", tags=["work"])
        await regions.exchange()
        # Two say different things at once: each text has its own.
        await one.update(made.id, text="the meeting is at ten")
        await other.update(made.id, text="the meeting is at noon")
        await regions.exchange()
        held = vectors(regions[2], made.id)
        assert len({vector[2] for vector in held}) == 2
        for memory in regions.memories:
            assert vectors(memory, made.id) == held
            # It is for machines, and no label's.
            (version, *_) = await _claims_of(memory, made.id)
            assert VECTOR not in version.metadata
            place: Any = memory.engine.state.table(SPACE, FACT).slots[made.id]
            assert VECTOR not in as_siblings(place["tag:work"])[0][2].metadata

    in_regions(body)


async def _claims_of(memory: Memory, fact_id: str) -> list[Any]:
    history = await memory.space("team").handle("fact", fact_id).history()
    return [version for version in history.versions if version.field == CLAIM]


@pytest.mark.parametrize(
    "written",
    [
        "no vector",
        17,
        ("letters@1", 1.0, b"\x01\x02"),
        ("letters@1", 1.0, bytes(6)),
        ("letters@1", 1.0, b"\x80" * 6),
        ("letters@1", 1.0, 6),
        ("another@1", 1.0, b"\x01" * 6),
    ],
)
def test_invalid_received_vector_is_computed_again(written: Any) -> None:
    async def body(memory: Memory) -> None:
        # Written by a node that has no model.
        memory.recall_indexer.use(None)
        space = memory.space("team")
        place: Any = space.handle("fact", "f")
        claim = {CLAIM: {"text": "Bruno barks", "user": "u1"}}
        step = Operation(SPACE, FACT, "f", "write", (claim,), Options(vector=written))
        transaction = Transaction(author="eve")
        transaction.add(step)
        await memory.commit(transaction, memory.options)
        assert (await place.get())["text"] == "Bruno barks"
        model = Model()
        model.used_by(memory)
        found = await facts_of(memory).recall("Bruno")
        assert [str(hit.fact) for hit in found.hits] == ["Bruno barks"]
        (report,) = await memory.recall_indexer.status()
        assert report.without_vector == 0
        assert model.texts == ["Bruno barks", "bruno"]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize(
    "raised", [RuntimeError("out of memory"), TypeError("no list"), KeyError()]
)
def test_error_of_model_does_not_fail_write(raised: Exception) -> None:
    async def body(memory: Memory) -> None:
        def embed(texts: list[str]) -> Any:
            raise raised

        memory.recall_indexer.use(FunctionEmbedder(embed, "broken", 6))
        made = await facts_of(memory).add("Bruno barks")
        assert vectors(memory, made.id) == [None]
        await memory.space("team").register("other").set(1)
        assert [str(hit.fact) for hit in (await facts_of(memory).recall("Bruno")).hits]
        (report,) = await memory.recall_indexer.status()
        assert report.failure == repr(raised)

    with_memory(fresh_url(), body)


def test_model_that_cannot_be_loaded_does_not_fail_write(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(name: str) -> None:
        raise RuntimeError(f"the weights of {name} are damaged")

    monkeypatch.setattr("crdtmem.recall.indexer.make_embedder", broken)

    async def body(memory: Memory) -> None:
        memory.recall_indexer.use("sentences")
        made = await facts_of(memory).add("Bruno barks")
        assert vectors(memory, made.id) == [None]
        await memory.space("team").register("other").set(1)

    with_memory(fresh_url(), body)


def test_unanswered_request_to_model_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("crdtmem.recall.shared_vectors._LEFT_ALONE_US", 0)

    async def body(memory: Memory) -> None:
        model = Model()
        model.used_by(memory)
        model.may_answer.clear()
        with monkeypatch.context() as patch:
            patch.setattr("crdtmem.recall.shared_vectors._LOST_AFTER_S", 0.05)
            assert vectors(memory, (await facts_of(memory).add("Bruno barks")).id) == [None]
        model.may_answer.set()
        assert vectors(memory, (await facts_of(memory).add("Bruno sleeps")).id) != [None]

    with_memory(fresh_url(), body)


def test_cancelled_caller_does_not_cancel_write() -> None:
    async def body(memory: Memory) -> None:
        model = Model()
        model.used_by(memory)
        model.may_answer.clear()
        parts: Any = memory.space("team").handle("fact", "f")
        write = asyncio.create_task(parts.write({CLAIM: {"text": "Bruno barks"}}))
        await eventually(lambda: bool(model.asked), "a question to the model")
        write.cancel()
        model.may_answer.set()
        table = memory.engine.state.table(SPACE, FACT)
        await eventually(lambda: "f" in table.slots, "the fact")
        assert vectors(memory, "f") != [None]

    with_memory(fresh_url(), body)


def test_complete_index_settles_after_failed_question() -> None:
    async def body(memory: Memory) -> None:
        model = Model()
        model.used_by(memory)
        await facts_of(memory).add("Bruno barks")
        await facts_of(memory).recall("Bruno")
        settled: list[Any] = []

        async def note(space: Any) -> None:
            settled.append(space)

        memory.recall_indexer.on_settled.append(note)
        model.is_away = True
        await facts_of(memory).recall("who barks?")
        model.is_away = False
        await facts_of(memory).add("Bruno sleeps")
        await eventually(lambda: settled == [SPACE], "an index that holds all")

    with_memory(fresh_url(), body)


def test_successful_question_does_not_clear_failure_of_text() -> None:
    async def body(memory: Memory) -> None:
        model = Model()
        model.used_by(memory)
        model.is_away = True
        await facts_of(memory).add("Bruno barks")
        await memory.recall_indexer.ready(SPACE, whole=True)
        model.is_away = False
        await facts_of(memory).recall("Bruno")
        keeper = memory.recall_indexer._indexes[SPACE].keeper
        assert (keeper.is_away, keeper.failure) == (True, "the model is away")

    with_memory(fresh_url(), body)


def test_write_ignores_later_changes_of_its_arguments() -> None:
    async def body(memory: Memory) -> None:
        model = Model()
        model.used_by(memory)
        model.may_answer.clear()
        claim = {"text": "Bruno barks"}
        place: Any = memory.space("team").handle("fact", "f")
        write = asyncio.create_task(place.write({CLAIM: claim}))
        await eventually(lambda: bool(model.asked), "a question to the model")
        claim["text"] = "something else"
        model.may_answer.set()
        await write
        assert (await place.get())["text"] == "Bruno barks"

    with_memory(fresh_url(), body)


def test_client_cannot_write_vector_as_metadata() -> None:
    async def body(memory: Memory) -> None:
        register = memory.space("team").register("r")
        with pytest.raises(InvalidValue, match="metadata cannot hold"):
            await register.set(1, metadata={VECTOR: ("letters@1", 1.0, b"\x01" * 6)})
        await register.set(1, metadata={"m": "measured"})
        (sibling,) = (await register.read()).siblings
        assert sibling.metadata == {"m": "measured"}

    with_memory(fresh_url(), body)


def test_short_timeout_does_not_cost_other_writes_their_vectors() -> None:
    async def body(memory: Memory) -> None:
        model = Model()
        model.used_by(memory)
        model.may_answer.clear()
        hasty = memory.session(author="eve", timeout_ms=1).space("team").facts.of(user="u1")
        assert vectors(memory, (await hasty.add("at once")).id) == [None]
        patient = asyncio.create_task(facts_of(memory).add("Bruno barks"))
        await eventually(lambda: len(memory.shared_vectors._asked) == 2, "two texts that wait")
        model.may_answer.set()
        assert None not in vectors(memory, (await patient).id)

    with_memory(fresh_url(), body)


def test_text_that_is_too_long_does_not_cost_others_their_vectors() -> None:
    async def body(memory: Memory) -> None:
        model = Model()
        model.used_by(memory)
        async with memory.session(author="ada").transaction() as transaction:
            facts = transaction.space("team").facts.of(user="u1")
            made = [await facts.add(text) for text in ("short", "long " * 20_000, "brief")]
        assert [vectors(memory, each.id) == [None] for each in made] == [False, True, False]
        assert model.asked == [["short", "brief"]]

    with_memory(fresh_url(), body)


def test_transaction_too_large_with_vectors_is_written_without() -> None:
    def embed(texts: Sequence[str]) -> Any:
        # Different vectors: equal ones are written once.
        return np.array(
            [np.random.default_rng([*text.encode()]).normal(size=9_000) for text in texts]
        )

    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(FunctionEmbedder(embed, "long", 9_000))
        for count, fits in ((2, True), (4, False)):
            async with memory.session(author="ada").transaction() as transaction:
                facts = transaction.space("team").facts.of(user="u1")
                made = [await facts.add(f"{number} of {count}") for number in range(count)]
            assert [vectors(memory, each.id) != [None] for each in made] == [fits] * count

    limits = Limits(key_bytes=1_000, value_bytes=20_000, batch_bytes=30_000)
    with_memory(fresh_url(), body, limits=limits)


def test_write_that_waits_for_model_fails_at_once_when_memory_closes() -> None:
    async def body() -> None:
        memory = await opened(fresh_url())
        model = Model()
        model.used_by(memory)
        model.may_answer.clear()
        # It would wait for the model for half of its time-out.
        session = memory.session(author="ada", timeout_ms=600_000)
        write = asyncio.create_task(session.space("team").facts.of(user="u1").add("Bruno barks"))
        await eventually(lambda: bool(model.asked), "a question to the model")
        await memory.close()
        with pytest.raises(Closed):
            await write
        model.may_answer.set()

    async def in_time() -> None:
        async with asyncio.timeout(PATIENCE_S):
            await body()

    asyncio.run(in_time())


@pytest.mark.slow
def test_facts_written_while_index_opens_are_indexed(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/m.db"
    texts = [f"fact {number}" for number in range(40)]

    async def first(memory: Memory) -> None:
        Model().used_by(memory)
        for text in texts:
            await facts_of(memory).add(text)
        await memory.recall_indexer.ready(SPACE, whole=True)

    async def second(memory: Memory) -> None:
        Model().used_by(memory)
        opening = asyncio.create_task(memory.recall_indexer.ready(SPACE, whole=True))
        written = 0
        while not opening.done():
            await facts_of(memory).add(f"new {written}")
            written += 1
        await opening
        await memory.recall_indexer.ready(SPACE, whole=True)
        assert written
        assert (await memory.recall_indexer.verify(SPACE)).sound

    with_memory(url, first)
    with_memory(url, second)


def test_vectors_are_restored_from_facts_after_file_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count_all_as_large(monkeypatch)
    url = f"sqlite:///{tmp_path}/m.db"
    answers: list[Any] = []
    models: Iterator[Model] = iter([Model(1), Model(2)])

    async def body(memory: Memory) -> None:
        model = next(models)
        model.used_by(memory)
        if not answers:
            for text in TEXTS:
                await facts_of(memory).add(text)
        await facts_of(memory).recall("Bruno")
        index = memory.recall_indexer._indexes[SPACE].keeper.index
        answers.append({dot: index.vectors.arrays()[0][index.catalogue.slot(dot)].tolist()
                        for dot in index.catalogue})  # fmt: skip
        if len(answers) == 2:
            assert model.texts == ["bruno"]

    with_memory(url, body)
    (folder,) = (tmp_path / "m.db-recall").glob("*/")
    (folder / "vectors").unlink()
    with_memory(url, body)
    assert answers[0] == answers[1]
    assert len(answers[0]) == len(TEXTS)


def test_recall_of_past_reuses_written_vectors() -> None:
    async def body(memory: Memory) -> None:
        model = Model()
        model.used_by(memory)
        for text in TEXTS:
            await facts_of(memory).add(text)
        then = await memory.joined()
        await facts_of(memory).add("Bruno came later")
        found = await facts_of(memory).recall("Bruno", as_of=then)
        assert "Bruno came later" not in [str(hit.fact) for hit in found.hits]
        assert {"semantic"} <= found.hits[0].parts.keys()
        assert model.texts == [*TEXTS, "Bruno came later", "bruno"]

    with_memory(fresh_url(), body)


def test_regions_give_equal_answers_for_equal_question_vector() -> None:
    async def body(regions: Regions) -> None:
        for memory in regions.memories:
            Model(7).used_by(memory)
        for number, text in enumerate(TEXTS):
            await facts_of(regions[number % 3]).add(text)
        await regions.exchange()
        # All processors have rounded differently often by now, but for the question.
        for memory in regions.memories:
            small = FunctionEmbedder(letters, "letters", 6)
            memory.recall_indexer._embedder = small
        found = [
            told(await facts_of(memory).recall("who is Bruno?")) for memory in regions.memories
        ]
        assert found[0]
        assert found[0] == found[1] == found[2]

    in_regions(body)
