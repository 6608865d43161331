"""Tests the catalogue: slots, threads, speakers and the order of hits."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.recall.documents import NONE, Catalogue, SearchDocument, dot_rows, ranked

PEOPLE = ["", "Ann", "Ben Lee", "Cy"]
documents = st.lists(
    st.builds(
        SearchDocument,
        key=st.just("key"),
        dot=st.integers(1, 40),
        text=st.just("text"),
        speaker=st.sampled_from(PEOPLE),
        thread=st.sampled_from(["", "a", "b"]),
        position=st.integers(0, 3),
    ),
    max_size=40,
    unique_by=lambda document: document.dot,
)


def neighbours(catalogue: Catalogue, dot: int) -> tuple[int | None, int | None]:
    """Return the dots before and after a document."""

    def named(slot: int) -> int | None:
        return None if slot == NONE else catalogue.name(slot)[1]

    slot = catalogue.slot(dot)
    return named(int(catalogue.before[slot])), named(int(catalogue.after[slot]))


@given(documents, st.data())
def test_threads_stay_linked_in_order_after_removals(
    given: list[SearchDocument], data: st.DataObject
) -> None:
    catalogue = Catalogue()
    for document in given:
        catalogue.add_all([document])
    gone = set(data.draw(st.lists(st.sampled_from(given), unique=True))) if given else set()
    for document in gone:
        catalogue.free([catalogue.remove(document.dot)])
    again = {document for document in gone if document.dot % 2}
    for document in again:
        catalogue.add_all([document])
    left = [document for document in given if document not in gone or document in again]
    assert set(catalogue) == {document.dot for document in left}
    assert int(catalogue.live.sum()) == len(left) == len(catalogue)
    for thread in ("a", "b"):
        said = sorted((each.position, each.dot) for each in left if each.thread == thread)
        dots = [None, *(dot for _, dot in said), None]
        for before, dot, after in zip(dots, dots[1:], dots[2:], strict=False):
            assert dot is not None
            assert neighbours(catalogue, dot) == (before, after)
    for document in left:
        if not document.thread:
            assert neighbours(catalogue, document.dot) == (None, None)
    known = {word for each in left for word in each.speaker.lower().split()}
    assert set(catalogue.named(["ann", "ben", "lee", "cy"])) == known
    # "None" stays nobody, whatever was written beside it.
    assert (catalogue.before[NONE], catalogue.after[NONE], catalogue.live[NONE]) == (NONE, NONE, 0)


def test_document_added_again_keeps_its_slot() -> None:
    catalogue = Catalogue()
    document = SearchDocument("a", 7, "text")
    catalogue.add_all([document])
    slot = catalogue.slot(7)
    catalogue.add_all([document])
    assert catalogue.slot(7) == slot >= 0
    assert len(catalogue) == 1
    assert catalogue.remove(8) == NONE
    with pytest.raises(KeyError):
        catalogue.name(NONE)


def test_restored_documents_keep_their_slots() -> None:
    first = Catalogue()
    for number in range(1, 2000):
        first.add_all([SearchDocument(f"{number}", number, "text", thread="t", position=-number)])
    for number in range(1, 2000, 3):
        first.remove(number)
    held = sorted(
        (first.slot(dot), SearchDocument(f"{dot}", dot, "text", thread="t", position=-dot))
        for dot in first
    )
    second = Catalogue()
    second.restore(held)
    assert {dot: second.slot(dot) for dot in second} == {dot: first.slot(dot) for dot in first}
    assert all(neighbours(first, dot) == neighbours(second, dot) for dot in first)
    for dot in range(5000, 5100):
        second.add_all([SearchDocument("new", dot, "text")])
    slots = {second.slot(dot) for dot in range(5000, 5100)}
    assert slots.isdisjoint(slot for slot, _ in held), "a free slot is one that nobody has"


@given(st.lists(st.tuples(st.integers(-3, 3), st.integers(1, 1 << 128)), unique_by=lambda x: x[1]))
def test_ranking_orders_by_score_then_dot(pairs: list[tuple[int, int]]) -> None:
    pairs = [(score, dot % (1 << 128)) for score, dot in pairs]
    scores = np.array([score for score, _ in pairs], np.int64)
    dots = dot_rows([dot for _, dot in pairs])
    expected = sorted(pairs, key=lambda pair: (-pair[0], pair[1]))
    slots = np.arange(len(pairs))
    for count in (1, 3, 100):
        assert [pairs[at] for at in ranked(slots, scores, dots, count)] == expected[:count]


def test_owners_filter_after_growth_and_reuse_of_slot() -> None:
    def owned_by(**owners: str) -> list[int]:
        slots = np.flatnonzero(catalogue.live & catalogue.owners.mask(len(catalogue.live), owners))
        return sorted(catalogue.name(slot)[1] for slot in slots.tolist())

    catalogue = Catalogue()
    catalogue.add_all([SearchDocument("key", 1, "text", owners=(("user", "a"), ("run", "r")))])
    catalogue.add_all([SearchDocument("key", dot, "text") for dot in range(2, 50)])
    catalogue.add_all([SearchDocument("key", 50, "text", owners=(("user", "a"), ("agent", "g")))])
    assert (owned_by(user="a"), owned_by(run="r"), owned_by(user="b")) == ([1, 50], [1], [])
    assert owned_by(user="a", agent="g") == [50]
    catalogue.free([catalogue.remove(1)])
    catalogue.add_all([SearchDocument("key", 51, "text", owners=(("user", "b"),))])
    assert (owned_by(user="a"), owned_by(run="r"), owned_by(user="b")) == ([50], [], [51])
