"""Reads the first pages of the histories of many keys in one pass over the log.

An undo may ask for the versions of a hundred thousand keys. Read one by one, each request would
search the index and unpack its records again. So the first pages that are requested within one turn
of the event loop are read together, and each record is unpacked once.

A key with many records is left to a read of its own, so that the other keys do not wait for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from crdtmem.api.versions import KeyHistory, VersionPager, VersionRow
from crdtmem.common.event_loops import retrieve_error
from crdtmem.crdt.batch import KeyPlace, Segment, SpaceKey, SpaceName
from crdtmem.crdt.prolonging import PROLONGS
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.history.log_index import LogIndex
from crdtmem.history.subjects import shown_versions
from crdtmem.history.timeline import Excerpt, JoinedState
from crdtmem.replica.subjects.erased import ErasedSubjects

_PAGES_AT_ONCE: Final = 1_000
_MANY_RECORDS: Final = 64
_ROWS_AT_ONCE: Final = 100


class PageRequest(NamedTuple):
    """A request for the first page of a key's versions, with at most ``limit`` of them."""

    space: SpaceName
    datatype: int
    key: str
    limit: int


type Pages = dict[PageRequest, KeyHistory | None]
"""The pages of one read, ``None`` for those that are to be read alone."""


class FirstPages:
    """Gathers the first pages that callers ask for at the same time."""

    def __init__(self, read: Callable[[Sequence[PageRequest]], Coroutine[Any, Any, Pages]]) -> None:
        self._read = read
        # What the next read will answer, and the read itself.
        self._next: list[PageRequest] = []
        self._reading: asyncio.Future[Pages] | None = None

    async def page(self, asked: PageRequest) -> KeyHistory | None:
        """Return a page, or ``None`` if the caller has to read it by itself."""
        if self._reading is None or len(self._next) >= _PAGES_AT_ONCE:
            self._next = []
            self._reading = asyncio.ensure_future(self._begin(self._next))
            # All callers of the read may be cancelled.
            self._reading.add_done_callback(retrieve_error)
        self._next.append(asked)
        return (await asyncio.shield(self._reading)).get(asked)

    async def _begin(self, asked: list[PageRequest]) -> Pages:
        if asked is self._next:
            self._reading = None
        return {} if len(asked) == 1 else await self._read(asked)


class RecordsOfKeys(NamedTuple):
    """The log records that a shared read of several keys has to fetch.

    ``alone`` holds the keys that have too many records and are read separately. ``joined`` holds
    the installations in the log, which may concern any key.
    """

    ordinals: list[int]
    alone: set[SpaceKey]
    joined: list[JoinedState]


def find_shared_records(index: LogIndex, places: Iterable[SpaceKey]) -> RecordsOfKeys:
    """Look up the log records of several keys, setting aside keys that have too many records."""
    ordinals = {ordinal for state in index.joined for ordinal in state.sets}
    alone: set[SpaceKey] = set()
    for place, found in index.find_each(places):
        if len(found) > _MANY_RECORDS:
            alone.add(place)
        else:
            ordinals.update(found)
    return RecordsOfKeys(sorted(ordinals), alone, list(index.joined))


class PagesInProgress:
    """The pages of one shared read, which fill as the records of the log are added."""

    def __init__(self, asked: Iterable[PageRequest]) -> None:
        self._pages: dict[KeyPlace, dict[PageRequest, VersionPager]] = {}
        for one in asked:
            self._pages.setdefault(one[:3], {})[one] = VersionPager(None, one.limit)

    def add_live(self, live: State) -> Generator[None]:
        """Add the entries of a state, a slice at a time."""
        for count, (place, row) in enumerate(_rows_of_state(live), 1):
            self._add(place, (row,))
            if count % _ROWS_AT_ONCE == 0:
                yield

    def add(
        self, part: Iterable[Excerpt], published: VersionVector, erased: ErasedSubjects
    ) -> Generator[None]:
        """Add the versions in some excerpts, as far as they are published, a slice at a time."""
        count = 0
        for excerpt in part:
            for place, row in _rows_of_excerpt(excerpt):
                rows: Iterable[VersionRow] = (row,)
                if erased.erasures:
                    rows = shown_versions(erased, place, rows, published)
                if published.covers(row.dot):
                    self._add(place, rows)
                count += 1
                if count % _ROWS_AT_ONCE == 0:
                    yield

    def _add(self, place: KeyPlace, rows: Iterable[VersionRow]) -> None:
        pages = self._pages.get(place)
        if pages:
            rows = tuple(rows)
            for page in pages.values():
                page.add(rows)

    def close(
        self, alone: set[SpaceKey], missing: Callable[[SpaceName], list[tuple[int, int, int]]]
    ) -> Generator[None, None, Pages]:
        """Return the pages; ``missing`` returns what is no longer held one by one."""
        closed: Pages = {}
        for (space, _, key), pages in self._pages.items():
            for asked, page in pages.items() if (space, key) not in alone else ():
                closed[asked] = page.close(missing(space))
                if len(closed) % _ROWS_AT_ONCE == 0:
                    yield
        return closed


def _rows_of_excerpt(excerpt: Excerpt) -> Iterator[tuple[KeyPlace, VersionRow]]:
    yield from _rows_of(excerpt.segments)
    name, content = excerpt.part or ("", None)
    if name == "chunk" and content is not None:
        yield from _rows_of_state(content)
    elif name == "batch" and content is not None:
        yield from _rows_of(content.segments)


def _rows_of(
    segments: Iterable[Segment],
) -> Iterator[tuple[KeyPlace, VersionRow]]:
    for segment in segments:
        stamp = segment.stamp
        if PROLONGS in stamp.metadata:
            continue
        for dot, key, field, value, superseded in segment.deltas():
            row = VersionRow(stamp.order, dot, field, value, superseded, stamp)
            yield (segment.space, segment.datatype, key), row


def _rows_of_state(state: State) -> Iterator[tuple[KeyPlace, VersionRow]]:
    for table, key, field, (dot, value, stamp) in state.entries():
        if PROLONGS not in stamp.metadata:
            row = VersionRow(stamp.order, dot, field, value, None, stamp)
            yield (table.space, table.datatype, key), row
