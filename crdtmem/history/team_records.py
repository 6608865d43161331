"""Counts the records of a team's agents at a past moment, so that a topic has the leader of then.

They are the records of the present, or of the moment that was read last if that is nearer, with the
shares of the topics that have changed in between counted anew.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from cachetools import LRUCache

from crdtmem.api.facts.conflicts import changed_facts
from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.history.timeline import PastState
from crdtmem.replica.facts.teams import TeamRecords
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.change_feed import Feed
from crdtmem.runtime.slices import Slicer

_MOST_TEAMS: Final = 16
_BATCHES: Final = 10_000


class PastRecords:
    """The records of the teams whose past was read last."""

    def __init__(
        self, runtime: Runtime, read: Callable[[SpaceKey, VersionVector], Awaitable[PastState]]
    ) -> None:
        self._runtime, self._read = runtime, read
        self._last = LRUCache[SpaceName, tuple[VersionVector, TeamRecords]](_MOST_TEAMS)
        self._erasures = 0

    async def at(self, space: SpaceName, vector: VersionVector) -> TeamRecords:
        """Return a team's records at a moment. Raises as ``Facts.as_of`` does."""
        replica = self._runtime.engine.replica
        await Slicer(self._runtime.elapsed_us).run(replica.teams().catch_up(space))
        known, records = replica.state.vector, replica.teams().records(space)
        if (erasures := replica.erased.digest) != self._erasures:
            self._erasures = erasures
            self._last.clear()
        # A read that fails leaves nothing, since the history may no longer reach the last moment.
        if (last := self._last.pop(space, None)) and known.dominates(last[0]):
            if 2 * sum(vector.values()) < sum(known.values()) + sum(last[0].values()):
                known, records = last
        records, until = records.copy(), Context(known).merge(Context(vector))
        if known != vector:
            after = Context(known.meet(vector))
            async with Feed(self._runtime, space, after, _BATCHES, redacted=True) as feed:
                await feed.begin()
                changed = await changed_facts(feed, until)
            for key in changed:
                past = await self._read((space, key), vector)
                records.note(key, past.teams().share(space, key))
        if erasures == self._erasures:
            self._last[space] = vector, records
        return records
