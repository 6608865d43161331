"""Judges from the scores of a prompt's searches which facts match, and which turns are relevant.

Both are measured against the best score, and turns also against a floor. A request such as "Order
me a pad thai" shares words with much small talk, so only a strong turn counts for it. A question is
often answered by a weaker turn, which then goes before facts that are merely the nearest. A sum
needs every entry, so all related facts match, and wishes lose their lead.

The numbers lie on a plateau of the suite ``prompts``.

Invariant: all functions are pure. Their guesses divide the room, and keep no fact out of a prompt
that has room for it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

from crdtmem.api.facts.prompts.dialogue import Aim

WISH_LEADS: Final = {
    Aim.REQUEST: 0.25,
    Aim.ANSWER: 0.25,
    Aim.REMARK: 0.125,
    Aim.PAST: 0,
    Aim.SUM: 0,
}
"""What a wish gains. With the default model, a quarter is an eighth in the cosine."""
OF_GUESS: Final = 0.6
"""The share of that lead for a fact that only reads like a wish."""
NUMBER_LEAD: Final = 0.2
"""What a text with a number gains for a sum."""
SHORT_REPLY_WORDS: Final = 120
"""Recall halves a reply for being wordy. A reply up to this length counts like any turn."""

_STRONG, _STRONG_OF_BEST = 0.85, 0.5
_POSSIBLE, _POSSIBLE_OF_BEST = 0.4, 0.25
"""The lowest scores of a turn: as a number, and as a share of the best hit's."""
_MATCHING_OF_BEST: Final = 0.8
_LEAST_ENTRY: Final = 0.15
_RERANKED_BEYOND: Final = 3
_RANK_OFFSET: Final = 2


class ScoredHit(NamedTuple):
    """A fact or a turn with its score of ``recall``, which is not above 0 if the hit is weak."""

    id: str
    score: float
    is_turn: bool


class ScoredText(NamedTuple):
    """A fact or a statement with its score by ``BY_MEANING``."""

    id: str
    score: float
    is_related: bool
    """Whether the text lies above the embedding model's floor, or has words of the question."""
    lead: float
    """What the text gains as a wish, or for a sum by having a number."""


class Found(NamedTuple):
    """The results for one question; ``hits`` are in order."""

    weight: float
    aim: Aim
    hits: Sequence[ScoredHit]
    facts: Sequence[ScoredText]
    statements: Sequence[ScoredText]
    """The user's turns from which no fact was learned, and which therefore stand in for facts."""


class Searched(NamedTuple):
    """The ids that the questions have found, each list in the order of its choice."""

    hits: Sequence[str] = ()
    """The best of both facts and turns."""
    matching: Sequence[str] = ()
    """The facts that match about as well as the best fact: a prompt that lacks one says so."""
    entries: Sequence[str] = ()
    """For a sum, the statements that may be further entries."""
    turns: Sequence[str] = ()
    """The turns that match strongly."""
    possible_answers: Sequence[str] = ()
    """For a question to the memory, the turns that match at all."""
    matching_statements: Sequence[str] = ()
    facts: Sequence[str] = ()
    """All near facts, among which wishes have a lead."""
    hit_facts: Sequence[str] = ()
    """The facts among ``hits``, which a date, an update or a neighbour may have put there."""
    related_statements: Sequence[str] = ()
    statements: Sequence[str] = ()


def searched(found: Sequence[Found], reranked: Sequence[str] = ()) -> Searched:
    """Merge the lists for some questions; ``reranked`` reorders the hits of the first."""
    lists = [*map(_lists_for, found)]
    if reranked and lists:
        first, is_turn = lists[0], {one.id for one in found[0].hits if one.is_turn}
        leading = filter(is_turn.__contains__, reranked[: len(first.turns) + _RERANKED_BEYOND])
        lists[0] = first._replace(hits=reranked, turns=[*leading, *first.turns])
    weights = [one.weight for one in found]
    return Searched(*[_fused(weights, ranked) for ranked in zip(*lists, strict=True)])


def _lists_for(found: Found) -> Searched:
    _, aim, hits, facts, statements = found
    facts, statements = sorted(facts, key=_rank), sorted(statements, key=_rank)
    if not hits:
        return Searched(facts=_ids(facts))
    top = max([one.score for one in facts], default=0)
    least = -inf if aim is Aim.SUM else top * _MATCHING_OF_BEST
    least_said = max([top, *[one.score for one in statements]]) * _MATCHING_OF_BEST
    best, turns = hits[0].score, [one for one in hits if one.is_turn]
    strong = max(best * _STRONG_OF_BEST, _STRONG)
    is_question = aim in (Aim.PAST, Aim.ANSWER)
    possible = max(best * _POSSIBLE_OF_BEST, _POSSIBLE) if is_question else inf
    numbered = statements if aim is Aim.SUM else ()
    return Searched(
        hits=_ids(hits),
        matching=[one.id for one in facts if one.is_related and one.score >= least],
        entries=[one.id for one in numbered if one.lead and one.score >= _LEAST_ENTRY],
        turns=[one.id for one in turns if one.score >= strong],
        possible_answers=[one.id for one in turns if one.score >= possible],
        matching_statements=[
            one.id for one in statements if one.is_related and one.score + one.lead >= least_said
        ],
        facts=_ids(facts),
        hit_facts=[one.id for one in hits if not one.is_turn],
        related_statements=[one.id for one in statements if one.is_related or one.lead],
        statements=_ids(statements),
    )


def _rank(text: ScoredText) -> float:
    return -text.score - text.lead


def _ids(scored: Sequence[ScoredHit | ScoredText]) -> list[str]:
    return [one.id for one in scored]


def _fused(weights: Sequence[float], rankings: Sequence[Sequence[str]]) -> list[str]:
    """Merge the ids for several questions by weighted reciprocal ranks."""
    if len(filled := [*filter(None, rankings)]) < 2:
        return [*dict.fromkeys(filled[0])] if filled else []
    scores = defaultdict[str, float](float)
    for weight, ranked in zip(weights, rankings, strict=True):
        for rank, name in enumerate(dict.fromkeys(ranked), _RANK_OFFSET):
            scores[name] -= weight / rank
    return sorted(scores, key=scores.__getitem__)
