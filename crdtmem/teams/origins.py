"""Reads a topic's earlier claims from the history, such as the originals of an undo's copies.

An undo writes copies of the findings that the undone agent had replaced, under its own author.
Without their first author, a copy would not count for that agent: not in a prompt, not for an
answer that relied on it, and not when the agent corrects itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from crdtmem.api.facts import Facts
from crdtmem.crdt.codec import freeze
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.entries import ORIGIN, SEQUENCE_BITS, UNDOES, Entry, Stamp, pack_dot, parse_dot
from crdtmem.crdt.facts.findings import mark_in
from crdtmem.errors import HistoryGap
from crdtmem.replica.log_page import cursor_text

_VERSIONS: Final = 1_000
_SKEW_US: Final = 60_000_000
"""How far the clock of a client, which sets ``created_at_us``, may be ahead of its node's."""


async def past_claims(facts: Facts, fact_id: str, since_us: int) -> list[Entry]:
    """Return the claims among the first 1,000 versions of a fact since a time."""
    after, found = cursor_text(max(0, since_us - 1), pack_dot(1, 1)), list[Entry]()
    with suppress(HistoryGap):
        page = await facts._backend.history(
            facts._space, FACT, fact_id, after=after, limit=_VERSIONS
        )
        for one in page.versions:
            if one.field == CLAIM and not one.removed and (dot := parse_dot(one.dot)):
                origin = dot >> SEQUENCE_BITS, one.order, one.physical_us, one.author, one.region
                stamp = Stamp(*origin, one.trust, one.expires_at_us, freeze(one.metadata))
                found.append((dot, freeze(one.value), stamp))
    return found


async def with_origins(facts: Facts, fact_id: str, claims: Sequence[Entry]) -> Sequence[Entry]:
    """Return claims of which the copies have the stamp of their first write, if history has it."""
    times_us = [
        mark_in(stamp.metadata).at_us or claim.get("created_at_us", 0) - _SKEW_US
        for _, claim, stamp in claims
        if UNDOES in stamp.metadata
    ]
    if not times_us:
        return claims
    past = {entry[0]: entry for entry in await past_claims(facts, fact_id, min(times_us))}

    def attributed(dot: int, claim: object, copy: Stamp) -> Entry:
        original = past.get(parse_dot(copy.metadata.get(ORIGIN)) or 0)
        if UNDOES not in copy.metadata or original is None or original[1] != claim:
            return dot, claim, copy
        first = original[2]
        origin = first.replica, first.order, first.physical_us, first.author, first.region
        return dot, claim, Stamp(*origin, copy.trust, copy.expires_at_us, first.metadata)

    return [attributed(*entry) for entry in claims]
