"""Reads the events of streams from the store, and wakes readers that wait for the next event.

A store holds an event by the time that its batch is published. So a reader that finds nothing can
wait for the next published batch with an event of its stream. Events that have left the store are
read from the archive. A cursor is the version vector of the events that were read, so it means the
same at every node. Of the copies that retries leave, a reader gets one: see
``store.streams.distinct``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Hashable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final
from weakref import WeakValueDictionary

from crdtmem.common.event_loops import retrieve_error
from crdtmem.crdt.batch import Batch, SpaceKey, SpaceName
from crdtmem.crdt.streams.event import (
    BUCKETS,
    ORIGINALS,
    EventPage,
    LazyEventsRead,
    bucket_of_row,
    event_of,
    event_rows,
)
from crdtmem.crdt.streams.topic import stripe_of
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.engine import Engine
from crdtmem.errors import HistoryGap, NotCovered, UnknownName
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.streams.read_ahead import ReadAhead
from crdtmem.runtime.streams.short_cursors import past_former_members
from crdtmem.store.streams.archive import Archive, Extent, extent_of
from crdtmem.store.streams.distinct import last_page, next_originals, next_page
from crdtmem.store.streams.table import EventTable

PAGE_EVENTS: Final = 1_000
"""The most events of one page."""

BEYOND_ALL: Final = 1 << 62
"""A cursor's entry from here on names no event: it leaves out all events of its writer."""

ORDERS: Final = ("arrival", "canonical")
"""The orders in which a stream can be read."""

_PAGE_BYTES: Final = 1 << 20
_LATEST_BYTES: Final = 8 << 20
"""``latest`` stops reading at this size; the last event that it reads may exceed it."""

_EXAMINED_EVENTS: Final = 4_000
"""The most events that a read of some buckets examines; ``_PAGE_BYTES`` limits their size too."""

_STABILITY_POLL_S: Final = 0.2
"""How often a reader in canonical order checks whether an event has become stable.

That depends on acknowledgements of other members, which wake no reader.
"""


