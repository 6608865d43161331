"""Recognises a deleted message that a program passes again under its id, by the message's hole.

A marker recognises such a message exactly, but expires. The hole lasts, and has only the digest of
the id, the speaker and the length. So it judges only where the marker may have gone, and never a
message whose own time is later than the hole's.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from crdtmem.api.facts import Facts
from crdtmem.api.facts.holes import Hole, holes_of
from crdtmem.api.facts.messages import USER, Message
from crdtmem.crdt.turns import text_digest
from crdtmem.learning.turns import parts_of

_MARKED_US: Final = 86_400_000_000
"""No marker expires sooner, since ``history_days`` is at least 1."""

_CLOCKS_APART_US: Final = 600_000_000


async def deleted_among(facts: Facts, said: Sequence[Message]) -> set[int]:
    """Return the indexes of the deleted messages with ids, and of the answers to these."""
    if not ({"user", "session"} <= facts.scopes.keys() and any(one.id for one in said)):
        return set()
    if not (holes := await holes_of(facts, facts.scopes).read()):
        return set()
    before_us = facts._backend.now_us() - _MARKED_US
    old = {Hole(0, *one[1:]): one.at_us for one in sorted(holes) if one.at_us < before_us}
    found, mark, is_gone = set[int](), "", False
    for at, message in enumerate(said if old else ()):
        if is_users := message.role == USER:
            mark, is_gone = message.id and text_digest(message.id), False
        first = next(parts_of(message, 0), None) if message.id and mark else None
        if first and (at_us := old.get(Hole(0, is_users, len(first[1].text), mark))) is not None:
            is_later = (message.at_us or 0) > at_us + _CLOCKS_APART_US
            if not is_later and await facts.get(key=first[0]) is None:
                found.add(at)
                is_gone |= is_users
        if is_gone:
            found.add(at)
    return found
