"""Turns facts into documents for the indexes, equally on every node.

Every distinct claim of a fact becomes a document, named by the claim's dot. Its text is the claim's
text, its statement in words, or both; its speaker is the author. Facts of one session or run form a
thread, in the order in which they were first claimed, so a fact is also found by its neighbours. A
claim that was moved to a user's space keeps the dot of its original, so a move changes no hit.

Invariant: the documents are a pure function of the state, so equal states give equal documents.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import TYPE_CHECKING, Any

from crdtmem.crdt.datatypes.fact import CLAIM, SCOPES, content_of
from crdtmem.crdt.entries import CONFIDENCE, VECTOR, Entry, as_siblings
from crdtmem.crdt.facts.moves import as_original, without_pending
from crdtmem.crdt.facts.turns import SPEAKERS
from crdtmem.crdt.resolvers.base import recency
from crdtmem.recall.labels import labels_of_claim, labels_of_fact

if TYPE_CHECKING:
    from crdtmem.recall.documents import SearchDocument


def documents(fact_id: str, place: Any) -> list[SearchDocument]:
    """Return a document for each distinct claim of a fact.

    Of equal claims, the one that expires last represents them, and of those the latest. Expired
    claims are included: the search leaves them out by the time of the question.
    """
    chosen: dict[bytes, Any] = {}
    place = without_pending(place)
    claims = as_siblings(None if place is None else place.get(CLAIM))
    for entry in map(as_original, claims):
        content = content_of(entry[1]) if len(claims) > 1 else b""
        if content not in chosen or _expiry_order(entry) > _expiry_order(chosen[content]):
            chosen[content] = entry
    labels = labels_of_fact(place) if chosen else 0
    return [
        document(fact_id, dot, claim, stamp.author, stamp.recorded_us, stamp.trust,
                 stamp.metadata.get(CONFIDENCE), stamp.metadata.get(VECTOR), labels=labels,
                 expires_us=stamp.expires_at_us or 0)
        for dot, claim, stamp in chosen.values()
    ]  # fmt: skip


def is_turn(place: Any) -> bool:
    """Return whether the fields of a fact have claims, and all of these are turns."""
    claims = as_siblings(None if place is None else place.get(CLAIM))
    return bool(claims) and all(as_original(one)[1].get("source") in SPEAKERS for one in claims)


def document(
    fact_id: str,
    dot: int,
    claim: Mapping[str, Any],
    author: str,
    recorded_us: int,
    trust: int,
    confidence: Any,
    vector: Any = None,
    *,
    labels: int = 0,
    expires_us: int = 0,
) -> SearchDocument:
    """Return the document of one claim, with the ``labels`` of its fact."""
    owners = tuple([(name, claim[name]) for name in SCOPES if claim.get(name) is not None])
    grouped = claim.get("session") or claim.get("run")
    return _document_type()(
        key=fact_id,
        dot=dot,
        text=text_of(claim),
        speaker=SPEAKERS.get(claim.get("source"), author),
        thread="\0".join([owner for _, owner in owners]) if grouped else "",
        position=claim.get("created_at_us") or 0,
        recorded_us=recorded_us,
        trust=trust,
        confidence=float(confidence) if type(confidence) in (int, float) else 0.0,
        vector=vector,
        since_us=claim.get("valid_at_us") or claim.get("created_at_us") or recorded_us,
        marks=labels | labels_of_claim(claim, expires_us),
        owners=owners,
        expires_us=expires_us,
    )


@cache
def _document_type() -> type[SearchDocument]:
    # Imports numpy, which a memory without recall does not need for ``text_of``.
    from crdtmem.recall.documents import SearchDocument

    return SearchDocument


def text_of(claim: Mapping[str, Any]) -> str:
    """Return the text of a claim, followed by its subject, predicate and object in words."""
    text: str = claim.get("text") or ""
    stated = claim.get("subject"), claim.get("predicate"), claim.get("object")
    if stated == (None, None, None):
        return text
    words = " ".join([str(part) for part in stated if part is not None]).replace("_", " ")
    return f"{text} {words}" if text and words else text or words


def _expiry_order(entry: Entry) -> tuple[Any, ...]:
    """Return a sort key: the expiry of a claim, then its recency."""
    ends_us = entry[2].expires_at_us
    return ends_us is None, ends_us or 0, recency(entry)
