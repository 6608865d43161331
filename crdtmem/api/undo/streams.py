"""Undoes the events that one author published, and restores the attributes of the stream.

An event cannot be unpublished. So another one follows it, of the kind ``undo`` and under the same
key, whose header ``undoes`` names it. Consumers and audits see that it does not count, and views
and prompts leave both out (``api.taken_back``).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from crdtmem.api.undo.places import FieldHistory, UndoContext, refusal
from crdtmem.api.undo.writes import (
    AuthorWrites,
    NotUndone,
    UndoPlan,
    UndoStep,
    changed_by,
    persons_in,
)
from crdtmem.api.versions import Version
from crdtmem.crdt.entries import Field
from crdtmem.crdt.streams.event import UNDO, UNDONE
from crdtmem.crdt.streams.fields import ATTRIBUTE, LEASES, OFFSETS, PROGRESS
from crdtmem.crdt.streams.rules import RULE
from crdtmem.crdt.streams.topic import GONE_FIELD
from crdtmem.replica.place_operations import Place, operation_at, restatement
from crdtmem.replica.transaction import with_added_subjects


class PublishedEvents:
    """The events that an author published to one stream, without those that were taken back."""

    def __init__(self, writes: AuthorWrites) -> None:
        self._writes = writes
        self._events: dict[str, tuple[str, set[str], int]] = {}
        """The key, the persons and the trust of each event, by its dot."""

    def add(self, version: Version) -> None:
        """Add the next event."""
        if version.removed:
            return
        padded: tuple[Any, ...] = (*version.value, "", "", None, "")
        _, kind, key, headers = padded[:4]
        undone = headers.get(UNDONE) if type(headers) is dict else None
        if kind == UNDO and undone in self._events:
            del self._events[undone]
        elif self._writes.include(version):
            self._events[version.dot] = key, persons_in([version]), version.trust

    def plan(self, place: Place, by: UndoContext, plan: UndoPlan) -> None:
        """Add to a plan an event for each that is to be taken back."""
        for dot, (key, persons, trust) in self._events.items():
            if reason := by.refusal([trust]):
                plan.left.append(NotUndone(dot, reason))
                continue
            step = operation_at(place, "publish", None, UNDO, key, {UNDONE: dot})
            plan.steps.append(UndoStep(with_added_subjects(step, persons), by.trust_over([trust])))
            plan.undone.append(dot)
            plan.once.append(dot)


def plan_attributes(
    fields: Mapping[Field, FieldHistory], place: Place, by: UndoContext, plan: UndoPlan
) -> None:
    """Add the operations that restore a stream's attributes to ``plan``.

    Changes of rules, of consumer groups' positions and of the stream's beginning are reported as
    not undone.
    """
    for field, held in fields.items():
        name = str(field)
        if name.startswith((LEASES, PROGRESS, ATTRIBUTE + OFFSETS)):
            continue  # The field of its position stands for the whole group.
        if name == GONE_FIELD:
            continue  # It describes cuts and erasures, which stay.
        written = held.written()
        if not written and not held.to_restore(by.now_us):
            if held.changed_by is not None:
                plan.left.append(NotUndone(name[1:], changed_by(held.changed_by)))
            continue
        reason = refusal(held, [*held.live.values()], by)
        if not name.startswith(ATTRIBUTE):
            reason = "the beginning of a stream and the positions of its groups stay"
        elif name.startswith(ATTRIBUTE + RULE):
            reason = "a rule is replaced by one with a higher version only"
        if reason:
            plan.left.append(NotUndone(name[1:], reason))
            continue
        latest = max(held.without_writes.values(), key=lambda entry: entry.order, default=None)
        value = None if latest is None else latest.value
        step = restatement(place, name, value)
        restored = [latest] if latest else []
        trust = by.trust_over(one.trust for one in (*held.live.values(), *restored))
        plan.steps.append(UndoStep(with_added_subjects(step, persons_in(restored)), trust))
        plan.undone.append(name[1:])
