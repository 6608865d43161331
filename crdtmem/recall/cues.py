"""Classifies texts and questions by *cues*: words and phrases that show their purpose.

A text may be about its author ("I live in Oslo"), state a standing wish ("always answer briefly")
or a preference ("I prefer trains"), or report a change ("we moved"). A question may ask for a
summary, an order of events, work to be done, an experience or the past; any other question asks for
what holds now. ``scoring`` and ``updates`` prefer the texts that fit the question.

The cues of each language are in ``cues.toml``. Only the first 600 characters of a text count,
because people state their purpose at the beginning.

Invariant: all functions are pure.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from functools import cache
from typing import Final, NamedTuple

from crdtmem.crdt.text.look_alikes import unified
from crdtmem.recall.documents import SearchDocument
from crdtmem.recall.languages import listed_in, table
from crdtmem.recall.query_terms import question_words, word_count, words
from crdtmem.recall.recent_questions import kept_for_questions

OWN: Final = 1
"""The text is about its author: at least one word in fifty is *I*, *my* or the like."""
WISH: Final = 2
"""The author states a standing wish: an instruction, or something to avoid."""
CHANGE: Final = 4
"""The text reports something new or changed."""
PREFERENCE: Final = 16
"""The author says what they like or prefer, in a text of any length that is not a ``WISH``."""
ASKS: Final = 32
"""The text is a turn of a conversation, and has a question mark."""
REPLY: Final = 64
"""The text is a turn of the assistant in a conversation."""
PROMISE: Final = 128
"""The text is a reply that begins by accepting a wish: "Noted", "I'll keep that in mind"."""
STATEMENT: Final = 256
"""The text says one thing: it is short, and in a conversation it is a single sentence."""
TIMED: Final = 512
"""The text tells when something happened, as by "yesterday" or "last week"."""

STATEMENT_WORDS: Final = 25
"""The most words of a statement."""

_OF_QUESTIONS: Final = ("summary", "order", "work", "ever", "past", "tense", "replies", "when")
_ASSISTANTS: Final = frozenset({"assistant", "ai", "model", "bot"})
"""The roles under which chat protocols record the assistant's turns."""
_PROMISE_CHARACTERS: Final = 120
_NEXT_SENTENCE: Final = re.compile(r"[^\W_]{3}[.!?]+\s+\S|[\u3002\uff01\uff1f].")
_QUESTION_MARK: Final = re.compile(r"[?\uff1f\u061f](?![\w=&]+=)")
"""A question mark, but not that of a URL."""
_NEW_IN_NAME: Final = re.compile(r"New (?=[A-Z])")
"""In "New Mexico" the word reports no change."""
_FIRST_CHARACTERS: Final = 600
_WORDS_PER_OWN: Final = 50
_WISH_WORDS: Final = 30
"""From this many words on, only a ``standing`` cue makes a text a wish."""
_FIRST_CJK: Final = "\u3000"
_WORD: Final = re.compile(r"[^\W_]+|\|")
_END: Final = re.compile(r"[.!?…:;,()\"\n]+")
_ONE_CLAUSE: Final = re.compile(r"[a-z0-9 ]+[.!?]*")


class _Cues(NamedTuple):
    """The cues of one kind in all languages.

    ``phrases`` are listed under their longest word. ``anywhere`` are cues of scripts without
    spaces, which match any part of a text. ``words`` are the single ones and the phrases' keys.
    """

    single: frozenset[str]
    phrases: dict[str, list[str]]
    anywhere: tuple[str, ...]
    words: frozenset[str]

    def count(self, tokens: _Tokenized) -> int:
        """Return how often single words occur, and how many phrases do."""
        if tokens.text.isascii() and self.words.isdisjoint(tokens.distinct):
            return 0
        found = 0
        if not self.single.isdisjoint(tokens.distinct):
            found = len([word for word in tokens.words if word in self.single])
        for word in self.phrases.keys() & tokens.distinct:
            found += sum(map(tokens.clauses().__contains__, self.phrases[word]))
        if not tokens.text.isascii():
            found += len([cue for cue in self.anywhere if cue in tokens.text])
        return found


@cache
def listed(kind: str) -> frozenset[str]:
    """Return the cues of one kind in all languages."""
    return frozenset(
        {cue for language in table("cues").values() for cue in listed_in(language[kind])}
    )


@cache
def _cues(kind: str) -> _Cues:
    cues = listed(kind)
    anywhere = {cue for cue in cues if max(cue) >= _FIRST_CJK}
    single = {cue for cue in cues - anywhere if cue.isalnum()}
    phrases: dict[str, list[str]] = {}
    for cue in sorted(cues - anywhere - single):
        phrases.setdefault(max(cue.split(), key=len), []).append(f" {cue} ")
    return _Cues(
        frozenset(single), phrases, tuple(sorted(anywhere)), frozenset({*single, *phrases})
    )


@cache
def _matters() -> list[tuple[frozenset[str], list[str]]]:
    """Return the words of each state that may change, with the cues that report its change."""
    pairs = [pair for language in table("cues").values() for pair in language["matters"]]
    return [(frozenset(listed_in(state)), sorted(listed_in(change))) for state, change in pairs]


@cache
def _state_words() -> frozenset[str]:
    return frozenset([word for state, _ in _matters() for word in state])


def changes_of(state_words: Collection[str]) -> tuple[str, ...]:
    """Return the cues that report a change of what some words name: *moved* for *live*."""
    if _state_words().isdisjoint(state_words):
        return ()
    return tuple(
        [cue for state, cues in _matters() if not state.isdisjoint(state_words) for cue in cues]
    )


