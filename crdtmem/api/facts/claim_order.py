"""Applies ``crdt.facts.sides`` to claims in the forms in which callers read them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from crdtmem.api.facts.fact import Claim
from crdtmem.crdt.codec import freeze
from crdtmem.crdt.entries import SEQUENCE_BITS, Entry, Stamp, parse_dot
from crdtmem.crdt.facts.sides import sides_of
from crdtmem.crdt.facts.votes import vote_of_claim


def by_support(claims: Iterable[Claim]) -> list[Claim]:
    """Return some claims side by side, the best supported side first."""
    by_dot = {one.order[1]: one for one in claims}
    entries = [
        (
            dot,
            freeze(Claim.as_value(one)),
            Stamp(0, 0, one.recorded_at_us, one.author, "", one.trust),
        )
        for dot, one in by_dot.items()
    ]
    sides = sides_of(map(vote_of_claim, entries))
    return [by_dot[vote.entry[0]] for side in sides for vote in side.votes]


def entries_of(siblings: Sequence[Mapping[str, Any]]) -> list[Entry]:
    """Return the entries of a ``Conflict``'s siblings."""
    entries = []
    for one in siblings:
        dot = parse_dot(one["dot"]) or 0
        origin = dot >> SEQUENCE_BITS, one["order"], one["time_us"], one["author"], one["region"]
        stamp = Stamp(*origin, one["trust"], one.get("expires_at_us"), one.get("metadata", {}))
        entries.append((dot, freeze(one["value"]), stamp))
    return entries
