"""Exports a memory as it was at one context: first every event, then the live entries.

The entries come from ``FrozenViews``. The events come from the archive and the store, which keeps
those that are cut during the export: see ``streams.retention``. So the export has all of a
transaction or none. The export of a person is the same, with the filter of ``subjects.export``.

The events come first, since a stream's rules must not refuse older events on import, and since the
positions of groups and summaries name events.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Final

from crdtmem.api.covered_spaces import covering, with_groups
from crdtmem.api.transfer.export import PersonFilter, Record, event_record, export_records
from crdtmem.crdt.batch import SpaceKey, SpaceName, SpaceTest
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import pack_dot, unpack_dot
from crdtmem.crdt.own_records import is_unlisted
from crdtmem.crdt.policy import IMPORTS_SPACE
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.streams.event import EventRow
from crdtmem.crdt.streams.fields import STREAM
from crdtmem.crdt.subjects import subjects_of
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import ConditionFailed, NotCaughtUp
from crdtmem.replica.frozen_views import FrozenViews
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.slices import Slicer
from crdtmem.store.streams.archive import Archive, Extent, extent_of
from crdtmem.store.streams.copies import ARRIVAL
from crdtmem.store.streams.distinct import first_copies
from crdtmem.store.streams.table import EventTable

_PAGE_EVENTS: Final = 500
_PAGE_BYTES: Final = 1 << 20

type _Part = Iterable[Record | None]
"""Some records, which are made as they are read; ``None`` is a pause for other work."""


class Export:
    """One export, of a space and its groups or of all spaces for which ``among`` is true.

    Its context is that of the replica when it is made. It must be closed.
    """

    def __init__(
        self,
        runtime: Runtime,
        slicer: Slicer,
        space: SpaceName | None,
        among: SpaceTest | None,
    ) -> None:
        replica = self._replica = runtime.engine.replica
        self._spaces = None if space is None else with_groups(replica, space)
        self._among = covering(replica, space, among)
        self._runtime, self._slicer, self._now_us = runtime, slicer, runtime.date_us()
        self._views = FrozenViews(replica.state, replica.facts.users, replica.policy)
        self._erasures = replica.erased.digest
        replica.frozen.append(self._views)

    def close(self) -> None:
        """Let the replica keep no more for this export."""
        self._replica.frozen.remove(self._views)

    def checked(self, part: _Part) -> Iterator[Record | None]:
        """Yield a part; raises ``ConditionFailed`` once the context can no longer be shown."""
        replica = self._replica
        for record in chain(part, [None]):
            is_replaced = self._views.is_spoiled or self._runtime.engine.replica is not replica
            if is_replaced or replica.erased.digest != self._erasures:
                raise ConditionFailed(
                    "an erasure, a snapshot or a repair has changed the memory during the export",
                    hint="export again",
                )
            yield record

    async def parts(
        self, about: str, words: Iterable[str], *, history: bool
    ) -> AsyncIterator[_Part]:
        """Yield the records in parts, to be ``checked``; with ``about``, only those of a person.

        Raises ``NotCaughtUp`` while this replica lacks older events, ``HistoryGap`` if it cannot
        read the archive, and ``InvalidValue`` for ``words`` or ``history`` without a person.
        """
        replica, views, person, words = self._replica, self._views, None, subjects_of(words)
        if about or words or history:
            from crdtmem.runtime.subjects.export import find_person

            person, past = await find_person(
                self._runtime, self._slicer, views, about, words, self._among, history=history
            )
            while history and (versions := await anext(past, None)) is not None:
                yield versions
        notes = replica.state.find(IMPORTS_SPACE, REGISTER)
        for stream in sorted(person.events if person else self._streams()):
            # The searches for several words list events out of order.
            async for rows in self._events(stream, person, is_listed_in_order=not words):
                if person is not None:
                    dots = person.events[stream]
                    rows = [row for row in rows if pack_dot(row.replica, row.sequence) in dots]
                shown = filter(None, map(replica.erased.shown_event, rows))
                yield (event_record(row, notes) for row in shown)
        yield export_records(replica, views, self._now_us, self._spaces, self._among, person)

    def _streams(self) -> Iterator[SpaceKey]:
        state = self._replica.state
        for space in filter(self._among, self._spaces or state.index.spaces(STREAM)):
            if not is_unlisted(space) and (table := state.find(space, STREAM)) is not None:
                yield from [(space, name) for name in self._views.keys(table)]

    async def _in_store[T](self, read: Callable[[EventTable], T]) -> T:
        return await self._runtime.in_store(partial(self._runtime.store.read_events, read))

    async def _events(
        self, stream: SpaceKey, person: PersonFilter | None, *, is_listed_in_order: bool
    ) -> AsyncIterator[list[EventRow]]:
        """Yield the events of a stream in pages; of a person, perhaps with those of others."""
        views, (space, name) = self._views, stream
        state = State(views.state.shapes)
        state.vector = views.vector
        state.table(space, STREAM).slots[name] = views.slot(space, STREAM, name) or {}
        extent = extent_of(state, *stream)
        cursor = extent.begin
        while not cursor.dominates(extent.end):
            ask = self._runtime.archive.ask
            page = await asyncio.to_thread(ask, Archive.read, extent, cursor, "", _PAGE_EVENTS)
            cursor = page.cursor
            yield page.rows
        if person is not None and person.with_deleted:
            extent = extent._replace(stored=extent.end)
        if person is not None and is_listed_in_order:
            stored = [dot for dot in person.events[stream] if not extent.stored.covers(dot)]
            for dots in sliced(filter(views.vector.covers, stored), _PAGE_EVENTS):
                yield await self._in_store(partial(_events_at, extent, dots))
            return
        following: VersionVector | None = extent.stored
        while following is not None:
            rows, following = await self._in_store(partial(_page, extent, following, views.vector))
            yield rows


def _page(
    extent: Extent, after: VersionVector, through: VersionVector, table: EventTable
) -> tuple[list[EventRow], VersionVector | None]:
    """Return the next stored events, one of each retry's copies, and the cursor if more follow."""
    page = table.read(
        *extent[:2], after, through=through, limit=_PAGE_EVENTS, limit_bytes=_PAGE_BYTES
    )
    if page.stuck:
        raise NotCaughtUp(
            f"this node still fetches older events of the stream {extent.stream!r:.60}",
            hint="retry later, or ask a member that has been there for longer",
        )
    rows = first_copies(table, page.rows, ARRIVAL, extent.stored)
    return rows, None if page.ended else page.cursor


def _events_at(extent: Extent, dots: Iterable[int], table: EventTable) -> list[EventRow]:
    """Return the stored events with some dots."""
    spans = [
        (VersionVector({replica: sequence - 1}), VersionVector({replica: sequence}))
        for replica, sequence in map(unpack_dot, dots)
    ]
    return [row for span in spans for row in _page(extent, *span, table)[0]]
