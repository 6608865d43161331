"""Notices that a user's facts lie in another space than the one that a reader has named.

``Space.facts``, ``Space.spread_facts`` and HTTP's paths address one layout exactly, unlike the
interfaces that ask ``api.facts.layout``. They
call this module after an empty answer. The result is only advice: the other layout may lie on a
shard that is away or outside an API key's spaces, and neither may fail the reader's call.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from crdtmem.api.facts.reader import FactsRead
from crdtmem.crdt.facts.user_groups import group_of
from crdtmem.crdt.space_names import space_text
from crdtmem.errors import CrdtmemError

_LOOK_S: Final = 0.5

_log = logging.getLogger("crdtmem.facts")


async def note_on_other_layout(facts: FactsRead, option: str) -> str:
    """Return a note if the other layout has facts of the scope, and an empty text if it has none.

    ``option`` is the interface's spelling of ``spread``. The text is also empty if the other layout
    cannot be read within half a second.
    """
    space, user = facts._space, facts.scopes.get("user")
    if user is None:
        return ""
    is_spread = len(space) > 1 and space == group_of(space[:-1], user)
    other = space[:-1] if is_spread else group_of(space, user)
    there = FactsRead(facts._backend, other, facts.instructions, facts.scopes)
    try:
        async with asyncio.timeout(_LOOK_S):
            found = await there.get_all(limit=1)
    except (CrdtmemError, TimeoutError) as error:
        _log.debug("%s was not checked for a user's facts: %r", space_text(other), error)
        return ""
    if not found.facts:
        return ""
    return (
        f"the user has facts in {space_text(other)}, which are only read "
        f"{'without' if is_spread else 'with'} {option}"
    )
