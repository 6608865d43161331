"""Tells whether a message makes one statement or several."""

from __future__ import annotations

import re
from typing import Final

from crdtmem.api.facts.phrases import has_cue, topic_words
from crdtmem.crdt.text.sentences import sentences_of

_CLAUSE_END: Final = re.compile(
    r"(?<=[,;\u2013\u2014])\s+|(?<=\uff0c)|\s+(?=but |and (?:I|note|remember)\b)"
)
_SPEAKER: Final = re.compile(r"\b(?:I|[Mm]y|[Ww]e|[Oo]ur)\b")


def clauses_of(sentence: str) -> list[str]:
    """Return the clauses of a sentence."""
    return [*filter(None, _CLAUSE_END.split(sentence))]


def stands_alone(clause: str) -> bool:
    """Return whether a clause is a statement, unlike "please" or "and the seizures too"."""
    return bool(_SPEAKER.search(clause)) or has_cue(clause, "vital") or topic_words(clause) > 1


def tells_several_things(message: str) -> bool:
    """Return whether more than one sentence or clause of a message is a statement."""
    first, *others = sentences_of(message) or [""]
    return bool(others) or sum(map(stands_alone, clauses_of(first))) > 1
