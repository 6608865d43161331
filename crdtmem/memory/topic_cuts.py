"""Finds the last event that ``stream.cut`` takes from each partition of a Kafka topic.

A partition's start passes only that event, so a consumer that had read it goes on from its offset.
The note is committed before the cut, and so reaches every node first.

A noted sequence may be too high, which refuses a consumer that has missed nothing. It is never too
low, which would hide a loss: events that cannot be read in time count for every partition.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.datatypes.stream import begin_of
from crdtmem.crdt.entries import parse_dot, unpack_dot
from crdtmem.crdt.streams import topic
from crdtmem.crdt.streams.event import ORIGINALS
from crdtmem.crdt.streams.fields import STREAM, fields_of
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import ConfigError, HistoryGap, NotCaughtUp, StoreCorrupt, Unreachable
from crdtmem.memory.memory_parts import MemoryParts
from crdtmem.replica.transaction import Operation, Transaction
from crdtmem.runtime.streams.reader import BEYOND_ALL

_PAGE_EVENTS: Final = 1_000
_UNREADABLE: Final = ConfigError, HistoryGap, NotCaughtUp, StoreCorrupt, Unreachable
"""The errors of events that are damaged, not fetched yet, or in an archive that fails."""


def topic_cuts(state: State, transaction: Transaction) -> dict[SpaceKey, VersionVector]:
    """Return the cuts of topics in a transaction, unless it deletes the topic or has the note."""
    cuts: dict[SpaceKey, VersionVector] = {}
    settled = set()
    for step in transaction.steps:
        if step.datatype != STREAM or type(step) is not Operation:
            continue
        place, given = (step.space, step.key), step.arguments
        if step.name == "cut" and len(given) == 1:
            if topic.is_used_by_kafka(fields_of(state, place), has_records=False):
                before = state.folds.unfold_known(Context.of(given[0]).vector)
                cuts.setdefault(place, VersionVector()).join(before)
        elif step.name == "delete" or (step.name == "set" and given[:1] == (topic.GONE,)):
            settled.add(place)
    return {place: cut for place, cut in cuts.items() if place not in settled}


async def note_of_cut(
    memory: MemoryParts, place: SpaceKey, cut: VersionVector, until_s: float
) -> Operation | None:
    """Return the write of a cut's note, if it needs one; search until a time of the loop."""
    state = memory.runtime.engine.state
    begin, gone = begin_of(state, *place), topic.Gone(fields_of(state, place))
    cut = cut.meet(state.vector)
    lasts: topic.Lasts = {}
    for writer, through in cut.items():
        first, top, width = begin.get(writer, 0), through, _PAGE_EVENTS
        found: dict[int, int] = {}
        with suppress(TimeoutError, *_UNREADABLE):
            async with asyncio.timeout_at(until_s):
                while top > first and len(found) < topic.STRIPES:
                    after = max(first, top - width)
                    earlier = await _lasts_between(memory, place, writer, after, top)
                    found, top = earlier | found, after
                    width = _PAGE_EVENTS if earlier else 2 * width
        unread = top if top > first else 0
        lasts |= {(writer, stripe): found.get(stripe, unread) for stripe in range(topic.STRIPES)}
    gone.note_cut(begin, cut, lasts)
    name, *given = gone.as_step()
    return Operation(place[0], STREAM, place[1], name, tuple(given)) if gone.has_changed else None


async def _lasts_between(
    memory: MemoryParts, place: SpaceKey, writer: int, after: int, through: int
) -> dict[int, int]:
    """Return the last event of each stripe between two sequences of a writer."""
    lasts = {}
    while after < through:
        others = dict.fromkeys(memory.runtime.engine.state.vector.keys() - {writer}, BEYOND_ALL)
        cursor = Context(VersionVector({**others, writer: after} if after else others))
        limit = min(through - after, _PAGE_EVENTS)
        page = await memory.read_events(*place, after=cursor, order=ORIGINALS, limit=limit)
        if page.lacking:
            raise NotCaughtUp("this node still fetches older events", hint="retry")
        for event in page.events:
            replica, sequence = unpack_dot(parse_dot(event.dot) or 0)
            if replica == writer and sequence <= through:
                lasts[topic.stripe_of(event)] = sequence
        after = through if page.ended else page.cursor.vector.get(writer, 0)
    return lasts
