"""Keeps turns outdated after the expiry of the changed fact that outdates them.

Such a mark is derived from the fact (``outdated_turns``), and an expiry is no write that could
store it. So the turns get an ending on that fact beforehand. An ending has no effect while its
other fact exists, and holds from the moment at which that is gone. It is removed if the fact holds
again before then.
"""

from __future__ import annotations

from functools import partial

from crdtmem.api.facts.fact import Fact, distinct
from crdtmem.api.facts.linked import cited_ids, held, of_user
from crdtmem.api.facts.origins import naming
from crdtmem.api.facts.outdated_turns import BY_EVIDENCE, is_outdated_by
from crdtmem.api.facts.reader import FactsRead
from crdtmem.api.facts.replies import replies_to
from crdtmem.api.facts.verdicts import ending, withdrawal
from crdtmem.crdt.datatypes.fact import claim_digest
from crdtmem.crdt.facts.turns import SPEAKERS
from crdtmem.crdt.facts.verdicts import JUDGED, NO_CLAIM, Rulings
from crdtmem.replica.transaction import Operation


async def due_endings(facts: FactsRead, fact_id: str) -> list[tuple[Fact, Operation]]:
    """Return the turns whose ending on a fact is missing or wrong, each with the mending write."""
    if (fact := await facts._without_verdicts(fact_id)) is None:
        return []
    stored, due = facts._stored(), list[tuple[Fact, Operation]]()
    for turn in await _telling(facts, fact):
        if step := await stored.ruled(partial(_mending, facts, turn, fact_id)):
            due.append((turn, step))
    return due


async def _telling(facts: FactsRead, fact: Fact) -> list[Fact]:
    """Return the turns that a fact cites, their replies, and the answers that repeat any."""
    found = await held(facts, cited_ids(fact))
    asked = of_user(found)
    found += await replies_to(facts, asked)
    for origin in (fact, *asked):
        found += await naming(facts, origin.scopes, origin.id)
    return distinct(one for one in found if one.source in SPEAKERS)


def _mending(facts: FactsRead, turn: Fact, fact_id: str, rulings: Rulings) -> Operation | None:
    if (value := rulings.fact(turn.id)) is None or rulings.fact(fact_id) is None:
        return None
    stored = [one for one in value.get(JUDGED, ()) if one["fact_id"] == fact_id]
    if any((one["judge"], one["other"]) != (BY_EVIDENCE, NO_CLAIM) for one in stored):
        return None  # Somebody has judged this pair.
    if not is_outdated_by(turn.id, fact_id, rulings):
        return withdrawal(facts._space, turn.id, fact_id) if stored else None
    is_stored = any(one["own"] == claim_digest(value) for one in stored)
    return None if is_stored else ending(facts._space, turn, fact_id, BY_EVIDENCE)
