"""Turns published batches into changes for subscribers, with a cursor to resume from.

A ``Change`` names the place, the author and the dot of one delta. It carries no value: a read
returns the current one. Changes come in ``Part``s of whole transactions. The *cursor* of a part is
the version vector of everything delivered so far, so a feed that resumes there repeats and skips
nothing.

A change is delivered after its delta is durable and visible here: in order for one replica, in
causal order across replicas.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Self

from crdtmem.crdt.batch import Batch, Segment, SpaceName
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.entries import SEQUENCE_MASK, is_moved, unpack_dot
from crdtmem.crdt.facts.user_groups import names_with_groups
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.own_records import is_unlisted
from crdtmem.crdt.prolonging import PROLONGS
from crdtmem.crdt.text.spelling import other_forms
from crdtmem.crdt.version_vector import Context


@dataclass(frozen=True, slots=True)
class Change:
    """One delta that became visible: its place, its dot, author, region and time.

    ``removed`` marks a delta that only removed entries.
    """

    space: SpaceName
    datatype: str
    key: str
    dot: str
    removed: bool
    author: str
    region: str
    time_us: int

    def as_value(self) -> dict[str, Any]:
        """Return the change as a plain dict."""
        value = {name: getattr(self, name) for name in Change.__slots__}
        return {**value, "space": list(self.space)}


@dataclass(frozen=True, slots=True)
class Part:
    """Changes that are delivered together, and the cursor after them.

    A part holds whole batches, and so whole transactions. A very large batch is split into several
    parts: ``cursor`` is ``None`` in all but the last. A part without changes only moves the cursor.
    """

    cursor: Context | None
    changes: list[Change]

    def as_value(self) -> dict[str, Any]:
        """Return the part as a plain dict, the cursor as its token."""
        cursor = None if self.cursor is None else str(self.cursor)
        return {"cursor": cursor, "changes": [change.as_value() for change in self.changes]}


@dataclass(frozen=True, slots=True)
class Lagging:
    """Reports that the feed is read too slowly: ``missed`` changes follow from the log instead."""

    missed: int

    def as_value(self) -> dict[str, Any]:
        """Return the report as a plain dict."""
        return {"lagging": self.missed}


class ChangeReader(ABC):
    """A change feed: ``async for`` yields single changes, ``next`` returns whole parts.

    For one reader at a time. ``cursor`` moves when the last change of a part was returned;
    ``lagged`` counts the ``Lagging`` reports.
    """

    def __init__(self, cursor: Context) -> None:
        self.cursor = cursor
        self.lagged = 0
        self._undelivered: deque[Change] = deque()
        self._part_cursor: Context | None = None

    @abstractmethod
    async def following(self) -> Part | Lagging:
        """Wait for the next part or ``Lagging`` report."""

    @abstractmethod
    async def close(self) -> None:
        """Close the feed. Idempotent."""

    async def next(self) -> Part | Lagging:
        """Wait for the next part or ``Lagging`` report.

        The rest of a part that ``async for`` has begun comes first.
        """
        if self._undelivered:
            part: Part | Lagging = Part(self._part_cursor, list(self._undelivered))
            self._undelivered.clear()
        else:
            part = await self.following()
        if isinstance(part, Lagging):
            self.lagged += 1
        elif part.cursor is not None:
            self.cursor = part.cursor
        return part

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        while not self._undelivered:
            part = await self.following()
            if isinstance(part, Lagging):
                self.lagged += 1
                continue
            self._undelivered.extend(part.changes)
            self._part_cursor = part.cursor
            self._advance_cursor()
        return self._next_undelivered()

    def _next_undelivered(self) -> Change:
        change = self._undelivered.popleft()
        self._advance_cursor()
        return change

    def _advance_cursor(self) -> None:
        if not self._undelivered and self._part_cursor is not None:
            self.cursor = self._part_cursor


def visible_segments(
    batch: Batch, space: SpaceName | None, *, prolonged: bool = False, groups: bool = False
) -> Iterator[Segment]:
    """Yield the segments of a batch that a feed shows: see ``filter_visible_segments``."""
    return filter_visible_segments(batch.segments, space, prolonged=prolonged, groups=groups)


def filter_visible_segments(
    segments: Iterable[Segment],
    space: SpaceName | None,
    *,
    prolonged: bool = False,
    groups: bool = False,
) -> Iterator[Segment]:
    """Yield the segments that a change feed of ``space`` shows; ``None`` means all visible spaces.

    Any Unicode form of the space's name matches, and so do its users' spaces. Segments that only
    prolong an expiry are yielded only if ``prolonged`` is true. Redacted deltas are never yielded,
    nor those that only move a fact to its user's space. ``groups`` adds the groups of the space.
    """
    names: Collection[SpaceName] = ()
    if space is not None:
        names = names_with_groups(space) if groups else (space, *other_forms(space))
    for segment in segments:
        if not segment.space or (PROLONGS in segment.stamp.metadata and not prolonged):
            continue
        if is_moved(segment.stamp.metadata):
            continue
        if main_space_of(segment.space) in names if names else not is_unlisted(segment.space):
            yield segment


def _skipped(segment: Segment, after: int) -> int:
    """Return how many deltas of a segment have sequences up to ``after``."""
    return min(segment.count, max(0, after + 1 - (segment.first & SEQUENCE_MASK)))


def changes_of(
    batch: Batch,
    space: SpaceName | None = None,
    *,
    after: int = 0,
    prolonged: bool = False,
    groups: bool = False,
) -> Iterator[Change]:
    """Yield the changes of a batch with sequences beyond ``after``.

    Either of one space, with its ``groups`` or without, or of all but the unlisted ones.
    """
    for segment in visible_segments(batch, space, prolonged=prolonged, groups=groups):
        stamp, main_space = segment.stamp, main_space_of(segment.space)
        name = DATATYPES_BY_CODE[segment.datatype].name
        removed = segment.values is None
        keys = segment.keys
        for index in range(_skipped(segment, after), segment.count):
            yield Change(
                main_space,
                name,
                keys if type(keys) is str else keys[index],
                str(unpack_dot(segment.first + index)),
                removed,
                stamp.author,
                stamp.region,
                stamp.physical_us,
            )
