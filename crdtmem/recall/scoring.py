"""Combines words, meaning, neighbours, speaker, dates, recency, trust and confidence into a score.

All parts have the same scale. The lexical part is the share of the question's information that a
text holds, the semantic part the cosine of the vectors, standardised for the model (see
``embedders.traits``). A part of the neighbours' scores is added, because in a conversation the
answer often stands beside the text with the question's words; it shrinks with the distance. If the
sum so far is positive and the question names the speaker, it counts double. Recency, trust and
confidence count only if the caller gives them a weight. *Manner* is a bonus for standing wishes if
the question asks for work (see ``cues``); it lifts no wish past the two best texts. *Update* is a
bonus for texts that update an earlier hit (see ``updates``). *Date* doubles the texts of a period
that the question names (see ``dates``), and adds half to those that tell a time if it asks when.
*Weak* brings the texts that nothing relates to the question below 0. All parts are returned, to
explain the score.

An assistant's reply is long and repeats its user's topic in other words, so it matches many
questions that the user's own turn answers. Unless the question asks for replies, *manner* takes
half of a reply's score, and gives half of its lead over the median reply to both adjacent turns.
But a reply that has more of the question's words than all other kinds of text is likely the answer
itself: it loses nothing, and with half as many again it counts double, to stay ahead of its turns.

Invariants: all numbers are integers in millionths, so the order of summation does not matter.
Documents that a filter excludes add nothing to their neighbours.

The weights are round numbers on a plateau: on questions about five real conversations, recall
changes by less than two hundredths if those of meaning and speaker are halved or doubled, or those
of neighbours doubled.

Sources: Bruch, Gai & Ingber, "An Analysis of Fusion Functions for Hybrid Retrieval"; smoothing by
neighbours as in passage retrieval.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from crdtmem.api.facts.search_query import RecallQuery
from crdtmem.crdt.units import DAY_US
from crdtmem.recall.cues import (
    ANYTHING,
    ASKS,
    PREFERENCE,
    PROMISE,
    REPLY,
    TIMED,
    WISH,
    Wanted,
)
from crdtmem.recall.documents import ONE, Catalogue, Slots, ranked
from crdtmem.recall.embedders.traits import Floor
from crdtmem.recall.labels import PINNED

PARTS: Final = (
    "lexical", "semantic", "neighbours", "speaker", "recency", "trust", "confidence", "manner",
    "update", "date", "weak",
)  # fmt: skip
"""The parts of a score, in the order of the rows that ``parts`` returns."""

LEXICAL, SEMANTIC, MANNER, UPDATE, DATE, WEAK = map(
    PARTS.index, ("lexical", "semantic", "manner", "update", "date", "weak")
)

_UNASKED: Final = slice(PARTS.index("recency"), PARTS.index("confidence") + 1)

WISHES: Final = 6
"""The most standing wishes and preferences that get a bonus, so that facts have room too."""

_LEADING_TEXTS: Final = 2
"""The number of best texts that no wish passes by its bonus."""

_THOUSAND: Final = 1000

_OF_QUESTION: Final = 300
"""What a turn gets of the question before it, in thousandths, beside the weight of a neighbour."""
_BY_NEARNESS: Final = np.array([0, 750, 1000])
"""What a text gains outside a named period, near it and within it, in thousandths of its score."""
_OF_PERIOD: Final = np.array([0, ONE // 20, ONE // 4])
"""What such a text gains even if nothing else of it matches, if the question is short."""
_SHORT_QUESTION: Final = 4
"""The words of a short question. In a longer one, each word and each date count for less."""
RELATING_SHARE: Final = 2 * ONE // 5
"""The share of a question's words that relates a text to it, whatever its meaning."""
_HIGHEST: Final = np.iinfo(np.int64).max
_FEW_RELATED: Final = 64
_BELOW_ZERO: Final = ONE // 1000


