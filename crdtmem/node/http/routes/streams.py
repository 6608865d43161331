"""Routes of streams: reads pages of events, and waits for the next ones."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any, Final, Literal

from aiohttp import web
from pydantic import Field

from crdtmem.crdt.folds import short_between
from crdtmem.crdt.version_vector import is_folded
from crdtmem.errors import HistoryGap
from crdtmem.node.http.backend import RequestBackend
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.models.responses import AnswerModel, ContextToken, DotText
from crdtmem.node.http.routes.values import PAST_REFUSALS, READ_HEADERS
from crdtmem.node.http.routing import Route

_LONG_CURSOR: Final = 300
"""The characters above which a cursor moves to the newest folds, even if it then differs from the
cursor of an earlier read of the same events: see ``runtime.streams.short_cursors``."""

_ORDER: Final = (
    "Events come in the order in which this node got them; an event never comes before one that "
    "its publisher had read. The `cursor` of the answer begins the next page, at any node. "
    "With `order=canonical` they come in the same order at every node, as far as it is final. "
    "The error `history_gap` means that some of the events following `after` were deleted: "
    "continue from its `resume`."
)


class EventsQuery(QueryModel):
    """A page of a stream's events."""

    after: str | None = Field(
        None,
        description="Return the events after this position: the `cursor` of a page, or the "
        "context of a moment.",
    )
    last: int | None = Field(
        None, ge=1, le=1_000, description="Return only this number of the latest events."
    )
    key: str = Field("", description="Return only events with this key.")
    order: Literal["arrival", "canonical"] = Field(
        "arrival",
        description="The order in which this node got the events, or the order that all nodes "
        "share.",
    )
    limit: int = Field(500, ge=1, le=1_000, description="The most events to return.")
    wait_ms: int = Field(
        0, ge=0, le=60_000, description="How long to wait for an event if there is none."
    )


class EventAnswer(AnswerModel):
    """One event."""

    dot: DotText
    value: Any
    kind: str
    key: str
    headers: dict[str, Any]
    answers: str = Field(description="The dot of the event that this one answers, or empty.")
    author: str
    region: str
    time: str
    at_us: int
    order: int = Field(
        description="Sorts the event in the canonical order: it is higher than that of every "
        "event that its publisher had read."
    )
    about: list[str] = Field(description="The persons whose data the event is.")


class EventsPage(AnswerModel):
    """A page of events."""

    events: list[EventAnswer]
    cursor: ContextToken
    ended: bool = Field(
        description="Whether this page ends with the latest event that the node holds."
    )
    lacking: bool = Field(description="Whether older events are still on their way to this node.")


async def _read_events(exchange: HttpExchange, query: EventsQuery) -> web.StreamResponse:
    """Return the next events of a stream, once ``X-Context`` has been joined."""
    await exchange.join_context()
    memory, place = RequestBackend(exchange), (exchange.space, exchange.key)
    read = partial(memory.read_events, *place)
    after = None if query.after is None else await exchange.unfolded(query.after)
    page = await read(**query.model_dump(exclude={"after"}), after=after)
    answer = page.as_value()
    if len(page.cursor) > _LONG_CURSOR and is_folded(joined := await memory.joined()):
        # A cut may overtake these reads; the long cursor is right too.
        with suppress(HistoryGap):
            # The inner read ignores events that this node still lacks; the outer one does not.
            end = await read(after=(await read(last=1)).cursor)
            if end.ended:
                cursor = page.cursor.vector
                unread = {name: cursor.get(name, 0) for name in end.cursor.vector.beyond(cursor)}
                answer["cursor"] = str(short_between(cursor, joined.vector | unread))
    return await exchange.reply_long(answer)


ROUTES: Final = (
    Route(
        "GET", "/v1/spaces/{space}/stream/{key}/events", "read_events",
        "Read the events of a stream, or wait for the next.", _read_events, description=_ORDER,
        tag="stream", datatype="stream", answer=EventsPage, query=EventsQuery,
        headers=READ_HEADERS, refusals=PAST_REFUSALS,
    ),
)  # fmt: skip
