"""Judges facts as they arrive, from this region or another, within a budget of calls.

Each process follows the change feed of its own replica. For each batch of changes it waits until
either the holder of the lease (``jobs.lease``) has judged them, or it holds the lease itself.
Without a cursor, or if the history no longer reaches back to it, all present facts are visited
first. Verdicts are stored one by one, so a process that takes over repeats no call.

No write of a fact waits for any of this.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Final

from crdtmem.api.backend import ChangeFeed
from crdtmem.api.facts.conflicts import fact_changes
from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.judging import Judged, Judging
from crdtmem.api.facts.model_calls import CallBudget
from crdtmem.api.jobs.following import Follower
from crdtmem.api.jobs.job import Job
from crdtmem.api.jobs.lease import Lease, covers_all
from crdtmem.api.jobs.problems import Item
from crdtmem.api.shards.tenants import backend_of
from crdtmem.common.backoff import Backoff
from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import CrdtmemError, Overloaded

JUDGE_LOG: Final = logging.getLogger("crdtmem.judge")

_CHANGES_AT_ONCE: Final = 1_000
_LONGEST_PAUSES: Final = 40
"""After failures the pause doubles up to so many of the lease's pauses: a minute by default."""

_Changes = dict[SpaceKey, set[int]]
"""The dots of some changes, by the space and id of their fact."""


class _StartAgain(BaseException):
    """The process has waited or lost the lease, so what it has read may be out of date.

    It is no ``Exception``, since a job would take that for a failure of the fact.
    """


class FollowingJudge(Follower[ChangeFeed]):
    """Runs ``Facts.keep_judging``."""

    def __init__(
        self,
        job: Job,
        judging: Judging,
        lease: Lease,
        calls_per_hour: int,
        progress: Callable[[Judged], object] | None,
    ) -> None:
        self._job = job
        self._judging = judging
        self._lease = lease
        self._budget = CallBudget(calls_per_hour)
        self._progress = progress
        self._cursor: Context | None = None
        self._is_overtaken = False
        job.pauses = Backoff(lease.pause_s, _LONGEST_PAUSES * lease.pause_s)
        job.on_failure = self._report

    async def run(self) -> None:
        """Judge until the job ends. The lease is not renewed during its pauses."""
        try:
            await self._job.run(self._follow)
        finally:
            await self._lease.release_in_time()

    def _report(self, failure: str) -> None:
        self._judging.counts.failure = failure
        if self._progress is not None:
            self._progress(self._judging.counts)

    async def _follow(self) -> None:
        await self._judging.prepare()
        async with self._job.retrying(self._retry):
            await self.follow_changes()

    async def _retry(self, item: Item) -> None:
        """Judge a fact that was set aside. The lease's cursor has passed it, so any process may."""

        async def ask(earlier: Fact, later: Fact) -> object:
            if self._budget.wait_s():
                raise Overloaded("calls_per_hour is used up", hint="the fact is tried later")
            self._budget.spend()
            return await self._judging.call(earlier, later)

        await self._judging.judge_fact(*item, ask)

    async def _saved_cursor(self) -> Context | None:
        self._cursor = await self._lease.cursor()
        return self._cursor

    async def _visit_state(self, feed: ChangeFeed) -> None:
        # Another process has visited all facts once the cursor has moved.
        before = self._cursor
        await self._work(self._judging.present_facts, feed.cursor, lambda now: now != before)
        self._is_overtaken = await self._lease.cursor() != feed.cursor

    async def _open(self, after: Context | None) -> ChangeFeed:
        judging = self._judging
        space = None if judging.below else judging.space
        return await judging.backend.changes(space, after=after, redacted=True, groups=False)

    async def _read_changes(self, feed: ChangeFeed) -> None:
        is_overtaken, self._is_overtaken = self._is_overtaken, False
        while not is_overtaken:
            changes = await self._next_changes(feed)
            dots = [dot for some in changes.values() for dot in some]
            await self._work(
                partial(self._claimed, changes), feed.cursor, partial(covers_all, dots)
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
        top = self._judging.space
        for change in fact_changes(await feed.next()):
            is_ours = change.space[: len(top)] == top
            if is_ours and not change.removed and (dot := parse_dot(change.dot)) is not None:
                changes.setdefault((change.space, change.key), set()).add(dot)

    async def _claimed(self, changes: _Changes) -> AsyncIterator[tuple[SpaceName, Fact]]:
        """Yield the facts that got a claim by some changes, and not only labels or verdicts."""
        for (space, key), dots in changes.items():
            fact = await self._judging.facts_in(space).get(key)
            if fact is not None and not dots.isdisjoint(fact.observed.dots):
                yield space, fact

    async def _work(
        self,
        facts: Callable[[], AsyncIterator[tuple[SpaceName, Fact]]],
        cursor: Context,
        is_done: Callable[[Context], bool],
    ) -> None:
        """Return once this process or another has judged some facts; ``cursor`` covers them."""
        while await self._lease.acquire(is_done):
            async for space, fact in facts():
                if not await self._judge(space, fact.id):
                    break
            else:
                if await self._lease.renew(cursor):
                    return

    async def _judge(self, space: SpaceName, key: str) -> bool:
        """Judge one fact, however long that takes; return ``False`` if the lease is lost."""
        while await self._lease.renew():
            try:
                judge = partial(self._judging.judge_fact, space, key, self._ask)
                await self._job.attempt(Item(space, key), judge)
            except _StartAgain:
                continue
            except CrdtmemError as error:
                await self._job.wait_out(error)
                continue
            await self._job.note_progress()
            self._report("")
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
