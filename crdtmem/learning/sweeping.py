"""Deletes orphans beside a learner, when the deletion of a turn meets that turn's facts or replies.

Prompts leave orphans out by themselves (``facts.orphans``). Their deletion takes them out of lists,
searches and the extractor's questions too. Several learners may delete the same orphan.

An orphan is recognised only while the node's history has the deletion of its turn.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

from crdtmem.api.backend import ChangeFeed
from crdtmem.api.facts.orphans import orphans_by, orphans_of, takes_replies, versions_of
from crdtmem.api.handles import Register
from crdtmem.api.jobs.following import Follower
from crdtmem.api.jobs.job import Job, running
from crdtmem.api.jobs.problems import Item
from crdtmem.api.session import Session
from crdtmem.api.shards.tenants import backend_of
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.fact import FactType
from crdtmem.crdt.folds import awaited_context
from crdtmem.crdt.own_records import COMPARING, SWEEPER_CURSOR
from crdtmem.crdt.text.spelling import composed
from crdtmem.crdt.turns import ASKED
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import CrdtmemError, HistoryGap, InvalidToken
from crdtmem.learning.authors import PreferredAuthor
from crdtmem.learning.feed_lease import Progress
from crdtmem.learning.jobs import job_of
from crdtmem.replica.changes import Change, Part

_log = logging.getLogger("crdtmem.learning")

_LOOK_BACK_US: Final = 3_600_000_000
"""A learner that starts visits the deletions of this period, which it may have missed."""

_LATE_REPLY_S: Final = 600
"""After a deletion that takes replies, this replica's own new turns are visited for so long."""

_CHANGES_PER_SAVE: Final = 2_000
"""A sweeper of one space saves its cursor this often, so that the next need not read the period."""


@asynccontextmanager
async def sweeping(
    session: Session,
    spaces: Sequence[SpaceName],
    author: PreferredAuthor,
    is_taking_over: bool = False,
) -> AsyncIterator[Progress]:
    """Delete the orphans of some spaces in the background, until the block ends.

    A sweeper that takes over also visits the late marks that its predecessor may have missed.
    """
    job = job_of(session, "sweeper", spaces[0], _log)
    sweeper = _Sweeper(job, session, spaces, author, is_taking_over)
    async with running(asyncio.create_task(job.run(sweeper.run))):
        yield sweeper


def saved_cursor(session: Session, space: SpaceName, replica: int) -> Register[Any]:
    """Return the register with the cursor up to which a space was swept.

    Each replica has its own, since a sweeper skips its replica's marks. So has each level of trust,
    since a sweeper cannot delete the facts of a higher one.
    """
    key = f"{SWEEPER_CURSOR}{replica:016x} {session.options.trust}"
    return session.space(*space, COMPARING).register(key)


async def _save(register: Register[Any], cursor: Context) -> None:
    try:
        await register.set(str(cursor), ttl_ms=_LOOK_BACK_US // 1_000)
    except CrdtmemError as error:
        _log.info("the next learner looks for orphaned facts a second time: %s", error)


class _Sweeper(Follower[ChangeFeed]):
    """Visits the deleted turns of some spaces. Those that the history has lost leave no trace."""

    skips_gaps = True

    def __init__(
        self,
        job: Job,
        session: Session,
        spaces: Sequence[SpaceName],
        author: PreferredAuthor,
        is_taking_over: bool,
    ) -> None:
        self.done: Context | None = None
        self._is_taking_over = is_taking_over
        self._job, self._session, self._author = job, session, author
        # The groups of a space share one feed, since they would take all feeds of a connection.
        self._followed = spaces[0] if len(spaces) == 1 else None
        self._names = {tuple(map(composed, space)) for space in spaces}
        self._backend = session._backend
        self._saved: Register[Any] | None = None
        self._live_from = Context()
        self._expects_replies_until_s = float("-inf")

    async def run(self) -> None:
        if self._followed:
            self._backend = await backend_of(self._session._backend, self._followed)
            self._saved = saved_cursor(self._session, self._followed, self._backend.replica_id)
        async with self._job.retrying(self._sweep):
            await self.follow_changes()

    async def _saved_cursor(self) -> Context:
        backend = self._backend
        after = self._live_from = await backend.joined()
        with suppress(HistoryGap):  # Older deletions have left no trace to visit.
            after = await backend.moment(at_us=max(backend.now_us() - _LOOK_BACK_US, 0))
        for sibling in () if self._saved is None else (await self._saved.read()).siblings[:1]:
            with suppress(InvalidToken):  # Any client may have written the register.
                cursor = awaited_context(Context.of(sibling.value))
                if after <= cursor <= self._live_from:
                    # All later changes count as live, since a mark's deletion may lie before them.
                    after = self._live_from = cursor
        return after

    async def _open(self, after: Context | None) -> ChangeFeed:
        return await self._backend.changes(self._followed, after=after, redacted=True)

    async def _visit_state(self, feed: ChangeFeed) -> None:
        """Do nothing: only the history tells an orphan from the fact of a purged turn."""

    async def _read_changes(self, feed: ChangeFeed) -> None:
        unsaved = 0
        while True:
            self.done = feed.cursor
            is_live = self._is_taking_over or self._live_from <= feed.cursor
            part = await feed.next()
            changes = part.changes if isinstance(part, Part) else []
            of_facts = [one for one in changes if one.datatype == "fact"]
            for one in {(c.space, c.key, c.removed): c for c in of_facts}.values():
                if (is_live or one.removed) and tuple(map(composed, one.space)) in self._names:
                    await self._visit(one)
            unsaved += len(changes)
            if self._saved is not None and unsaved >= _CHANGES_PER_SAVE:
                await _save(self._saved, feed.cursor)
                unsaved = 0

    async def _visit(self, change: Change) -> None:
        """Sweep a key that may have got a deletion or another replica's mark, or is a reply."""
        backend = await backend_of(self._session._backend, change.space)
        is_own = change.dot.startswith(f"{backend.replica_id:016x}:")
        may_be_late = asyncio.get_running_loop().time() < self._expects_replies_until_s
        if change.removed or may_be_late or not is_own:
            turn = Item(change.space, change.key)
            await self._job.attempt(turn, partial(self._sweep, turn))

    async def _sweep(self, turn: Item) -> None:
        facts, name = self._session.space(*turn.space).facts, turn.id
        reading = await facts._backend.read(facts._space, FactType.code, name)
        if reading.exists:
            name = reading.value.get("metadata", {}).get(ASKED)
            orphans = await orphans_of(facts, name) if name and isinstance(name, str) else []
        else:
            versions = await versions_of(facts, name)
            if takes_replies(versions):
                self._expects_replies_until_s = asyncio.get_running_loop().time() + _LATE_REPLY_S
            orphans = await orphans_by(facts, name, versions)
        if orphans:
            await self._author.write(self._session, partial(_delete, turn.space, name))


async def _delete(space: SpaceName, turn_id: str, writer: Session) -> None:
    await writer.space(*space).facts._deleter().delete_orphans(turn_id)
