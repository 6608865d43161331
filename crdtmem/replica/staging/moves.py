"""Stages the two phases of a move to a user's space.

``crdt.facts.moves`` describes the phases. Each function reads the staged state, so the earlier
writes of the same flight count, and an operation that was planned from an outdated state does less,
or nothing. ``space`` is always the user's space.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.entries import NO_METADATA, Entry, Field, Slot, as_siblings
from crdtmem.crdt.facts.moves import (
    MOVING,
    OF_MOVE,
    copy_metadata,
    first_dot,
    pending_copies,
)
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.replica.staging.stage import TransactionStage
from crdtmem.replica.staging.user_facts import staged_place
from crdtmem.replica.transaction import Operation

COPY: Final = "_copy"
"""The internal operation of the first phase; its argument is the dots to copy."""

SETTLE: Final = "_settle"
"""The internal operation of the second phase; its argument tells whether a dot is stable."""

_Placed = tuple[Field, Entry]


def stage_move(stage: TransactionStage, operation: Operation) -> bool | None:
    """Stage an operation ``COPY`` or ``SETTLE``, and return its result."""
    phase = _stage_copies if operation.name == COPY else _stage_settlement
    return phase(stage, operation.space, operation.key, *operation.arguments)


def _stage_copies(
    stage: TransactionStage, space: SpaceName, key: str, dots: Collection[int]
) -> None:
    """Stage pending copies of the main space's entries that have these dots and no copy yet."""
    held = _fields(stage, space, key)
    copied = {first_dot(entry) for _, entry in pending_copies(held)}
    wanted = [
        (field, entry)
        for field, entry in _originals(stage, space, key)
        # The author differs if an erasure has replaced the name since the move was planned.
        if entry[0] in dots and entry[0] not in copied
        if entry[2].author == stage.transaction.author
    ]
    # An erasure recognises the labels in the log by a claim that precedes them in the same space.
    wanted.sort(key=lambda placed: (placed[0] != CLAIM, placed[1][0]))
    if not wanted or (wanted[0][0] != CLAIM and CLAIM not in held):
        return
    table = stage.overlay.state.table(space, FACT)
    for field, entry in wanted:
        metadata = stage.interned(copy_metadata(entry, stage.batch.dot))
        stage.append(table, key, field, entry[1], (), (False, metadata))
    stage.append(table, key, MOVING, True, (), (False, NO_METADATA))


def _stage_settlement(
    stage: TransactionStage, space: SpaceName, key: str, is_stable: Callable[[int], bool]
) -> bool:
    """Settle a fact if all its markers are stable; return whether a claim left the main space."""
    held = _fields(stage, space, key)
    markers = as_siblings(held.get(MOVING))
    if not markers or not all(is_stable(marker[0]) for marker in markers):
        return False
    originals = {entry[0]: (field, entry) for field, entry in _originals(stage, space, key)}
    replaced: list[_Placed] = []
    spare: list[_Placed] = []
    # Of concurrent copies every member keeps the one with the lowest dot.
    for field, copy in sorted(pending_copies(held), key=lambda placed: placed[1][0]):
        original = originals.pop(first_dot(copy), None)
        if original is None:
            spare.append((field, copy))
        else:
            replaced.append(original)
    _remove(stage, main_space_of(space), key, replaced)
    _remove(stage, space, key, [*spare, *[(MOVING, marker) for marker in markers]])
    return any(field == CLAIM for field, _ in replaced)


def _fields(stage: TransactionStage, space: SpaceName, key: str) -> dict[Field, Slot]:
    return staged_place(stage.overlay, stage.overlay.state.table(space, FACT), key)


def _originals(stage: TransactionStage, space: SpaceName, key: str) -> list[_Placed]:
    """Return the entries that the main space of a user's space holds of a fact."""
    fields = _fields(stage, main_space_of(space), key)
    return [(field, entry) for field, slot in fields.items() for entry in as_siblings(slot)]


def _remove(stage: TransactionStage, space: SpaceName, key: str, gone: list[_Placed]) -> None:
    """Stage removals that feeds and the history do not show."""
    table = stage.overlay.state.table(space, FACT)
    for field, entry in gone:
        stage.append(table, key, field, None, (entry[0],), (True, OF_MOVE))