@dataclass(slots=True, unsafe_hash=True)
class Weights:
    """The weight of each part, in thousandths.

    ``neighbours`` has a weight per step of distance, before and after; ``speaker`` multiplies the
    sum of the parts before it. Recency is 1 for a new document and half after ``half_life_us``;
    trust is half at trust 1, and approaches 1 above. A document that was not written again for
    ``half_life_days`` loses a quarter of its score, and an older one at most half; 0 switches this
    fading off. Without ``has_floor``, only a text that does not match at all is weak.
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
    date: int = 1000
    has_floor: bool = True


DEFAULT_WEIGHTS: Final = Weights()


def chosen(query: RecallQuery, half_life_days: int = 0) -> Weights:
    """Return the default weights with those of a question in their places."""
    if query.has_floor and not (query.weights or half_life_days):
        return DEFAULT_WEIGHTS
    named: dict[str, Any] = {**query.weights, "has_floor": query.has_floor}
    return replace(DEFAULT_WEIGHTS, half_life_days=half_life_days, **named)


class Surroundings(NamedTuple):
    """The candidates of a search with their neighbours, and how each matches the question.

    ``marks``, ``lexical`` and ``semantic`` have an element for each of these texts, after a 0 that
    stands for all excluded ones. ``own`` indexes them for each of the candidates' ``slots``, and
    ``near`` for their ``neighbours``.
    """

    slots: Slots
    own: Slots | slice
    near: Slots
    marks: NDArray[np.uint16]
    lexical: NDArray[np.int64]
    semantic: NDArray[np.int64]


def around(catalogue: Catalogue, slots: Slots, steps: int) -> Slots:
    """Return the slots with their neighbours up to ``steps`` away, ascending and distinct."""
    return united(slots, neighbours(catalogue, slots, steps), catalogue.live)


def united(slots: Slots, others: Slots, allowed: NDArray[np.bool_]) -> Slots:
    """Return the allowed slots of two arrays, ascending and distinct."""
    seen = np.zeros(len(allowed), np.bool_)
    seen[slots] = seen[others] = True
    seen &= allowed
    return seen.nonzero()[0]


def neighbours(catalogue: Catalogue, slots: Slots, steps: int) -> Slots:
    """Return a row of slots for each step back, then for each step on; none without threads."""
    steps = steps if catalogue.has_threads else 0
    rows = np.empty((2 * steps, len(slots)), np.int64)
    for row in range(2 * steps):
        links = catalogue.before if row < steps else catalogue.after
        rows[row] = links.take(rows[row - 1] if row % steps else slots)
    return rows


def standing(
    catalogue: Catalogue, slots: Slots | slice, allowed: NDArray[np.bool_]
) -> NDArray[np.bool_]:
    """Return which slots hold a standing wish or a preference.

    A turn that the assistant answers with a promise is a wish, whatever its own words are.
    ``allowed`` is indexed by slot: a promise that a filter excludes does not count.
    """
    marks = catalogue.marks[slots]
    is_wish: NDArray[np.bool_] = marks & (WISH | PREFERENCE) != 0
    if catalogue.has_threads:
        after = catalogue.after[slots]
        is_accepted = (catalogue.marks.take(after) & PROMISE != 0) & allowed.take(after)
        is_wish |= is_accepted & (marks & REPLY == 0)
    return is_wish


def parts(
    catalogue: Catalogue,
    found: Surroundings,
    speakers: Collection[int],
    now_us: int,
    weights: Weights = DEFAULT_WEIGHTS,
    wanted: Wanted = ANYTHING,
    allowed: NDArray[np.bool_] | None = None,
    nearness: NDArray[np.int64] | None = None,
) -> NDArray[np.int64]:
    """Return the weighted parts of the candidates' scores, one row for each of ``PARTS``.

    ``speakers`` are the numbers of the speakers that the question names. ``allowed`` flags all
    slots that the filter admits, and ``nearness`` has that of all slots to the periods that the
    question names.
    """
    slots, own = found.slots, found.own
    rows = np.zeros((len(PARTS), len(slots)), np.int64)
    has_replies = catalogue.has_threads or catalogue.has_lone_replies
    is_plain = not (has_replies or speakers or wanted.when or wanted.wishes)
    if is_plain and nearness is None and weights is DEFAULT_WEIGHTS:
        # The same numbers as below: the weights are a whole and a half.
        rows[0], rows[1] = found.lexical[own], found.semantic[own] >> 1
        return rows
    by_words, by_meaning = found.lexical * weights.lexical, found.semantic * weights.semantic
    rows[0], rows[1] = by_words[own], by_meaning[own]
    matches = by_words + by_meaning
    if len(found.near):
        rows[2] = _from_neighbours(found, matches, weights.neighbours)
    said = np.maximum(rows[0] + rows[1] + rows[2], 0)
    if speakers:
        named = (catalogue.speaker[slots] == np.array([*speakers])[:, None]).any(axis=0)
        rows[3] = np.where(named, said * weights.speaker // _THOUSAND, 0)
    if weights.manner and wanted.people and has_replies:
        handed = _from_replies(found, matches)
        manner = handed + _of_replies(found.marks[own], rows[0], said + handed, wanted)
        if speakers:
            manner += handed * named * weights.speaker // _THOUSAND
        rows[7] = manner * weights.manner // _THOUSAND
    if nearness is not None or wanted.when:
        gained = of_dates(catalogue, slots, rows.sum(axis=0), wanted, nearness)
        rows[DATE] = gained * weights.date // _THOUSAND
    if wanted.wishes and weights.manner:
        allowed = catalogue.live if allowed is None else allowed
        rows[7] += _of_wishes(catalogue, slots, rows.sum(axis=0), allowed, weights.manner)
    if weights.recency:
        age_us = np.maximum(now_us - catalogue.recorded_us[slots], 0)
        half_life_s = max(weights.half_life_us // ONE, 1)
        rows[4] = ONE * half_life_s // (half_life_s + age_us // ONE) * weights.recency
    if weights.half_life_days:
        gained = said + rows[3] + rows[7] + rows[DATE]
        rows[4] -= faded(catalogue, slots, gained, now_us, weights.half_life_days)
    if weights.trust:
        trust = catalogue.trust[slots].astype(np.int64)
        rows[5] = trust * ONE // (1 + np.abs(trust)) * weights.trust
    if weights.confidence:
        rows[6] = catalogue.confidence[slots].astype(np.int64) * weights.confidence
    rows //= _THOUSAND
    return rows


def faded(
    catalogue: Catalogue, slots: Slots, scores: NDArray[np.int64], now_us: int, half_life_days: int
) -> NDArray[np.int64]:
    """Return what each of ``slots`` loses of its score by its age."""
    # By whole days, so that answers stay equal for a day, in all regions.
    days = np.maximum(now_us // DAY_US - catalogue.recorded_us[slots] // DAY_US, 0)
    fades = catalogue.marks[slots] & PINNED == 0
    return np.where(fades, days * scores // (2 * (half_life_days + days)), 0)


def _from_neighbours(
    found: Surroundings, matches: NDArray[np.int64], shares: tuple[int, ...]
) -> NDArray[np.int64]:
    """Return what each candidate gets from the texts before and after it in its thread."""
    near, marks = matches.take(found.near), found.marks
    # An answer does not repeat the words of its question. The assistant's replies do.
    answers = (marks[found.near[0]] & ASKS != 0) & (marks[found.own] & REPLY == 0)
    gained: NDArray[np.int64] = answers * near[0] * _OF_QUESTION // _THOUSAND
    near *= np.array(2 * shares)[:, None]
    near //= _THOUSAND
    gained += near.sum(axis=0)
    return gained


def _length(wanted: Wanted) -> int:
    return max(wanted.length, _SHORT_QUESTION)


def of_dates(
    catalogue: Catalogue,
    slots: Slots,
    scores: NDArray[np.int64],
    wanted: Wanted,
    nearness: NDArray[np.int64] | None,
) -> NDArray[np.int64]:
    """Return what each of ``slots`` gains by telling a time, and by lying in a named period."""
    so_far = np.maximum(scores, 0)
    gained: NDArray[np.int64] = so_far // 2 * (wanted.when & (catalogue.marks[slots] & TIMED != 0))
    if nearness is not None:
        near = nearness[slots]
        gained += (so_far + gained) * _BY_NEARNESS[near] // _THOUSAND
        gained += _OF_PERIOD[near] * _THOUSAND * _SHORT_QUESTION // _length(wanted)
    return gained


def of_question(lexical: NDArray[np.int64], wanted: Wanted) -> NDArray[np.int64]:
    """Return scores by words as shares of a short question: in a long one, a word counts less."""
    is_long = wanted.length > _SHORT_QUESTION
    return lexical * wanted.length // _SHORT_QUESTION if is_long else lexical


def related(found: Surroundings, wanted: Wanted, floor: Floor) -> NDArray[np.bool_]:
    """Return which candidates match the question, or have a neighbour that does."""
    is_match = matching(found.lexical, found.semantic, wanted, floor)
    is_related: NDArray[np.bool_] = is_match[found.own]
    return is_related | is_match.take(found.near).any(axis=0) if len(found.near) else is_related


def matching(
    lexical: NDArray[np.int64], semantic: NDArray[np.int64], wanted: Wanted, floor: Floor
) -> NDArray[np.bool_]:
    """Return which texts match the question by their own scores.

    A text matches by two fifths of the words of a short question, or as many of a longer one; by a
    semantic part of ``floor``; or, if the floor allows it, by a mix of the two. Without a floor,
    any word or any positive part will do. No weight and no bonus counts, so the answer is the same
    for every caller.
    """
    of_words = of_question(lexical, wanted) * max(floor.cosine, 1)
    of_meaning = np.maximum(semantic, 0) * RELATING_SHARE
    share = of_words + of_meaning if floor.adds_words else np.maximum(of_words, of_meaning)
    is_match: NDArray[np.bool_] = share >= max(floor.cosine * RELATING_SHARE, 1)
    return is_match


def weakness(
    rows: NDArray[np.int64],
    scores: NDArray[np.int64],
    is_related: NDArray[np.bool_],
    weights: Weights,
) -> NDArray[np.int64]:
    """Return the part ``weak`` for the other parts: it brings weak texts below 0, in their order.

    A text is weak if it is not related, and answers worse than all that are. So the floor, which is
    a guess, changes no order that the question gives. Recency, trust and confidence say nothing of
    the question, and save no text. ``scores`` are the sums of ``rows``.
    """
    has_unasked = weights.recency or weights.trust or weights.confidence or weights.half_life_days
    answering = scores - np.add.reduce(rows[_UNASKED]) if has_unasked else scores
    of_related = answering[is_related]
    if len(of_related) > _FEW_RELATED:
        lowest = np.minimum.reduce(of_related[of_related > 0], initial=_HIGHEST)
    else:
        lowest = min([one for one in of_related.tolist() if one > 0], default=_HIGHEST)
    is_weak = answering < lowest
    highest = np.maximum.reduce(scores[is_weak], initial=-_BELOW_ZERO)
    weak: NDArray[np.int64] = is_weak * -(int(highest) + _BELOW_ZERO)
    return weak


def _from_replies(found: Surroundings, matches: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return what each candidate gets from the assistant's replies before and after it.

    Only the match above that of the median reply counts. In a language that the model or the stop
    words do not cover, every reply matches somewhat, which would lift all turns above all facts.
    """
    own, near, is_reply = found.own, found.near, found.marks & REPLY != 0
    replies = matches[own][is_reply[own]]
    if not (len(replies) and len(near)):
        return np.zeros(len(found.slots), np.int64)
    replies.partition(middle := (len(replies) - 1) // 2)
    above = np.maximum(matches - max(replies[middle], 0), 0) * is_reply
    handed: NDArray[np.int64] = (above[near[0]] + above[near[len(near) // 2]]) // 2 * ~is_reply[own]
    return handed


def _of_replies(
    marks: NDArray[np.uint16], lexical: NDArray[np.int64], said: NDArray[np.int64], wanted: Wanted
) -> NDArray[np.int64]:
    """Return what each of the assistant's replies gains or loses, and 0 for other texts.

    ``lexical`` are the texts' scores by words, and ``said`` those of their whole content.
    """
    is_reply = marks & REPLY != 0
    others = lexical[~is_reply].max(initial=0)
    # An earlier reply may help with new work, but is not its answer.
    is_answer = (2 * lexical > 3 * others) & (not wanted.wishes)
    return np.where(is_reply, np.where(lexical > others, said * is_answer, -(said // 2)), 0)


def best_wishes(
    catalogue: Catalogue, slots: Slots, scores: NDArray[np.int64], allowed: NDArray[np.bool_]
) -> Slots:
    """Return the indexes into ``slots`` of the standing wishes that apply to a request."""
    (found,) = standing(catalogue, slots, allowed).nonzero()
    return found[ranked(slots[found], scores[found], catalogue.dots, WISHES)]


def _of_wishes(
    catalogue: Catalogue,
    slots: Slots,
    scores: NDArray[np.int64],
    allowed: NDArray[np.bool_],
    weight: int,
) -> NDArray[np.int64]:
    """Return the bonus of the best wishes, which lifts none past the best texts without it."""
    bonus = np.zeros(len(slots), np.int64)
    best = best_wishes(catalogue, slots, scores, allowed)
    leading = scores[ranked(slots, scores, catalogue.dots, _LEADING_TEXTS)]
    if len(best) and leading[0] > 0:
        # A wish counts for all work, so it need not be near to the question.
        offered = (2 * np.maximum(scores[best], 0) + leading[0] // 3) * weight // _THOUSAND
        # The wishes keep their order, each a millionth below the one before.
        highest = leading[leading > 0][-1] - _THOUSAND * np.arange(1, len(best) + 1)
        bonus[best] = np.clip(highest - scores[best], 0, offered)
    return bonus
