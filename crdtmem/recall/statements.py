"""Tells from their words whether two short texts speak of the same matter.

Short facts of one form have nearly the same vector and share most words: "The capital of Peru is
Lima" is close to every other capital, and "Ann lives in Oslo" to everything else about Ann. So
neither shows that one updates the other. The question does: it names the matter, and an update has
the words by which the earlier text answers it.

A *name* is a word that begins with a capital or a digit. Where a text has none, only the question's
words count.

Invariant: all functions are pure.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cache
from itertools import pairwise, product, takewhile
from typing import Final

from crdtmem.crdt.text.look_alikes import searchable
from crdtmem.recall.cues import listed, reports_change
from crdtmem.recall.query_terms import STOP_WORDS
from crdtmem.recall.recent_questions import kept_for_statements
from crdtmem.recall.terms import terms_in

Terms = frozenset[bytes]

_WORD: Final = re.compile(r"[^\W_]+")
_POSSESSIVES: Final = frozenset({"my", "our", "s"})
_LINKS: Final = frozenset({"s", "of", "for"})
"""Words that join two parts of a subject: "Ann's boat", "the capital of Peru"."""


def _terms_in(words: Iterable[str]) -> list[bytes]:
    return terms_in(searchable(" ".join(words)))


@cache
def _stop_terms() -> Terms:
    return frozenset(_terms_in([*STOP_WORDS, "s"]))


def meaningful_terms(words: Iterable[str]) -> Terms:
    """Return the terms of some words as the lexical index has them, without stop words."""
    return frozenset(_terms_in(words)) - _stop_terms()


@cache
def _filler_terms() -> Terms:
    return frozenset(_terms_in(listed("filler")))


@kept_for_statements
def always_counts(word: str) -> bool:
    """Return whether a word of a question counts in each ``Statement`` whose text has it."""
    return word.isascii() and bool(meaningful_terms([word]) - _filler_terms())


def is_name(word: str) -> bool:
    """Return whether a word begins with a capital or a digit."""
    return word[0].isupper() or word[0].isdigit()


def plain_words(text: str) -> list[str]:
    """Return the words of a text as they are written, without fillers such as *now* and *also*."""
    fillers, words = listed("filler"), _WORD.findall(text)
    if fillers.isdisjoint(map(str.lower, words)):
        return words
    return [
        word
        for word, after in zip(words, [*words[1:], ""], strict=False)
        if word.lower() not in fillers or (word == "New" and after[:1].isupper())
    ]


@kept_for_statements
def _is_cue(word: str) -> bool:
    """Return whether one of ``plain_words`` reports a change. There *New* begins a name."""
    return word != "New" and reports_change(word)


def subject_phrase(words: list[str]) -> list[str]:
    """Return the meaningful words of the phrase that ``plain_words`` begin with, in lower case.

    After an article it reaches to the verb *to be*: "the chief engineer of Acme is". Otherwise it
    is the first word with the names and linked words after it: "Parcel 17", "Ann Lee's boat".
    """
    lower = [word.lower() for word in words]
    articles, verbs = listed("article"), listed("being")
    meaningful = [
        at for at, word in enumerate(lower) if word not in STOP_WORDS and word not in articles
    ]
    if words and lower[0] in articles and not verbs.isdisjoint(lower):
        end = len([*takewhile(lambda word: word not in verbs, lower)])
    else:
        end = next((at + 1 for at in meaningful if not _is_cue(words[at])), 0)
        while end < len(words) and (
            is_name(words[end])
            or not _LINKS.isdisjoint(lower[end - 1 : end + 1])
            or (lower[end - 1] in articles and end > 1)
        ):
            end += 1
    return [
        lower[at] for at in meaningful if at < end and lower[at] != "s" and not _is_cue(words[at])
    ]


class _Wording:
    """The words of a short text, as far as they are the same for every question."""

    __slots__ = ("_subject", "_term_of", "meaningful", "names", "possessed", "terms", "words")

    def __init__(self, text: str) -> None:
        self.words = words = plain_words(text)
        self.terms = _terms_in(words)
        # Only in ASCII is each word sure to be one term.
        self._term_of = dict(zip(words, self.terms, strict=True)) if text.isascii() else None
        self.meaningful = frozenset(self.terms) - _stop_terms()
        self.names = self._meaningful([word for word in words if is_name(word)])
        self.possessed = self._meaningful(
            [word for before, word in pairwise(words[:4]) if before.lower() in _POSSESSIVES]
        )
        """What the text begins with after a possessive: *sister* in "My sister moved"."""
        self._subject: Terms | None = None

    def _meaningful(self, words: list[str]) -> Terms:
        if self._term_of is None:
            return meaningful_terms(words)
        return self.meaningful.intersection(map(self._term_of.__getitem__, words))

    def inner_names(self) -> Terms:
        """Return the names but for those that end the text, which are its value."""
        value = len([*takewhile(is_name, reversed(self.words))])
        return self._meaningful([*filter(is_name, self.words[: len(self.words) - value])])

    def subject(self) -> Terms:
        """Return the terms of ``subject_phrase``; "Moved to Rome" has none."""
        if self._subject is None:
            has_none = not self.words or _is_cue(self.words[0])
            self._subject = meaningful_terms(() if has_none else subject_phrase(self.words))
        return self._subject


_wording_of: Final = kept_for_statements(_Wording)


class Statement:
    """A short text, as it relates to the ``meaningful_terms`` of a question (``asked``)."""

    __slots__ = ("_asked", "_held", "_is_own", "_meaningful", "_said")

    def __init__(self, text: str, asked: Terms, *, is_own: bool) -> None:
        """``is_own`` says whether the text is about its author."""
        self._is_own = is_own
        self._said = _wording_of(text)
        self._meaningful = self._said.meaningful
        self._asked = asked
        self._held = self._meaningful & asked

    def has_subject_of(self, earlier: Statement) -> bool:
        """Return whether the text has the names by which the question refers to ``earlier``."""
        lacking = earlier._said.names & earlier._held - self._meaningful
        return not lacking or lacking.isdisjoint(earlier._said.inner_names())

    def is_about_other(self, earlier: Statement) -> bool:
        """Return whether the text begins with someone or something that ``earlier`` lacks.

        "My sister moved" says nothing about where I live, and "Bob moved" nothing about Peru.
        """
        subjects = self._said.possessed
        if not self._is_own:
            names = earlier._said.names & earlier._held
            if names and names.isdisjoint(self._meaningful):
                return True
            subjects |= self._leading(earlier)
        elif not earlier._said.possessed & self._asked <= self._meaningful:
            return True
        return not subjects <= earlier._meaningful | self._asked

    def _leading(self, earlier: Statement) -> Terms:
        """Return the subject of the text, unless it has none, or only turns ``earlier`` around.

        "Lima is the capital of Peru" begins with its value.
        """
        subject = self._said.subject()
        rest = self._meaningful - subject
        return frozenset() if rest and rest <= earlier._meaningful else subject

    def shares_topic(self, earlier: Statement) -> bool:
        """Return whether the text has the question's names in ``earlier``, and another word of it.

        It is true too if the question names nobody.
        """
        names = earlier._said.names & earlier._held
        return not names or (names <= self._meaningful and bool(self._topic(earlier)))

    def restates(self, earlier: Statement) -> bool:
        """Return whether the text answers the question by the same words as ``earlier``.

        Sharing only a name is not enough, unless the question has no other word.
        """
        if not (earlier._held and earlier._held <= self._held):
            return False
        topic = self._topic(earlier)
        if not topic:
            return earlier._held == self._asked
        return not self._has_other_roles(earlier, topic)

    def _topic(self, earlier: Statement) -> Terms:
        """Return the meaningful words of both texts that are not names."""
        return (self._meaningful & earlier._meaningful) - earlier._said.names

    def _has_other_roles(self, earlier: Statement, topic: Terms) -> bool:
        """Return whether the text says of somebody else what ``earlier`` says of its subject.

        "Cem's boss is Ann" has all words of "Ann's boss", but "'s boss" follows another name.
        """
        terms, names = earlier._said.terms, earlier._said.names & earlier._held
        named = [at for at, term in enumerate(terms) if term in names]
        if not named:
            return False
        topical = [at for at, term in enumerate(terms) if term in topic]
        name, word = min(product(named, topical), key=lambda pair: abs(pair[0] - pair[1]))
        if name < word:
            return self._has(terms[name + 1 : word + 1]) and not self._has(
                terms[named[0] : word + 1]
            )
        return self._has(terms[word:name]) and not self._has(terms[word : name + 1])

    def _has(self, phrase: list[bytes]) -> bool:
        return b" %b " % b" ".join(phrase) in b" %b " % b" ".join(self._said.terms)
