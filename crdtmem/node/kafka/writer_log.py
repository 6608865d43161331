"""Reads the events of one line of writers in one stream: the log behind ``STRIPES`` partitions.

Reads go through the memory's reader, with a cursor that covers all other writers. So the archive,
cuts and erasures apply as for any reader. Of the copies that a retry leaves, the first in canonical
order is read. A rule by arrival would hide another copy in each region, and a consumer that moves
could miss both.

No index has the stripe of an event. The end of a partition is therefore found by reading backwards,
and is remembered: a stripe without events costs one pass over its writer's events after each start.

Clients get a higher end once a partition's last events are gone: ``Gone`` has those for all nodes,
and ``Logs`` remembers what it has shown until they are noted there.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from cachetools import FIFOCache

from crdtmem.crdt.datatypes.stream import begin_of
from crdtmem.crdt.streams.event import ORIGINALS
from crdtmem.crdt.streams.fields import STREAM, fields_of
from crdtmem.crdt.streams.topic import DELETED, ENDED, STRIPES, Gone, is_used_by_kafka
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import CrdtmemError, HistoryGap, LocalError, NotCaughtUp, Unreachable
from crdtmem.node.access.key_records import commit_as_node
from crdtmem.node.kafka.events import StoredEvent
from crdtmem.node.kafka.lines import Line, Link
from crdtmem.node.kafka.names import Place
from crdtmem.replica.transaction import Operation
from crdtmem.runtime.streams.read_ahead import PagesAhead
from crdtmem.runtime.streams.reader import BEYOND_ALL, stream_version

if TYPE_CHECKING:
    from crdtmem.memory.memory import Memory
    from crdtmem.store.streams.table import EventTable

LOOKED_BACK: Final = 20_000
"""A search by time begins so many offsets before the first event that was written at that time."""

_PAGE_EVENTS: Final = 1_000
_FIRST_WINDOW: Final = 64
_WIDEST_WINDOW: Final = 1 << 14
_MOST_ENDS: Final = 10_000


class Page(NamedTuple):
    """The events up to the offset ``through``; ``ended`` if the next cannot be read yet."""

    events: list[StoredEvent]
    through: int
    ended: bool
    lacking: bool


class _Ends:
    """The last event of each stripe, among the offsets up to ``top`` that are not ``unread``."""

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
        self._ends: FIFOCache[tuple[Place, int], _Ends] = FIFOCache(_MOST_ENDS)
        self._shown: FIFOCache[tuple[Place, int], tuple[object, list[int]]] = FIFOCache(_MOST_ENDS)
        # The number of a line's first writers whose events are all cut.
        self._emptied: FIFOCache[tuple[Place, int], int] = FIFOCache(_MOST_ENDS)

    def of(self, place: Place, line: Line) -> WriterLog:
        """Return the log of a line."""
        return WriterLog(self, place, line)

    async def last_sequences(self, place: Place) -> VersionVector:
        """Return the last event of each writer of a stream, or the end of what was cut."""
        return (await self.memory.read_events(*place, last=1)).cursor.vector

    def leading_cuts(self, place: Place, line: Line) -> dict[int, int]:
        """Return the cuts of a line's writers, up to the first that may have events left.

        Two writers may have written at the same time before one followed the other. A cut of the
        second then leaves a gap within the partitions, and does not move their starts.
        """
        begin = begin_of(self.memory.engine.state, *place)
        links = line[: (self._emptied.get((place, line.name)) or 0) + 1]
        return {one.writer: begin[one.writer] for one in links if one.writer in begin}

    async def learn_cuts(self, place: Place, lines: Iterable[Line]) -> None:
        """Find out which former writers have no events left, if a later writer has a cut."""
        for line in [one for one in lines if len(one) > 1]:
            begin = begin_of(self.memory.engine.state, *place)
            if line.offset(begin) > line.offset(self.leading_cuts(place, line)):
                read = await self.memory.read_events(*place, last=1, order="canonical")
                lasts = None if read.lacking else await self.last_sequences(place)
                for count, link in enumerate(line[:-1], 1):
                    if lasts is None or begin.get(link.writer, 0) < lasts.get(link.writer, 0):
                        break
                    self._emptied[place, line.name] = count

    async def first_parted(
        self, place: Place, after: VersionVector, within: VersionVector
    ) -> dict[int, int]:
        """Return each writer's first event between two cursors that has a copy beyond both."""
        runtime = self.memory.runtime

        def find(table: EventTable) -> dict[int, int]:
            return table.first_parted(*place, after, within)

        found: dict[int, int] = await runtime.in_store(partial(runtime.store.read_events, find))
        return found

    def note_end(self, place: Place, line: Line, stripe: int, end: int, passed: int) -> None:
        """Learn from a fetch that a stripe has no event from ``end`` to ``passed``.

        The event that was its last may have become a hidden copy since.
        """
        ends = self._ends.get((place, line.name))
        if ends is not None and 0 < ends.last[stripe] <= passed and end <= ends.last[stripe]:
            del self._ends[place, line.name]

    def _final_sequences(self, line: Line) -> object:
        """Return a value that changes when an eviction takes writes of a line back."""
        settled = self.memory.engine.epoch.settled
        return [(one.writer, settled[one.writer]) for one in line if one.writer in settled]

    def ends(self, place: Place, line: Line) -> _Ends:
        """Return what is known of a log's ends; an erasure or an eviction may have moved them."""
        version = self.memory.engine.replica.erased.digest, self._final_sequences(line)
        ends = self._ends.get((place, line.name))
        if ends is None or ends.version != version:
            ends = _Ends(version)
        self._ends[place, line.name] = ends
        return ends

    def shown_ends(self, place: Place, line: Line) -> list[int]:
        """Return the highest end that this node has seen in each stripe, to be raised."""
        version, held = self._final_sequences(line), self._shown.get((place, line.name))
        if held is None or held[0] != version:
            self._shown[place, line.name] = held = version, [0] * STRIPES
        return held[1]


