"""The page that stands for a deleted fact: it says when the fact went, and never its text."""

from __future__ import annotations

from functools import partial

from aiohttp import web

from crdtmem.api.facts import Facts, missing
from crdtmem.api.facts.markers import markers_of
from crdtmem.api.facts.orphans import versions_of
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.node.http.pages.parts import path_to
from crdtmem.node.http.pages.slow_reads import Unfinished
from crdtmem.node.http.pages.visit import Visit


async def _deleted_us(facts: Facts, fact_id: str) -> int | None:
    """Return the time of a fact's last deletion; ``None`` if none is known."""
    if markers := await markers_of(facts, fact_id):
        return max(one.at_us for one in markers)
    # A purge leaves no marker, nor does the deletion of a fact without a user.
    claims = [one for one in await versions_of(facts, fact_id) if one.field == CLAIM]
    # An erasure leaves the removals in the history, but not the claims that they removed.
    is_known = any(not one.removed for one in claims)
    return claims[-1].physical_us if is_known and claims[-1].removed else None


async def page_of_deleted(visit: Visit) -> web.StreamResponse:
    """Return the page of the absent fact in the path; raises ``UnknownName`` unless deleted."""
    work = partial(_deleted_us, visit.opened().facts, visit.key)
    # The first read of the history may have to index the log.
    found = await visit.slow_read(("deleted", visit.space, visit.key), work)
    if isinstance(found, Unfinished):
        back = path_to("facts", visit.space)
        return await visit.reply_unfinished(found, "Fact", "Reading the history", back)
    if found is None:
        error = missing(visit.key)
        error.hint = "it may have expired, or have been erased, or deleted long ago"
        raise error
    return await visit.reply("deleted", tab="facts", id=visit.key, deleted_us=found)
