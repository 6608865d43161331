"""Reduces a statement to its spelling and its words, which ``crdt.facts.sides`` compares.

The resolver ``support`` reads with these functions, so a change needs a new version of it.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Set
from typing import Final

from crdtmem.crdt.text.look_alikes import searchable
from crdtmem.crdt.text.scripts import VOWEL_SIGNS, in_pieces

_MOST_CHARACTERS: Final = 4_096
"""Words beyond this length of a text are not compared."""

_NARROW: Final = {wide: wide - 0xFEE0 for wide in range(0xFF01, 0xFF5F)}
_SPELLED: Final = re.compile(r"\d+|[^\W\d]+|\S")
_WORD: Final = re.compile(
    rf"((?<!\w)-)?([0-9]+)(?:\.([0-9]+))?|((?:[^\W\d_]|[{VOWEL_SIGNS}])+)",
)
_END_OF_CLAUSE: Final = re.compile(r"[.,;:!?]\s|[,;!?](?=[^\x00-\x7f])|[。、।\n]")
_NEGATION: Final = re.compile(
    r"""n't\b | \b(?:
        not|no|never|none|neither|nor|cannot|without|nicht|kein(?:e[mnrs]?)?|nie|pas|jamais|aucune?
        |non|nunca|não|niet|geen|inte|ikke|není|değil|tidak|bukan|không|не|нет|ні|δεν|לא|لا|ليس|غير|안|못
    )\b | [不没沒未无無非않없] | ない|なかっ|ません|아니|아닙|ไม่|नहीं""",
    re.VERBOSE,
)


def spelling_of(text: str) -> str:
    """Return a text without case, spacing and a final stop. Signs and the order of words count."""
    folded = text.casefold().strip()
    if not folded.isascii():
        folded = unicodedata.normalize("NFC", folded.translate(_NARROW))
    return " ".join(_SPELLED.findall(folded.rstrip(".!?。। ") or folded))


def words_of(text: str) -> set[str]:
    """Return the words and numbers of a text; ``07.50`` and ``7.5`` are one number."""
    return _words(searchable(text[:_MOST_CHARACTERS]))


def stated_words(text: str, ignored: Set[str]) -> set[str]:
    """Return the words of a text, of which those in a negated clause equal no affirmed word."""
    folded = searchable(text[:_MOST_CHARACTERS])
    if not _NEGATION.search(folded):
        return _words(folded) - ignored
    found: set[str] = set()
    for clause in _END_OF_CLAUSE.split(folded):
        sign = "¬" if _NEGATION.search(clause) else ""
        found.update([sign + word for word in _words(clause) - ignored])
    return found


def _words(folded: str) -> set[str]:
    return {
        word or f"{sign}{whole.lstrip('0')}.{fraction.rstrip('0')}"
        for sign, whole, fraction, word in _WORD.findall(in_pieces(folded))
    }