class WriterLog:
    """One line's events in one stream. Methods raise ``HistoryGap`` for events that were cut.

    The cuts and what is gone are read anew by each call that needs them.
    """

    def __init__(self, logs: Logs, place: Place, line: Line) -> None:
        self._logs, self._memory = logs, logs.memory
        self.place, self.line = place, line

    @property
    def cut(self) -> int:
        """The last offset that was cut, in all stripes."""
        return self.line.offset(self._logs.leading_cuts(self.place, self.line))

    @property
    def joined(self) -> int:
        """The last offset that this node has, of an event or any other write."""
        return self.line.offset(self._memory.engine.state.vector)

    async def last(self) -> int:
        """Return the offset of the line's last event, or the end of what was cut."""
        return self.line.offset(await self._logs.last_sequences(self.place))

    def lacks(self, offset: int) -> bool:
        """Return whether an offset is another node's write that has not arrived, or was lost."""
        vector, own = self._memory.engine.state.vector, self._memory.replica_id
        lasts = [*self.line.vector(offset).items()][-1:]
        return any(writer != own and last > vector.get(writer, 0) for writer, last in lasts)

    def _gone(self) -> Gone:
        return Gone(fields_of(self._memory.engine.state, self.place))

    def _lasts_gone(self, gone: Gone, way: str) -> list[int]:
        line = self.line
        return [
            line.offset({one.writer: gone.last(way, one.writer, stripe) for one in line})
            for stripe in range(STRIPES)
        ]

    def deleted(self) -> list[int]:
        """Return the last offset of each stripe that ``DeleteRecords`` has covered."""
        return self._lasts_gone(self._gone(), DELETED)

    def starts(self) -> list[int]:
        """Return the offset after the last event of each stripe that was cut or deleted."""
        gone, begin = self._gone(), self._logs.leading_cuts(self.place, self.line)
        if not begin and not gone.has(DELETED):
            return [0] * STRIPES
        starts = []
        for stripe, deleted in enumerate(self._lasts_gone(gone, DELETED)):
            cuts = {writer: gone.last_cut(writer, stripe, cut) for writer, cut in begin.items()}
            last = max(deleted, self.line.offset(cuts))
            starts.append(last and last + 1)
        return starts

    def highest_ends(self, seen: Mapping[int, int]) -> list[int]:
        """Return the ends below which the stripes may not fall, after ends that were ``seen``."""
        shown, joined = self._logs.shown_ends(self.place, self.line), self.joined
        for stripe, end in seen.items():
            shown[stripe] = max(shown[stripe], end)
        lasts = [min(one, joined) for one in self._lasts_gone(self._gone(), ENDED)]
        return [max(end, last and last + 1) for end, last in zip(shown, lasts, strict=True)]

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
            name = self.place, self.line.name, after
            if reading := self._logs.ahead.begin(name, self._version, full_page):
                reading.add_done_callback(go_on)

    async def next_page(self, after: int) -> Page:
        """Return a page that was read ahead, or else read it."""
        held = await self._logs.ahead.take((self.place, self.line.name, after), self._version)
        return held or await self.page(after)

    def _version(self) -> object:
        return stream_version(self._memory.runtime, *self.place)

    async def page(self, after: int, limit: int = _PAGE_EVENTS) -> Page:
        """Return the events that follow an offset."""
        for link, following in pairwise(self.line):
            if after < following.base:
                page = await self._page_of(link, after, limit)
                if page.lacking or not page.ended:
                    return page
                if page.events:
                    return Page(page.events, following.base, ended=False, lacking=False)
                after = following.base
        return await self._page_of(self.line[-1], after, limit)

    async def _page_of(self, link: Link, after: int, limit: int) -> Page:
        """Return the events of one writer that follow an offset."""
        vector, (writer, base, _) = self._memory.engine.state.vector, link
        sequence, joined = after - base, vector.get(writer, 0)
        if base and writer not in self._logs.leading_cuts(self.place, self.line):
            begin = begin_of(self._memory.engine.state, *self.place)
            sequence = max(sequence, begin.get(writer, 0))
        if sequence >= joined:
            return Page([], after, ended=True, lacking=False)
        cursor = VersionVector(dict.fromkeys(vector, BEYOND_ALL))
        cursor[writer] = sequence
        if not sequence:
            del cursor[writer]
        read: Any = await self._memory.read_events(
            *self.place, after=Context(cursor), order=ORIGINALS, limit=limit
        )
        events = [
            StoredEvent(one, at, data, base) for one, at, data in read.packed if one == writer
        ]
        if read.erased:  # ``Gone`` has these ends only once the scrub has deleted the rows.
            lasts = [(at, last) for (one, at), last in read.erased.items() if one == writer]
            self.highest_ends({stripe: base + last + 1 for stripe, last in lasts})
        through = max(sequence, read.cursor.vector.get(writer, 0), joined if read.ended else 0)
        return Page(events, base + through, read.ended or read.lacking, read.lacking)

    async def _between(self, after: int, last: int) -> AsyncIterator[list[StoredEvent]]:
        """Yield the events after an offset up to another, in pages."""
        while (after := max(after, self.cut)) < last:
            page = await self.page(after, min(last - after, _PAGE_EVENTS))
            if page.lacking and page.through < last:
                raise NotCaughtUp("this node still fetches older events", hint="retry")
            yield [event for event in page.events if event.offset <= last]
            after = last if page.ended else page.through

    async def ends(self, last: int) -> list[int]:
        """Return the offset after each stripe's last event; ``last`` is the line's last one.

        A call that is cancelled keeps its progress. While the archive fails, a stripe whose last
        event may lie there ends with the line's last event.
        """
        ends = self._logs.ends(self.place, self.line)
        async with ends.lock:
            try:
                await self._read_back(ends, last)
            except HistoryGap, Unreachable:
                unread = ends.unread[-1][-1]
                return [(one if one > unread else last) + 1 for one in ends.last]
        found = [one and one + 1 for one in ends.last]
        self.highest_ends(dict(enumerate(found)))
        return [*map(max, found, self.starts(), strict=False)]

    async def end(self, stripe: int, last: int) -> int:
        """Return the end of a partition for its clients, which never falls.

        If only this node knows of a higher end, as after an event became a hidden copy, it notes
        that for all nodes.
        """
        visible, highest = (await self.ends(last))[stripe], self.highest_ends({})[stripe]
        if highest > max(visible, self._lasts_gone(self._gone(), ENDED)[stripe] + 1):
            # A fetch may have sent newer events since ``last`` was read.
            last = await self.last()
            visible = (await self.ends(last))[stripe]
            if highest > visible and self._memory.engine.replica.writable:
                await self._note_end(stripe, highest)
        return max(visible, highest)

    async def _note_end(self, stripe: int, end: int) -> None:
        gone, lasts = self._gone(), [*self.line.vector(end - 1).items()][-1:]
        gone.note(ENDED, {(writer, stripe): sequence for writer, sequence in lasts})
        await self._store(gone)

    async def mark_as_topic(self) -> None:
        """Have every node keep the starts and ends of a stream that no Kafka client has created."""
        fields = fields_of(self._memory.engine.state, self.place)
        if self._memory.engine.replica.writable and not is_used_by_kafka(fields, has_records=False):
            with suppress(CrdtmemError):  # The request is served; the next one tries this again.
                await self._store(Gone(fields))

    async def _store(self, gone: Gone) -> None:
        name, *given = gone.as_step()
        note = Operation(self.place.space, STREAM, self.place.stream, name, tuple(given))
        with suppress(LocalError):  # With a full quota, only this node keeps that end.
            await commit_as_node(self._memory, [note])

    async def _read_back(self, ends: _Ends, last: int) -> None:
        """Read windows from the newest on, until each stripe's last event is known."""
        width = _FIRST_WINDOW
        if last > ends.top:
            for _, base, final in self.line:
                if unread := range(max(ends.top, base) + 1, min(last, base + final) + 1):
                    ends.unread.append(unread)
            ends.top = last
        while ends.unread and ends.unread[-1][-1] > max(min(ends.last), self.cut):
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
        ends, low, high = await self.ends(last), self.cut, last
        while high - low > _PAGE_EVENTS:
            middle = (low + high) // 2
            events = (await self.page(middle, 1)).events
            is_early = bool(events) and events[0].written_us < time_ms * 1_000
            low, high = (middle, high) if is_early else (low, middle)
        found: dict[int, StoredEvent] = {}
        deleted = self.deleted()
        async for events in self._between(max(low - LOOKED_BACK, 0), last):
            for event in events:
                if event.time_ms >= time_ms and event.offset > deleted[event.stripe]:
                    found.setdefault(event.stripe, event)
            reached = events[-1].offset + 1 if events else 0
            if all(stripe in found or end <= reached for stripe, end in enumerate(ends)):
                break
        return found

    async def newest(self, last: int) -> dict[int, StoredEvent]:
        """Return each stripe's event with the highest timestamp, among its last ones."""
        found: dict[int, StoredEvent] = {}
        deleted = self.deleted()
        for end in set(await self.ends(last)):
            async for events in self._between(max(end - LOOKED_BACK, 0), end - 1):
                for event in [one for one in events if one.offset > deleted[one.stripe]]:
                    if event.time_ms > found.setdefault(event.stripe, event).time_ms:
                        found[event.stripe] = event
        return found
