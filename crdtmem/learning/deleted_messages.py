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
from crdtmem.api.facts.linked import BLOCKED
from crdtmem.api.facts.messages import USER, Message
from crdtmem.crdt.facts.turns import text_digest
from crdtmem.learning.edits import was_deleted_unless
from crdtmem.learning.turns import mark_of, parts_of

_CLOCKS_APART_US: Final = 600_000_000


async def deleted_among(
    facts: Facts, said: Sequence[Message], *, by_markers: bool = False
) -> set[int]:
    """Return the indexes of the deleted messages with ids, and of the answers to these.

    ``by_markers`` adds the messages that only a marker knows. A write checks the markers of its own
    space, so only a user's second place needs that.
    """
    marks = {text_digest(one.id) for one in said if one.id}
    holes = await holes_of(facts, facts.scopes).read() if marks else []
    holes = [one for one in holes if one.mark in marks and one.is_unmarked(facts._backend.now_us())]
    digests, found, mark, is_gone = await digests_of(facts, holes), set[int](), "", False
    for at, message in enumerate(said if holes or by_markers else ()):
        if is_users := message.role == USER:
            mark, is_gone = mark_of([message]), False
        for key, first in [*parts_of(message)][:1] if message.id else ():
            has_hole = any(
                (one.mark, one.is_users, one.length) == (mark, is_users, len(first.text))
                and (message.at_us or 0) <= one.at_us + _CLOCKS_APART_US
                and (not digests.get(one) or text_digest(first.text) in digests[one])
                for one in holes
            )
            if has_hole and await facts.get(key=key) is None:
                found.add(at)
        is_known = is_gone or at in found
        if is_known or (by_markers and await was_deleted_unless(BLOCKED, facts, message)):
            found.add(at)
            is_gone |= is_users
    return found
