"""Reads the marks that the learner of 0.5.0 has stored, which have no digests of their facts.

Such a mark shares its commit with its facts, so a fact with another author or a later time was
corrected. An import gives all entries new times, which leaves that open for a fact of the mark's
author. Without this module, a turn that is learned again would undo its corrections.

The learner of 0.6.0 may have added facts with digests to such a mark. Those come last, as
``crdt.facts.turns.digests_in`` expects.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.orphans import versions_of
from crdtmem.crdt.facts.turns import LEARNED_FIELD, text_digest


async def is_corrected_since_commit(facts: Facts, fact: Fact, turn: Fact) -> bool | None:
    """Return whether a fact without a digest was corrected; ``None`` in doubt."""
    writes = [one for one in await versions_of(facts, turn.id) if one.field == LEARNED_FIELD]
    if not writes:
        return None
    if fact.author not in {one.author for one in writes}:
        return True
    if turn.recorded_at_us > (fact.created_at_us or 0):
        return None  # An import has written the turn again.
    if fact.recorded_at_us == writes[0].physical_us:
        return False
    return True if fact.recorded_at_us > writes[-1].physical_us else None


def with_all_digests(mark: dict[str, Any], own: Sequence[Fact]) -> dict[str, Any]:
    """Return a mark that has a digest for each of its ``own`` facts, which must be uncorrected."""
    if len(mark.get("digests", ())) == len(own):
        return mark
    return {**mark, "digests": [text_digest(str(one)) for one in own]}
