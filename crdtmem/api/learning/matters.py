"""Compares messages with the facts that a user wants forgotten, by their words.

These are guesses, so they only narrow a removal: they make ``forget`` ask before it deletes, and
they keep the sentences of a request to forget that are about something else.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple, Self

from crdtmem.api.facts.choice.phrases import has_cue
from crdtmem.crdt.turns import text_digest

_WORD: Final = re.compile(r"\w{3,}")
_TERM: Final = re.compile(r"[\u0e00-\u0eff\u3040-\u9fff]|[^\W\u0e00-\u0eff\u3040-\u9fff]{3,}|\d+")
"""A word, a number, or one letter of a script without spaces."""
_NAME: Final = re.compile(r"\d+|(?<=[\w,] )[A-Z]\w{2,}")
_SENTENCE_END: Final = re.compile(r"(?<=[.!?])(?<!\b[DM][rs]\.)\s+|(?<=[\n\u3002\uff01\uff1f])\s*")
_FILLERS: Final = frozenset({"the", "user", "has", "have", "had", "was", "are", "and", "with"})
_STEM_LETTERS: Final = 6
_FEW_WORDS: Final = 3


def words_of(text: str) -> set[str]:
    """Return the words of a text, without those that most facts have."""
    return {*_WORD.findall(text.lower())} - _FILLERS


def _terms(text: str) -> list[str]:
    """Return the digests of a text's stems, so that a process keeps no forgotten word."""
    found = [one for one in _TERM.findall(text.casefold()) if one not in _FILLERS]
    return [text_digest(one[:_STEM_LETTERS]) for one in found]


def _names(text: str) -> set[str]:
    return {*_terms(" ".join(_NAME.findall(text)))}


def says_more(message: str, fact: str) -> bool:
    """Return whether a message has a name, a number or several words that its fact lacks."""
    further = {*_terms(message)} - {*_terms(fact)}
    return len(further) > _FEW_WORDS or not further.isdisjoint(_names(message))


def asks_to_forget(text: str) -> bool:
    """Return whether a text has a word such as "forget" or "delete"."""
    return has_cue(text, "forgets") and not has_cue(text, "reminds")


def sentences_of(text: str) -> list[str]:
    """Return the sentences of a message."""
    return [*filter(None, map(str.strip, _SENTENCE_END.split(text)))]


class Matter(NamedTuple):
    """The terms of a forgotten memory."""

    terms: frozenset[str]
    telltale: frozenset[str]
    """Its names and numbers, and its last word, such as "peanuts" in "is allergic to peanuts"."""

    @classmethod
    def of(cls, text: str) -> Self:
        """Return the matter of a text."""
        terms = _terms(text)
        return cls(frozenset(terms), frozenset(_names(text).union(terms[-1:])))

    def is_told_by(self, text: str) -> bool:
        """Return whether a text has a telltale term, or most of the terms."""
        shared = self.terms.intersection(_terms(text))
        return 2 * len(shared) > len(self.terms) or not shared.isdisjoint(self.telltale)
