"""Writes stored texts and names into a prompt so that they cannot pass for its structure.

A line is ``- text (author, date; note: text)``. A text that could close these brackets, or that
looks like an origin or a note, becomes a JSON string. Any other text stays bare, to save tokens.
"""

from __future__ import annotations

import json
import re
import unicodedata
from typing import Final

from crdtmem.api.facts.fact import one_line

_STRUCTURE: Final = re.compile(
    r"""
    ^\s*"                                               # a text that is quoted already
    | [,(]\s*\d{4}\W\d\d\W\d\d                          # the date of an origin
    | \([^(),]*,[^()]{0,40}\d{4}                        # an origin with another form of date
    | \)\s*[-*\u2010-\u2015\u2022\u2212]\s              # the beginning of the next line
    | ;[^;:]{0,80}\b(?:said|before|now|by|earlier|written|evidence|began)\s*:  # a note
    """,
    re.VERBOSE | re.IGNORECASE,
)
_SIGN_OF_STRUCTURE: Final = re.compile(r'["();\d]')
"""Each match of ``_STRUCTURE`` has one of these, which are found many times faster."""
_LIKE_NOTE: Final = re.compile(r"\b(?:said|before|now|by)\s*:|,[^,]*\w\s*$", re.IGNORECASE)
_NO_NAME: Final = re.compile(r'[,;()"]|\ssaid\b', re.IGNORECASE)


def quoted_text(text: str) -> str:
    """Return a text on one line; as a JSON string if a part of it could pass for structure."""
    seen = _as_seen(text)
    if not _SIGN_OF_STRUCTURE.search(seen):
        return one_line(text)
    return _written(text, is_bare=_is_balanced(seen) and not _STRUCTURE.search(seen))


def quoted_note(text: str) -> str:
    """Return a text for a note, in which an ending such as ``, billing`` would name an author."""
    return _written(text, is_bare=False) if _LIKE_NOTE.search(_as_seen(text)) else quoted_text(text)


def quoted_name(name: str) -> str:
    """Return an author or a kind; as a JSON string if it could pass for two, or for a speaker."""
    return _written(name, is_bare=not _NO_NAME.search(_as_seen(name)))


def _written(text: str, *, is_bare: bool) -> str:
    return one_line(text) if is_bare else json.dumps(one_line(text), ensure_ascii=False)


def _as_seen(text: str) -> str:
    """Return a text without invisible letters, and with wide punctuation as that of ASCII."""
    if text.isascii():
        return text
    letters = unicodedata.normalize("NFKC", text)
    if letters.isprintable():
        return letters
    return "".join([one for one in letters if unicodedata.category(one) != "Cf"])


def _is_balanced(text: str) -> bool:
    depth = 0
    for bracket in re.findall(r"[()]", text):
        depth += 1 if bracket == "(" else -1
        if depth < 0:
            return False
    return depth == 0
