"""Encodes the bodies and the answers of the verbs ``briefing`` and ``review``.

An answer has its facts as events, and ends with the sizes of the lists that they belong to. Each
fact is packed by itself, so that a node encodes a user's known facts once for many turns. It is an
array: whether it is a ``SharedFact``, and then the values of ``FIELDS``. A reader ignores further
values, so a later version may add fields at the end.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from operator import attrgetter
from typing import Any, Final

from crdtmem.api.facts.briefing import Briefing, BriefingRequest, Known, Review, ReviewRequest
from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.shared_fact import SharedFact, once_per_fact
from crdtmem.api.wire.fact_records import NESTED
from crdtmem.api.wire.steps import (
    MOST_ITEMS,
    decode_scopes,
    decode_text,
    decode_texts,
    encode_scopes,
    encode_text,
)
from crdtmem.api.wire.values import TEXT, TEXT_OR_NIL, checked, require
from crdtmem.common.thawed import thawed
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.wire_forms import Form, record_codec

FIELDS: Final = (
    "text", "subject", "predicate", "object", "valid_at_us", "invalid_at_us", "user", "agent",
    "session", "run", "source", "instruction", "created_at_us", "author", "region",
    "recorded_at_us", "trust", "confidence", "evidence", "about", "expires_at_us", "dot", "id",
    "authors", "contested", "claims", "tags", "metadata", "decision", "drifted", "context",
    "verdicts", "heads_conflict",
)  # fmt: skip
"""The fields of ``Fact``, in the order of its declaration."""

MOST_TEXTS: Final = 200
"""The limit of the searches of a review."""

_values_of: Final = attrgetter(*FIELDS)
_NESTED: Final = [
    (FIELDS.index(name), getattr(Fact(id=""), name), *both) for name, both in NESTED.items()
]
"""The place of each field that may need converting, with the default value, which needs none."""
_KINDS: Final = {False: (Fact, thawed(Fact)), True: (SharedFact, thawed(SharedFact))}

Answer = tuple[list[bytes], tuple[Any, ...]]
"""The packed facts of an answer, and the values at its end."""


def fits_review(wanted: ReviewRequest) -> bool:
    """Return whether a node takes a review; the client reads any other itself."""
    return len(wanted.texts) <= MOST_TEXTS and max(len(wanted.ids), len(wanted.shown)) <= MOST_ITEMS


@checked
def _decode_searches(texts: Any) -> list[str]:
    require(type(texts) is tuple and len(texts) <= MOST_TEXTS, f"up to {MOST_TEXTS} texts")
    return [*map(decode_text, texts)]


_OWNER: Final = Form(checked(decode_scopes), encode_scopes)
_IDS: Final = Form(decode_texts, tuple)
_SEARCHES: Final = Form(_decode_searches, lambda texts: tuple(map(encode_text, texts)))

decode_briefing_request, encode_briefing_request = record_codec(
    BriefingRequest, owner=_OWNER, turn_id=TEXT, later_ids=_IDS, claim=TEXT
)
decode_review_request, encode_review_request = record_codec(
    ReviewRequest, owner=_OWNER, user=TEXT_OR_NIL, texts=_SEARCHES, ids=_IDS, shown=_IDS
)


def encode_briefing(briefing: Briefing) -> Answer:
    """Return a briefing as plain values."""
    known = briefing.known
    facts, sizes = _encode_lists(briefing.said, briefing.before, known.facts, known.ended)
    return facts, (briefing.erasures, sizes, known.is_complete, briefing.is_alone)


@checked
def decode_briefing(answer: Answer) -> Briefing:
    """Rebuild a briefing. Raises ``MalformedFrame``."""
    facts, (erasures, sizes, is_complete, is_alone, *_) = answer
    said, before, known, ended, *_ = _decode_lists(facts, sizes)
    return Briefing(erasures, said, before, Known(known, is_complete, ended), is_alone)


def encode_review(review: Review) -> Answer:
    """Return a review as plain values."""
    facts, sizes = _encode_lists(review.close, [*filter(None, review.present.values())])
    gone = tuple([name for name, fact in review.present.items() if fact is None])
    return facts, (review.erasures, sizes, gone, review.lacks_shown)


@checked
def decode_review(answer: Answer) -> Review:
    """Rebuild a review. Raises ``MalformedFrame``."""
    facts, (erasures, sizes, gone, lacks_shown, *_) = answer
    close, present, *_ = _decode_lists(facts, sizes)
    requested = dict.fromkeys(gone) | {one.id: one for one in present}
    return Review(erasures, close, requested, lacks_shown)


def _encode_lists(*lists: Sequence[Fact]) -> tuple[list[bytes], tuple[int, ...]]:
    return [_packed(fact) for some in lists for fact in some], tuple(map(len, lists))


def _decode_lists(packed: Sequence[bytes], sizes: Iterable[int]) -> list[list[Fact]]:
    require(sum(sizes := [*sizes]) == len(packed), "the sizes of the lists of facts")
    facts = map(_unpacked, packed)
    return [[*islice(facts, size)] for size in sizes]


@once_per_fact
def _packed(fact: Fact) -> bytes:
    values = [*_values_of(fact)]
    for at, unset, encode, _ in _NESTED:
        if values[at] != unset:
            values[at] = encode(values[at])
    return pack((type(fact) is SharedFact, *values))


def _unpacked(packed: bytes) -> Any:
    is_shared, *values = unpack(packed)
    for at, unset, _, decode in _NESTED:
        if values[at] != unset:
            values[at] = decode(values[at])
    kind, unfrozen = _KINDS[is_shared]
    fact = unfrozen(*values[: len(FIELDS)])
    fact.__class__ = kind
    return fact
