"""Deletes orphans beside a learner, when the deletion of a turn meets the facts of that turn.

Prompts leave orphans out by themselves (``facts.orphans``). Their deletion takes them out of lists,
searches and the extractor's questions too. Several learners may delete the same orphan.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

from crdtmem.api.facts import Fact
from crdtmem.api.facts.orphans import orphans_of
from crdtmem.api.learning.authors import PreferredAuthor
from crdtmem.api.session import Session
from crdtmem.api.shards.tenants import backend_of
from crdtmem.backoff import Backoff
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.space_names import space_text
from crdtmem.errors import Closed, CrdtmemError, HistoryGap
from crdtmem.replica.changes import Change, Part

_log = logging.getLogger("crdtmem.learning")

_LOOK_BACK_US: Final = 3_600_000_000
"""A learner that starts visits the deletions of this period, which it may have missed."""

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 1.0, 60.0


@asynccontextmanager
async def sweeping(
    session: Session, space: SpaceName, author: PreferredAuthor
) -> AsyncIterator[None]:
    """Delete the orphans of a space in the background, until the block ends."""
    sweeper = asyncio.create_task(_sweep(session, space, author))
    try:
        yield
    finally:
        sweeper.cancel()
        await asyncio.wait([sweeper])


async def _sweep(session: Session, space: SpaceName, author: PreferredAuthor) -> None:
    pauses = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
    while True:
        try:
            await _follow(session, space, author)
        except Closed:
            return
        except CrdtmemError as error:
            _log.info("deleting orphaned facts in %s pauses: %s", space_text(space), error)
            await asyncio.sleep(pauses.take_s())


async def _follow(session: Session, space: SpaceName, author: PreferredAuthor) -> None:
    backend, facts = await backend_of(session._backend, space), session.space(*space).facts
    after = began = await backend.joined()
    with suppress(HistoryGap):  # Older deletions have left no trace to visit.
        after = await backend.moment(at_us=max(backend.now_us() - _LOOK_BACK_US, 0))
    while True:
        try:
            async with await backend.changes(space, after=after, redacted=True) as feed:
                while True:
                    is_live, part = began <= feed.cursor, await feed.next()
                    changes = part.changes if isinstance(part, Part) else []
                    for key in _keys_to_visit(changes, backend.replica_id, is_live=is_live):
                        if orphans := await orphans_of(facts, key):
                            await author.write(session, partial(_delete, space, orphans))
        except HistoryGap as gap:
            after = gap.details.get("resume") or await backend.joined()


def _keys_to_visit(changes: list[Change], replica_id: int, *, is_live: bool) -> list[str]:
    """Return the keys that may have got a turn's deletion, or another replica's mark after it."""
    own = f"{replica_id:016x}:"
    keys = [
        one.key
        for one in changes
        if one.datatype == "fact" and (one.removed or (is_live and not one.dot.startswith(own)))
    ]
    return [*dict.fromkeys(keys)]


async def _delete(space: SpaceName, orphans: list[Fact], writer: Session) -> None:
    await writer.space(*space).facts._delete_together([], orphans)
