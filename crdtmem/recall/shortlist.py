"""Searches several indexes as if they were one, while holding only one of them at a time.

An answer depends on few documents: the best by words, by meaning and by a few other rules (the
*seeds*, see ``SpaceIndex.seeds``), and their neighbours in the threads. Each index offers its
seeds, scored with the statistics of all indexes. The shortlist keeps the best of each kind, and in
the end ranks them in an index of its own.

Invariants: hits and scores equal those of one index with all documents, provided that no thread
spans two indexes and that this index would compare all vectors exactly. They do not depend on the
order of the indexes. The shortlist holds at most ``3 * max(100, 2 * count) + 36`` seeds, each with
twelve neighbours.

Every method blocks, and only one thread at a time may call any.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from crdtmem.recall.cues import wanted
from crdtmem.recall.dates import named_periods
from crdtmem.recall.documents import NONE, SearchDocument
from crdtmem.recall.embedders.traits import PLAIN
from crdtmem.recall.lexical import Statistics
from crdtmem.recall.query_terms import name_words, question_words
from crdtmem.recall.scoring import Weights, around
from crdtmem.recall.space_index import Filter, Hit, Seeds, SpaceIndex
from crdtmem.recall.text_columns import add_statistics
from crdtmem.recall.vectors import Rows


class _Kept(NamedTuple):
    """A document with its vector, and whether the question's filter admits it.

    ``before`` is the dot of the document before it in its thread, if there is one.
    """

    document: SearchDocument
    row: Rows | None
    is_allowed: bool
    before: int | None


_Rank = tuple[int, int]
"""The place of a seed among those of its kind, the best first: the negated value, and the dot."""


class Shortlist:
    """The documents of several indexes that may answer one question.

    First ``count_index`` or ``count_documents`` is called for all, then ``vector``, ``traits`` and
    ``now_us`` are set, then ``offer`` is called for all.
    """

    def __init__(self, question: str, count: int, weights: Weights, dimensions: int) -> None:
        self._question = question
        self._asked = question_words(question)
        self._sought = wanted(question)
        self._count = count
        self._weights = weights
        self._dimensions = dimensions
        self._seeds: defaultdict[str, dict[_Rank, list[_Kept]]] = defaultdict(dict)
        self.statistics = Statistics()
        self.names: set[str] = set()
        """The words of the question that name a speaker."""
        self.vector: Rows | None = None
        """The vector of the question."""
        self.traits = PLAIN
        """The traits of the model that made the vector."""
        self.now_us = 0
        """The time of the question."""
        self.lacks_vectors = False
        """Whether texts of an offered index were waiting for a model that is away."""

    def count_index(self, index: SpaceIndex) -> None:
        """Add the texts of an index to the statistics."""
        index.texts.add_to(self.statistics, self._asked)
        self.names.update(index.catalogue.named(self._asked))

    def count_documents(self, documents: Sequence[SearchDocument]) -> None:
        """Do as ``count_index`` without an index, so that no text is embedded."""
        add_statistics(self.statistics, [one.text for one in documents], self._asked)
        for speaker in {document.said_by for document in documents}:
            self.names.update(set(name_words(speaker)).intersection(self._asked))

    def offer(self, index: SpaceIndex, where: Filter | None) -> None:
        """Keep those seeds of an index that are among the best so far."""
        catalogue = index.catalogue
        live = catalogue.live if where is None else catalogue.live & where(catalogue)
        scored = index.texts.scores(self._asked, live, self.statistics)
        copied: dict[int, _Kept] = {}
        periods = named_periods(self._question, self.now_us) if self._weights.date else None
        nearness = periods and periods.nearness(catalogue.since_us)
        for seeds in index.seeds(self._sought, self.vector, self._count, live, scored, nearness):
            self._merge(index, seeds, live, copied)

    def _merge(
        self, index: SpaceIndex, seeds: Seeds, live: NDArray[np.bool_], copied: dict[int, _Kept]
    ) -> None:
        catalogue, kept = index.catalogue, self._seeds[seeds.kind]
        offered = {
            (-value, catalogue.name(slot)[1]): slot
            for value, slot in zip(seeds.values().tolist(), seeds.slots.tolist(), strict=True)
        }
        # The neighbours of a seed are candidates too, and are scored by their own neighbours.
        # Without them, the next turn still shows whether a seed is a wish.
        steps = max(2 * len(self._weights.neighbours), 1)
        best: dict[_Rank, list[_Kept]] = {}
        for rank in sorted({**kept, **offered})[: seeds.most]:
            if rank in kept:
                best[rank] = kept[rank]
                continue
            slots = around(catalogue, np.array([offered[rank]]), steps).tolist()
            for slot in slots:
                if slot not in copied:
                    document, row = index.texts.document(slot), index.vectors.row(slot)
                    earlier = int(catalogue.before[slot])
                    before = None if earlier == NONE else catalogue.name(earlier)[1]
                    copied[slot] = _Kept(document, row, bool(live[slot]), before)
            best[rank] = [copied[slot] for slot in slots]
        self._seeds[seeds.kind] = best

    def hits(self, *, least: int) -> list[Hit]:
        """Return the best documents, as ``SpaceIndex.search`` does."""
        kept = {
            each.document.dot: each
            for seeds in self._seeds.values()
            for near in seeds.values()
            for each in near
        }
        rows = {dot: each.row for dot, each in kept.items() if each.row is not None}
        allowed = [dot for dot, each in kept.items() if each.is_allowed]
        index = SpaceIndex(self._dimensions, is_small=True)
        try:
            index.add(_in_unbroken_threads(kept))
            if rows:
                index.add_vectors([*rows], np.stack([*rows.values()]))
            return index.search(
                self._question, self.vector, count=self._count,
                where=lambda catalogue: catalogue.only(allowed), now_us=self.now_us, least=least,
                weights=self._weights, statistics=self.statistics, traits=self.traits,
            )  # fmt: skip
        finally:
            index.close()


def _in_unbroken_threads(kept: Mapping[int, _Kept]) -> Iterator[SearchDocument]:
    """Yield the documents, with a new thread after each gap, so that none gets a new neighbour."""
    threads: dict[int | None, str] = {}
    for dot in sorted(kept, key=lambda dot: (kept[dot].document.position, dot)):
        document = kept[dot].document
        if document.thread:
            threads[dot] = threads.get(kept[dot].before) or f"{dot}"
            document = replace(document, thread=threads[dot])
        yield document
