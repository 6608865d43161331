"""Judges facts as they arrive, from this region or another, within a budget of calls.

Each process follows the change feed of its own replica. For each batch of changes it waits until
either the holder of the lease (``judge_lease``) has judged them, or it holds the lease itself.
Without a cursor, or if the history no longer reaches back to it, all present facts are visited
first. Verdicts are stored one by one, so a process that takes over repeats no call.

No write of a fact waits for any of this.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from crdtmem.api.backend import ChangeFeed
from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.judge_lease import Lease
from crdtmem.api.facts.judging import Judged, Judging
from crdtmem.api.facts.model_calls import CallBudget
from crdtmem.api.lost_writes import goes_on
from crdtmem.api.shards.tenants import backend_of
from crdtmem.common.backoff import Backoff
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import (
    Closed,
    CrdtmemError,
    Forbidden,
    HistoryGap,
    NotCovered,
    Unauthenticated,
)
from crdtmem.replica.changes import Lagging

_log = logging.getLogger("crdtmem.judge")

_CHANGES_AT_ONCE: Final = 1_000
_LONGEST_PAUSES: Final = 40
"""After failures the pause doubles up to so many of the lease's pauses: a minute by default."""
_RELEASE_S: Final = 1.0

_Changes = dict[tuple[SpaceName, str], set[int]]
"""The dots of some changes, by the space and id of their fact."""


class _StartAgain(Exception):
    """The process has waited or lost the lease, so what it has read may be out of date."""


class FollowingJudge:
    """Runs ``Facts.keep_judging``."""

    def __init__(
        self,
        judging: Judging,
        lease: Lease,
        calls_per_hour: int,
        progress: Callable[[Judged], object] | None,
    ) -> None:
        self._judging = judging
        self._lease = lease
        self._budget = CallBudget(calls_per_hour)
        self._progress = progress
        self._pauses = Backoff(lease.pause_s, _LONGEST_PAUSES * lease.pause_s)

    @goes_on
    async def run(self) -> None:
        """Judge until cancelled, or until the memory is closed or refuses the caller."""
        try:
            while True:
                try:
                    await self._follow()
                except CrdtmemError as error:
                    await self._pause_after(error)
        finally:
            # A lease that cannot be given up is taken over in time.
            with suppress(CrdtmemError, TimeoutError):
                async with asyncio.timeout(_RELEASE_S):
                    await self._lease.release()

    async def _pause_after(self, error: CrdtmemError) -> None:
        """Log a failure and wait, without renewing the lease; raise errors that cannot pass."""
        if isinstance(error, Closed | Forbidden | Unauthenticated):
            raise error
        self._judging.counts.failure = str(error)
        self._report()
        space = space_text(self._judging.space)
        _log.warning("judging %s goes on in %.0f s: %s", space, self._pauses.pause_s, error)
        await self._pauses.wait()

    def _report(self) -> None:
        if self._progress is not None:
            self._progress(self._judging.counts)

    async def _follow(self) -> None:
        """Judge the changes since the lease's cursor, and all that follow."""
        await self._judging.prepare()
        cursor = await self._lease.cursor()
        if cursor is not None:
            with suppress(HistoryGap, NotCovered):
                async with await self._open(cursor) as feed:
                    await self._judge_changes(feed)
        async with await self._open(None) as feed:
            # Another process has visited all facts once the cursor has moved.
            await self._work(self._present, feed.cursor, lambda now: now != cursor)
            if await self._lease.cursor() == feed.cursor:
                await self._judge_changes(feed)

    async def _open(self, after: Context | None) -> ChangeFeed:
        judging = self._judging
        space = None if judging.below else judging.space
        return await judging.backend.changes(space, after=after, redacted=True)

    async def _present(self) -> AsyncIterator[tuple[SpaceName, str]]:
        async for space, fact in self._judging.present_facts():
            yield space, fact.id

    async def _judge_changes(self, feed: ChangeFeed) -> None:
        while True:
            changes = await self._next_changes(feed)
            dots = [dot for some in changes.values() for dot in some]
            await self._work(
                partial(self._claimed, changes), feed.cursor, partial(_covers_all, dots)
            )

    async def _next_changes(self, feed: ChangeFeed) -> _Changes:
        """Wait for changes of facts, and return them with all that have arrived by then."""
        changes: _Changes = {}
        while not changes:
            await self._read_part(feed, changes)
        backend = self._judging.backend
        if not self._judging.below:
            backend = await backend_of(backend, self._judging.space)
        arrived = (await backend.joined()).vector
        while len(changes) < _CHANGES_AT_ONCE and not feed.cursor.vector.dominates(arrived):
            await self._read_part(feed, changes)
        # After a cut, the verdicts and the lease of the other side follow its facts.
        await asyncio.sleep(self._lease.pause_s)
        return changes

    async def _read_part(self, feed: ChangeFeed, changes: _Changes) -> None:
        part, top = await feed.next(), self._judging.space
        for change in () if isinstance(part, Lagging) else part.changes:
            is_ours = change.datatype == "fact" and change.space[: len(top)] == top
            if is_ours and not change.removed and (dot := parse_dot(change.dot)) is not None:
                changes.setdefault((change.space, change.key), set()).add(dot)

    async def _claimed(self, changes: _Changes) -> AsyncIterator[tuple[SpaceName, str]]:
        """Yield the facts that got a claim by some changes, and not only labels or verdicts."""
        for (space, key), dots in changes.items():
            fact = await self._judging.facts_in(space).get(key)
            if fact is not None and not dots.isdisjoint(fact.observed.dots):
                yield space, key

    async def _work(
        self,
        facts: Callable[[], AsyncIterator[tuple[SpaceName, str]]],
        cursor: Context,
        is_done: Callable[[Context], bool],
    ) -> None:
        """Return once this process or another has judged some facts; ``cursor`` covers them."""
        while await self._lease.acquire(is_done):
            async for space, key in facts():
                if not await self._judge(space, key):
                    break
            else:
                if await self._lease.renew(cursor):
                    return

    async def _judge(self, space: SpaceName, key: str) -> bool:
        """Judge one fact, however long that takes; return ``False`` if the lease is lost."""
        while await self._lease.renew():
            try:
                await self._judging.judge_fact(space, key, self._ask)
            except _StartAgain:
                continue
            except CrdtmemError as error:
                await self._pause_after(error)
                continue
            self._pauses.reset()
            self._judging.counts.failure = ""
            self._report()
            return True
        return False

    async def _ask(self, earlier: Fact, later: Fact) -> object:
        """Call the judge if this process holds the lease, and the last hour has room for a call."""
        has_waited = False
        while (holds := await self._lease.renew()) and self._budget.wait_s():
            has_waited = True
            await asyncio.sleep(self._lease.pause_s)
        if has_waited or not holds:
            raise _StartAgain
        self._budget.spend()
        return await self._judging.call(earlier, later)


def _covers_all(dots: list[int], cursor: Context) -> bool:
    return all(map(cursor.vector.covers, dots))
