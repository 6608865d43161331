"""Builds pages of a key's versions: one version per delta, in canonical order.

The log is in another order, so a page is built by passing all versions to ``VersionPager.add``,
which keeps the first ones after the cursor. Consecutive pages hold each version once and in order;
a page has at most ``limit`` versions and about ``PAGE_BYTES`` of values. For a version that is only
known from a snapshot, ``superseded`` is ``None``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b
from heapq import nsmallest
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import REMOVED, Segment
from crdtmem.crdt.codec import pack, thaw
from crdtmem.crdt.datatypes.base import field_element
from crdtmem.crdt.datatypes.fact import CLAIM, is_label
from crdtmem.crdt.edits import marks_in
from crdtmem.crdt.entries import OPERATION_ID, Field, Stamp, is_moved, original_of, unpack_dot
from crdtmem.crdt.facts.moves import as_original
from crdtmem.crdt.prolonging import PROLONGS
from crdtmem.crdt.table import State
from crdtmem.replica.log_page import cursor_text, parse_cursor
from crdtmem.replica.read_results import EntryView, describe

PAGE_BYTES: Final = 1 << 20
"""Approximate limit of the values in a page; a single value may be larger."""

PROLONGATIONS: Final = "prolongations/"
"""The cursor that lists a key's prolongations, which are no versions, in place of its versions."""

WITH_OPERATIONS: Final = "operations/"
"""The cursor that lists versions with a hash of their ``OPERATION_ID``, to tell the copies."""

_OF_DELETION: Final = ("author", "trust", "physical_us", "metadata")


class VersionRow(NamedTuple):
    """The stored form of a version. Rows sort in canonical order."""

    order: int
    dot: int
    field: Field | None
    value: Any
    superseded: tuple[int, ...] | None
    stamp: Stamp


@dataclass(frozen=True, slots=True)
class Version(EntryView):
    """One write to a key: its value or removal, its author and time, and what it replaced."""

    field: Any
    """The element of a set or the member of a map that was written; otherwise ``None``."""
    removed: bool
    """Whether the write removed entries, and left no value."""
    superseded: tuple[str, ...] | None
    """The dots of the entries that it replaced; ``None`` if only a snapshot has shown the entry."""
    _marks: dict[str, Any] = dataclasses.field(default_factory=dict, compare=False, repr=False)
    """The metadata by which the value merges with its siblings, which an undo restores."""

    def as_value(self) -> dict[str, Any]:
        """Return the version as a plain dict."""
        superseded = None if self.superseded is None else list(self.superseded)
        return {
            # Not ``super()``: a dataclass with slots is a new class, which ``super()`` does not
            # know.
            **EntryView.as_value(self),
            "field": self.field,
            "removed": self.removed,
            "superseded": superseded,
        }


@dataclass(frozen=True, slots=True)
class KeyHistory:
    """A page of a key's versions, oldest first, in the order that all regions agree on."""

    versions: list[Version]
    """The versions of this page."""
    cursor: str | None
    """Pass it as ``after`` to get the next page; ``None`` on the last page."""
    missing: list[list[int]]
    """The ranges of writes, to any key, that this replica no longer holds one by one.

    Each is ``[replica, first sequence, last sequence]``. Of these writes, only entries that were
    still live appear among the versions. The history is complete if the list is empty.
    """

    def as_value(self) -> dict[str, Any]:
        """Return the page as a plain dict."""
        return {
            "versions": [version.as_value() for version in self.versions],
            "cursor": self.cursor,
            "missing": [[f"{replica:016x}", first, last] for replica, first, last in self.missing],
        }


def with_labels_removed_by_deleter(page: KeyHistory, before: Version | None = None) -> KeyHistory:
    """Return a page of a fact's versions in which a deletion has also removed the fact's labels.

    The labels of a deleted fact are removed later, by garbage collection or by the next add. Such a
    removal gets the author, trust, time and metadata of the deletion that caused it. So the history
    names the author who is responsible, and an undo of that author restores the labels.
    ``before`` is the last version of the claims on earlier pages.
    """
    claims = [one for one in page.versions if one.field == CLAIM and not one.removed]
    claiming = {(one.order, one.region) for one in claims}
    deletion = before if before is not None and before.removed else None
    shown = []
    for version in page.versions:
        is_late = not version.author or (version.order, version.region) in claiming
        if version.field == CLAIM:
            deletion = version if version.removed else None
        if deletion is not None and is_late and version.removed and is_label(version.field):
            cause = {name: getattr(deletion, name) for name in _OF_DELETION}
            shown.append(replace(version, **cause))
        else:
            shown.append(version)
    return replace(page, versions=shown)


# ------------------------------------------------------------------ rows


def rows_of(segments: Iterable[Segment], datatype: int, key: str) -> Iterator[VersionRow]:
    """Yield the rows of one key of one datatype in these segments."""
    for segment in segments:
        stamp = segment.stamp
        if segment.datatype != datatype:
            continue
        for dot, name, field, value, superseded in segment.deltas():
            if name == key:
                yield VersionRow(stamp.order, dot, field, value, superseded, stamp)


