"""Finds the keys that one author has written after a context, for an undo.

The index of the log names the records of each author, so the writes of other authors are not read.
The search answers only if the log holds every change after the context. Otherwise the caller falls
back to a change feed, whose ``HistoryGap`` says what is missing, why, and where to resume.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName, SpaceTest
from crdtmem.crdt.chosen_segments import chosen_segments
from crdtmem.crdt.entries import AUTHOR, Metadata
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.subjects import PSEUDONYM
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import HistoryGap, NotCaughtUp, NotCovered
from crdtmem.history.batch_excerpt import author_place
from crdtmem.history.log_index import LogIndex
from crdtmem.history.log_indexer import LogIndexer
from crdtmem.replica.changes import filter_visible_segments
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.change_feed import Feed
from crdtmem.store import LogRecord
from crdtmem.store.base import KIND_BATCH

Key = tuple[SpaceName, str, int]
"""A space, a key, and the code of a datatype."""

Take = Callable[[list[Key]], Awaitable[None]]
"""Receives the next keys that were found, in the order of writing."""

_CATCH_UP_US: Final = 5_000_000
"""How long a search waits for the writes that peers hold: half of a client's usual time-out."""


@dataclass(frozen=True, slots=True)
class AuthorWrites:
    """A query for the keys that ``author`` wrote after the context ``after``, since ``since_us``.

    ``space`` limits it to one space and its groups, and ``among`` to the spaces for which it
    returns true. The search gives up once it has found more than ``limit`` keys.
    """

    space: SpaceName | None
    author: str
    since_us: int
    after: Context
    limit: int
    among: SpaceTest | None = None

    def keys_in(self, records: Sequence[LogRecord], published: VersionVector) -> list[Key]:
        """Return the keys of these writes in the published batches among some records."""
        found: dict[Key, None] = {}
        covers = self.after.vector.covers
        for record in records:
            if record.kind != KIND_BATCH or record.last_sequence > published.get(record.replica, 0):
                continue
            if record.last_sequence <= self.after.vector.get(record.replica, 0):
                continue
            for segment in filter_visible_segments(
                chosen_segments(record.data, self._is_by_author), self.space, groups=True
            ):
                if segment.stamp.physical_us >= self.since_us:
                    for dot, key, *_ in segment.deltas():
                        if not covers(dot):
                            found[main_space_of(segment.space), key, segment.datatype] = None
        return list(found)

    def _is_by_author(self, _: SpaceName, shared: Metadata | None, part: Any) -> bool:
        named = part[6] if part[6] and AUTHOR in part[6] else shared
        return named is not None and named.get(AUTHOR) == self.author


async def wait_for_peers(runtime: Runtime) -> None:
    """Wait for the writes that the connected peers are known to hold; raises ``NotCaughtUp``.

    The author's writes may be among them, and an undo would report success without these.
    """
    engine, now_us = runtime.engine, runtime.steady_us()
    held = engine.membership.held_by_peers()
    if engine.state.vector.dominates(held):
        return
    ticket = runtime.ticket()
    runtime.apply(engine.wait(ticket, held, now_us, now_us + _CATCH_UP_US))
    try:
        await ticket
    except NotCovered:
        raise NotCaughtUp(
            "this node is catching up, and may lack writes of the author that its peers hold",
            hint="undo again later, or at another member",
        ) from None
    finally:
        engine.forget(ticket)


async def written_keys(
    runtime: Runtime, log: LogIndexer, written: AuthorWrites, take: Take
) -> Context | None:
    """Find the keys that match the query ``written``, and pass them to ``take`` in lists.

    Returns a context: the search has examined every write that it covers. Returns ``None`` if the
    caller has to read a change feed instead, for example because the history has a gap or there are
    more keys than the limit. Raises ``StoreError``.
    """
    if written.author.startswith(PSEUDONYM):
        # The index may know these records by the name that they had before.
        return None
    engine, after = runtime.engine, written.after.vector
    published = engine.replica.state.vector
    begins = await log.beginning()
    cuts = runtime.history_begins, runtime.space_beginnings
    if not after.dominates(begins.vector) or not await _can_start_feed(runtime, written):
        return None
    # The feed may have read the beginnings of the spaces for the first time.
    cuts = cuts[0], cuts[1] or runtime.space_beginnings
    ordinals = await log.with_index(_ordinals, written.author, after)
    if ordinals is None:
        return None
    taken: set[Key] = set()
    async for records in log.records(ordinals):
        keys = await log.on_thread(partial(written.keys_in, records, published))
        among = written.among
        new = [key for key in keys if key not in taken and (among is None or among(key[0]))]
        taken.update(new)
        await take(new)
        if len(taken) > written.limit:
            return None
    if engine is not runtime.engine or cuts != (runtime.history_begins, runtime.space_beginnings):
        return None
    return written.after.merge(Context(published))


async def _can_start_feed(runtime: Runtime, written: AuthorWrites) -> bool:
    """Return whether a change feed could start at ``written.after`` without a ``HistoryGap``."""
    async with Feed(runtime, written.space, written.after, 1, redacted=True, groups=True) as feed:
        try:
            await feed.begin()
        except HistoryGap:
            return False
    return True


def _ordinals(index: LogIndex, author: str, after: VersionVector) -> list[int] | None:
    """Return the records that may have an author's writes; ``None`` if a snapshot brought any."""
    if any(state.brought(after) for state in index.joined):
        return None
    start = index.last_waypoint(lambda point: after.dominates(point.vector))
    return index.find((author_place(author),), start.ordinal)
