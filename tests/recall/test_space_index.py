"""Tests the index of a space: equal documents give equal answers with explained scores."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from random import Random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.errors import InvalidValue, StoreFailed, StoreFull
from crdtmem.recall import space_index, updates
from crdtmem.recall.documents import ONE, SearchDocument
from crdtmem.recall.scoring import PARTS, Weights
from crdtmem.recall.space_index import Hit, SpaceIndex
from crdtmem.recall.vector_files import load_vectors, save_vectors
from crdtmem.recall.vectors import Rows, quantised
from tests.support.depth import examples

DIMENSIONS = 6
WORDS = ["lake", "boat", "cold", "swim", "Ann", "Ben", "tea"]

documents = st.lists(
    st.builds(
        SearchDocument,
        key=st.sampled_from("abc"),
        dot=st.integers(1, 1 << 70),
        text=st.lists(st.sampled_from(WORDS), max_size=5).map(" ".join),
        speaker=st.sampled_from(["", "Ann", "Ben"]),
        thread=st.sampled_from(["", "one", "two"]),
        position=st.integers(0, 9),
        recorded_us=st.integers(0, 100 * ONE),
        trust=st.integers(-3, 3),
        confidence=st.floats(0, 1),
    ),
    min_size=1,
    max_size=30,
    unique_by=lambda document: document.dot,
)
EVERYTHING = Weights(recency=100, trust=50, confidence=70, half_life_us=10 * ONE)


def vectors(documents: Iterable[SearchDocument]) -> Rows:
    """Return a vector for each document that depends on the document alone."""
    drawn = [np.random.default_rng(each.dot).normal(size=DIMENSIONS) for each in documents]
    return quantised(np.reshape(drawn, (-1, DIMENSIONS)).round(1) + 0.05, DIMENSIONS).rows


def filled(documents: list[SearchDocument], path: Path | None = None) -> SpaceIndex:
    index = SpaceIndex(DIMENSIONS, path)
    index.add(documents)
    index.add_vectors([each.dot for each in documents], vectors(documents))
    return index


def answers(index: SpaceIndex) -> list[list[Hit]]:
    question = np.array([10, -30, 127, 5, 0, 60], np.int8)
    return [
        index.search(text, vector, count=7, now_us=100 * ONE, weights=EVERYTHING)
        for text in ("cold lake", "did Ann swim?", "snow")
        for vector in (None, question)
    ]


@given(documents, st.randoms(use_true_random=False), st.integers(0, 5))
@settings(max_examples=examples(100))
def test_equal_documents_rank_alike_after_any_history(
    given: list[SearchDocument], chance: Random, others: int
) -> None:
    first = filled(given)
    shuffled = list(given)
    chance.shuffle(shuffled)
    # The other index once held more, had some things removed and added again, and lags in vectors.
    passing = [
        SearchDocument("x", (1 << 80) + at, "cold lake", "Ann", "one", 4) for at in range(others)
    ]
    second = filled([*passing, *shuffled[: len(given) // 2]])
    second.remove([each.dot for each in [*passing, *shuffled[:3]]])
    second.add(shuffled)
    assert set(second.without_vector()) >= {each.dot for each in shuffled[:3]}
    for each in shuffled:
        second.add_vectors([each.dot], vectors([each]))
    assert second.without_vector() == []
    assert answers(second) == answers(first)
    first.close()
    second.close()


def test_reopened_index_gives_same_answers(tmp_path: Path) -> None:
    given = [
        SearchDocument(
            "key", dot, f"{WORDS[dot % 7]} {WORDS[dot % 3]}", thread="t", position=dot % 11
        )
        for dot in range(1, 300)
    ]
    first = filled(given, tmp_path / "texts")
    first.remove(range(1, 300, 5))
    before = answers(first)
    first.close()
    second = SpaceIndex(DIMENSIONS, tmp_path / "texts")
    left = [each for each in given if each.dot % 5 != 1]
    assert second.without_vector() == [each.dot for each in left]
    second.add_vectors([each.dot for each in given], vectors(given))
    assert answers(second) == before
    second.close()


def test_old_vector_file_is_used_only_for_remaining_documents(tmp_path: Path) -> None:
    given = [SearchDocument("key", dot, f"{WORDS[dot % 7]} {dot % 4}") for dot in range(1, 60)]
    first = filled(given, tmp_path / "texts")
    save_vectors(first.vectors, tmp_path / "vectors", b"then")
    first.remove(range(1, 20))
    # They get the slots of those that went, so the file has other vectors in their place.
    later = [SearchDocument("new", dot, "cold lake") for dot in range(100, 130)]
    first.add(later)
    first.close()
    second = SpaceIndex(DIMENSIONS, tmp_path / "texts")
    second.vectors, model = load_vectors(tmp_path / "vectors")
    second.vectors.keep(second.catalogue.live, second.catalogue.dots)
    assert model == b"then"
    assert second.without_vector() == [each.dot for each in later]
    second.add_vectors([each.dot for each in later], vectors(later))
    fresh = filled([*given[19:], *later])
    assert answers(second) == answers(fresh)
    second.close()
    fresh.close()


def test_text_is_in_no_answer_after_failed_removal(tmp_path: Path) -> None:
    index = filled([SearchDocument("a", 1, "cold lake"), SearchDocument("b", 2, "lake")])
    execute = index.texts.remove

    def full(*_: object, **__: object) -> None:
        raise StoreFull("no space")

    index.texts.remove = full  # type: ignore[method-assign]
    with pytest.raises(StoreFull):
        index.remove([1])
    assert [hit.key for hit in index.search("lake")] == ["b"]
    index.texts.remove = execute  # type: ignore[method-assign]
    # What comes now does not meet what was left in the file.
    index.add([SearchDocument("c", 3, "lake")])
    assert [hit.key for hit in index.search("lake")] == ["b", "c"]
    index.close()


@given(documents)
@settings(max_examples=examples(50))
def test_hits_descend_by_score_and_parts_add_up(given: list[SearchDocument]) -> None:
    index = filled(given)
    for hits in answers(index):
        assert all(hit.score == sum(hit.parts.values()) > 0 for hit in hits)
        assert all(tuple(hit.parts) == PARTS for hit in hits)
        order = [(-hit.score, hit.dot) for hit in hits]
        assert order == sorted(order)
    index.close()


@given(documents, st.data())
@settings(max_examples=examples(50))
def test_excluded_documents_affect_no_order_and_no_neighbour(
    given: list[SearchDocument], data: st.DataObject
) -> None:
    kept = data.draw(st.sets(st.sampled_from([each.dot for each in given])))
    index = filled(given)
    question = np.array([10, -30, 127, 5, 0, 60], np.int8)
    found = index.search("cold lake", question, where=lambda catalogue: catalogue.only(kept))
    assert {hit.dot for hit in found} <= kept
    # Whatever else the others say: only the words' rarity is the space's, nothing else.
    changed = [
        each if each.dot in kept else replace(each, speaker="Ben", confidence=1.0) for each in given
    ]
    other = SpaceIndex(DIMENSIONS)
    other.add(changed)
    other.add_vectors([each.dot for each in given if each.dot in kept],
                      vectors(each for each in given if each.dot in kept))  # fmt: skip
    assert found == other.search("cold lake", question, where=lambda it: it.only(kept))
    index.close()
    other.close()


def test_neighbours_and_named_speakers_raise_score() -> None:
    index = SpaceIndex(1)
    index.add(
        [
            SearchDocument(
                "question", 1, "Ann: what did you see at the lake?", thread="t", position=1
            ),
            SearchDocument("answer", 2, "Ben: two herons", thread="t", position=2),
            SearchDocument("later", 3, "Ben: time for tea", thread="t", position=9),
            SearchDocument("elsewhere", 4, "Ben: two herons", thread="u", position=2),
        ]
    )
    hits = index.search("What did Ben see at the lake?")
    assert [hit.key for hit in hits[:3]] == ["answer", "question", "later"]
    assert hits[0].parts["neighbours"] > hits[2].parts["neighbours"] > 0
    assert hits[0].parts["speaker"] == hits[0].score // 2 > hits[1].parts["speaker"] == 0
    # The same words in another place have only the name in common with the question.
    assert hits[3].key == "elsewhere"
    assert hits[3].parts["neighbours"] == 0
    assert index.to_embed("What did Ben see at the lake?") == "see lake"
    index.close()


def test_number_of_candidates_does_not_change_best_hits(monkeypatch: pytest.MonkeyPatch) -> None:
    given = [
        SearchDocument("key", dot, f"{WORDS[dot % 7]} {WORDS[dot % 5]} {dot % 13}")
        for dot in range(1, 900)
    ]
    index = filled(given)
    few = answers(index)
    monkeypatch.setattr(space_index, "CANDIDATES", 900)
    assert [[hit.dot for hit in hits[:3]] for hits in answers(index)] == [
        [hit.dot for hit in hits[:3]] for hits in few
    ]
    index.close()


def test_failed_write_leaves_no_document(monkeypatch: pytest.MonkeyPatch) -> None:
    index = filled([SearchDocument("a", 1, "lake")])
    index.texts.close()
    with pytest.raises(StoreFailed):
        index.add([SearchDocument("b", 2, "boat")])
    assert list(index.catalogue) == [1]


def test_search_refuses_invalid_count_and_accepts_any_question() -> None:
    index = SpaceIndex(2)
    index.add([SearchDocument("a", 1, "lake " * 1000)])
    for count in (0, 1001):
        with pytest.raises(InvalidValue, match="hits"):
            index.search("lake", count=count)
    assert index.search("") == index.search("?!") == index.search("snow") == []
    assert len(index.search("lake " * 100_000)) == 1
    assert index.search("lake", least=10 * ONE) == []
    index.close()


def test_subject_of_each_change_is_found_once_however_many_hits_are_alike(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    examined: list[list[str]] = []
    subject_of = updates._subject_of

    def counted(change: list[str]) -> set[str]:
        examined.append(change)
        return subject_of(change)

    monkeypatch.setattr(updates, "_subject_of", counted)
    dots, row = range(1, 21), np.ones(2, np.int8)
    index = SpaceIndex(2, is_small=True)
    index.add(
        SearchDocument(f"k{dot}", dot, f"parcel {('red', 'blue')[dot % 2]} moved", since_us=dot)
        for dot in dots
    )
    index.add_vectors(dots, np.stack([row] * len(dots)))
    hits = index.search("parcel", row, count=len(dots))
    assert len([hit for hit in hits if hit.instead_of]) == len(dots) - 2
    assert len(examined) <= len(dots)
