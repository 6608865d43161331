"""Recognises a deleted message that a program passes again under its id, by the message's hole.

A marker recognises such a message exactly, but expires. The hole lasts. A blind one has only the
digest of the id, the speaker and the length. So a hole judges only where the marker may have gone,
and never a message whose own time is later than the hole's.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from crdtmem.api.facts import Facts
from crdtmem.api.facts.holes import digests_of, holes_of
from crdtmem.api.facts.messages import USER, Message
from crdtmem.crdt.facts.turns import text_digest
from crdtmem.learning.edits import was_blocked_once_stored
from crdtmem.learning.turns import mark_of, parts_of, was_stored

_CLOCKS_APART_US: Final = 600_000_000


async def deleted_among(facts: Facts, said: Sequence[Message]) -> set[int]:
    """Return the indexes of the deleted messages with ids, and of the answers to these."""
    marks = {text_digest(one.id) for one in said if one.id}
    holes = await holes_of(facts, facts.scopes).read() if marks else []
    holes = [one for one in holes if one.mark in marks and one.is_unmarked(facts._backend.now_us())]
    digests, found, mark, is_gone = await digests_of(facts, holes), set[int](), "", False
    for at, message in enumerate(said if holes else ()):
        if is_users := message.role == USER:
            mark, is_gone = mark_of([message]), False
        for key, first in [*parts_of(message)][:1] if message.id else ():
            is_deleted = any(
                (one.mark, one.is_users, one.length) == (mark, is_users, len(first.text))
                and (message.at_us or 0) <= one.at_us + _CLOCKS_APART_US
                and (not digests.get(one) or text_digest(first.text) in digests[one])
                for one in holes
            )
            if is_deleted and await facts.get(key=key) is None:
                found.add(at)
                is_gone |= is_users
        if is_gone:
            found.add(at)
    return found


async def deleted_in(facts: Facts, said: Sequence[Message]) -> set[int]:
    """Return the result of ``deleted_among``, with the messages that only a marker knows.

    A write checks the markers of its own space, so only a user's second place needs this.
    """
    found, is_gone = await deleted_among(facts, said), False
    for at, message in enumerate(said):
        is_gone = is_gone and message.role != USER
        if is_gone or at in found or await _is_marked(facts, message):
            found.add(at)
            is_gone |= message.role == USER
    return found


async def _is_marked(facts: Facts, message: Message) -> bool:
    for key, _ in parts_of(message) if message.id else ():
        if await facts.get(key=key) is None:
            return await was_stored(facts, key) and not await was_blocked_once_stored(
                facts, message
            )
    return False
