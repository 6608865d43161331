"""Defines the *labels* of a document: the flags that its fact has, and that its text does not show.

They share 16 bits with the flags of ``cues``, because the file of an index has that many.
Unlike those flags, labels change while a document keeps its dot, text and vector.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from crdtmem.crdt.datatypes.fact import ALWAYS, WISH, is_pinned, kind_in
from crdtmem.crdt.facts.turns import SPEAKERS
from crdtmem.replica.facts.views import is_judged

PINNED: Final = 8
"""The fact is tagged as pinned, so that it does not fade."""
TURN: Final = 1 << 10
"""The claim is a message of a conversation."""
MARKED_ALWAYS: Final = 1 << 11
MARKED_WISH: Final = 1 << 12
KIND: Final = MARKED_ALWAYS | MARKED_WISH
"""Both bits of the fact's kind. Both are set if the fact was unmarked on purpose."""
JUDGED: Final = 1 << 13
"""The fact stores a verdict other than ``compatible``."""
EXPIRING: Final = 1 << 14
STRUCTURED: Final = 1 << 15
"""The claim has a subject, predicate or object, so the document's text is not that of its fact."""

LABELS: Final = PINNED | TURN | KIND | JUDGED | EXPIRING | STRUCTURED

LABELLED: Final = b"+labels"
"""Ends the digest of an index that has all labels. Any other is compared with memory anew."""

_OF_KIND: Final = {ALWAYS: MARKED_ALWAYS, WISH: MARKED_WISH, "": KIND}


def labels_of_fact(place: Mapping[Any, Any]) -> int:
    """Return the labels that the fields of a fact give to all its documents."""
    if len(place) == 1:
        return 0
    kind = kind_in(place)
    marked = _OF_KIND.get(kind, 0) if type(kind) is str else 0
    return marked | PINNED * is_pinned(place) | JUDGED * is_judged(place)


def labels_of_claim(claim: Mapping[str, Any], expires_us: int) -> int:
    """Return the labels of one claim; ``expires_us`` is 0 if the claim never expires."""
    stated = claim.get("subject"), claim.get("predicate"), claim.get("object")
    is_turn, is_structured = claim.get("source") in SPEAKERS, stated != (None, None, None)
    return TURN * is_turn | STRUCTURED * is_structured | EXPIRING * bool(expires_us)
