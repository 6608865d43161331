"""Moves a stream's cursor past former members, so that folds shorten its text.

A cursor names the last event of each writer, which mostly lies before that writer's cut. It may
move to the cuts of a fold if the store shows that this passes no event.

It moves only to folds that are older than the admission of one of its writers, or than an event of
the fold's own writer. So reading the same events again later gives an equal cursor. With newer
folds, today's cursor after five events would not be ``<=`` yesterday's after six.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.store.streams.archive import extent_of
from crdtmem.store.streams.table import EventTable

SHORT_ENTRIES: Final = 14
"""A cursor with no more entries is short already."""


async def past_former_members(
    runtime: Runtime, space: SpaceName, stream: str, cursor: VersionVector
) -> VersionVector:
    """Return a cursor that covers the same events, and as many folds as it may."""
    state, records = runtime.engine.state, runtime.engine.epoch.records
    if len(cursor) <= SHORT_ENTRIES or not state.folds.linked:
        return cursor
    newest = max([records[name].order for name in cursor if name in records], default=0)
    steps = [fold.own_entries() for fold in state.folds.written_before(cursor, newest)]
    steps = [step for step in steps if not cursor.dominates(step)]
    extent = extent_of(state, space, stream)

    def move(table: EventTable) -> VersionVector:
        moved = cursor.copy()
        for step in () if table.has_gap(space, stream) else steps:
            # The table cannot tell of the events in the archive.
            heads = table.cut_heads(space, stream, step)
            heads.join(VersionVector(step).meet(extent.end))
            if not cursor.dominates(heads):
                break
            moved.join(step)
        return moved

    if not steps:
        return cursor
    found: VersionVector = await runtime.in_store(partial(runtime.store.read_events, move))
    return found if extent_of(runtime.engine.state, space, stream)[:4] == extent[:4] else cursor
