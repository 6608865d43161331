"""``RoutedFeed``: one change feed over the feeds of several shards, which goes on after a split.

The changes of each shard keep their causal order; between shards there is none. The cursor has the
position of each shard in the entries of that shard's replicas.

A new shard also delivers its tenants' changes from before the split, whose dots are those of the
source. While both feeds are in that shared past, no single cursor describes them: so parts have no
cursor until all feeds have reached the moment at which they were opened.

A space whose groups lie on several shards is followed like all spaces, at just these shards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import dataclass

from crdtmem.api.covered_spaces import IS_DIVIDED, require_one_shard, shards_of
from crdtmem.api.lost_writes import lost_of, without_lost
from crdtmem.api.shards.answers import own_parts
from crdtmem.api.shards.tenants import concerning, united
from crdtmem.client.change_feed import ClientFeed
from crdtmem.client.cluster_client import ShardClient
from crdtmem.client.router import Router, Work
from crdtmem.common.event_loops import retrieve_error
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import shard_of_replica
from crdtmem.crdt.fold_index import marks_in
from crdtmem.crdt.shard_map import ShardMap
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import Closed, HistoryGap, InvalidValue, WrongShard
from crdtmem.replica.changes import ChangeReader, Lagging, Part
from crdtmem.replica.shard import lowered

Subscribe = Callable[[ShardClient, Context | None, int, bool], Awaitable[ClientFeed]]
"""Opens the feed of one shard after a cursor, for a version of the map.

