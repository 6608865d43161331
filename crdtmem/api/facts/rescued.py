"""Judges a rescued memory whose origin is absent, after the origin's marker has expired.

An evicted member may return after months. Its writes were made before it knew of any deletion, and
only the holes still tell a deleted message from a purged one. A fact leaves no hole, so a rescued
answer loses the sentences that repeat any absent memory.
"""

from __future__ import annotations

from typing import NamedTuple

from crdtmem.api.facts.cuts import Cut, cut_of
from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.holes import Hole, holes_of
from crdtmem.api.facts.linked import cited_ids, existing, highest_trust, is_learned
from crdtmem.api.facts.origins import asked_ids, origin_ids
from crdtmem.api.facts.orphans import deletions_of
from crdtmem.api.facts.reader import FactsRead
from crdtmem.crdt.facts.turns import SPEAKERS


class Outcome(NamedTuple):
    """Whether a rescued memory is deleted, or else its cut."""

    goes: bool = False
    cut: Cut | None = None


async def judge_rescued(facts: FactsRead, fact: Fact) -> Outcome:
    """Return whether a rescued memory goes or is cut, for the deletions that left no marker."""
    named = origin_ids(fact)
    absent = named - await existing(facts, named)
    unknown = {name for name in sorted(absent) if not await deletions_of(facts, name)}
    holes, own, now_us = holes_of(facts, fact.scopes), Hole.of(fact), facts._backend.now_us()

    def is_deleted_at(hole: Hole) -> bool:
        if fact.source in SPEAKERS and own.mark and own.is_like(hole) and hole.is_unmarked(now_us):
            return True
        if unknown.intersection(asked_ids(fact)[-1:]):
            return hole.is_users and hole.mark == own.mark and hole.at_us <= own.at_us
        is_from_turn = bool(unknown.intersection(cited_ids(fact))) and is_learned(fact)
        return is_from_turn and hole.is_users and hole.said_us == fact.valid_at_us

    for hole in filter(is_deleted_at, await holes.read()):
        if highest_trust(fact) <= await holes.trust_of(hole):
            return Outcome(goes=True)
    return Outcome(cut=cut_of(fact, unknown))
