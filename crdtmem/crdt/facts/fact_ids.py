"""Computes the ids of facts, and tells whether two claims make the same statement.

A fact's id follows from its scopes and its key, or else from its statement. An update gives a fact
another statement and keeps its id. If the first statement is added again, it needs another id, and
every region has to find the same one: it takes the first free *successor* of its own id.

An id has 130 bits, of which the last two are zero. Its three successors differ in these bits only,
so a replica finds them without computing a hash.
"""

from __future__ import annotations

import hashlib
import unicodedata
from base64 import b32encode
from collections.abc import Iterable, Mapping
from typing import Any, Final

from crdtmem.crdt.codec import freeze, pack
from crdtmem.crdt.text.look_alikes import unified
from crdtmem.crdt.text.spelling import composed

SUCCESSOR: Final = "successor"
"""In ``also`` of the reading of an absent fact: a successor of its id may hold a fact."""

CITATION_PREFIX: Final = "fact:"
"""Precedes the id of a fact or turn in the evidence of a claim."""

_TRIPLE: Final = ("subject", "predicate", "object")
_STATED: Final = ("text", *_TRIPLE, "valid_at_us")
_ID_BYTES: Final = 16
_LETTERS: Final = "abcdefghijklmnopqrstuvwxyz234567"
_LATER_LETTERS: Final = {_LETTERS[at]: _LETTERS[at + 1 : at + 4] for at in range(0, 32, 4)}


def fact_id(scopes: Mapping[str, str], *identity: Any) -> str:
    """Return the id of a fact: 26 letters and digits, a hash of its scopes and identity."""
    named = sorted(scopes.items())
    digest = hashlib.blake2b(pack((named, freeze(list(identity)))), digest_size=_ID_BYTES)
    return b32encode(digest.digest()).decode().rstrip("=").lower()


def successors(identity: str) -> list[str]:
    """Return the three successors of an id that ``fact_id`` has computed; none of a successor."""
    return [identity[:-1] + letter for letter in _LATER_LETTERS.get(identity[-1:], "")]


def citation(identity: str) -> str:
    """Return the reference by which evidence cites the fact or turn with this id."""
    return f"{CITATION_PREFIX}{identity}"


def cited_facts(evidence: Iterable[str]) -> list[str]:
    """Return the ids of the facts and turns that evidence cites, without its other references."""
    return [
        one.removeprefix(CITATION_PREFIX) for one in evidence if one.startswith(CITATION_PREFIX)
    ]


def normalised(text: str) -> str:
    """Return the form of a text from which a fact's id is computed.

    Texts that differ in case, spacing, Unicode form or a final dot give the same fact; they may
    still be different claims of it, see ``content_of``.
    """
    folded = " ".join(unicodedata.normalize("NFKC", text).casefold().split())
    return folded.rstrip(".!? ") or folded


def identity_parts(claim: Mapping[str, Any]) -> tuple[Any, ...] | None:
    """Return what determines the id of a fact without a key, besides its scopes.

    That is subject, predicate and object if there is a predicate; else the text, if there is one.
    """
    if claim.get("predicate") is not None:
        return "statement", *map(claim.get, _TRIPLE)
    return ("text", normalised(claim["text"])) if type(claim.get("text")) is str else None


def is_id_of_statement(identity: str, claim: Mapping[str, Any], scopes: Mapping[str, str]) -> bool:
    """Return whether an id is that of a claim's statement, with or without date, or a successor."""
    if (parts := identity_parts(claim)) is None:
        return False
    own = [fact_id(scopes, *parts)]
    if claim.get("valid_at_us") is not None:
        own.append(fact_id({}, own[0], claim["valid_at_us"]))
    return any(identity in (one, *successors(one)) for one in own)


def is_same_statement(claim: Mapping[str, Any], held: Mapping[str, Any]) -> bool:
    """Return whether a claim without a key makes the statement of a held claim.

    The parts that determine its id must be equal, and so must all others that both claims have.
    """
    needed = _TRIPLE if claim.get("predicate") is not None else ("text",)
    return all(
        comparable(claim, name) == comparable(held, name)
        for name in _STATED
        if name in needed or (claim.get(name) is not None and held.get(name) is not None)
    )


def comparable(claim: Mapping[str, Any], name: str) -> bytes:
    """Return a part of a statement in a form that is equal for all its spellings."""
    value = claim.get(name)
    if name == "text" and type(value) is str:
        return pack(unified(normalised(value)))
    return pack(freeze(composed(value)))