The flag says that the shard has only a part of a space's groups.
"""


@dataclass(slots=True)
class _ShardFeed:
    """The feed of one shard, with what that shard had joined just before it was opened."""

    feed: ClientFeed
    position: Context
    opened_at: Context
    inherited: Context
    reading: asyncio.Task[Part | Lagging] | None = None

    async def close(self) -> None:
        if self.reading is not None:
            self.reading.cancel()
            await asyncio.gather(self.reading, return_exceptions=True)
        await self.feed.close()


class RoutedFeed(ChangeReader):
    """The ``ChangeFeed`` of a client whose memory has shards."""

    def __init__(
        self, router: Router, space: SpaceName | None, subscribe: Subscribe, *, groups: bool
    ) -> None:
        super().__init__(Context())
        self._router, self._space, self._subscribe = router, space, subscribe
        self._groups = groups
        # Takes the place of ``_space`` once the groups of that are known to lie on several shards.
        self._divided: SpaceName | None = None
        self._feeds: dict[int, _ShardFeed] = {}
        # The last position that one cursor describes; a new shard's feed begins there or later.
        self._whole = Context()
        self._others: set[int] = set()
        self._is_in_shared_past = False
        self._opening: asyncio.Task[None] | None = None
        self._closed = False

    async def open(self, after: Context | None) -> None:
        """Subscribe at all shards, after a cursor or from now on."""
        self._whole = after or Context()
        await self._subscribe_all({}, from_now=after is None)
        self.cursor = self._whole = self._position()

    async def _subscribe_all(self, former: dict[int, Context], *, from_now: bool = False) -> None:
        """Open the feeds, each after its ``former`` position, or that of the shard it came from."""
        router, after = self._router, self._whole.merge(own_parts(former))

        async def subscribe(client: ShardClient) -> None:
            assert router.map is not None
            known, number = router.map, client.nodes.shard or 0
            if self._space is not None and self._groups:
                require_one_shard(known.placement, self._space)
            joined = await client.joined()
            wanted = former.get(number, after).vector
            # Only the node can tell whether a mark stands for writes that its shard has inherited.
            marks = {name: wanted[name] for name in marks_in(wanted)}
            begin = Context(lowered(wanted, number, joined.vector) | marks)
            is_part = self._divided is not None
            feed = await self._subscribe(
                client, None if from_now else begin, known.version, is_part
            )
            held = joined.vector.items()
            inherited = Context({one: n for one, n in held if shard_of_replica(one) != number})
            replaced = self._feeds.get(number)
            self._feeds[number] = _ShardFeed(feed, feed.cursor, joined, inherited)
            self._others = known.sites.keys() - {number}
            if replaced is not None:
                await replaced.close()

        try:
            await self._at_shards(subscribe)
        except HistoryGap as gap:
            raise self._whole_gap(gap) from None
        behind = [one for one in self._feeds.values() if not one.inherited <= one.position]
        self._is_in_shared_past = self._space is None and bool(behind)

    async def _at_shards(self, subscribe: Work[None]) -> None:
        """Subscribe at each shard that has a space of this feed."""
        router = self._router
        if self._space is not None:
            try:
                await router.at(self._space, subscribe)
            except InvalidValue as error:
                if IS_DIVIDED not in error.details:
                    raise
                self._divided, self._space = self._space, None
        if self._space is None:
            await router.each(self._owners if self._divided else router.below(()), subscribe)

    def _owners(self, known: ShardMap) -> list[int]:
        assert self._divided is not None
        numbers = sorted(shards_of(known.placement, self._divided))
        for number in numbers:
            self._router.require_open(number)
        return numbers

    def _position(self) -> Context:
        """Return the cursor behind all that was delivered."""
        if self._space is None:
            positions = {number: one.position for number, one in self._feeds.items()}
            with concerning([self._divided]) if self._divided else nullcontext():
                return self._whole.merge(united(positions))
        (only,) = self._feeds.values()
        if not only.inherited <= only.position:
            return only.position
        # Other shards have no changes of this space, so a reader that waits for them need not.
        seen = self._router.seen.vector.items()
        others = {one: last for one, last in seen if shard_of_replica(one) in self._others}
        return self._whole.merge(only.position).merge(Context(others))

    def _whole_gap(self, gap: HistoryGap) -> HistoryGap:
        """Return the gap of one shard, with a place to resume that keeps those of the others."""
        if lost := lost_of(gap):
            self.cursor = self._whole = without_lost(self._whole, lost)
            for one in self._feeds.values():
                one.position = without_lost(one.position, lost)
                one.opened_at = without_lost(one.opened_at, lost)
        if "resume" in gap.details:
            gap.details["resume"] = str(self._whole.merge(Context.of(gap.details["resume"])))
        return gap

    async def following(self) -> Part | Lagging:
        """Wait for the next part or ``Lagging`` report of any shard."""
        while True:
            if self._closed:
                raise Closed("this feed was closed", hint="open another after its cursor")
            if self._opening is not None:
                await self._await_opening(self._opening)
                continue
            number, one = await self._first_ready()
            reading, one.reading = one.reading, None
            assert reading is not None
            if reading.cancelled():
                continue  # The feed was closed meanwhile.
            try:
                part = reading.result()
            except WrongShard:
                self._opening = asyncio.create_task(self._follow_split(number))
                continue
            except HistoryGap as gap:
                raise self._whole_gap(gap) from None
            if isinstance(part, Lagging) or part.cursor is None:
                return part
            one.position = part.cursor
            if self._is_in_shared_past:
                feeds = self._feeds.values()
                self._is_in_shared_past = not all(one.opened_at <= one.position for one in feeds)
            if not self._is_in_shared_past:
                self._whole = self._position()
                return Part(self._whole, part.changes)
            if part.changes:
                return Part(None, part.changes)

    async def _first_ready(self) -> tuple[int, _ShardFeed]:
        """Wait until a feed has a part. A cancelled reader loses none, and no feed starves."""
        for number, one in self._feeds.items():
            if one.reading is None:
                work = self._router.on(number, lambda _, feed=one.feed: feed.following())  # type: ignore[misc]
                one.reading = asyncio.create_task(work)
                # A reader that has stopped reading need not learn that the client was closed.
                one.reading.add_done_callback(retrieve_error)
        waiting = {one.reading: number for number, one in self._feeds.items() if one.reading}
        done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        number = next(number for reading, number in waiting.items() if reading in done)
        self._feeds[number] = self._feeds.pop(number)
        return number, self._feeds[number]

    async def _follow_split(self, number: int) -> None:
        """Open the feeds again, by the map of the shard that was split."""
        before = dict(self._feeds)
        try:
            await self._router.refresh(number)
            self._feeds = {}
            await self._subscribe_all({at: one.position for at, one in before.items()})
        except BaseException:
            # The old feeds stay, so that the next read meets the split again.
            before, self._feeds = ({} if self._feeds == before else self._feeds), before
            raise
        finally:
            await asyncio.gather(*[one.close() for one in before.values()])

    async def _await_opening(self, opening: asyncio.Task[None]) -> None:
        await asyncio.wait([opening])
        self._opening = None
        if not opening.cancelled():
            opening.result()

    async def close(self) -> None:
        """End the feed. Idempotent."""
        self._closed = True
        if self._opening is not None:
            self._opening.cancel()
            await asyncio.gather(self._opening, return_exceptions=True)
        await asyncio.gather(*[one.close() for one in self._feeds.values()])
