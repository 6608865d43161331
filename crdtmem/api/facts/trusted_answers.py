"""Chooses the hits that keep their place against hits of lower trust.

Scores come from words, and any writer can choose its words: sixty copies of a question outrank its
answer, and would push that out of the hits or out of the budget of a prompt. So the best few
answers of higher trust stay among the hits, and get the budget first. An *answer* holds at least a
third of the question's words, weighted by their rarity: a trusted fact on another matter displaces
nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

TRUSTED_ANSWERS: Final = 3
"""The most hits that keep their place."""

LEAST_SHARE: Final = 333_333
"""The least lexical part of an answer, in millionths."""


def trusted_answers(trusts: Sequence[int], shares: Sequence[int]) -> list[int]:
    """Return the indexes of the answers that keep their place, the most trusted first.

    Both arguments have an element for each hit, the best first: its trust and its lexical part.
    """
    lowest = min(trusts, default=0)
    answers = [
        at for at, trust in enumerate(trusts) if trust > lowest and shares[at] >= LEAST_SHARE
    ]
    return sorted(answers, key=lambda at: -trusts[at])[:TRUSTED_ANSWERS]


def kept_hits(trusts: Sequence[int], shares: Sequence[int], count: int) -> list[int]:
    """Return the indexes of the ``count`` hits to return, ascending.

    They are the best ones, but a trusted answer takes the place of the last hit of lower trust.
    The first hit always stays.
    """
    kept = list(range(min(count, len(trusts))))
    answers = trusted_answers(trusts, shares)
    for answer in [at for at in answers if at >= count]:
        lower = [at for at in kept[1:] if trusts[at] < trusts[answer] and at not in answers]
        if lower:
            kept.remove(lower[-1])
            kept.append(answer)
    return sorted(kept)
