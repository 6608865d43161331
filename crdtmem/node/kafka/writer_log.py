"""Reads the events of one writer in one stream: the log behind ``STRIPES`` partitions.

Reads go through the memory's reader, with a cursor that covers all other writers. So the archive,
cuts and erasures apply as for any reader. Of the copies that a retry leaves, the first in canonical
order is read. A rule by arrival would hide another copy in each region, and a consumer that moves
could miss both.

No index has the stripe of an event. The end of a partition is therefore found by reading backwards,
and is remembered: a stripe without events costs one pass over its writer's events after each start.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from crdtmem.bounded_dict import BoundedDict
from crdtmem.crdt.datatypes.stream import begin_of
from crdtmem.crdt.streams.event import ORIGINALS
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import CrdtmemError, HistoryGap, NotCaughtUp, Unreachable
from crdtmem.node.kafka.events import StoredEvent
from crdtmem.node.kafka.names import Place
from crdtmem.node.kafka.placement import LAST_OFFSET, STRIPES
from crdtmem.runtime.streams.read_ahead import PagesAhead
from crdtmem.runtime.streams.reader import stream_version

if TYPE_CHECKING:
    from crdtmem.memory import Memory
    from crdtmem.store.streams.table import EventTable

LOOKED_BACK: Final = 20_000
"""A search by time begins so many offsets before the first event that was written at that time."""

_PAGE_EVENTS: Final = 1_000
_FIRST_WINDOW: Final = 64
_WIDEST_WINDOW: Final = 1 << 14
_MOST_ENDS: Final = 10_000


class Page(NamedTuple):
    """The events up to the sequence ``through``; ``ended`` if the next cannot be read yet."""

    events: list[StoredEvent]
    through: int
    ended: bool
    lacking: bool


class _Ends:
    """The last event of each stripe, among the sequences up to ``top`` that are not ``unread``."""

    def __init__(self, version: object) -> None:
        self.version = version
        self.last = [0] * STRIPES
        self.top = 0
        self.unread: list[range] = []
        self.lock = asyncio.Lock()


class Logs:
    """The logs of a memory, and the ends of those that were used last."""

    def __init__(self, memory: Memory) -> None:
        self.memory = memory
        self.ahead = PagesAhead[Page]()
        self._ends: BoundedDict[tuple[Place, int], _Ends] = BoundedDict(_MOST_ENDS)

    def of(self, place: Place, writer: int) -> WriterLog:
        """Return the log of a writer."""
        return WriterLog(self, place, writer)

    async def last_sequences(self, place: Place) -> VersionVector:
        """Return the last event of each writer of a stream, or the end of what was cut."""
        return (await self.memory.read_events(*place, last=1)).cursor.vector

    async def first_parted(
        self, place: Place, after: VersionVector, within: VersionVector
    ) -> dict[int, int]:
        """Return each writer's first event between two cursors that has a copy beyond both."""
        runtime = self.memory.runtime

        def find(table: EventTable) -> dict[int, int]:
            return table.first_parted(*place, after, within)

        found: dict[int, int] = await runtime.in_store(partial(runtime.store.read_events, find))
        return found

    def note_end(self, place: Place, writer: int, stripe: int, end: int, passed: int) -> None:
        """Learn from a fetch that a stripe has no event from ``end`` to ``passed``.

        The event that was its last may have become a hidden copy since.
        """
        ends = self._ends.get((place, writer))
        if ends is not None and 0 < ends.last[stripe] <= passed and end <= ends.last[stripe]:
            del self._ends[place, writer]

    def ends(self, place: Place, writer: int) -> _Ends:
        """Return what is known of a log's ends; an erasure or an eviction may have moved them."""
        engine = self.memory.engine
        version = engine.replica.erased.digest, engine.epoch.settled.get(writer)
        ends = self._ends.get((place, writer))
        if ends is None or ends.version != version:
            ends = _Ends(version)
        self._ends.put((place, writer), ends)
        return ends


