"""Guesses which hits among a team's topics relate to a request, and so may fill its prompt.

The floor of recall lets about one unrelated text in a thousand pass, and every hit above that text
with it. A team has thousands of findings, so its prompts need a higher bar.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from crdtmem.recall.statements import meaningful_terms

_LEAST_SCORE: Final = 0.15
_SHARE_OF_BEST: Final = 1 / 3


def are_related(request: str, hits: Sequence[tuple[float, str | None]]) -> list[bool]:
    """Return for each score and topic whether the score is high, or the request names the topic."""
    asked = meaningful_terms([request])
    least = max([_LEAST_SCORE, *[score * _SHARE_OF_BEST for score, _ in hits]])
    return [score >= least or bool(asked & meaningful_terms([name or ""])) for score, name in hits]
