"""Routes to the versions of a key, and to the contexts of times and events.

Reads of the past are ordinary reads with ``as_of``: see ``routes.values``.
"""

from __future__ import annotations

from typing import Final

from aiohttp import web
from pydantic import Field

from crdtmem.api.moments import parse_moment
from crdtmem.api.versions import KeyHistory
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue
from crdtmem.history.time_travel import LONGEST_PAGE
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.models.responses import History, MomentAnswer
from crdtmem.node.http.routes.values import PAST_REFUSALS, READ_HEADERS, READING
from crdtmem.node.http.routing import Route

_VERSIONS: Final = (
    "Every write and removal, in the same order on all nodes. `missing` names deltas, of any key, "
    "that are no longer held one by one: of these, only known entries are listed."
)
_MOMENTS: Final = (
    "`at` or `at_us` gives the context that this node had joined by then, with `region` that of "
    "another region, as far as it is known. `dot` gives the context of its writer. Pass the "
    "context to reads as `as_of`."
)
_USUAL_VERSIONS: Final = 100


class HistoryQuery(QueryModel):
    """The page of a key's versions."""

    cursor: str | None = Field(None, description="The cursor of the previous page's answer.")
    limit: int = Field(
        _USUAL_VERSIONS, ge=1, le=LONGEST_PAGE, description="The most versions to return."
    )


class MomentQuery(QueryModel):
    """A time, optionally in a region, or an event."""

    at_us: int | None = Field(None, ge=0, lt=1 << 63, description="Microseconds since 1970.")
    at: str | None = Field(
        None, description="A time as text: 2026-03-01T12:30, 16:20, yesterday or 2h (ago)."
    )
    region: str | None = Field(None, description="The region; by default this node.")
    dot: str | None = Field(
        None, description="The dot of an event, from a feed, a read or a history."
    )


async def _read_history(exchange: HttpExchange, query: HistoryQuery) -> web.StreamResponse:
    """Return a page of a key's versions, once ``X-Context`` has been joined."""
    await exchange.join_context()
    body = (exchange.space, exchange.datatype, exchange.key, query.cursor, query.limit)
    history: KeyHistory = await exchange.ask("history", body)
    return exchange.reply(history.as_value())


async def _find_moment(exchange: HttpExchange, query: MomentQuery) -> web.StreamResponse:
    """Return the context of a time or an event, once ``X-Context`` has been joined."""
    context = await exchange.wait_for_context()
    at_us = query.at_us
    if query.at is not None:
        if at_us is not None:
            raise InvalidValue("both at and at_us are given", hint="give one of them")
        at_us = parse_moment(query.at, exchange.date_us())
    moment: Context = await exchange.ask("moment", (at_us, query.region, query.dot))
    time = None if at_us is None else as_text(at_us)
    return exchange.reply({"context": str(moment), "time": time}, context=context)


ROUTES: Final = (
    *(
        Route(
            "GET", f"/v1/spaces/{{space}}/{datatype}/{{key}}/history", f"history_{datatype}",
            f"List the versions of a {datatype}.", _read_history, description=_VERSIONS,
            tag=datatype, datatype=datatype, answer=History, query=HistoryQuery, **READING,
        )
        for datatype in DATATYPES
    ),
    Route(
        "GET", "/v1/moments", "find_moment", "Find the context of a time or an event.",
        _find_moment, description=_MOMENTS, tag="many", answer=MomentAnswer, query=MomentQuery,
        headers=READ_HEADERS, refusals=PAST_REFUSALS | {404},
    ),
)  # fmt: skip
