"""Takes back what one author wrote into a fact: claims, tags, metadata and its last decision.

A fact that only the author claimed goes, with its labels. One that the author changed or deleted
gets its claims back, and then its labels, which need a claim.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from crdtmem.api.undo.claims import ClaimHistory
from crdtmem.api.undo.places import FieldHistory, UndoContext, refusal, rewritten
from crdtmem.api.undo.topics import TopicHistory
from crdtmem.api.undo.writes import (
    AuthorWrites,
    NotUndone,
    UndoPlan,
    UndoStep,
    changed_by,
    dot_of,
    restore_options,
)
from crdtmem.api.versions import Version
from crdtmem.crdt.datatypes.fact import CLAIM, DECISION, KIND_FIELD, is_label
from crdtmem.crdt.entries import Field
from crdtmem.crdt.facts.turns import USER_TURN
from crdtmem.crdt.facts.verdicts import other_of
from crdtmem.replica.place_operations import Place, restatement, retraction


def as_caused(
    version: Version, fields: Mapping[Field, FieldHistory], writes: AuthorWrites
) -> Version:
    """Return a version of a fact; the collection of labels is the author's if its claim expired."""
    claims = fields.get(CLAIM)
    is_collection = version.removed and not version.author and is_label(version.field)
    if is_collection and claims is not None and claims.is_last_written and not claims.live:
        return replace(version, author=writes.author)
    return version


def plan_fact(
    fields: Mapping[Field, FieldHistory], place: Place, by: UndoContext, plan: UndoPlan
) -> None:
    """Add the operations that restore a fact's claims, tags and metadata to ``plan``."""
    claims = fields.get(CLAIM)
    if claims is None:
        return
    if isinstance(claims, TopicHistory):
        claims.conclude(by)
        if claims.needs_note and not (claims.written() or claims.to_restore(by.now_us)):
            # A decision alone is stored, and so is the undo's metadata with it.
            note = restatement(place, DECISION, {"action": "noop", "policy": "undo"})
            plan.steps.append(UndoStep(note, by.trust))
    if not _plan_claims(claims, place, by, plan):
        is_turn = any(one.value.get("source") == USER_TURN for one in claims.ever_written())
        plan.ends_turn = is_turn and bool(plan.removals or not claims.live)
        if claims.ever_written() and (plan.removals or not claims.live):
            plan.replacements = tuple([(one, place.key) for one in map(other_of, fields) if one])
        return
    # Removals come first: a verdict that returns may need the room of one that goes.
    for field, held in sorted(fields.items(), key=lambda item: bool(item[1].without_writes)):
        if field == CLAIM:
            continue
        # A mark changes only with the trust of the claims, which may have risen since.
        needed = [one.trust for one in claims.live.values()] if field == KIND_FIELD else []
        if held.written() and any(trust > by.trust for trust in needed):
            plan.left.append(NotUndone(KIND_FIELD, "the fact has a claim of higher trust"))
            continue
        is_left_over = not claims.live and is_label(field)
        if is_left_over and held.live and not claims.is_last_written:
            # The label is of a later fact with this id, which another author has deleted.
            for dot in list(held.live):
                held.drop(dot)
            removal = restatement(place, field, None)
            plan.steps.append(UndoStep(removal, by.trust))
        # The labels of a deleted fact may be collected before the plan is committed.
        _plan_label(str(field), held, place, by, plan, needed, rewrites=is_left_over)


def _plan_claims(claims: FieldHistory, place: Place, by: UndoContext, plan: UndoPlan) -> bool:
    """Add the operations that restore a fact's claims to ``plan``.

    Returns whether to restore its tags and metadata too: not if the fact is left without a claim,
    or the claims cannot be undone.
    """
    written, back = claims.written(), claims.to_restore(by.now_us)
    if not written and not back:
        if claims.changed_by is not None:
            plan.left.append(NotUndone(CLAIM, changed_by(claims.changed_by)))
        return bool(claims.live)
    if reason := refusal(claims, written, by):
        plan.left.append(NotUndone(CLAIM, reason))
        return False
    for entry, options in rewritten(claims, by):
        step = restatement(place, CLAIM, entry.value, options)
        plan.steps.append(UndoStep(step, min(entry.trust, by.trust)))
    # An equal claim of another author is not replaced.
    if gone := written + (claims.outlived(by.now_us) if isinstance(claims, ClaimHistory) else []):
        plan.removals.append(UndoStep(retraction(place, map(dot_of, gone)), by.trust))
    plan.undone.append(CLAIM)
    return bool(back) or len(written) < len(claims.live)


def _plan_label(
    field: str,
    held: FieldHistory,
    place: Place,
    by: UndoContext,
    plan: UndoPlan,
    needed: list[int],
    *,
    rewrites: bool,
) -> None:
    """Add the operation that restores a label; with ``rewrites`` also if it is still stored.

    ``needed`` are further trusts that a removal of the label has to reach.
    """
    written, back = held.written(), held.to_restore(by.now_us)
    if not written and not back and not (rewrites and held.without_writes):
        if held.changed_by is not None and field != DECISION:
            plan.left.append(NotUndone(field, changed_by(held.changed_by)))
        return
    if reason := refusal(held, written, by):
        plan.left.append(NotUndone(field, reason))
        return
    latest = max(
        held.without_writes.values(), key=lambda entry: (entry.order, entry.dot), default=None
    )
    value: Any = None if latest is None else latest.value
    options = None if latest is None else restore_options(latest, None, exactly=False)
    # A label has one value, which replaces those of up to its own trust.
    trusts = [entry.trust for entry in written] + (needed if latest is None else [latest.trust])
    step = restatement(place, field, value, options)
    plan.steps.append(UndoStep(step, min(by.trust, max(trusts))))
    if field != DECISION:
        plan.undone.append(field)
