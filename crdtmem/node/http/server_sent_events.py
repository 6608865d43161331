"""Change feeds as Server-Sent Events, which HTTP clients of any language can read.

An event carries one part of a feed (``crdtmem.replica.changes``): whole transactions, and as ``id``
the cursor from which to continue. A client that reconnects sends the last ``id`` as
``Last-Event-ID``, as browsers and most libraries do by themselves, and misses nothing. Kinds of
events:

* ``changes``: ``{"cursor", "changes": […]}``. A very large batch is split: only its last piece has
  a cursor and an ``id``, as no reader can resume within a batch.
* ``lagging``: ``{"lagging": n}``: the reader is too slow. It is sent once; the feed then continues
  from the log, without loss.
* ``vector-ready``: ``{"space", "context"}``: recall at this node finds all facts that the context
  covers by meaning. Sent for spaces that have an index; a slow reader gets only the latest.
* ``problem``: why the feed has ended. After ``history_gap``, read the state again and continue from
  ``resume``.

The first event has no changes, and its cursor is the beginning of the feed. A comment every few
seconds keeps proxies from closing a silent connection, and detects readers that have disconnected.

Invariants: an event is written when the reader has room for it; a feed ends with a ``problem``, or
by a lost connection, after which ``Last-Event-ID`` resumes it.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Coroutine, Sequence
from typing import Any, Final

from aiohttp import web
from pydantic import Field

from crdtmem.api.covered_spaces import covered_spaces
from crdtmem.api.wire.verbs import VERBS
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.errors import CrdtmemError
from crdtmem.node.access.grant import Grant, may_see
from crdtmem.node.http.exchange import HEADERS, HttpExchange
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.models.responses import AnswerModel, DotText, Problem
from crdtmem.node.http.negotiation import encode, write_json
from crdtmem.node.http.problems import problem_of
from crdtmem.node.http.routing import Route, space_of
from crdtmem.recall.indexer import RecallIndexer
from crdtmem.replica.changes import Change
from crdtmem.runtime.shared_changes import SharedPart

EVENT_STREAM: Final = "text/event-stream"

_ABOUT: Final = """\
Server-Sent Events. `changes` holds `{"cursor", "changes": [{"space", "datatype", "key", "dot",
"removed", "author", "region", "time_us"}]}`: whole transactions, without values. Its `id` is the
cursor: send it as `Last-Event-ID`, to any node, to continue from there. The first event has no
changes, and its cursor is the beginning of the feed. `lagging` reports once that the reader is too
slow; no change is lost. `vector-ready` holds `{"space", "context"}`: recall finds all facts that
the context covers by meaning. `problem` says why the feed ended: after `history_gap` read the state
again, and continue from `resume`."""
_USUAL_BATCHES: Final = 1_000
_MOST_BATCHES: Final = 100_000
_SILENCE_S: Final = 15.0
_HEADERS: Final = {
    "Content-Type": EVENT_STREAM,
    # nginx would otherwise buffer the events.
    "X-Accel-Buffering": "no",
}


class FeedQuery(QueryModel):
    """The space and the beginning of a change feed."""

    space: str | None = Field(None, description="Labels joined by commas; all spaces if not given.")
    after: str | None = Field(
        None, description="The context from which to continue; Last-Event-ID takes precedence."
    )
    limit_batches: int = Field(
        _USUAL_BATCHES, ge=1, le=_MOST_BATCHES, description="Most batches that wait for the reader."
    )
    prolonged: bool = Field(False, description="Also report keys of which only the expiry moved.")
    redacted: bool = Field(
        False, description="Continue past an erasure, without the erased changes."
    )
    groups: bool = Field(True, description="Also report the changes of a spread space's groups.")


class MemberQuery(QueryModel):
    """The stream of member changes has no parameters."""


class FeedChange(AnswerModel):
    """One write or removal: its place and its author, without the value."""

    space: list[str]
    datatype: str
    key: str
    dot: DotText
    removed: bool
    author: str
    region: str
    time_us: int


class FeedPart(AnswerModel):
    """The data of the event ``changes``."""

    cursor: str | None = Field(description="Where to continue; null within a very large batch.")
    changes: list[FeedChange]


class EventWriter:
    """Writes the events of one response; several tasks may write, one event at a time."""

    def __init__(self, exchange: HttpExchange) -> None:
        self._request = exchange.request
        self._write_lock = asyncio.Lock()
        self.answer = web.StreamResponse(headers={**HEADERS, **_HEADERS, **exchange.cors_headers})

    async def send(self, name: str, value: Any, cursor: str | None = None) -> None:
        """Write one event, as soon as the reader has room."""
        await self.send_encoded(name, encode(value, safe=True), cursor)

    async def send_encoded(self, name: str, data: bytes, cursor: str | None = None) -> None:
        """Write one event whose value is already JSON."""
        # JSON escapes line breaks, so the data is one line.
        lines = [b"event: ", name.encode(), b"\ndata: ", data]
        if cursor is not None:
            lines += (b"\nid: ", cursor.encode())
        await self.write(b"".join([*lines, b"\n\n"]))

    async def send_comments(self) -> None:
        """Write a comment every ``_SILENCE_S``, until the reader disconnects."""
        while self._request.transport is not None:
            await asyncio.sleep(_SILENCE_S)
            with contextlib.suppress(ConnectionError):
                await self.write(b": still here\n\n")

    async def write(self, data: bytes) -> None:
        """Write whole events or comments."""
        async with self._write_lock:
            if not self.answer.prepared:
                await self.answer.prepare(self._request)
            await self.answer.write(data)


def _as_json(changes: Sequence[Change]) -> bytes:
    """Return changes as the items of a JSON array, without its brackets."""
    return write_json([change.as_value() for change in changes])[1:-1]


async def _changes(exchange: HttpExchange) -> web.StreamResponse:
    """Stream changes, from a cursor or from now on."""
    query = exchange.query()
    token = exchange.request.headers.get("Last-Event-ID") or query.after
    after = None if token is None else await exchange.unfolded(token)
    space = None if query.space is None else space_of(query.space)
    terms = query.prolonged, query.redacted, 0, space is not None and query.groups
    body = VERBS["subscribe"].pack(space, query.limit_batches, after, *terms)
    events = EventWriter(exchange)

    async def write(part: Any) -> None:
        if not isinstance(part, SharedPart):
            _, missed = part
            await events.send("lagging", {"lagging": missed})
            return
        cursor = None if part.cursor is None else str(part.cursor)
        changes = b",".join([piece.encoded(_as_json) for piece in part.pieces])
        data = b'{"cursor":%b,"changes":[%b]}' % (write_json(cursor), changes)
        await events.send_encoded("changes", data, cursor)

    indexer = exchange.face.node.memory.recall_indexer
    followed = covered_spaces(space)[: None if query.groups else 1]
    side_work = _send_vector_ready(indexer, followed, events, exchange.grant)
    return await stream_events(exchange, events, exchange.ask("subscribe", body, write), side_work)


async def _send_vector_ready(
    indexer: RecallIndexer, only: Sequence[SpaceName], events: EventWriter, grant: Grant | None
) -> None:
    """Send ``vector-ready`` when an index has caught up; a slow reader gets only the latest."""
    # By main space: the space whose index has caught up last.
    ready: dict[SpaceName, SpaceName] = {}
    news = asyncio.Event()

    async def note(space: SpaceName) -> None:
        main_space = main_space_of(space)
        if (not only or main_space in only) and may_see(grant, main_space):
            ready[main_space] = space
            news.set()

    indexer.on_settled.append(note)
    try:
        while await news.wait():
            news.clear()
            for space in [*ready]:
                context = indexer.watermark(ready.pop(space))
                if context is not None:
                    covered = {"space": list(space), "context": str(context)}
                    await events.send("vector-ready", covered)
    finally:
        indexer.on_settled.remove(note)


async def _member_changes(exchange: HttpExchange) -> web.StreamResponse:
    """Stream changes of members."""
    exchange.query()
    events = EventWriter(exchange)

    async def write(part: Any) -> None:
        await events.send("members", list(part))

    return await stream_events(exchange, events, exchange.ask("member_changes", (), write))


async def stream_events(
    exchange: HttpExchange,
    events: EventWriter,
    main_work: Coroutine[Any, Any, Any],
    side_work: Coroutine[Any, Any, None] | None = None,
) -> web.StreamResponse:
    """Answer with the events that ``main_work`` writes; its error becomes the last event.

    ``side_work`` runs until ``main_work`` ends, and may write events too.
    """

    async def work() -> None:
        extra_work = (
            [events.send_comments()] if side_work is None else [events.send_comments(), side_work]
        )
        extra_tasks = [asyncio.ensure_future(one) for one in extra_work]
        try:
            await main_work
        except CrdtmemError as error:
            if not events.answer.prepared:
                raise
            _, problem, _ = problem_of(error)
            await events.send("problem", problem)
        finally:
            for one in extra_tasks:
                one.cancel()
            await asyncio.gather(*extra_tasks, return_exceptions=True)

    try:
        await exchange.face.stream(exchange, work(), events.answer)
    finally:
        for each in (main_work, side_work):
            # Never started, since the stream was refused: close it, or Python warns about it.
            if each is not None and inspect.getcoroutinestate(each) == inspect.CORO_CREATED:
                each.close()
    return events.answer


ROUTES: Final = (
    Route(
        "GET", "/v1/changes", "changes", "Stream changes.", _changes, description=_ABOUT,
        tag="feeds", query=FeedQuery, media=EVENT_STREAM, headers=("Last-Event-ID",),
        refusals=frozenset({410, 429}), events=(("changes", FeedPart), ("problem", Problem)),
    ),
    Route(
        "GET", "/v1/members/changes", "member_changes", "Stream changes of members.",
        _member_changes, tag="feeds", query=MemberQuery, media=EVENT_STREAM,
    ),
)  # fmt: skip
