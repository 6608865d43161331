"""Withdraws the verdicts by which an undone fact replaces older facts, so that these hold again.

A deletion leaves such a verdict in force. The verdict often has another author than the fact, such
as a judge, so the older fact is not among the keys that the undo visits.
"""

from __future__ import annotations

from crdtmem.api.backend import InternalBackend
from crdtmem.api.facts.verdicts import withdrawal
from crdtmem.api.undo.places import UndoContext
from crdtmem.api.undo.writes import AuthorWrites, UndoPlan, UndoStep
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.facts.verdicts import JUDGED, REPLACED_BY


async def plan_withdrawals(
    memory: InternalBackend, space: SpaceName, writes: AuthorWrites, by: UndoContext, plan: UndoPlan
) -> None:
    """Add the steps for a plan's ``replacements``; keep there those whose older fact is missing."""
    removed, waiting = {step.operation.key for step in plan.removals}, []
    for older_id, newer_id in plan.replacements:
        older = await memory.read(space, FACT, older_id)
        if not older.exists:
            waiting.append((older_id, newer_id))
            continue
        # The undo of the older fact's key takes the author's own verdicts back.
        is_replaced = any(
            (one["fact_id"], one["relation"]) == (newer_id, REPLACED_BY)
            and one["author"] != writes.author
            for one in older.value.get(JUDGED, ())
        )
        if is_replaced and (
            newer_id in removed or await _was_added_by(writes, memory, space, newer_id, plan)
        ):
            plan.steps.append(UndoStep(withdrawal(space, older_id, newer_id), by.trust))
    plan.replacements = tuple(waiting)


async def _was_added_by(
    writes: AuthorWrites, memory: InternalBackend, space: SpaceName, fact_id: str, plan: UndoPlan
) -> bool:
    """Return whether a fact is gone already, and would never have existed without the writes."""
    if (await memory.read(space, FACT, fact_id)).exists:
        return False
    if plan.ends_turn:
        return True
    versions = (await memory.history(space, FACT, fact_id)).versions
    claims = [one for one in versions if one.field == CLAIM and not one.removed]
    return bool(claims) and not claims[0].superseded and writes.include(claims[0])