def rows_of_state(state: State, datatype: int) -> Iterator[VersionRow]:
    """Yield a row per entry of a state, with unknown ``superseded``."""
    for table, _, field, (dot, value, stamp) in state.entries():
        if table.datatype == datatype:
            yield VersionRow(stamp.order, dot, field, value, None, stamp)


def _as_if_unmoved(rows: Iterable[VersionRow]) -> Iterator[VersionRow]:
    """Yield rows without those of a move; a copy stands for its original, which may be gone."""
    for row in rows:
        if not is_moved(row.stamp.metadata):
            yield row
        elif original_of(row.stamp.metadata) is not None:
            dot, value, stamp = as_original((row.dot, row.value, row.stamp))
            yield VersionRow(stamp.order, dot, row.field, value, None, stamp)


def _version_of(row: VersionRow, *, with_operation: bool) -> Version:
    """Return the public form of a row."""
    removed = row.value is REMOVED
    view = describe((row.dot, None if removed else row.value, row.stamp))
    if with_operation and (identity := row.stamp.metadata.get(OPERATION_ID)):
        view.metadata[OPERATION_ID] = blake2b(identity, digest_size=16).hexdigest()
    return Version(
        **{name: getattr(view, name) for name in EntryView.__slots__},
        field=_field_value(row.field, row.dot),
        removed=removed,
        superseded=None
        if row.superseded is None
        else tuple([str(unpack_dot(dot)) for dot in row.superseded]),
        _marks=thaw(marks_in(row.stamp.metadata)),
    )


def _field_value(field: Field | None, dot: int) -> Any:
    """Return the element, member or dot of a field; ``None`` for a value without fields."""
    if type(field) is int:
        return None if field == dot else str(unpack_dot(field))
    return None if field is None else field_element(field)


# ------------------------------------------------------------------ pages


class VersionPager:
    """Collects the first rows after a cursor from rows that are added in any order."""

    def __init__(self, after: str | None, limit: int) -> None:
        """Begin a page of at most ``limit`` versions. Raises ``InvalidToken`` for a bad cursor."""
        prefixes = filter((after or "").startswith, (PROLONGATIONS, WITH_OPERATIONS))
        self._prefix = next(prefixes, "")
        if after and self._prefix:
            after = after.removeprefix(self._prefix) or None
        self._after = (0, 0) if after is None else parse_cursor(after, "a key's history")
        self._limit = limit
        self._rows: dict[int, VersionRow] = {}
        # Once rows are dropped, all rows from the first dropped one on belong to later pages.
        self._end: tuple[int, int] | None = None

    @property
    def after_order(self) -> int:
        """The lowest order that a row of this page may have."""
        return self._after[0]

    def wanted(self, segments: Sequence[Segment]) -> list[Segment]:
        """Return the segments of a batch that may hold a row of this page."""
        first, end = self._after[0], self.end_order
        # Orders rise within a batch, so its first and last segment exclude most batches.
        if not segments or segments[-1].stamp.order < first:
            return []
        if end is not None and segments[0].stamp.order > end:
            return []
        return [
            segment
            for segment in segments
            if segment.stamp.order >= first and (end is None or segment.stamp.order <= end)
        ]

    def add(self, rows: Iterable[VersionRow]) -> None:
        """Add rows. Of two with the same dot, the one with known ``superseded`` is kept."""
        for row in _as_if_unmoved(rows):
            if (PROLONGS in row.stamp.metadata) != (self._prefix == PROLONGATIONS):
                continue
            place = row[:2]
            if place <= self._after or (self._end is not None and place >= self._end):
                continue
            held = self._rows.get(row.dot)
            if held is None or held.superseded is None:
                self._rows[row.dot] = row
        if len(self._rows) > 2 * self._limit:
            self._trim()

    @property
    def end_order(self) -> int | None:
        """The highest order that a row of this page may have; ``None`` while the page has room."""
        if len(self._rows) > self._limit:
            self._trim()
        return None if self._end is None else self._end[0]

    def _trim(self) -> None:
        """Drop the rows that cannot be on this page, and set its end."""
        rows = nsmallest(self._limit + 1, self._rows.values(), key=_place)
        size = kept = 0
        for row in rows[: self._limit]:
            size += 0 if row.value is REMOVED else len(pack(row.value))
            if kept and size > PAGE_BYTES:
                break
            kept += 1
        if kept < len(rows):
            self._end = rows[kept][:2]
        self._rows = {row.dot: row for row in rows[:kept]}

    def close(self, missing: Iterable[tuple[int, int, int]]) -> KeyHistory:
        """Return the page after all rows were added."""
        self._trim()
        rows = sorted(self._rows.values(), key=_place)
        cursor = None if self._end is None else self._prefix + cursor_text(*_place(rows[-1]))
        with_operation = self._prefix == WITH_OPERATIONS
        versions = [_version_of(row, with_operation=with_operation) for row in rows]
        return KeyHistory(versions, cursor, [list(span) for span in missing])


def _place(row: VersionRow) -> tuple[int, int]:
    return row.order, row.dot
