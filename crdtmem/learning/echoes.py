"""Guesses which sentences of an answer literally repeat a memory.

The guess may delete (``api.facts.cuts``), so it prefers to miss. One shared word proves nothing:
"work" ends many facts and fills many answers, and a flight to Oslo does not say who lives there. A
sentence repeats a statement if it has all of its *keys*, and together with its question most of its
words. Paraphrases are not found.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple, Self

from crdtmem.api.facts import Fact
from crdtmem.crdt.text.sentences import sentences_of
from crdtmem.crdt.turns import ASSISTANT_TURN, USER_TURN, repeated_in, text_digest
from crdtmem.recall.query_terms import meaningful_words, words

_NAME: Final = re.compile(r"\w*\d\w*|(?<=[\w,] )[A-Z]\w+")
_ENDING: Final = re.compile(r"(?<=[a-z]{3})(?:ing|ed|es|e|s)$")
_USER: Final = re.compile(
    r"\b(?:user|(?:be)?nutzer(?:in)?|utilisat(?:eur|rice)|usuari[oa])s?\b|用户|ユーザー",
    re.IGNORECASE,
)
_YOU: Final = re.compile(
    r"(?i:\b(?:your?|du|dein\w*|vous|votre|vos|tus?|ton|ta|usted|tienes?)\b)|\b(?:Sie|Ihr\w*)\b|[你您]"
)
_CONTRACTED: Final = ("s", "t", "m", "d", "ve", "ll", "re")
_STEM_LETTERS: Final = 6
_RARE_LETTERS: Final = 7
"""A word of this length names a matter by itself, as "epilepsy" does and "cat" does not."""

_MOST_ORIGINS: Final = 64
_MOST_SENTENCES: Final = 32


def _stem(word: str) -> str:
    return _ENDING.sub("", word)[:_STEM_LETTERS] if word.isalpha() else word


def _stems(text: str) -> set[str]:
    return {*map(_stem, words(text) if text.isascii() else meaningful_words(text))}


class Statement(NamedTuple):
    """The stems of the meaningful words of a fact, or of one sentence of a message."""

    stems: frozenset[str]
    keys: frozenset[str]
    """Its names and numbers, or else its last word, as "peanuts" in "is allergic to peanuts"."""
    is_rare: bool

    @classmethod
    def of(cls, text: str, user: str = "") -> Self:
        """Return the statement of a text about a user, whose name is not a part of it."""
        text, own = _USER.sub("", text), {*words(user), *_CONTRACTED}
        found = [one for one in meaningful_words(text) if one not in own]
        stems = [*map(_stem, found)]
        names = _stems(" ".join(_NAME.findall(text))).intersection(stems)
        is_rare = any(len(one) >= _RARE_LETTERS or not one.isalpha() for one in found)
        return cls(frozenset(stems), frozenset(names or stems[-1:]), is_rare)

    def is_repeated(self, sentence: str, said: set[str], asked: set[str]) -> bool:
        """Return whether a sentence with the stems ``said`` repeats this, after a question."""
        if not self.keys or not self.keys <= said:
            return False
        if len(self.stems) == 1:
            return bool(_YOU.search(sentence)) or (self.is_rare and self.keys.isdisjoint(asked))
        # "Where do I live?" makes "In Oslo." a repetition. A question with the keys does not.
        shared = self.stems & (said if self.keys <= asked else said | asked)
        return 2 * len(shared) > len(self.stems)


class _Source(NamedTuple):
    """A sentence that an answer may repeat, with the id and the digest of its memory."""

    origin: str
    digest: str
    text: str
    user: str


def _sources(memory: Fact) -> Iterable[_Source]:
    text, user = str(memory), memory.user or ""
    if memory.source == ASSISTANT_TURN:
        # An answer passes its origins on, so a chain of answers ends with the forgotten memory.
        repeats = repeated_in(memory.metadata).items()
        for sentence in sentences_of(text) if repeats else ():
            for name, repeated in repeats:
                if text_digest(sentence) in repeated.sentences:
                    yield _Source(name, repeated.text, sentence, user)
    elif memory.source == USER_TURN:
        stated = [one for one in sentences_of(text) if not one.endswith(("?", "\uff1f"))]
        yield from [_Source(memory.id, "", one, user) for one in stated]
    else:
        yield _Source(memory.id, text_digest(text), text, user)


def _repetitions(
    answer: str, question: str, basis: Iterable[Fact]
) -> Iterable[tuple[str, _Source]]:
    """Yield the sentences of an answer with each source that they repeat."""
    whole, asked = _stems(answer), _stems(question)
    sources = [one for memory in basis for one in _sources(memory)]
    stated = [(one, Statement.of(one.text, one.user)) for one in sources]
    if not (stated := [(source, one) for source, one in stated if one.keys and one.keys <= whole]):
        return
    for sentence in sentences_of(answer):
        said = _stems(sentence)
        found = [(source, one) for source, one in stated if one.is_repeated(sentence, said, asked)]
        # "Your son has epilepsy" repeats the fact about the son, and not that about the user.
        fuller = [one.stems for source, one in found if source.digest and one.stems <= said]
        for source, statement in found:
            if not (source.digest and any(statement.stems < other for other in fuller)):
                yield sentence, source


def repeated_by(answer: str, question: str, basis: Iterable[Fact]) -> dict[str, Any]:
    """Return the ``ORIGINS`` of an answer that a model has made from some memories."""
    origins: dict[str, list[str]] = {}
    for sentence, source in _repetitions(answer, question, basis):
        if source.origin in origins or len(origins) < _MOST_ORIGINS:
            listed = origins.setdefault(source.origin, [source.digest])
            if (digest := text_digest(sentence)) not in listed and len(listed) <= _MOST_SENTENCES:
                listed.append(digest)
    return origins


def repeating(answer: str, going: Sequence[Fact], staying: Sequence[Fact] = ()) -> list[str]:
    """Return the sentences of an answer that repeat memories ``going``, not those ``staying``."""
    ids, found = {one.id for one in going}, _repetitions(answer, "", (*going, *staying))
    return [*dict.fromkeys([sentence for sentence, source in found if source.origin in ids])]


def tells(message: str, fact: str, user: str) -> bool:
    """Return whether a user's message has the keys and most words of a fact."""
    statement, said = Statement.of(fact, user), _stems(message)
    is_most = 2 * len(statement.stems & said) > len(statement.stems)
    return is_most and statement.keys <= said
