"""Tells whether the facts of a turn are still as they were learned.

A mark has the digests of its facts' texts. ``old_forms`` judges a fact that has none, and may leave
it *doubtful*: it may or may not have been corrected.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.linked import cited_ids, held, learned_ids
from crdtmem.crdt.facts.turns import LEARNED, learned_key
from crdtmem.learning.marks import Mark
from crdtmem.learning.old_forms import is_corrected_since_commit
from crdtmem.learning.turns import was_stored


class OwnFacts(NamedTuple):
    """The facts that were learned from a turn, in the order of its mark."""

    facts: Sequence[Fact]
    doubtful: Sequence[Fact]


async def intact_facts(facts: Facts, turn: Fact) -> OwnFacts | None:
    """Return a turn's facts; ``None`` if the turn or one of them is gone, ended or corrected."""
    ids = learned_ids(turn)
    own = await held(facts, ids)
    if len(own) < len(ids) or any(map(has_end, (turn, *own))):
        return None
    corrected = {fact.id: await is_corrected(facts, fact, turn) for fact in own}
    beside = facts.of(**turn.scopes)
    # An undo takes the mark back too, so only the history knows of those facts.
    if any(corrected.values()) or await was_stored(beside, learned_key(turn.id, len(ids))):
        return None
    return OwnFacts(own, [fact for fact in own if corrected[fact.id] is None])


def has_end(fact: Fact) -> bool:
    """Return whether a fact is replaced, or was given an end of its validity."""
    return bool(fact.replaced_by) or fact.invalid_at_us is not None


async def turn_of(facts: Facts, fact: Fact) -> Fact | None:
    """Return the turn whose mark lists a fact."""
    for name in cited_ids(fact)[:1]:
        turn = await facts._without_verdicts(name)
        if turn is not None and fact.id in learned_ids(turn):
            return turn
    return None


async def is_corrected(facts: Facts, fact: Fact, turn: Fact) -> bool | None:
    """Return whether a fact has changed since it was learned from a turn; ``None`` in doubt."""
    mark = Mark.of(turn.metadata.get(LEARNED))
    if fact.contested:
        return True
    if fact.id in mark.digests:
        return not mark.lists(fact.id, fact)
    return await is_corrected_since_commit(facts, fact, turn)
