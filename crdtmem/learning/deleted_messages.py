"""Recognises a deleted message that a program passes again under its id, by the message's hole.

A marker recognises such a message exactly, but expires. The hole lasts, and has only the digest of
the id, the speaker and the length. So it judges only where the marker may have gone, and never a
message whose own time is later than the hole's.

An answer may have been stored without the id that a transcript gives it, so no marker knows it. Its
hole judges at once, if its question was stored before it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from crdtmem.api.facts import Facts
from crdtmem.api.facts.holes import Hole, holes_of
from crdtmem.api.facts.messages import USER, Message
from crdtmem.crdt.facts.turns import text_digest
from crdtmem.learning.turns import parts_of

_CLOCKS_APART_US: Final = 600_000_000


async def deleted_among(facts: Facts, said: Sequence[Message]) -> set[int]:
    """Return the indexes of the deleted messages with ids, and of the answers to these."""
    if not ({"user", "session"} <= facts.scopes.keys() and any(one.id for one in said)):
        return set()
    if not (holes := await holes_of(facts, facts.scopes).read()):
        return set()
    latest = {(one.is_users, one.length, one.mark): one for one in sorted(holes)}
    found, mark, is_gone, question = set[int](), "", False, ""
    for at, message in enumerate(said):
        first = next(parts_of(message, 0), None) if message.id else None
        if is_users := message.role == USER:
            mark, is_gone = message.id and text_digest(message.id), False
            question = first[0] if first else ""
        if first and mark and (hole := latest.get((is_users, len(first[1].text), mark))):
            is_later = (message.at_us or 0) > hole.at_us + _CLOCKS_APART_US
            if not is_later and await facts.get(key=first[0]) is None:
                if hole.is_unmarked(facts._backend.now_us()) or await _answers(
                    facts, hole, question
                ):
                    found.add(at)
                    is_gone |= is_users
        if is_gone:
            found.add(at)
    return found


async def _answers(facts: Facts, hole: Hole, question: str) -> bool:
    """Return whether a hole is that of an answer to the stored turn with a key."""
    turn = await facts.get(key=question) if question and not hole.is_users else None
    return turn is not None and Hole.of(turn).at_us <= hole.at_us
