"""Lets one learner of each replica follow the change feeds, for its finder of concurrent facts.

A learner that starts takes the lease, so the successor of a crashed process waits for nothing. The
holder does not renew it. Once a minute, each other learner looks for a change of a fact beyond the
lease's cursor, and only then *asks*. The holder answers with its present cursor, or else loses the
lease. So a lone learner writes at its start and end, and idle learners write nothing.

Invariant: the lease only saves work. The follower resumes at its own saved cursor, two holders
do no harm, and a learner that cannot use the lease follows the feeds without it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any, Final, Protocol

from crdtmem.api.facts.conflicts import fact_changes
from crdtmem.api.jobs.job import running
from crdtmem.api.jobs.lease import Lease, cursor_of
from crdtmem.api.session import Session
from crdtmem.api.shards.tenants import backend_of
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.turns import FEED_LEASE, LEARNING, text_digest
from crdtmem.crdt.text.spelling import composed
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import HistoryGap, InvalidToken, NotCovered
from crdtmem.learning.jobs import job_of, tolerating

_log = logging.getLogger("crdtmem.learning")

_WITHOUT: Final = "a learner follows the changes without a lease"
_ASK_MS: Final = 60_000
_ANSWER_PAUSES: Final = 5
"""A holder has so many of the lease's pauses for its answer: ten seconds."""

_LOOK_S: Final = 5.0
_KEPT_MS: Final = 7 * 86_400_000
"""The register of a replica that has gone expires after this time."""


class Progress(Protocol):
    """A follower of a feed."""

    done: Context | None
    """The cursor up to which it has finished; ``None`` until it reads changes."""


Following = Callable[[], AbstractAsyncContextManager[Progress]]
"""Runs a follower during a block."""


class FeedLease(Lease):
    """One learner's view of the lease for some spaces.

    Each level of trust and each author has its own lease, since a learner's verdicts cannot
    replace the facts of a higher trust, and an API key limits the trust.
    """

    def __init__(self, session: Session, spaces: Sequence[SpaceName], replica: int) -> None:
        options, writer = session.options, session.session(author="", about=())
        alike = text_digest(repr((options.trust, options.author, *spaces)))
        super().__init__(
            session._backend, (*spaces[0], LEARNING), {}, writer._commit_operation, _ASK_MS,
            key=f"{FEED_LEASE}{replica:016x} {alike}", kept_ms=_KEPT_MS,
        )  # fmt: skip
        self._session, self._spaces = session, spaces
        self._quiet: Context | None = None
        """The holder has finished all changes of facts within this cursor."""

    async def run(self, follower: Following) -> None:
        """Run a follower whenever this learner holds the lease, until the call is cancelled."""
        try:
            is_held = await tolerating(_WITHOUT, self._take)
            while True:
                async with follower() as started:
                    while not (
                        is_held and await tolerating(_WITHOUT, partial(self._hold, started))
                    ):
                        await asyncio.sleep(self._takeover_s)
                        is_held = is_held or await tolerating(_WITHOUT, self._take)
                is_held = await tolerating(_WITHOUT, self._wait_for_turn)
        finally:
            await self.release_in_time()

    async def _take(self) -> bool:
        await self._set(self._name, None)
        return True

    async def _hold(self, follower: Progress) -> bool:
        """Answer the other learners; return ``True`` once one of them has the lease."""
        while True:
            lease = await self._read()
            if lease["holder"] not in ("", self._name):
                return True
            if lease.get("is_asked") or not lease["holder"]:
                await self._set(self._name, None if follower.done is None else str(follower.done))
            await asyncio.sleep(self.pause_s)

    async def _wait_for_turn(self) -> bool:
        """Wait until the lease is free or its holder does not answer, and take it."""
        clock = asyncio.get_running_loop().time
        watched: dict[str, Any] = {}
        since_s = clock()
        while (lease := await self._read())["holder"] not in ("", self._name):
            if lease != watched:
                watched, since_s = lease, clock()
                self._quiet = _valid_cursor(lease)
            elif lease.get("is_asked"):
                if clock() - since_s > _ANSWER_PAUSES * self.pause_s:
                    break
            elif clock() - since_s > self._takeover_s:
                since_s = clock()
                if await self._has_work():
                    await self._set(lease["holder"], lease["cursor"], is_asked=True)
            await asyncio.sleep(self.pause_s)
        return await self._take()

    async def _has_work(self) -> bool:
        """Return whether a fact may have changed beyond ``_quiet``; otherwise move that cursor."""
        if self._quiet is None:
            return True
        followed = self._spaces[0] if len(self._spaces) == 1 else None
        backend = self._session._backend
        backend = await backend_of(backend, followed) if followed else backend
        names = {tuple(map(composed, space)) for space in self._spaces}
        try:
            async with asyncio.timeout(_LOOK_S):
                present = (await backend.joined()).vector
                changes = backend.changes(followed, after=self._quiet, redacted=True, groups=False)
                async with await changes as feed:
                    while not feed.cursor.vector.dominates(present):
                        for one in fact_changes(await feed.next()):
                            if tuple(map(composed, one.space)) in names:
                                return True
                    self._quiet = feed.cursor
        except (HistoryGap, InvalidToken, NotCovered, TimeoutError) as error:
            _log.debug("a learner cannot tell whether facts have changed: %r", error)
            return True
        return False


@asynccontextmanager
async def following_in_turn(
    session: Session, spaces: Sequence[SpaceName], follower: Following
) -> AsyncIterator[None]:
    """Within a block, run a follower whenever no other learner of the replica does."""

    async def follow() -> None:
        replica = (await backend_of(session._backend, spaces[0])).replica_id
        await FeedLease(session, spaces, replica).run(follower)

    job = job_of(session, "follower of changes", spaces[0], _log)
    async with running(asyncio.create_task(job.run(follow))):
        yield


def _valid_cursor(lease: dict[str, Any]) -> Context | None:
    try:
        return cursor_of(lease)
    except InvalidToken:  # Any client may have written the register.
        return None