class WriterLog:
    """One writer's events in one stream. Methods raise ``HistoryGap`` for events that were cut."""

    def __init__(self, logs: Logs, place: Place, writer: int) -> None:
        self._logs, self._memory = logs, logs.memory
        self.place, self.writer = place, writer

    @property
    def start(self) -> int:
        """The first offset that was not cut."""
        cut = begin_of(self._memory.engine.state, *self.place).get(self.writer, 0)
        return cut and cut + 1

    @property
    def joined(self) -> int:
        """The writer's last sequence that this node has, of an event or any other write."""
        return self._memory.engine.state.vector.get(self.writer, 0)

    def read_ahead(self, after: int, count: int) -> None:
        """Read and decode some pages in the background, one after the other, for ``next_page``.

        A consumer asks for more only when it has processed an answer; the node would idle so long.
        """

        async def full_page() -> Page | None:
            page = await self.page(after)
            return None if page.ended else page

        def go_on(reading: asyncio.Task[Page | None]) -> None:
            if count > 1 and not reading.cancelled() and (page := reading.result()):
                self.read_ahead(page.through, count - 1)

        with suppress(CrdtmemError):  # The memory has ended, which the next fetch reports.
            name = self.place, self.writer, after
            if reading := self._logs.ahead.begin(name, self._version, full_page):
                reading.add_done_callback(go_on)

    async def next_page(self, after: int) -> Page:
        """Return a page that was read ahead, or else read it."""
        held = await self._logs.ahead.take((self.place, self.writer, after), self._version)
        return held or await self.page(after)

    def _version(self) -> object:
        return stream_version(self._memory.runtime, *self.place)

    async def page(self, after: int, limit: int = _PAGE_EVENTS) -> Page:
        """Return the events that follow a sequence."""
        writer, joined = self.writer, self.joined
        if after >= joined:
            return Page([], after, ended=True, lacking=False)
        cursor = VersionVector(dict.fromkeys(self._memory.engine.state.vector, LAST_OFFSET))
        cursor[writer] = after
        if not after:
            del cursor[writer]
        read: Any = await self._memory.read_events(
            *self.place, after=Context(cursor), order=ORIGINALS, limit=limit
        )
        events = [StoredEvent(*packed) for packed in read.packed if packed[0] == writer]
        through = max(after, read.cursor.vector.get(writer, 0), joined if read.ended else 0)
        return Page(events, through, read.ended or read.lacking, read.lacking)

    async def _between(self, after: int, last: int) -> AsyncIterator[list[StoredEvent]]:
        """Yield the events after a sequence up to another, in pages."""
        while (after := max(after, self.start - 1)) < last:
            page = await self.page(after, min(last - after, _PAGE_EVENTS))
            if page.lacking and page.through < last:
                raise NotCaughtUp("this node still fetches older events", hint="retry")
            yield [event for event in page.events if event.offset <= last]
            after = last if page.ended else page.through

    async def ends(self, last: int) -> list[int]:
        """Return the offset after each stripe's last event; ``last`` is the writer's last one.

        A call that is cancelled keeps its progress. While the archive fails, a stripe whose last
        event may lie there ends with the writer's last event.
        """
        ends = self._logs.ends(self.place, self.writer)
        async with ends.lock:
            try:
                await self._read_back(ends, last)
            except (HistoryGap, Unreachable):
                unread = ends.unread[-1][-1]
                return [(one if one > unread else last) + 1 for one in ends.last]
        return [max(one and one + 1, self.start) for one in ends.last]

    async def _read_back(self, ends: _Ends, last: int) -> None:
        """Read windows from the newest on, until each stripe's last event is known."""
        width = _FIRST_WINDOW
        if last > ends.top:
            ends.unread.append(range(ends.top + 1, last + 1))
            ends.top = last
        while ends.unread and ends.unread[-1][-1] > max(min(ends.last), self.start - 1):
            window, seen = ends.unread[-1][-width:], 0
            async for events in self._between(window[0] - 1, window[-1]):
                seen += len(events)
                for event in events:
                    ends.last[event.stripe] = max(ends.last[event.stripe], event.offset)
            if rest := ends.unread.pop()[:-width]:
                ends.unread.append(rest)
            width = min(2 * width, _WIDEST_WINDOW) if seen else 2 * width
        ends.unread.clear()

    async def at_time(self, time_ms: int, last: int) -> dict[int, StoredEvent]:
        """Return the first event of each stripe whose timestamp is at least ``time_ms``.

        Timestamps are the producers', and in no order. But the times of writing rise, and few
        records are dated later than they were written.
        """
        ends, low, high = await self.ends(last), max(self.start - 1, 0), last
        while high - low > _PAGE_EVENTS:
            middle = (low + high) // 2
            events = (await self.page(middle, 1)).events
            is_early = bool(events) and events[0].written_us < time_ms * 1_000
            low, high = (middle, high) if is_early else (low, middle)
        found: dict[int, StoredEvent] = {}
        async for events in self._between(max(low - LOOKED_BACK, 0), last):
            for event in events:
                if event.time_ms >= time_ms:
                    found.setdefault(event.stripe, event)
            reached = events[-1].offset + 1 if events else 0
            if all(stripe in found or end <= reached for stripe, end in enumerate(ends)):
                break
        return found

    async def newest(self, last: int) -> dict[int, StoredEvent]:
        """Return each stripe's event with the highest timestamp, among its last ones."""
        found: dict[int, StoredEvent] = {}
        for end in set(await self.ends(last)):
            async for events in self._between(max(end - LOOKED_BACK, 0), end - 1):
                for event in events:
                    if event.time_ms > found.setdefault(event.stripe, event).time_ms:
                        found[event.stripe] = event
        return found
