"""Stores a single turn under a key of a test's choice."""

from __future__ import annotations

from crdtmem.learning.turns import StoredTurn, store_turns, turn_id


async def store_turn(session, space, scopes, key, turn, **options) -> StoredTurn:
    """Store a message of one turn, with the ``options`` of ``store_turns``."""
    stored = await store_turns(session, space, scopes, [(key, turn)], **options)
    facts = session.space(space).facts.of(**scopes)
    return stored[0] if stored else StoredTurn(turn_id(facts, key), None)
