"""Gives the findings that an undo has restored their first agent, region and time again.

An undo writes copies of the findings that the undone agent had replaced, such as both sides of a
settled topic. Without their origin, prompts would show these copies as fresh and without an agent,
and an answer that relied on one would not count for that agent.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, TypeVar

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.fact import Claim
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.entries import ORIGIN, pack_dot
from crdtmem.errors import HistoryGap
from crdtmem.replica.log_page import cursor_text
from crdtmem.teams.lines import claims_of

C = TypeVar("C", bound=Claim)

_VERSIONS: Final = 1_000
_SKEW_US: Final = 60_000_000
"""How far the clock of a client, which sets ``created_at_us``, may be ahead of its node's."""


async def with_origins(facts: Facts, fact: Fact) -> Fact:
    """Return a fact whose copies without an author name their first write, if history has it."""
    times = [one.created_at_us or 0 for one in claims_of([fact]) if not one.author]
    if not times:
        return fact
    after = cursor_text(max(0, min(times) - _SKEW_US), pack_dot(1, 1))
    try:
        page = await facts._backend.history(
            facts._space, FACT, fact.id, after=after, limit=_VERSIONS
        )
    except HistoryGap:
        return fact
    versions = {one.dot: one for one in page.versions}

    def attributed(claim: C) -> C:
        copy = None if claim.author else versions.get(claim.dot)
        first = copy and versions.get(str(copy.metadata.get(ORIGIN)))
        if not (copy and first and first.value == copy.value):
            return claim
        return replace(
            claim, author=first.author, region=first.region, recorded_at_us=first.physical_us
        )

    return replace(attributed(fact), claims=tuple(map(attributed, fact.claims)))