class EventReader:
    """The reader of one memory's streams. Belongs to the event loop."""

    def __init__(
        self, runtime: Runtime, run_blocking: Any = asyncio.to_thread, *, read_ahead: bool = False
    ) -> None:
        """``run_blocking`` runs blocking work that does not use the store.

        ``read_ahead`` lets a replay go faster, and needs a running event loop.
        """
        self._ahead = ReadAhead() if read_ahead else None
        self._runtime, self._run_blocking = runtime, run_blocking
        # One signal per stream; it is freed when no reader waits for it any more.
        self._waiting = WeakValueDictionary[SpaceKey, asyncio.Event]()
        # The reads under way, by their signal and arguments: see ``_read_shared``.
        self._reading: dict[Hashable, asyncio.Future[EventPage]] = {}
        runtime.on_gap_filled = self._wake

    async def read(
        self,
        space: SpaceName,
        stream: str,
        after: Context | None = None,
        *,
        key: str = "",
        order: str = "arrival",
        limit: int = PAGE_EVENTS,
        wait_ms: int = 0,
        buckets: frozenset[int] | None = None,
    ) -> LazyEventsRead:
        """Return the next events beyond a cursor; waits up to ``wait_ms`` for the first one.

        Raises ``HistoryGap`` if events beyond the cursor were cut. The cursor of the page does not
        cover events that were quarantined since they were read.

        With ``buckets`` the cursor also passes the events of other buckets. A page may then be
        empty although the stream has not ended, because each call examines only so many events.
        """
        vector, limit = None if after is None else after.vector, min(limit, PAGE_EVENTS)
        engine = self._runtime.engine
        if vector and vector.keys().isdisjoint(engine.epoch.records.keys() | engine.state.vector):
            raise NotCovered(
                "this cursor covers only events of replicas that are unknown here",
                hint="use a cursor of this cluster; if it is one, retry later or at another node",
            )
        if vector:
            vector = _without_quarantined(engine, vector, order)
        find = partial(_next_page, originals=order == ORIGINALS)
        read = partial(self._page, space, stream, order, find, key=key, limit=limit)
        if buckets is not None and len(buckets) < BUCKETS:
            read = partial(_page_of_buckets, read, buckets, limit)
        if self._ahead is not None and order != "canonical":
            selection = space, stream, order, key, limit, buckets
            version = partial(self._version, space, stream)
            read = partial(self._ahead.page, read, selection, version)
        if not wait_ms:
            return await self._result(space, stream, order, await read(after=vector))

        async def read_with_signal(after: VersionVector | None) -> tuple[asyncio.Event, EventPage]:
            # The signal is taken first, so that an event that arrives during the read sets it.
            signal = self._next_event_signal((space, stream))
            start = None if after is None else frozenset(after.items())
            name = signal, order, key, limit, start, buckets
            return signal, await self._read_shared(name, partial(read, after=after))

        signal, page = await read_with_signal(vector)
        if page.rows:
            return await self._result(space, stream, order, page)
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_ms / 1000):
                while not page.rows and (page.ended or page.stuck):
                    await _wait(signal, _STABILITY_POLL_S if order == "canonical" else None)
                    # The events of other buckets are not examined again.
                    is_passed = buckets is not None and page.ended
                    vector = page.cursor if is_passed else vector
                    signal, page = await read_with_signal(vector)
        return await self._result(space, stream, order, page)

    async def latest(
        self, space: SpaceName, stream: str, count: int, *, key: str = "", order: str = "arrival"
    ) -> LazyEventsRead:
        """Return the last ``count`` events, up to 8 MiB of them, and the cursor after them."""

        def read(table: EventTable, extent: Extent, **selected: Any) -> EventPage:
            originals = order == ORIGINALS
            return last_page(table, space, stream, extent.stored, originals=originals, **selected)

        most = {"limit": count, "limit_bytes": _LATEST_BYTES}
        page = await self._page(space, stream, order, read, key=key, **most)
        extent, more = self._extent(space, stream), count - len(page.rows)
        # Archived events are older than all events in the table.
        is_whole = sum([len(row.data) for row in page.rows]) < _LATEST_BYTES
        if extent.end and more > 0 and is_whole:
            ask, erased = self._runtime.archive.ask, self._runtime.engine.replica.erased
            archived = await self._run_blocking(ask, Archive.latest, extent, key, more)
            page.rows[:0] = filter(None, map(erased.shown_event, archived))
        return await self._result(space, stream, order, page)

    async def _result(
        self, space: SpaceName, stream: str, order: str, page: EventPage
    ) -> LazyEventsRead:
        if order == ORIGINALS:
            # Views and Kafka take the entries of a cursor for events.
            return LazyEventsRead.of(page)
        moved = await past_former_members(self._runtime, space, stream, page.cursor)
        return LazyEventsRead.of(page, moved)

    def _version(self, space: SpaceName, stream: str) -> object:
        """Return ``stream_version``, and have the pages that are read ahead dropped at the end."""
        version = stream_version(self._runtime, space, stream)
        self._subscribe()
        return version

    def _extent(self, space: SpaceName, stream: str) -> Extent:
        return extent_of(self._runtime.engine.state, space, stream)

    async def _page(
        self, space: SpaceName, stream: str, order: str, read: Any, **selected: Any
    ) -> EventPage:
        """Return the page that ``read`` finds in the store, or else one of the archive."""
        runtime = self._runtime
        if order not in ORDERS and order != ORIGINALS:
            raise UnknownName(
                f"no order is called {order!r:.60}", hint=f"use {' or '.join(ORDERS)}"
            )
        passed: dict[tuple[int, int], int] = {}
        while True:
            runtime.check_alive()
            state, epoch = runtime.engine.state, runtime.engine.epoch
            erased = runtime.engine.replica.erased
            extent = self._extent(space, stream)
            stable = epoch.stable_vector(state.vector) if order == "canonical" else None
            work = partial(read, extent=extent, stable=stable, **selected)
            page: EventPage = await runtime.in_store(partial(runtime.store.read_events, work))
            # After a cut, its events may have been deleted before they were read.
            if self._extent(space, stream)[:4] != extent[:4]:
                continue
            if not (page.rows or page.ended or page.stuck):
                if not page.cursor.dominates(extent.end):
                    ask = partial(runtime.archive.ask, Archive.read, extent, page.cursor)
                    wanted = selected["key"], selected["limit"], order == ORIGINALS
                    page = await self._run_blocking(ask, *wanted)
                selected["after"] = page.cursor
            if erased.erasures:
                page = replace(page, erased=passed)
            if page.rows and erased.erasures:
                shown = [*map(erased.shown_event, page.rows)]
                for row, one in zip(page.rows, shown, strict=True):
                    if one is None and row.data:
                        passed[row.replica, stripe_of(event_of(row))] = row.sequence
                page.rows[:] = filter(None, shown)
                if not page.rows and not page.ended and "after" in selected:
                    selected["after"] = page.cursor
                    continue
                return page
            if page.rows or page.ended or page.stuck:
                return page

    async def _read_shared(
        self, name: Hashable, read: Callable[[], Coroutine[Any, Any, EventPage]]
    ) -> EventPage:
        """Return the page of a read, which all concurrent callers with the same ``name`` share.

        Otherwise each event would be read from the store once per reader, and writes would wait for
        those reads.
        """
        reading = self._reading.get(name)
        if reading is None:
            reading = self._reading[name] = asyncio.ensure_future(read())

            def end(read: asyncio.Future[EventPage]) -> None:
                del self._reading[name]
                # Its readers may be gone.
                retrieve_error(read)

            reading.add_done_callback(end)
        return await asyncio.shield(reading)

    def _next_event_signal(self, stream_name: SpaceKey) -> asyncio.Event:
        """Return the signal that is set when the next event of a stream is published."""
        self._subscribe()
        return self._waiting.setdefault(stream_name, asyncio.Event())

    def _subscribe(self) -> None:
        """Have the runtime call ``push`` and ``close``; a change of the replica id ends that."""
        if self not in self._runtime.subscriptions:
            self._runtime.subscriptions.append(self)

    def push(self, batches: Iterable[Batch]) -> None:
        """Wake the readers of streams that have events in published batches."""
        if self._waiting:
            for row in event_rows(batches):
                self._wake(row.space, row.stream)

    def _wake(self, space: SpaceName, stream: str) -> None:
        if (signal := self._waiting.pop((space, stream), None)) is not None:
            signal.set()

    def close(self) -> None:
        """Wake all readers, which then find the memory closed, or read on."""
        if self._ahead is not None:
            self._ahead.close()
        for stream_name in list(self._waiting):
            self._wake(*stream_name)


