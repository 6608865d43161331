"""Scores the texts of an index by their own words and meaning, without neighbours or guesses.

Facts stand alone, so prompts and the search for an extractor's known facts need no more than that.

Invariant: results are functions of the documents, their vectors, the questions and the time.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from crdtmem.api.facts.search_query import RecallQuery
from crdtmem.recall.documents import Slots, highest, latest, ranked
from crdtmem.recall.index_keeper import IndexKeeper, filter_of
from crdtmem.recall.labels import JUDGED, KIND, MARKED_ALWAYS, MARKED_WISH, TURN
from crdtmem.recall.scoring import Weights
from crdtmem.recall.space_index import Matches, SpaceIndex
from crdtmem.replica.facts.index import FOUND_AT_MOST

Scores = NDArray[np.int64]

_ALL_COMPARED: Final = 5_000
"""Up to so many texts, comparing all is quicker than choosing some first."""
_FEW_NEAREST: Final = 20
_NO_SCORES: Final = np.zeros(0, np.int64)
_ALIKE: Final = 450_000
"""The cosine from which two texts have one form, with the default model."""


class NearFacts(NamedTuple):
    """The ids of the facts for an extractor."""

    nearest: dict[str, bool]
    """The nearest facts, the best first, and whether each may have verdicts."""
    is_full: bool
    is_by_meaning: bool
    marked: list[str]
    """The newest facts of the kind ``always``."""


def ranked_for_extractor(keeper: IndexKeeper, query: RecallQuery, now_us: int) -> NearFacts:
    """Return the facts of some scopes that are most like a text, without turns."""
    index, catalogue = keeper.index, keeper.index.catalogue
    is_fact = catalogue.live & filter_of(query.scopes, None)(catalogue)
    is_fact &= (catalogue.marks & TURN == 0) & catalogue.unexpired(now_us)
    (facts,) = is_fact.nonzero()
    marked = latest(facts[catalogue.marks[facts] & KIND == MARKED_ALWAYS], catalogue, FOUND_AT_MOST)
    (match,) = keeper.matches((query.question,), is_fact, now_us)
    # The index finds a few nearest vectors by their signs, without comparing all.
    most = _ALL_COMPARED // 2 if query.count <= _FEW_NEAREST else _ALL_COMPARED
    rows = facts
    if len(facts) > most and match.vector is not None:
        (holding, shares), count = match.by_words, 2 * query.count
        by_meaning = index.vectors.nearest(match.vector, count, is_fact, in_order=False)
        rows = np.union1d(by_meaning, holding[highest(holding, shares, catalogue.dots, count)])
    ((_, lexical, semantic),) = own_scores(index, [match], rows)
    scores = lexical + semantic
    if not match.has_vector:
        rows, scores = rows[lexical > 0], lexical[lexical > 0]
    best = rows[ranked(rows, scores, catalogue.dots, query.count)]
    keys, is_judged = catalogue.keys_in(best.tolist()), catalogue.marks[best] & JUDGED != 0
    nearest = dict(zip(keys, is_judged.tolist(), strict=True))
    is_by_meaning = match.has_vector and not keeper.degraded
    return NearFacts(
        nearest, len(best) >= query.count, is_by_meaning, catalogue.keys_in(marked.tolist())
    )


def compared(index: SpaceIndex, rows: Slots, matches: Sequence[Matches], count: int) -> Slots:
    """Return the slots to compare with some questions: all ``rows``, or else their seeds."""
    if len(rows) <= _ALL_COMPARED:
        return rows
    is_row = np.zeros(len(index.catalogue.live), np.bool_)
    is_row[rows] = True
    masks = is_row, is_row & (index.catalogue.marks & KIND == MARKED_WISH)
    seeds = [one.seeds(mask, count, Weights()) for one in matches for mask in masks]
    return np.unique(np.concatenate(seeds))


class OwnScores(NamedTuple):
    """The scores of some slots for one question, by their own words and by their meaning."""

    rows: Slots
    lexical: Scores
    semantic: Scores


def own_scores(index: SpaceIndex, matches: Sequence[Matches], rows: Slots) -> list[OwnScores]:
    """Return the scores of some slots for each question, by one matrix product."""
    if not len(rows):
        return [OwnScores(rows, _NO_SCORES, _NO_SCORES)] * len(matches)
    vectors = [one.vector for one in matches if one.vector is not None]
    cosines = iter(index.vectors.cosines_of_all(rows, np.array(vectors)) if vectors else ())
    scores = []
    for match in matches:
        by_slot = np.zeros(len(index.catalogue.live), np.int64)
        by_slot[match.by_words[0]] = match.by_words[1]
        lexical = by_slot[rows]
        semantic = match.standardised(next(cosines)) if match.has_vector else 0 * lexical
        scores.append(OwnScores(rows, lexical, semantic))
    return scores


def with_alike(index: SpaceIndex, match: Matches, own: OwnScores, models: Slots) -> OwnScores:
    """Count a text that resembles one of ``models`` as at least half as near to the question."""
    rows = [row for row in map(index.vectors.row, models.tolist()) if row is not None]
    if not (rows and match.has_vector):
        return own
    alike = match.standardised(index.vectors.cosines_of_all(own.rows, np.array(rows)).max(axis=0))
    least = np.where(alike >= _ALIKE * match.scale, alike // 2, own.semantic)
    return own._replace(semantic=np.maximum(own.semantic, least))
