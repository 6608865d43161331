"""Extends the undo of a user's turn to the facts that another author has learned from it."""

from __future__ import annotations

from crdtmem.api.facts.linked import highest_trust, learned_facts
from crdtmem.api.facts.orphans import marked_ids, versions_of
from crdtmem.api.facts.reader import FactsRead
from crdtmem.api.undo.places import UndoContext
from crdtmem.api.undo.writes import AuthorWrites, NotUndone, UndoPlan, UndoStep, new_plan
from crdtmem.crdt.datatypes.fact import CLAIM, FactType
from crdtmem.crdt.facts.verdicts import other_of
from crdtmem.replica.transaction import Operation, Options


async def plan_learned(
    facts: FactsRead, turn_id: str, writes: AuthorWrites, by: UndoContext, plan: UndoPlan
) -> None:
    """Add the deletion of a turn's facts to the plan that takes the turn back."""
    versions = await versions_of(facts, turn_id)
    claims = [one for one in versions if one.field == CLAIM and not one.removed]
    if not (plan.removals or (claims and writes.include(claims[0]))):
        return  # The author has only corrected a turn whose deletion has spared these facts.
    for name in marked_ids(versions):
        related = {other_of(one.field) for one in await versions_of(facts, name)} - {""}
        plan.replacements += tuple([(other, name) for other in sorted(related)])
    for fact in await learned_facts(facts, turn_id, marked_ids(versions)):
        outcome = plan.learned[fact.id] = new_plan()
        if reason := by.refusal([highest_trust(fact)]):
            outcome.left.append(NotUndone(CLAIM, reason))
            continue
        options = Options(observed=fact.observed.dots)
        removal = Operation(facts._space, FactType.code, fact.id, "delete", (), options)
        plan.removals.append(UndoStep(removal, by.trust))
        outcome.undone.append(CLAIM)