def stream_version(runtime: Runtime, space: SpaceName, stream: str) -> object:
    """Return a value that changes whenever stored events of a stream are hidden or changed."""
    runtime.check_alive()
    engine = runtime.engine
    erasures, settled = engine.replica.erased.digest, dict(engine.epoch.settled)
    return erasures, settled, extent_of(engine.state, space, stream)[:4]


def _without_quarantined(engine: Engine, cursor: VersionVector, order: str) -> VersionVector:
    """Return a cursor that does not cover quarantined events.

    A consumer's cursor is lowered only to final cuts: before, the events may come back, and must
    not be read twice. A view must equal what is here. A store that took a new id has quarantined
    events before it knows of a final cut, also those of other writers that depend on its own.
    """
    settled, held = engine.epoch.settled, engine.state.vector
    is_lowered_to_held = order == ORIGINALS and bool(engine.membership.lost)
    if not (settled or is_lowered_to_held):
        return cursor
    lowered = VersionVector()
    for replica, last in cursor.items():
        if is_lowered_to_held and last < BEYOND_ALL:
            last = min(last, held.get(replica, 0))
        if last := min(last, settled.get(replica, last)):
            lowered[replica] = last
    return lowered


async def _page_of_buckets(
    read: Callable[..., Coroutine[Any, Any, EventPage]],
    buckets: Collection[int],
    limit: int,
    *,
    after: VersionVector | None,
) -> EventPage:
    """Read as many events as should hold ``limit`` of some buckets, and return those of these."""
    examined = min(max(limit * BUCKETS // len(buckets), 4 * BUCKETS), _EXAMINED_EVENTS)
    page = await read(after=after, limit=examined)
    rows = [
        one for one in page.rows if bucket_of_row(one.replica, one.sequence, one.data) in buckets
    ]
    return replace(page, rows=rows).first(limit)


async def _wait(signal: asyncio.Event, most_s: float | None) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(most_s):
            await signal.wait()


def _next_page(
    table: EventTable,
    *,
    after: VersionVector | None,
    extent: Extent,
    originals: bool,
    **selected: Any,
) -> EventPage:
    """Read the next page from the table.

    An empty page that has neither ended nor is stuck means that the next events are in the archive,
    or that it had only copies of events that were read.
    """
    space, stream, begin, archived = extent[:4]
    cursor = VersionVector(begin if after is None else after)
    if not cursor.dominates(begin):
        if table.has_gap(space, stream):
            # Which events were cut is known once the gap is filled.
            return EventPage([], cursor, ended=False, stuck=True)
        heads = table.cut_heads(space, stream, begin)
        # The archived ones have left the table.
        heads.join({name: last for name, last in begin.items() if last < archived.get(name, 0)})
        has_missed = not cursor.dominates(heads)
        cursor.join(begin)
        if has_missed:
            raise HistoryGap(
                f"events of the stream {stream!r} after this cursor were cut",
                hint="read on from `resume`, or without a cursor from the first event",
                resume=str(Context(cursor)),
            )
    if not cursor.dominates(archived):
        return EventPage([], cursor, ended=False, stuck=False)
    selected["limit_bytes"] = _PAGE_BYTES
    if originals:
        return next_originals(table, space, stream, cursor, extent.stored, **selected)
    return next_page(table, space, stream, cursor, **selected)
