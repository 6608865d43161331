"""Reads the keys and events of a memory page by page, for copies and verifications."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from crdtmem.api.session import MemoryProtocol
from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.streams.event import Event
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import HistoryGap
from crdtmem.integrations.bridge.target import (
    PAGE,
    STREAM,
    KeyReading,
    Selection,
    StreamPart,
    TypedKey,
)
from crdtmem.replica.select.cursor import key_text

_GAP_POLL_S: Final = 1.0
"""How often to look for events that the node still lacks."""


async def key_pages(
    memory: MemoryProtocol, selection: Selection, done: TypedKey | None = None
) -> AsyncIterator[list[KeyReading]]:
    """Yield the selected keys of a memory in order, in pages of one space and datatype each.

    Streams come without a reading. If ``done`` is given, the listing resumes after that key; the
    facts of users' spaces come user by user, so it repeats those of that key's main space.
    """
    for space in await memory.spaces():
        for datatype in sorted(DATATYPES):
            table = space, datatype
            if not selection.has(*table) or (done is not None and table < done[:2]):
                continue
            after = done[2] if done is not None and table == done[:2] else ""
            if datatype != STREAM:
                async for page in _reading_pages(memory, *table, after):
                    yield page
                continue
            while keys := await memory.keys(*table, after=after, limit=PAGE):
                after = keys[-1]
                yield [KeyReading(*table, key, None) for key in keys]


async def value_pages(
    memory: MemoryProtocol, selection: Selection, space: SpaceName
) -> AsyncIterator[list[KeyReading]]:
    """Yield the selected keys of one space with their readings, without its streams."""
    for datatype in sorted(DATATYPES):
        if datatype != STREAM and selection.has(space, datatype):
            async for page in _reading_pages(memory, space, datatype, ""):
                yield page


async def _reading_pages(
    memory: MemoryProtocol, space: SpaceName, datatype: str, after: str
) -> AsyncIterator[list[KeyReading]]:
    """Yield the keys of one table after a key, with their readings.

    A read of each key would unpack every table at the node; a selection with a cursor unpacks none.
    """
    cursor: str | None = key_text(space, after)
    while cursor is not None:
        page = await memory.select(space, datatype=datatype, after=cursor, limit=PAGE)
        # The spaces below follow on the same page.
        own = [item for item in page if item.space == space]
        if own:
            yield [KeyReading(space, datatype, item.key, item.reading) for item in own]
        cursor = page.after if len(own) == len(page) else None


async def event_pages(
    memory: MemoryProtocol,
    stream: SpaceKey,
    after: Context | None,
    renew: Callable[[], Awaitable[None]],
) -> AsyncIterator[tuple[StreamPart, bool]]:
    """Yield ``(page, is_last)`` for the events of a stream after the cursor ``after``.

    If the node has not yet received some older events, waits for them and calls ``renew`` meanwhile
    to keep the lease.
    """
    read_after = after
    while True:
        try:
            page = await memory.read_events(*stream, after=read_after, limit=PAGE)
        except HistoryGap as gap:
            # Some were cut before they were read.
            read_after = Context.parse(gap.details["resume"])
            continue
        if not (page.events or page.ended):
            await renew()
            await asyncio.sleep(_GAP_POLL_S)
            continue
        yield StreamPart(*stream, page.events, after, page.cursor), page.ended
        if page.ended:
            return
        read_after = after = page.cursor


async def events_covered_by(
    memory: MemoryProtocol, part: StreamPart, known: Context
) -> list[Event]:
    """Return those events of a part that a reader with the cursor ``known`` has had.

    That includes an event beyond the cursor if the cursor covers a copy of it, which a retry has
    left. The reader will never get this event, so a target would otherwise be left with neither.
    """
    beyond = {
        event.dot: dot
        for event in part.events
        if not known.vector.covers(dot := parse_dot(event.dot) or 0)
    }
    coming: set[str] = set()
    cursor = known if part.after is None else known.merge(part.after)
    while not cursor.vector.covers_all(beyond.values()):
        try:
            page = await memory.read_events(part.space, part.stream, after=cursor, limit=PAGE)
        except HistoryGap as gap:
            cursor = Context.parse(gap.details["resume"])
            continue
        coming.update([event.dot for event in page.events])
        cursor = page.cursor
        if page.ended or page.lacking:
            break
    # A cursor that has passed an event without returning it has had a copy.
    hidden = {text for text, dot in beyond.items() if cursor.vector.covers(dot)} - coming
    return [event for event in part.events if event.dot not in beyond or event.dot in hidden]
