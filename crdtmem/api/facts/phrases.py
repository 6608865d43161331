"""Finds the cues of ``phrases.toml`` in messages and facts, and counts the words of a topic."""

from __future__ import annotations

import re
import tomllib
import unicodedata
from functools import cache
from importlib.resources import files
from typing import Final, Literal

from crdtmem.crdt.text.look_alikes import searchable

Purpose = Literal[
    "resumes",
    "continues",
    "filler",
    "requests",
    "past",
    "sums",
    "idioms",
    "preference",
    "vital",
    "profile",
    "ended",
    "forgets",
    "deletes",
    "disowns",
    "reminds",
]

_OF_FACTS: Final = ("preference", "vital", "profile", "ended")

_UNSPACED: Final = re.compile("[\u0900-\u097f\u0e00-\u0eff\u3040-\u9fff\uac00-\ud7a3]")
"""Letters of scripts in which ``\\b`` does not find the ends of words."""
_IGNORED: Final = re.compile("['\u0300-\u036f]")
_WORD: Final = re.compile(r"\w{3,}|\d+")
_LETTERS_PER_WORD: Final = 3
_READ_LETTERS: Final = 2_001


def has_cue(text: str, purpose: Purpose) -> bool:
    """Return whether a text has a cue for a purpose, in any language."""
    return has_cues(text, purpose)[0]


def has_cues(text: str, *purposes: Purpose) -> list[bool]:
    """Do as ``has_cue`` for several purposes, all of messages or all of facts."""
    literal = _folded(text[:_READ_LETTERS])
    is_ascii = literal.isascii()
    if purposes[0] in _OF_FACTS:
        literal = _pattern("idioms", is_ascii).sub("", literal)
    return [_pattern(one, is_ascii).search(literal) is not None for one in purposes]


def topic_words(text: str, *ignored: Purpose) -> int:
    """Return about how many words of a message name a topic: none in "Yes, please do"."""
    rest = _folded(text[:_READ_LETTERS])
    for purpose in (*ignored, "resumes", "continues", "filler"):
        rest = _pattern(purpose, rest.isascii()).sub(" ", rest)
    rest, letters = _UNSPACED.subn(" ", rest)
    return len({*_WORD.findall(rest)}) + (letters + 1) // _LETTERS_PER_WORD


def says_only(message: str, fact: str) -> bool:
    """Return whether a message names no topic beyond a fact; "I live" becomes "the user lives"."""
    known = f"{fact} {re.sub(r's\b', '', fact)} remember note"
    # An abbreviation such as "MS" is too short to count as a topic without a further letter.
    told, both = [re.sub(r"\b[A-Z]{2}\b", r"\g<0>x", one) for one in (known, f"{known} {message}")]
    return len(both) <= _READ_LETTERS and topic_words(both) == topic_words(told)


def _folded(text: str) -> str:
    if text.isascii():
        return " ".join(text.lower().replace("'", "").replace("-", " ").split())
    bare = _IGNORED.sub("", unicodedata.normalize("NFD", searchable(text)))
    return " ".join(unicodedata.normalize("NFC", bare).replace("-", " ").split())


@cache
def _table() -> dict[str, dict[str, str]]:
    return tomllib.loads(files(__package__).joinpath("phrases.toml").read_text("utf-8"))


@cache
def _pattern(purpose: Purpose, is_ascii: bool) -> re.Pattern[str]:
    """Return the pattern of some cues. Those of unspaced scripts are tried at every letter."""
    listed = ",".join(_table()[purpose].values()).split(",")
    cues = [_folded(cue).replace("*", r"\w*").replace("(", "(?:") for cue in listed]
    spaced = "|".join([cue for cue in cues if not _UNSPACED.search(cue)])
    unspaced = () if is_ascii else filter(_UNSPACED.search, cues)
    return re.compile("|".join([rf"\b(?=\w)(?:{spaced})\b", *unspaced]))
