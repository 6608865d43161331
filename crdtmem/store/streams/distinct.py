"""Reads pages of events in which a publication appears once, although a retry has left copies.

``copies`` defines copies. Which one a reader gets depends on what the reader needs:

- ``next_page`` hides an event if the cursor covers a copy of it. A reader thus gets the first copy
  that it meets, and no other, also if it moves between nodes that got them in different orders.
- ``next_originals`` and slices of the archive have the *original*, the first copy in canonical
  order, so that all regions agree. A reader may get a later copy while the original is under way.

An answer may name any copy, since a publisher learns only the dot of its last attempt. It is shown
with the dot of the copy that comes first in the read's order.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import Dot, parse_dot, unpack_dot
from crdtmem.crdt.streams.event import EventPage, EventRow, answered_by, with_answered
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.store.streams.archive import Slice
from crdtmem.store.streams.copies import ARRIVAL, CANONICAL, Copy, Rank
from crdtmem.store.streams.table import EventTable


def next_page(
    table: EventTable, space: SpaceName, stream: str, after: Mapping[int, int], **selected: Any
) -> EventPage:
    """Return the next events as ``EventTable.read`` does, except those whose copy was passed.

    The page may be empty although the stream has not ended. It ends before a second copy instead of
    passing it: a consumer that commits in the middle of a page lowers the page's cursor, which must
    not then cover the second copy without the first.
    """
    page = table.read(space, stream, after, **selected)
    if not table.has_copies(space, stream):
        return page
    copies, shown = _copies(table, page.rows), dict[tuple[int, int], EventRow]()
    for count, row in enumerate(page.rows):
        own = copies.get((row.replica, row.sequence), ())
        if any(one[:2] in shown for one in own):
            page = page.first(count)
            break
        if not _covers_any(after, own):
            shown[row.replica, row.sequence] = row
    return replace(page, rows=_answering(table, list(shown.values()), _rank(selected)))


def next_originals(
    table: EventTable,
    space: SpaceName,
    stream: str,
    after: Mapping[int, int],
    gone: Mapping[int, int],
    **selected: Any,
) -> EventPage:
    """Return the next events that are originals; ``gone`` covers the cut and archived events."""
    page = table.read(space, stream, after, **selected)
    return replace(page, rows=first_copies(table, page.rows, CANONICAL, gone))


def last_page(
    table: EventTable,
    space: SpaceName,
    stream: str,
    gone: Mapping[int, int],
    *,
    limit: int,
    originals: bool,
    **selected: Any,
) -> EventPage:
    """Return the last events, each as its original or as its first copy in the read's order."""
    wanted, rank = limit, CANONICAL if originals else _rank(selected)
    while True:
        page = table.read(space, stream, gone, newest_first=True, limit=wanted, **selected)
        rows = first_copies(table, page.rows, rank, gone)
        if len(rows) >= limit or len(page.rows) < wanted:
            return replace(page, rows=rows[-limit:])
        wanted *= 2


def slice_of(table: EventTable, after: VersionVector, page: EventPage) -> Slice:
    """Return a page in canonical order as a slice, of which only the originals are archived."""
    kept = {(row.replica, row.sequence): row for row in first_copies(table, page.rows, CANONICAL)}
    rows = [kept.get((row.replica, row.sequence), row) for row in page.rows]
    copies = frozenset([(row.replica, row.sequence) for row in rows]).difference(kept)
    later = _copies(table, list(kept.values()))
    dots = {original: [one[:2] for one in found] for original, found in later.items()}
    return Slice(after, page.cursor, rows, copies, dots)


def without_copies_of(
    table: EventTable, gone: Mapping[int, int], rows: list[EventRow]
) -> list[EventRow]:
    """Return the events of a stream of which ``gone`` covers no copy."""
    copies = _copies(table, rows)
    return [
        row for row in rows if not _covers_any(gone, copies.get((row.replica, row.sequence), ()))
    ]


def _rank(selected: Mapping[str, Any]) -> Rank:
    return ARRIVAL if selected.get("stable") is None else CANONICAL


def _covers_any(vector: Mapping[int, int], copies: Iterable[Copy]) -> bool:
    return any(one.sequence <= vector.get(one.replica, 0) for one in copies)


def _copies(table: EventTable, rows: list[EventRow]) -> dict[tuple[int, int], list[Copy]]:
    dots = [(row.replica, row.sequence) for row in rows]
    return table.copies_of(rows[0].space, rows[0].stream, dots) if rows else {}


def first_copies(
    table: EventTable, rows: list[EventRow], rank: Rank, gone: Mapping[int, int] | None = None
) -> list[EventRow]:
    """Return the events that rank before all their copies, of which ``gone`` covers none."""
    if not rows or not table.has_copies(rows[0].space, rows[0].stream):
        return rows
    dots = [(row.replica, row.sequence) for row in rows]
    earlier = table.earlier_copies(rows[0].space, rows[0].stream, dots, rank)
    first = [row for row, dot in zip(rows, dots, strict=True) if dot not in earlier]
    return _answering(table, without_copies_of(table, gone, first) if gone else first, rank)


def _answering(table: EventTable, rows: list[EventRow], rank: Rank) -> list[EventRow]:
    """Return events whose answers name the first copy of the event that they answer."""
    answered = {
        place: unpack_dot(dot)
        for place, row in enumerate(rows)
        if (text := answered_by(row.data)) and (dot := parse_dot(text)) is not None
    }
    if answered:
        earlier = table.earlier_copies(rows[0].space, rows[0].stream, answered.values(), rank)
        for place, dot_named in answered.items():
            if first := earlier.get(dot_named):
                rows[place] = with_answered(rows[place], str(Dot(*first[:2])))
    return rows
