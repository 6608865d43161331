"""The page of activity: what authors wrote, recalled, claimed and finished, newest first."""

from __future__ import annotations

from functools import partial
from typing import Final

from aiohttp import web
from pydantic import Field

from crdtmem.node.http.pages.slow_reads import Unfinished
from crdtmem.node.http.pages.visit import OfSpaceQuery, Visit, page
from crdtmem.recall.search import ASKED_KEPT


class ActivityQuery(OfSpaceQuery):
    """A page of the activity in one space, or in all."""

    before: int = Field(0, ge=-1, lt=1 << 63, description="The position in the log to begin at.")
    until_us: int = Field(0, ge=0, lt=1 << 63, description="The time at which recalls begin.")


async def _activity(visit: Visit) -> web.StreamResponse:
    """Return a page of the last hour's activity in the spaces that the visitor may read."""
    query: ActivityQuery = visit.query()
    asked = "activity", query.labels(), query.before, query.until_us
    # The first read of the history may have to index the log.
    found = await visit.slow_read(asked, partial(visit.call, *asked))
    if isinstance(found, Unfinished):
        doing = "Reading the log"
        return await visit.reply_unfinished(found, "Activity", doing, "/", section="activity")
    older = found["older"]
    return await visit.reply(
        "activity", script="" if query.before else "live", section="activity",
        is_of_shard=not query.space and await visit.if_allowed("shards", 0) is not None,
        space=query.labels(), found=found, recalls_kept=ASKED_KEPT,
        more=older and visit.path_with(before=older[0], until_us=older[1]),
    )  # fmt: skip


ROUTES: Final = (
    page(
        "/activity", "page_of_activity", "What authors did in the last hour", _activity,
        ActivityQuery,
    ),
)  # fmt: skip
