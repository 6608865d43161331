"""Tells whether one sentence of an answer literally repeats one statement.

The result may delete (``api.facts.cuts``), so the rule prefers to miss. Shared words alone prove
nothing: "Dostoevsky had epilepsy" and "700,000 people live in Oslo" say nothing of the user. A
sentence needs both the statement's *substance* and its *subject*:

- Substance: two of its words, among them its code, or else one of its names, or else half of all
  words. The words of the question count too. Another number in the place of its own rules it out.
- Subject: "you" or "your" leads to one of those words, or the sentence is the short answer to a
  question of the user about that. A long code, such as a card's number, needs no subject, and
  neither does an address such as "12 Birch Lane".

A user's message is held to more than a fact: a request in it is no statement, and half of its words
are always needed. Paraphrases are not found, and the words for the subject are known best in
English.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import filterfalse
from typing import Final, NamedTuple, Self

from crdtmem.crdt.text.sentences import sentences_of
from crdtmem.recall.query_terms import meaningful_words, words

_NAME: Final = re.compile(r"(?<=[\w,] )[A-Z]\w{2,}")
_ADDRESS: Final = re.compile(r"\b\d+[a-z]?(?: [A-Z]\w+){2,}")
_DATE: Final = re.compile(r"(?:19|20)\d\d|\d\d?(?:st|nd|rd|th|am|pm)")
_WITHIN_NUMBER: Final = re.compile(r"(?<=\d)[ ,.'\u2019-](?=\d{3,4}\b)")
_ENDING: Final = re.compile(r"(?<=[a-z]{3})(?:ing|ed|es|e|s)$")
_ENDINGS: Final = ("ing", "ed", "e", "s")
_CLAUSE: Final = re.compile(r"[^,;:()\u2013\u2014\uff0c]+")
_USER: Final = re.compile(
    r"\b(?:user|(?:be)?nutzer(?:in)?|utilisat(?:eur|rice)|usuari[oa])s?\b|用户|ユーザー",
    re.IGNORECASE,
)
_ME: Final = re.compile(
    r"\b(?:i|my|we|our|ich|mein\w*|je|mon|ma|mes|mis?|yo)\b|[我私]", re.IGNORECASE
)
_NO_STATEMENT: Final = re.compile(
    r"\b(?:your?|want|need|trying|hoping|please|let|will|would|if|not)\b|['\u2019](?:d|ll|t)\b",
    re.IGNORECASE,
)
"""Marks a clause of a message as a request, a plan, a denial, or a remark about the assistant."""
_YOU: Final = frozenset({"you", "user", "du", "sie", "vous", "tu", "usted", "tienes"})
_YOUR: Final = frozenset({
    "your", "dein", "deine", "deinem", "deinen", "deiner", "ihr", "ihre", "ihrem", "ihren", "ihrer",
    "votre", "vos", "ton", "ta", "tes", "tus",
})  # fmt: skip
_UNSPACED_YOU: Final = re.compile("[你您]|あなた")
_GIVEN: Final = frozenset({"with", "given", "despite"})
_ADVICE: Final = frozenset({"can", "could", "may", "might", "must", "should", "would", "will"})
_CONTRACTED: Final = frozenset({"s", "t", "m", "d", "ve", "ll", "re"})

_STEM_LETTERS: Final = 6
_CODE_LETTERS: Final = 3
_LONG_CODE_LETTERS: Final = 6
_FEW_WORDS: Final = 2
_QUESTION_WORDS: Final = 16


def _stem(word: str) -> str:
    if not word.isalpha():
        return word
    return (_ENDING.sub("", word) if word.endswith(_ENDINGS) else word)[:_STEM_LETTERS]


def _meaningful(text: str) -> list[str]:
    return [one for one in meaningful_words(_WITHIN_NUMBER.sub("", text)) if one not in _CONTRACTED]


def stems_of(text: str) -> set[str]:
    """Return the stems of a text's meaningful words, and its numbers without their separators."""
    return {*map(_stem, _meaningful(text))}


def _numbers(stems: set[str] | frozenset[str]) -> set[str]:
    mixed = filterfalse(str.isalpha, stems)
    return {one for one in mixed if any(map(str.isdigit, one)) and not _DATE.fullmatch(one)}


def _led_to(following: list[str], meaningful: set[str], *, is_owner: bool) -> Iterator[str]:
    """Yield the one or two words that "you" or "your" leads to.

    That is "epilepsy" in "your severe epilepsy", but not in "your dog has epilepsy". "You can use"
    is advice, and leads to none.
    """
    count = 0
    for word in following:
        if (
            count == _FEW_WORDS
            or word in _ADVICE
            or (is_owner and count and word not in meaningful)
        ):
            return
        if word in meaningful:
            count += 1
            yield word


