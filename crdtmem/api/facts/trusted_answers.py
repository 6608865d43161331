"""Chooses the hits that keep their place against hits of lower trust.

Scores come from words, and any writer can choose its words: sixty copies of a question outrank its
answer, and would push that out of the hits or out of the budget of a prompt. So the best few
answers of higher trust stay among the hits, and get the budget first. The index says which texts
are *answers*: those with most of the question's words, or with its rare ones. So a trusted fact on
another matter displaces nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

TRUSTED_ANSWERS: Final = 3
"""The most hits that keep their place."""


def trusted_answers(trusts: Sequence[int], is_answer: Sequence[bool]) -> list[int]:
    """Return the indexes of the answers that keep their place, the most trusted first.

    Both arguments have an element for each hit, the best first.
    """
    lowest = min(trusts, default=0)
    answers = [at for at, trust in enumerate(trusts) if trust > lowest and is_answer[at]]
    return sorted(answers, key=lambda at: -trusts[at])[:TRUSTED_ANSWERS]


def kept_hits(trusts: Sequence[int], is_answer: Sequence[bool], count: int) -> list[int]:
    """Return the indexes of the ``count`` hits to return, ascending.

    They are the best ones, but a trusted answer takes the place of the last hit of lower trust.
    The first hit always stays.
    """
    kept = list(range(min(count, len(trusts))))
    answers = trusted_answers(trusts, is_answer)
    for answer in [at for at in answers if at >= count]:
        lower = [at for at in kept[1:] if trusts[at] < trusts[answer] and at not in answers]
        if lower:
            kept.remove(lower[-1])
            kept.append(answer)
    return sorted(kept)
