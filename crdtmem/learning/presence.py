"""Lets a space know that it has a learner, so that agents leave a task for each turn there.

Every learner keeps a *sign* beside the tasks: a register that is renewed daily.
The sign outlasts a restart or an outage of its learner, whose turns wait meanwhile. It expires a
week or so after the last learner has gone, so that tasks do not pile up for ever.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from crdtmem.api.backend import InternalBackend
from crdtmem.api.facts.layout import find_layout, is_divided
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.turns import LEARNER_SIGN, LEARNING
from crdtmem.crdt.facts.user_groups import groups_of
from crdtmem.learning.jobs import tolerating

type FindSpaces = Callable[[], Awaitable[Sequence[SpaceName]]]

_KEPT_MS: Final = 8 * 86_400_000
_RENEW_S: Final = 86_400
LOOK_S: Final = 1.0
_ANNOUNCE_S: Final = 10.0
_MOST_LABELS: Final = 8
AGAIN: Final = "a learner looks after its space again in a second"

_log = logging.getLogger("crdtmem.learning")


async def has_learner(backend: InternalBackend, space: SpaceName) -> bool:
    """Return whether a space has the sign of a learner."""
    if len(space) >= _MOST_LABELS:
        return False
    return (await backend.get_many((*space, LEARNING), [LEARNER_SIGN]))[0] is not None


async def spaces_with_turns(session: Session, space: SpaceName, *, spread: bool) -> list[SpaceName]:
    """Return the spaces in which the users of a space may have tasks.

    A space that is divided among shards has none itself: its queue would be another tenant.
    """
    if await is_divided(session._backend, space):
        return groups_of(space)
    is_spread = spread or (await find_layout(session.space(space)._facts())).is_spread
    return [*groups_of(space), space] if is_spread else [space]


async def announce(session: Session, find_spaces: FindSpaces) -> None:
    """Write the signs of a learner that is about to start, which repeats any that fail."""
    try:
        async with asyncio.timeout(_ANNOUNCE_S):
            await renew_signs(session, await tolerating(AGAIN, find_spaces) or ())
    except TimeoutError:
        _log.warning("the store has not committed the sign of a learner yet")


async def keep_signs(session: Session, spaces: Sequence[SpaceName]) -> None:
    """Renew the signs of some spaces until the call is cancelled."""
    while True:
        are_kept = await renew_signs(session, spaces)
        await asyncio.sleep(_RENEW_S / 24 if are_kept else LOOK_S)


async def renew_signs(session: Session, spaces: Sequence[SpaceName]) -> bool:
    """Write the signs that are missing or a day old; return false if the memory has refused any.

    A program may start a learner for each request, so a recent sign costs only a read.
    """

    async def renew() -> bool:
        writer = session.session(author="", about=())
        old_us = session._backend.now_us() - _RENEW_S * 1_000_000
        for space in spaces:
            sign = writer.space(*space, LEARNING).register(LEARNER_SIGN)
            if all(one.physical_us <= old_us for one in (await sign.read()).siblings):
                await sign.set(True, ttl_ms=_KEPT_MS)
        return True

    return bool(await tolerating(AGAIN, renew))
