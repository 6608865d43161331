"""Reduces a question to its meaningful words, for the lexical index and for the embedder.

Half of all texts contain words such as *when*, *did* and *the*, and in a dialogue every second text
names one of the two speakers. Such words would hide the others. Stop words are therefore left out,
and names do not reach the embedder; instead, texts of a speaker that the question names score
higher. A speaker is given with the text, or stands before it as in a transcript ("Ann: the lake was
cold"). *Words of form* say how to answer, not what about ("list", "in order", "a summary of"), and
are left out too. They count only in such phrases, so "Which order is late?" keeps its word.

Invariants: all functions are pure; a question with at least one word never becomes empty; the
number of words is bounded.

Source: Luhn (1958) for stop words. The list has function words, light verbs and question words; it
was not fitted to any data set.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection
from typing import Final

from crdtmem.crdt.look_alikes import unified

QUESTION_WORDS: Final = 32
"""At most so many words of a question are looked up; further ones are ignored."""

_WORD: Final = re.compile(r"[^\W_]+")
_WORD_WITH_MARKS: Final = re.compile(r"\w[\w\u0300-\u036f]*")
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


def question_words(question: str) -> tuple[str, ...]:
    """Return the distinct meaningful words of a question, at most ``QUESTION_WORDS``.

    Words of form are left out unless no meaningful word remains. A question of stop words only
    returns those.
    """
    for text in (_FORM.sub(" ", question), question):
        found = dict.fromkeys(words(text))
        if meaningful := [word for word in found if word not in STOP_WORDS]:
            break
    return tuple(meaningful or found)[:QUESTION_WORDS]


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
