"""Classifies texts and questions by *cues*: words and phrases that show their purpose.

A text may be about its author ("I live in Oslo"), state a standing wish ("always answer briefly"),
or report a change ("we moved"). A question may ask for a summary, an order of events, work to be
done, or the past; any other question asks for what holds now. ``scoring`` and ``updates`` prefer
the texts that fit the question.

The cues of each language are in ``cues.toml``. Only the first 600 characters of a text count,
because people state their purpose at the beginning.

Invariant: all functions are pure.
"""

from __future__ import annotations

import re
import tomllib
from functools import cache, cached_property
from importlib.resources import files
from typing import Any, Final, NamedTuple

from crdtmem.crdt.look_alikes import unified
from crdtmem.recall.query_terms import words

OWN: Final = 1
"""The text is about its author: at least one word in fifty is *I*, *my* or the like."""
WISH: Final = 2
"""The author states a standing wish."""
CHANGE: Final = 4
"""The text reports something new or changed."""
PINNED: Final = 8
"""The fact is tagged as pinned, so that it does not fade. The text itself does not show this."""

_FIRST_CHARACTERS: Final = 600
_WORDS_PER_OWN: Final = 50
_WISH_WORDS: Final = 30
"""Only a text with fewer words than this counts as a wish."""
_FIRST_CJK: Final = "\u3000"
_WORD: Final = re.compile(r"[^\W_]+|\|")
_END: Final = re.compile(r"[.!?…:;,()\"\n]+")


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
            found += len([phrase for phrase in self.phrases[word] if phrase in tokens.clauses])
        if not tokens.text.isascii():
            found += len([cue for cue in self.anywhere if cue in tokens.text])
        return found


@cache
def _languages() -> list[dict[str, Any]]:
    text = files(__package__).joinpath("cues.toml").read_text("utf-8")
    return list(tomllib.loads(text).values())


def _listed(cues: str) -> frozenset[str]:
    return frozenset({cue.strip() for cue in cues.split(",")} - {""})


@cache
def _cues(kind: str) -> _Cues:
    cues = {cue for language in _languages() for cue in _listed(language[kind])}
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
    pairs = [pair for language in _languages() for pair in language["matters"]]
    return [(_listed(state), sorted(_listed(change))) for state, change in pairs]


class Wanted(NamedTuple):
    """The intent of a question, as far as its wording shows it.

    It may ask for the author's statements about themselves (``own``), for standing instructions
    (``wishes``), or for the current state of something (``present``). ``changes`` are words that
    would report a change of that state: for a question with *live*, they include *moved*.
    """

    own: bool = False
    wishes: bool = False
    present: bool = False
    changes: tuple[str, ...] = ()


ANYTHING: Final = Wanted()


def wanted(question: str) -> Wanted:
    """Return what a question asks for."""
    tokens = _Tokenized(question)

    def asks(kind: str) -> bool:
        return _cues(kind).count(tokens) > 0

    wants_summary = asks("summary")
    wants_overview = wants_summary or asks("order")
    work = not wants_overview and asks("work")
    is_present = not (wants_overview or work or asks("past"))
    changes = [
        cue
        for state, cues in (_matters() if is_present else ())
        if not state.isdisjoint(tokens.distinct)
        for cue in cues
    ]
    return Wanted(not wants_summary and asks("own"), work, is_present, tuple(changes))


def marks_of(text: str) -> int:
    """Return the flags ``OWN``, ``WISH`` and ``CHANGE`` that apply to a text, as a bit mask."""
    tokens = _Tokenized(text[:_FIRST_CHARACTERS])
    own = _cues("own").count(tokens)
    is_own = own > 0 and _WORDS_PER_OWN * own >= len(tokens.words)
    marks = OWN if is_own else 0
    if len(tokens.words) < _WISH_WORDS and _cues("wish").count(tokens):
        marks |= WISH
    if _cues("change").count(tokens):
        marks |= CHANGE
    return marks


class _Tokenized:
    """A text in lower case and without apostrophes, split into words."""

    def __init__(self, text: str) -> None:
        self.text = unified(text).lower().replace("'", "")
        is_plain = self.text.isascii() and "|" not in self.text
        self.words: list[str] = words(self.text) if is_plain else _WORD.findall(self.text)
        self.distinct = frozenset(self.words)

    @cached_property
    def clauses(self) -> str:
        """The words with ``|`` between clauses; computed on demand, as few texts need it."""
        return f" {' '.join(_WORD.findall(_END.sub(' | ', f'.{self.text}.')))} "