@cache
def _kinds_by_word(kinds: tuple[str, ...]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for kind in kinds:
        for word in _cues(kind).words:
            found.setdefault(word, []).append(kind)
    return found


def _kinds_in(tokens: _Tokenized, kinds: tuple[str, ...]) -> set[str]:
    """Return those of some kinds of which a text has a cue."""
    by_word = _kinds_by_word(kinds)
    possible = {kind for word in by_word.keys() & tokens.distinct for kind in by_word[word]}
    return {
        kind for kind in (possible if tokens.text.isascii() else kinds) if _cues(kind).count(tokens)
    }


class Wanted(NamedTuple):
    """The intent of a question, as far as its wording shows it.

    It may ask for work, to which standing ``wishes`` apply, or for the ``present`` state of
    something. ``changes`` are words that would report a change of that state: for a question with
    *live*, they include *moved*. ``people`` asks for what people said, as opposed to the
    assistant's replies. ``latest`` holds unless the question asks for an earlier state or for all
    of them, so also for work and for a question in the past ``tense``. ``when`` asks for a
    time. ``length`` is the number of its meaningful words.
    """

    wishes: bool = False
    present: bool = False
    changes: tuple[str, ...] = ()
    people: bool = False
    latest: bool = False
    tense: bool = False
    when: bool = False
    length: int = 0


ANYTHING: Final = Wanted()


@kept_for_questions
def wanted(question: str) -> Wanted:
    """Return what a question asks for."""
    tokens = _Tokenized(question)
    asks = _kinds_in(tokens, _OF_QUESTIONS).__contains__
    wants_summary = asks("summary")
    wants_overview = wants_summary or asks("order")
    work = not wants_overview and asks("work")
    ever = not work and asks("ever")
    is_latest = not (wants_overview or ever or asks("past"))
    is_tense = is_latest and asks("tense")
    is_present = is_latest and not (work or is_tense)
    return Wanted(
        wishes=work,
        present=is_present,
        changes=changes_of(tokens.distinct) if is_present else (),
        people=not (wants_summary or asks("replies")),
        latest=is_latest,
        tense=is_tense,
        when=asks("when"),
        length=word_count(question_words(question)),
    )


def is_past_tense(text: str) -> bool:
    """Return whether a text has an auxiliary verb in the past tense."""
    return _cues("tense").count(_Tokenized(text)) > 0


def is_addition(text: str) -> bool:
    """Return whether a text says that it adds to what held before, as by "also" or "started"."""
    return _cues("addition").count(_Tokenized(text)) > 0


def reports_change(text: str) -> bool:
    """Return whether a text has the flag ``CHANGE``."""
    return _cues("change").count(_beginning(text)) > 0


def marks_of(text: str) -> int:
    """Return the flags that the words of a text show, as a bit mask.

    They are ``OWN``, ``WISH``, ``PREFERENCE`` and ``CHANGE``.
    """
    return _marks_of(_beginning(text))


def _beginning(text: str) -> _Tokenized:
    return _Tokenized(_NEW_IN_NAME.sub("", text[:_FIRST_CHARACTERS]))


def _marks_of(tokens: _Tokenized) -> int:
    own = _cues("own").count(tokens)
    is_own = own > 0 and _WORDS_PER_OWN * own >= len(tokens.words)
    marks = OWN if is_own else 0
    if _cues("standing").count(tokens):
        marks |= WISH
    elif own and _cues("preference").count(tokens):
        marks |= PREFERENCE
    elif len(tokens.words) < _WISH_WORDS and _cues("wish").count(tokens):
        marks |= WISH
    if _cues("change").count(tokens):
        marks |= CHANGE
    return marks


def marks_of_document(document: SearchDocument) -> int:
    """Return the flags of a document's text, and those that depend on its speaker and thread."""
    text = document.text
    tokens = _beginning(text)
    marks = _marks_of(tokens) | (TIMED if _cues("time").count(tokens) else 0)
    is_short = len(text) <= _FIRST_CHARACTERS and len(words(text)) <= STATEMENT_WORDS
    if is_short and not (document.thread and _NEXT_SENTENCE.search(text)):
        marks |= STATEMENT
    if document.thread and _QUESTION_MARK.search(text):
        marks |= ASKS
    if document.thread and document.said_by.lower() in _ASSISTANTS:
        # The assistant's advice is not a wish of its user; a statement may be its note of one.
        marks = (marks if marks & STATEMENT else marks & (OWN | CHANGE | ASKS | TIMED)) | REPLY
        if _cues("promise").count(_Tokenized(text[:_PROMISE_CHARACTERS])):
            marks |= PROMISE
    return marks


class _Tokenized:
    """A text in lower case and without apostrophes, split into words."""

    __slots__ = ("_clauses", "distinct", "text", "words")

    def __init__(self, text: str) -> None:
        self._clauses = ""
        self.text = unified(text).lower().replace("'", "")
        is_plain = self.text.isascii() and "|" not in self.text
        self.words: list[str] = words(self.text) if is_plain else _WORD.findall(self.text)
        self.distinct = frozenset(self.words)

    def clauses(self) -> str:
        """Return the words with ``|`` between clauses; computed on demand, as few texts need it."""
        if not self._clauses:
            if self.words and _ONE_CLAUSE.fullmatch(self.text):
                # Most questions are one clause.
                self._clauses = " ".join(["", "|", *self.words, "|", ""])
            else:
                self._clauses = f" {' '.join(_WORD.findall(_END.sub(' | ', f'.{self.text}.')))} "
        return self._clauses
