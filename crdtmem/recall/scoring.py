"""Combines words, meaning, neighbours, speaker, recency, trust and confidence into one score.

All parts have the same scale. The lexical part is the share of the question's information that a
text holds, the semantic part the cosine of the vectors. A part of the neighbours' scores is added,
because in a conversation the answer often stands beside the text with the question's words; it
shrinks with the distance. If the sum so far is positive and the question names the speaker, it
counts double. Recency, trust and confidence count only if the caller gives them a weight. *Manner*
is a bonus for texts of the kind that the question asks for (see ``cues``), and *update* a bonus for
texts that update an earlier hit (see ``updates``). All parts are returned, to explain the score.

Invariants: all numbers are integers in millionths, so the order of summation does not matter.
Documents that a filter excludes add nothing to their neighbours.

The weights are round numbers on a plateau: on questions about five real conversations, recall
changes by less than two hundredths if those of meaning and speaker are halved or doubled, or those
of neighbours doubled.

Sources: Bruch, Gai & Ingber, "An Analysis of Fusion Functions for Hybrid Retrieval"; smoothing by
neighbours as in passage retrieval.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from crdtmem.lean_dataclass import hashable_dataclass
from crdtmem.recall.cues import ANYTHING, OWN, PINNED, WISH, Wanted
from crdtmem.recall.documents import NONE, ONE, Catalogue, Slots, ranked

PARTS: Final = (
    "lexical", "semantic", "neighbours", "speaker", "recency", "trust", "confidence", "manner",
    "update",
)  # fmt: skip
"""The parts of a score, in the order of the rows that ``parts`` returns."""

WISHES: Final = 4
"""The most standing wishes that get a bonus, so that the answer has room for facts too."""

_THOUSAND: Final = 1000
DAY_US: Final = 86_400_000_000


@hashable_dataclass(slots=True)
class Weights:
    """The weight of each part, in thousandths.

    ``neighbours`` has a weight per step of distance, before and after; ``speaker`` multiplies the
    sum of the parts before it. Recency is 1 for a new document and half after ``half_life_us``;
    trust is half at trust 1, and approaches 1 above. A document that was not written again for
    ``half_life_days`` loses a quarter of its score, and an older one at most half; 0 switches this
    fading off.
    """

    lexical: int = 1000
    semantic: int = 500
    neighbours: tuple[int, ...] = (300, 200, 100)
    speaker: int = 1000
    recency: int = 0
    trust: int = 0
    confidence: int = 0
    manner: int = 1000
    update: int = 1000
    half_life_us: int = 30 * DAY_US
    half_life_days: int = 0


DEFAULT_WEIGHTS: Final = Weights()


def chosen(weights: Mapping[str, int], half_life_days: int = 0) -> Weights:
    """Return the default weights with the given ones replaced."""
    if not (weights or half_life_days):
        return DEFAULT_WEIGHTS
    named: dict[str, Any] = dict(weights)
    return replace(DEFAULT_WEIGHTS, half_life_days=half_life_days, **named)


def around(catalogue: Catalogue, slots: Slots, steps: int) -> Slots:
    """Return the slots with their neighbours up to ``steps`` away, ascending and distinct."""
    seen = np.zeros(len(catalogue.live), np.bool_)
    seen[slots] = True
    for neighbour in _links(catalogue):
        at: NDArray[Any] = slots
        for _ in range(steps):
            at = neighbour[at]
            seen[at] = True
    seen[NONE] = False
    return seen.nonzero()[0]


def _links(catalogue: Catalogue) -> tuple[NDArray[np.int32], ...]:
    """Return the arrays that lead along the threads; none if there is no thread."""
    return (catalogue.before, catalogue.after) if catalogue.has_threads else ()


def parts(
    catalogue: Catalogue,
    slots: Slots,
    lexical: NDArray[np.int64],
    semantic: NDArray[np.int64],
    speakers: Collection[int],
    now_us: int,
    weights: Weights = DEFAULT_WEIGHTS,
    wanted: Wanted = ANYTHING,
) -> NDArray[np.int64]:
    """Return the weighted parts of the scores of ``slots``, one row for each of ``PARTS``.

    ``lexical`` and ``semantic`` are indexed by slot, in millionths, and 0 for excluded documents;
    ``speakers`` are the numbers of the speakers that the question names.
    """
    rows = np.zeros((len(PARTS), len(slots)), np.int64)
    rows[0] = lexical[slots] * weights.lexical
    rows[1] = semantic[slots] * weights.semantic
    for neighbour in _links(catalogue):
        at: NDArray[Any] = slots
        for weight in weights.neighbours:
            at = neighbour[at]
            own = lexical[at] * weights.lexical + semantic[at] * weights.semantic
            rows[2] += own * weight // _THOUSAND
    said = np.maximum(rows[0] + rows[1] + rows[2], 0)
    if speakers:
        named = np.isin(catalogue.speaker[slots], list(speakers))
        rows[3] = np.where(named, said * weights.speaker // _THOUSAND, 0)
    if wanted.own or wanted.wishes:
        marks = catalogue.marks[slots]
        times = np.where(marks & OWN, int(wanted.own), 0)
        if wanted.wishes:
            wishes = np.flatnonzero(marks & WISH)
            best = wishes[ranked(slots[wishes], said[wishes], catalogue.dots, WISHES)]
            times[best] += 2
            # A wish counts for all work, so it need not be near to the question.
            rows[7, best] = said.max(initial=0) // 3
        rows[7] = (rows[7] + said * times) * weights.manner // _THOUSAND
    if weights.recency:
        age_us = np.maximum(now_us - catalogue.recorded_us[slots], 0)
        half_life_s = max(weights.half_life_us // ONE, 1)
        rows[4] = ONE * half_life_s // (half_life_s + age_us // ONE) * weights.recency
    if weights.half_life_days:
        # By whole days, so that answers stay equal for a day, in all regions.
        days = np.maximum(now_us // DAY_US - catalogue.recorded_us[slots] // DAY_US, 0)
        fades = catalogue.marks[slots] & PINNED == 0
        lost = days * (said + rows[3] + rows[7]) // (2 * (weights.half_life_days + days))
        rows[4] -= np.where(fades, lost, 0)
    if weights.trust:
        trust = catalogue.trust[slots].astype(np.int64)
        rows[5] = trust * ONE // (1 + np.abs(trust)) * weights.trust
    if weights.confidence:
        rows[6] = catalogue.confidence[slots].astype(np.int64) * weights.confidence
    return rows // _THOUSAND
