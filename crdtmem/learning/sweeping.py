"""Deletes orphans beside a learner, when the deletion of a turn meets the facts of that turn.

Prompts leave orphans out by themselves (``facts.orphans``). Their deletion takes them out of lists,
searches and the extractor's questions too. Several learners may delete the same orphan.

A learner that starts after a turn's deletion checks the last hour's deletions. Orphans are neither
hidden (from prompts and the ``recall`` tool) nor deleted once the turn's deletion has left the
node's history.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

from crdtmem.api.facts.orphans import orphans_of
from crdtmem.api.handles import Register
from crdtmem.api.session import Session
from crdtmem.api.shards.tenants import backend_of
from crdtmem.common.backoff import Backoff
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.folds import awaited_context
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.text.spelling import composed
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import Closed, CrdtmemError, HistoryGap, InvalidToken
from crdtmem.learning.authors import PreferredAuthor
from crdtmem.learning.concurrent_facts import COMPARING
from crdtmem.replica.changes import Change, Part

_log = logging.getLogger("crdtmem.learning")

_LOOK_BACK_US: Final = 3_600_000_000
"""A learner that starts visits the deletions of this period, which it may have missed."""

_CHANGES_PER_SAVE: Final = 2_000
"""A sweeper of one space saves its cursor this often, so that the next need not read the period."""

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 1.0, 60.0


@asynccontextmanager
async def sweeping(
    session: Session, spaces: Sequence[SpaceName], author: PreferredAuthor
) -> AsyncIterator[None]:
    """Delete the orphans of some spaces in the background, until the block ends."""
    sweeper = asyncio.create_task(_sweep(session, spaces, author))
    try:
        yield
    finally:
        sweeper.cancel()
        await asyncio.wait([sweeper])


async def _sweep(session: Session, spaces: Sequence[SpaceName], author: PreferredAuthor) -> None:
    pauses = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
    while True:
        try:
            await _follow(session, spaces, author)
        except Closed:
            return
        except CrdtmemError as error:
            _log.info("deleting orphaned facts in %s pauses: %s", space_text(spaces[0]), error)
            await asyncio.sleep(pauses.take_s())


def saved_cursor(session: Session, space: SpaceName, replica: int) -> Register[Any]:
    """Return the register with the cursor up to which a space was swept.

    Each replica has its own, since a sweeper skips its replica's marks. So has each level of trust,
    since a sweeper cannot delete the facts of a higher one.
    """
    key = f"swept {replica:016x} {session.options.trust}"
    return session.space(*space, COMPARING).register(key)


async def _save(register: Register[Any], cursor: Context) -> None:
    try:
        await register.set(str(cursor), ttl_ms=_LOOK_BACK_US // 1_000)
    except CrdtmemError as error:
        _log.info("the next learner looks for orphaned facts a second time: %s", error)


async def _follow(session: Session, spaces: Sequence[SpaceName], author: PreferredAuthor) -> None:
    # The groups of a space share one feed, since they would take all feeds of a connection.
    followed = spaces[0] if len(spaces) == 1 else None
    backend = await backend_of(session._backend, followed) if followed else session._backend
    names = {tuple(map(composed, space)) for space in spaces}
    after = began = await backend.joined()
    with suppress(HistoryGap):  # Older deletions have left no trace to visit.
        after = await backend.moment(at_us=max(backend.now_us() - _LOOK_BACK_US, 0))
    saved, unsaved = saved_cursor(session, followed, backend.replica_id) if followed else None, 0
    for sibling in () if saved is None else (await saved.read()).siblings[:1]:
        with suppress(InvalidToken):  # Any client may have written the register.
            if after <= (cursor := awaited_context(Context.of(sibling.value))) <= began:
                # All later changes count as live, since a mark's deletion may lie before them.
                after = began = cursor
    while True:
        try:
            async with await backend.changes(followed, after=after, redacted=True) as feed:
                while True:
                    is_live, part = began <= feed.cursor, await feed.next()
                    changes = part.changes if isinstance(part, Part) else []
                    of_facts = [one for one in changes if one.datatype == "fact"]
                    for one in {(c.space, c.key, c.removed): c for c in of_facts}.values():
                        if (is_live or one.removed) and tuple(map(composed, one.space)) in names:
                            await _visit(session, one, author)
                    unsaved += len(changes)
                    if saved is not None and unsaved >= _CHANGES_PER_SAVE:
                        await _save(saved, feed.cursor)
                        unsaved = 0
        except HistoryGap as gap:
            after = Context.of(gap.details.get("resume") or await backend.joined())


async def _visit(session: Session, change: Change, author: PreferredAuthor) -> None:
    """Delete the orphans of a key that may have got a deletion, or another replica's late mark."""
    backend = await backend_of(session._backend, change.space)
    if not change.removed and change.dot.startswith(f"{backend.replica_id:016x}:"):
        return
    if await orphans_of(session.space(*change.space).facts, change.key):
        await author.write(session, partial(_delete, change.space, change.key))


async def _delete(space: SpaceName, turn_id: str, writer: Session) -> None:
    await writer.space(*space).facts._deleter().delete_orphans(turn_id)
