"""Splits a message into sentences.

Answers name their sentences by digests (``api.facts.origins``), so the rule must stay as it is.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Final

_END: Final = re.compile(
    r"(?<=[.!?])(?<!\b[DM][rs]\.)(?<!\bSt\.)(?<!\bMrs\.)(?<!\bProf\.)(?<!\be\.g\.)(?<!\bi\.e\.)"
    r"(?<!^\d\.)(?<!^\d\d\.)\s+|(?<=[\n\u3002\uff01\uff1f])\s*",
    re.MULTILINE,
)


def spaced_sentences(text: str) -> list[str]:
    """Return the sentences and lines of a text, each with the white space that follows it."""
    starts = sorted({0, len(text), *[end.end() for end in _END.finditer(text)]})
    return [text[start:end] for start, end in pairwise(starts)]


def sentences_of(text: str) -> list[str]:
    """Return the sentences and lines of a text."""
    return [*filter(None, map(str.strip, spaced_sentences(text)))]