class Sentence(NamedTuple):
    """A sentence of an answer."""

    text: str
    stems: set[str]
    of_user: set[str]
    """The stems that it says of the user."""

    @classmethod
    def of(cls, text: str, user: str) -> Self:
        """Read a sentence to a user, whose name may stand in place of "you"."""
        meaningful, you, led = {*_meaningful(text)}, _YOU.union(words(user)), set[str]()
        clauses = [*map(words, _CLAUSE.findall(_WITHIN_NUMBER.sub("", text)))]
        has_you = any(not _YOU.isdisjoint(one) for one in clauses)
        leading = you | _YOUR | _GIVEN
        for spoken in [one for one in clauses if not leading.isdisjoint(one)]:
            for at, word in enumerate(spoken):
                is_given = word in _GIVEN and (has_you or (at == 0 and spoken is clauses[0]))
                if (is_owner := is_given or word in _YOUR) or word in you:
                    led.update(_led_to(spoken[at + 1 :], meaningful, is_owner=is_owner))
        stems = {*map(_stem, meaningful)}
        return cls(text, stems, stems if _UNSPACED_YOU.search(text) else {*map(_stem, led)})


def own_question(message: str) -> set[str]:
    """Return the stems of a message's last sentence, if that is short and about its speaker."""
    last = "".join(sentences_of(message)[-1:])
    return stems_of(last) if _ME.search(last) and len(words(last)) <= _QUESTION_WORDS else set()


def may_be_repeated(text: str, clues: Iterable[str], *, is_message: bool) -> bool:
    """Return false for most memories that no sentence with some ``clues`` repeats, and quickly."""
    lower = text.lower()
    if not text.isascii() or not (is_message or "user" in lower):
        return True
    return any(map(lower.__contains__, clues))


def clues_in(sentences: Iterable[Sentence], asked: set[str]) -> set[str]:
    """Return parts of words of which each personal statement that some sentences repeat has one."""
    stems = asked.union(*[one.of_user | _numbers(one.stems) for one in sentences])
    # A stem is a beginning of its word, but a number may have had separators.
    return {one[:1] if one.isdigit() else one for one in stems}


class Statement(NamedTuple):
    """A fact, or one clause of a user's message."""

    stems: frozenset[str]
    values: frozenset[str]
    """Its codes, or else its names."""
    is_personal: bool
    is_chat: bool = False
    """Whether it is from a message, whose short words, as in "I feel good", are common talk."""
    addresses: tuple[str, ...] = ()

    @classmethod
    def of(cls, text: str, user: str = "") -> Self:
        """Return the statement of a text about a user, whose name is not a part of it."""
        own, (rest, named) = frozenset(words(user)), _USER.subn("", text)
        stems = frozenset([_stem(one) for one in _meaningful(rest) if one not in own])
        codes = {one for one in _numbers(stems) if len(one) >= _CODE_LETTERS}
        names = () if codes else _NAME.findall(rest)
        values = stems & stems_of(" ".join(names)) if names else codes
        is_personal = bool(named or _ME.search(text)) or not own.isdisjoint(words(text))
        return cls(stems, frozenset(values), is_personal, addresses=(*_ADDRESS.findall(text),))

    @classmethod
    def in_message(cls, clause: str, user: str) -> Self | None:
        """Return the statement of a clause, if it has a code or says something of the user."""
        is_about_user = _ME.search(clause) and not _NO_STATEMENT.search(clause)
        if not (is_about_user or any(map(str.isdigit, clause))):
            return None
        own = cls.of(clause, user)._replace(is_chat=True)
        if len(own.stems) == 1 and _stem(words(clause)[-1]) not in own.stems:
            return None  # As in "I loved it", the matter is not named.
        return own if is_about_user or own.has_code else None

    @property
    def has_code(self) -> bool:
        """Whether the statement has a number of several digits, or a word with digits."""
        return bool(_numbers(self.values))

    def is_told_by(self, said: set[str], asked: set[str]) -> bool:
        """Return whether some stems have the substance, with those of their question."""
        own, numbers, other = self.stems & said, _numbers(self.stems), _numbers(said)
        shared = own | (self.stems & asked)
        if not own or len(shared) < min(len(self.stems), _FEW_WORDS):
            return False
        if numbers and other - numbers and numbers.isdisjoint(other):
            return False
        has_value, is_half = not self.values.isdisjoint(own), 2 * len(own) >= len(self.stems)
        if self.values and (self.has_code or not self.is_chat):
            return has_value
        if not self.is_chat:
            return is_half
        is_telling = (
            has_value if self.values else own == self.stems or _STEM_LETTERS in map(len, own)
        )
        # A sentence with a number of its own, such as a booking's, tells more than the message.
        return is_half and is_telling and other <= numbers

    def is_repeated(self, sentence: Sentence, asked: set[str]) -> bool:
        """Return whether a sentence says this again, after the ``own_question`` of the user."""
        said = sentence.stems
        if any(len(one) >= _LONG_CODE_LETTERS for one in _numbers(self.values) & said):
            return True
        if any(address in self.addresses for address in _ADDRESS.findall(sentence.text)):
            return True
        if self.is_chat and not self.values and sentence.text.endswith("?"):
            return False
        is_short = len(said - self.stems - asked) < _FEW_WORDS and bool(self.stems & said - asked)
        if is_short and not self.stems.isdisjoint(asked):
            return self.is_told_by(said, asked)
        if not self.is_told_by(said, set()):
            return False
        is_whole = self.stems <= said and (self.has_code or len(self.stems) > _FEW_WORDS)
        return (is_whole and not self.is_personal) or bool(self.stems & sentence.of_user)
