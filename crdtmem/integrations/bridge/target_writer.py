"""Writes to a target in parts of bounded size."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from heapq import nsmallest
from operator import itemgetter
from typing import Any, Final

from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.version_vector import Context, complete_text
from crdtmem.integrations.bridge.target import (
    PAGE,
    PART_BYTES,
    KeyReading,
    Refusal,
    StreamPart,
    Target,
    TargetPart,
    TargetPosition,
    weight,
)

_READ_AT_ONCE: Final = 50
_MOST_EXPIRIES: Final = 50
"""The most expiries in a position, which is written with every part. The soonest are kept."""

AfterWrite = Callable[[TargetPart, Sequence[Refusal]], Awaitable[None]]
"""Is called after each write to the target, with the part and what the target has refused."""


class TargetWriter:
    """Buffers keys and events, and writes them to a target in parts of bounded size.

    Each part is written together with the position that the target has reached after it.
    """

    def __init__(self, target: Target, written: AfterWrite) -> None:
        self._target, self._after_write = target, written
        self.position = TargetPosition("")
        self.keys_per_read = _READ_AT_ONCE
        self._part, self._bytes, self._count = TargetPart(), 0, 0

    def begin(self, position: TargetPosition) -> None:
        """Continue from a position that the target has, or from a new one."""
        self.position = position
        self._part, self._bytes, self._count = TargetPart(), 0, 0

    def move(self, **changes: Any) -> None:
        """Change fields of the position that is written with what was added so far."""
        self.position = replace(self.position, **changes)

    def move_and_drop_cursors(
        self, joined: Context, only: SpaceKey | None = None, **changes: Any
    ) -> None:
        """Update the position like ``move``, and drop the stream cursors that ``joined`` covers.

        If ``only`` names a stream, the cursors of all other streams are kept.
        """
        ahead = {
            place: cursor
            for place, cursor in self.position.streams.items()
            if only not in (None, place)
            or not joined.vector.dominates(Context.parse(cursor).vector)
        }
        self.move(streams=ahead, **changes)

    async def add(self, held: KeyReading) -> None:
        """Add a key. If the part is full, write it first."""
        size = 0 if held.reading is None else weight(held.reading.value)
        # Many large values are not read at once.
        self.keys_per_read = 1 if size > PART_BYTES else min(2 * self.keys_per_read, _READ_AT_ONCE)
        await self._make_room(size, 1)
        self._part.keys.append(held)
        self._note_partial_expiry(held)

    def _note_partial_expiry(self, held: KeyReading) -> None:
        """Record in the position when a key loses some of its values and keeps others."""
        place, stored = (held.space, held.datatype, held.key), self.position.expiries
        entries = () if held.reading is None else held.reading.entries
        ends = {stamp.expires_at_us for _, _, stamp in entries}
        end = min(filter(None, ends)) if len(ends) > 1 else None
        if end != stored.get(place):
            expiries = [one for one in stored.items() if one[0] != place]
            expiries += [] if end is None else [(place, end)]
            self.move(expiries=dict(nsmallest(_MOST_EXPIRIES, expiries, key=itemgetter(1))))

    async def add_events(self, part: StreamPart) -> None:
        """Buffer events of a stream, and advance its cursor unless they are being resent."""
        size = sum(weight(event.value) for event in part.events)
        await self._make_room(size, max(1, len(part.events)))
        self._part.events.append(part)
        if not part.again:
            cursor = complete_text(part.through)
            self.move(streams={**self.position.streams, (part.space, part.stream): cursor})

    async def _make_room(self, size: int, count: int) -> None:
        if self._part and (self._bytes + size > PART_BYTES or self._count + count > PAGE):
            await self.flush(even_if_empty=False)
        self._bytes += size
        self._count += count

    async def flush(self, *, even_if_empty: bool) -> None:
        """Write the collected part with the position, which also renews the lease."""
        if self._part or even_if_empty:
            part = self._part
            self._part, self._bytes, self._count = TargetPart(), 0, 0
            refused = await self._target.write(part, self.position)
            await self._after_write(part, refused or ())
