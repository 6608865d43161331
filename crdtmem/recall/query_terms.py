"""Reduces a question to its meaningful words, for the lexical index and for the embedder.

Half of all texts contain words such as *when*, *did* and *the*, and in a dialogue every second text
names one of the two speakers. Such words would hide the others. Stop words are therefore left out,
and names do not reach the embedder; instead, texts of a speaker that the question names score
higher. A speaker is given with the text, or stands before it as in a transcript ("Ann: the lake was
cold"). *Words of form* say how to answer, not what about ("list", "in order", "a summary of"), and
are left out too. They count only in such phrases, so "Which order is late?" keeps its word. The
stop words of other languages than English are in ``stop_words.toml``.

Invariants: all functions are pure; a question with at least one word never becomes empty; the
number of words is bounded.

Source: Luhn (1958) for stop words. The list has function words, light verbs and question words; it
was not fitted to any data set.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Set
from functools import cache
from typing import Final

from crdtmem.crdt.text.look_alikes import unified
from crdtmem.crdt.text.scripts import VOWEL_SIGNS, in_pieces, is_piece
from crdtmem.recall.languages import listed_in, table
from crdtmem.recall.recent_questions import kept_for_questions

QUESTION_WORDS: Final = 32
"""At most so many words of a question are looked up; those in its middle are ignored."""

QUESTION_PIECES: Final = 96
"""The same limit for pieces of writing without spaces, of which a word has several."""

_LAST_LATIN: Final = "\u024f"
_WORD: Final = re.compile(r"[^\W_]+")
_WORD_WITH_MARKS: Final = re.compile(rf"\w[\w\u0300-\u036f{VOWEL_SIGNS}]*")
_PARTICLE: Final = re.compile("[\u3041-\u3096]")
"""A single hiragana is a particle or an ending."""
_ASCII_WORDS: Final = bytes(
    [code if bytes([code]).isalnum() else ord(" ") for code in range(256)]
).lower()
"""A table that turns capitals into small letters, and all but letters and digits into spaces."""

STOP_WORDS: Final = frozenset(
    _WORD.findall(
        """
    a about am an and any are as at be been being but by can could did do does doing for from
    had has have he her hers him his how i if in into is it its may me might my of on or our she
    should so that the their them then there these they this those to was we were what when where
    which who whom whose why will with would you your
    """
    )
)

_FORM: Final = re.compile(
    r"""\b(?:
      in\ (?:(?:what|which|chronological|the\ right)\ )?(?:order|sequence)(?!\ (?:\d|to\b))
    | the\ (?:order|sequence)\ in\ which | chronologically | step\ by\ step
    | (?:^|(?<=you\ )|(?<=please\ ))
      (?:list(?=\ (?:the|all|my|our|every)\b)
        |summari[sz]e|recap|(?:tell|remind)\ me|walk\ me\ through)
    | (?:give\ me\ )?(?:an?\ (?:(?:brief|short|quick|full|detailed|comprehensive)\ )?|^)
      (?:summary|overview|recap|timeline|list)\ of
    | (?<=\bi\ )(?:mention(?:ed)?|br(?:ing|ought)\ up)
    | (?:in|across|throughout|during)\ our\ (?:conversation|chat|talk|session)s?
    | (?<=how\ )(?:many|much) | (?:(?<=what\ )|(?<=which\ ))(?:kind|sort|type)s?\ of
    | ever | please
    )\b""",
    re.VERBOSE | re.IGNORECASE,
)
_FORM_WORDS: Final = frozenset(
    _WORD.findall(
        """
    order sequence chronologically step list summarise summarize recap me summary overview timeline
    mention mentioned up conversation conversations chat chats talk talks session sessions many much
    kind kinds sort sorts type types ever please
    """
    )
)
"""Each phrase of ``_FORM`` has one of these words, so other questions need no pattern."""

_TRANSCRIPT: Final = re.compile(r"\s*([^\W\d_][\w.'-]{0,39}(?: [^\W\d_][\w.'-]{0,39}){0,2}): ")


def words(text: str) -> list[str]:
    """Return the runs of letters and digits in ``text``, in lower case and in order.

    Combining accents belong to the letter before them, as in the index.
    """
    if text.isascii():
        # Three times as quick as ``_WORD``.
        return text.encode().translate(_ASCII_WORDS).decode().split()
    composed = unicodedata.normalize("NFC", unified(text).lower())
    return _WORD_WITH_MARKS.findall(composed.replace("_", " "))


@kept_for_questions
def question_words(question: str) -> tuple[str, ...]:
    """Return the distinct meaningful words and pieces of a question, up to their limits.

    Words of form are left out unless no meaningful word remains. A question of stop words only
    returns those.
    """
    may_have_form = not (question.isascii() and _FORM_WORDS.isdisjoint(words(question)))
    asked = (
        (may_have_form and meaningful_words(_FORM.sub(" ", question)))
        or meaningful_words(question)
        or [*dict.fromkeys(words(in_pieces(unified(question))))]
    )
    if question.isascii():
        return tuple(_ends(asked, QUESTION_WORDS))
    spaced = [word for word in asked if not is_piece(word)]
    return *_ends(spaced, QUESTION_WORDS), *_ends([*filter(is_piece, asked)], QUESTION_PIECES)


def _ends(asked: list[str], most: int) -> list[str]:
    """Return the first and the last words: a long message has its question at one of its ends."""
    return asked if len(asked) <= most else [*asked[: most // 2], *asked[-most // 2 :]]


def word_count(asked: Collection[str]) -> int:
    """Return the number of some words, where three pieces are one: so many have two ideographs."""
    if "".join(asked).isascii():
        return len(asked)
    return -(-sum([1 if is_piece(word) else 3 for word in asked]) // 3)


def meaningful_words(question: str) -> list[str]:
    """Return the distinct words and pieces of a question that are no stop words."""
    found = dict.fromkeys(words(_without_stop_pieces(question)))
    stop_words = _stop_words_of(found.keys(), is_ascii=question.isascii())
    return [word for word in found if word not in stop_words]


@kept_for_questions
def is_english(question: str) -> bool:
    """Return whether neither its letters nor its stop words show another language in a question."""
    found = {*words(question)}
    if question.isascii():
        return _stop_words_of(found, is_ascii=True) is STOP_WORDS
    foreign = [word for word in found if max(word) > _LAST_LATIN]
    is_latin = 2 * len("".join(foreign)) <= len("".join(found))
    return is_latin and _stop_words_of(found, is_ascii=False) is STOP_WORDS


def _stop_words_of(found: Set[str], *, is_ascii: bool) -> frozenset[str]:
    """Return the stop words of the language in which a question seems to be written.

    One foreign word may be an English one too, as in "Ann's son?", so it takes two, or an accent.
    """
    if is_ascii and len(_all_foreign_stop_words().intersection(found)) < 2:
        return STOP_WORDS
    found = {word for word in found if len(word) > 1}
    most = max(STOP_WORDS, *_foreign_stop_words(), key=lambda each: len(each & found))
    return most if len(most & found) > is_ascii else STOP_WORDS


@cache
def _foreign_stop_words() -> list[frozenset[str]]:
    languages = table("stop_words").values()
    return [frozenset(listed_in(each["words"])) for each in languages if "words" in each]


@cache
def _all_foreign_stop_words() -> frozenset[str]:
    return frozenset([word for each in _foreign_stop_words() for word in each if len(word) > 1])


@cache
def _stop_pieces() -> re.Pattern[str]:
    languages = table("stop_words").values()
    listed = [one for each in languages for one in listed_in(each.get("anywhere", ""))]
    return re.compile("|".join([unified(one) for one in sorted(listed, key=len, reverse=True)]))


def _without_stop_pieces(text: str) -> str:
    """Return a text in pieces, without those that are stop words or reach into one."""
    if text.isascii():
        return text
    pieces = in_pieces(_stop_pieces().sub(" ", unified(text))).split()
    return " ".join([piece for piece in pieces if not _PARTICLE.fullmatch(piece)])


def focused(question: str, names: Collection[str] = ()) -> str:
    """Return the text of a question to embed: its meaningful words without ``names``.

    A vector averages the words of a text, so a name that half of all texts contain would pull it
    towards all of them. If no word remains, the question is returned unchanged.
    """
    meaningful = [word for word in question_words(question) if word not in names]
    return " ".join(meaningful) or question


def speaker_before(text: str) -> str:
    """Return the name that a text begins with, as in ``Ann: …``, or an empty string.

    A name has up to three words.
    """
    found = _TRANSCRIPT.match(text)
    return found[1] if found else ""


def name_words(speaker: str) -> list[str]:
    """Return the words that can name a speaker: no numbers and no stop words."""
    return [word for word in words(speaker) if not word.isdigit() and word not in STOP_WORDS]
