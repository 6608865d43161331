"""The pages of streams: their events and groups, and the time line of one run."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from aiohttp import web
from pydantic import Field

from crdtmem.api.streams.audit import audit
from crdtmem.api.streams.rejected import REJECTED_SUFFIX
from crdtmem.crdt.streams.event import Event
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.backlogs import LAG_COUNTED, Backlog, backlog_of
from crdtmem.node.http.pages.parts import payload_text
from crdtmem.node.http.pages.visit import ROWS, Visit, page
from crdtmem.node.http.routes.streams import EventsQuery

_GROUPS: Final = 10
_FIRST_COUNTED: Final = 100
"""The events of each group that are counted; beyond them a page counts ``LAG_COUNTED`` in all."""
_SEARCHED: Final = 1_000
"""The events among which one page looks for a kind or words, which no index covers."""
_STREAMS_OF_RUNS: Final = 10
_EVENTS_OF_RUNS: Final = 100


class EventsPageQuery(EventsQuery):
    """A page of a stream's events, or of a space's streams ``after`` one."""

    limit: int = Field(ROWS, ge=1, le=1_000, description="The most events to show.")
    stream: str = Field("", description="The stream; if empty, the page lists those of the space.")
    prefix: str = Field("", description="Only streams whose names begin with this text.")
    kind: str = Field("", description="Only events of this kind.")
    words: str = Field("", description="Only events with this text in their value or headers.")
    since: str = Field("", description="Begin with the events after a moment, such as 2h.")
    group: str = Field("", description="Show only this group.")
    groups_after: str = Field("", description="Show the groups that follow this one.")

    def admits(self, event: Event) -> bool:
        """Return whether an event fits ``kind`` and ``words``."""
        texts = (payload_text(part).casefold() for part in (event.value, event.headers))
        fits = not self.words or any(self.words.casefold() in text for text in texts)
        return fits and self.kind in ("", event.kind)


class RunsQuery(QueryModel):
    """The run to show."""

    key: str = Field("", description="The key of its events; if empty, the page lists recent ones.")
    last: int = Field(ROWS, ge=1, le=1_000, description="The number of its latest events to show.")


async def _streams(visit: Visit, query: EventsPageQuery) -> web.StreamResponse:
    """Return a page of a space's streams, each with its latest event and its first groups."""
    space, asked = visit.opened(), query.after or ""
    names = await space.keys("stream", prefix=query.prefix, after=asked, limit=ROWS + 1)

    async def row(name: str) -> tuple[Any, ...]:
        stream = space.stream(name)
        return name, (await stream.read(last=1)).events, await stream.list_groups(limit=4)

    rows = await asyncio.gather(*map(row, names[:ROWS]))
    more = len(names) > ROWS and visit.path_with(after=names[ROWS - 1])
    return await visit.reply("streams", tab="events", query=query, rows=rows, more=more)


async def _events(visit: Visit) -> web.StreamResponse:
    """Return a page of a stream's events, the latest first; at its end, new ones appear."""
    query: EventsPageQuery = visit.query()
    if not query.stream:
        return await _streams(visit, query)
    asked = query.model_dump(include={"last", "key", "order", "limit", "wait_ms"})
    is_searched, is_latest = bool(query.kind or query.words), query.after is None
    after = query.after or (await visit.moment(query.since) if is_latest else None)
    if is_latest and after is None:
        asked["last"] = query.last or (_SEARCHED if is_searched else ROWS)
    asked["limit"] = _SEARCHED if is_searched or asked["last"] else query.limit
    read = await visit.memory.read_events(visit.space, query.stream, after=after, **asked)
    events = [event for event in read.events if query.admits(event)]
    omitted = 0 if query.last else max(0, len(events) - query.limit)
    groups, more_groups = await _groups(visit, query) if is_latest else ([], "")
    rejected = query.stream + REJECTED_SUFFIX
    has_rejected = await visit.opened().keys("stream", prefix=rejected, limit=1) == [rejected]
    return await visit.reply(
        "events", tab="events", script="follow" if read.ended else "", query=query, read=read,
        events=events[omitted:], omitted=omitted, searched=is_searched and len(read.events),
        groups=groups, more_groups=more_groups, rejected=has_rejected and rejected,
        later=visit.path_with(after=str(read.cursor), last=None, since=None, wait_ms=None),
        path_with=visit.path_with, most_lag=LAG_COUNTED,
    )  # fmt: skip


async def _groups(visit: Visit, query: EventsPageQuery) -> tuple[list[Backlog], str]:
    """Return a page of a stream's groups, and the address of the next one."""
    stream = visit.opened().stream(query.stream)
    if query.group:
        groups = list(filter(None, [await stream.group(query.group)]))
    else:
        groups = await stream.list_groups(after=query.groups_after, limit=_GROUPS + 1)
    reads = [backlog_of(stream, group, _FIRST_COUNTED) for group in groups[:_GROUPS]]
    rows, counted = await asyncio.gather(*reads), 0
    for at, row in enumerate(rows):
        if not row.is_whole and counted < LAG_COUNTED:
            lag = await stream.lag(row.group)
            rows[at], counted = row._replace(lag=lag, is_whole=lag < LAG_COUNTED), counted + lag
    has_more = len(groups) > _GROUPS
    return rows, visit.path_with(groups_after=rows[-1].group.name) if has_more else ""


async def _runs(visit: Visit) -> web.StreamResponse:
    """Return the time line of the events with a key; without a key, the keys of recent events."""
    query: RunsQuery = visit.query()
    if query.key:
        return await _run(visit, query)
    space, latest = visit.opened(), dict[str, Event]()
    streams = map(space.stream, await space.keys("stream", limit=_STREAMS_OF_RUNS))
    for read in await asyncio.gather(*[stream.read(last=_EVENTS_OF_RUNS) for stream in streams]):
        for event in read.events:
            if event.key and event.order >= latest.get(event.key, event).order:
                latest[event.key] = event
    events = sorted(latest.values(), key=lambda event: event.order, reverse=True)[:ROWS]
    return await visit.reply("runs", tab="runs", query=query, events=events)


async def _run(visit: Visit, query: RunsQuery) -> web.StreamResponse:
    steps = await audit(visit.memory, visit.space, query.key, query.last)
    undoing: dict[Any, Any] = {str(one["headers"].get("undoes")): one["dot"] for one in steps}
    is_cut = len(steps) == query.last < _SEARCHED
    return await visit.reply(
        "run", tab="runs", query=query, steps=steps, undoing=undoing,
        by_dot={one["dot"]: one for one in steps},
        more=is_cut and visit.path_with(last=min(4 * query.last, _SEARCHED)),
    )  # fmt: skip


ROUTES: Final = (
    page(
        "/events/{space}", "page_of_events", "A space's streams, or the events and groups of one",
        _events, EventsPageQuery,
    ),
    page("/runs/{space}", "page_of_runs", "The time line of a run", _runs, RunsQuery),
)  # fmt: skip
