"""Refuses writes whose condition fails, and blind writes to a place with too many siblings.

A condition compares dots, not values: the place must hold exactly the dots of the ``Observed``, or
the caller gets the newer siblings. Limits on siblings bind local writes outside the system space;
joins never come here.
"""

from __future__ import annotations

from collections.abc import (
    Generator,
    Iterator,
    Sequence,
)
from dataclasses import replace
from typing import Any, Final

from crdtmem.crdt.datatypes import DATATYPES_BY_CODE, DataType
from crdtmem.crdt.datatypes.log import LogType
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import lone_name
from crdtmem.crdt.datatypes.set import AddWinsSet, RemoveWinsSet
from crdtmem.crdt.edits import are_marked
from crdtmem.crdt.entries import (
    NO_METADATA,
    ORIGIN,
    Entry,
    Field,
    Siblings,
)
from crdtmem.crdt.facts.findings import FINDING, mark_in
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.prolonging import (
    prolonged,
)
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.table import Overlay
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import (
    ConditionFailed,
    SiblingLimit,
)
from crdtmem.replica.read_results import SpaceReader, describe
from crdtmem.replica.staging.stage import TransactionStage
from crdtmem.replica.staging.views import ChosenFieldsView, StagedView, SupersededView
from crdtmem.replica.superseded_dots import SupersededDots, has_expired
from crdtmem.replica.transaction import Operation, Options, PutRun

_CHECKED_BY_FIELD: Final = frozenset({AddWinsSet, RemoveWinsSet, LogType})
"""Datatypes in which a condition can be checked field by field."""


def check_sibling_limit(overlay: Overlay, run: PutRun, limits: Limits) -> None:
    """Refuse a run of register writes if any of its keys already has the most siblings allowed.

    Only keys that are known to have siblings are examined.
    """
    table = overlay.state.table(run.space, run.datatype)
    contested = overlay.contested(table, run.keys)
    if not contested:
        return
    for key in run.keys:
        is_contested = any((key, None) in places for places in contested)
        slot = overlay.slot(table, key) if is_contested else None
        if type(slot) is Siblings and len(slot) >= limits.siblings:
            raise sibling_limit_error(key, slot)


def require_observed(
    kind: DataType, view: StagedView, operation: Operation, superseded: SupersededDots
) -> None:
    """Refuse a conditional write unless the place holds exactly the observed entries.

    An expired entry, which is stored until its removal arrives, may be observed or not. Observed
    dots of other places of the key do not matter.
    """
    held = kind.touches(view, operation.name, operation.arguments)
    if spans := view.spans():
        held = prolonged(held, spans)
    observed, now_us = view.observed or frozenset(), view.now_us
    dots = {entry[0] for entry in held}
    live = {
        dot for dot, _, stamp in held if stamp.expires_at_us is None or stamp.expires_at_us > now_us
    }
    if not live <= observed or (
        not observed <= dots and _is_gone(kind, view, operation, observed - dots, superseded)
    ):
        raise ConditionFailed(
            f"{operation.key!r} does not hold exactly the observed entries",
            hint="decide again from the attached siblings, and write with their Observed",
            siblings=_described(held, _slots_among(kind, view, held), view.reader()),
            observed=str(Observed(dots)),
        )


def require_whole(
    stage: TransactionStage, operation: Operation, superseded: SupersededDots
) -> Generator[None]:
    """Refuse to delete a large value that is not the observed one, a slice at a time.

    Like ``require_observed``, but the error lists no siblings, which would be too many.
    """
    kind, options = DATATYPES_BY_CODE[operation.datatype], operation.options or Options()
    observed = superseded.renewed(options.observed or frozenset())
    options = replace(options, observed=observed)
    table = stage.overlay.state.table(operation.space, operation.datatype)
    view = StagedView(stage, table, operation.key, options, NO_METADATA, trust_ordered=False)
    now_us, known = view.now_us, 0
    if operation.arguments:
        # The members of a part of a map know which entries the delete addresses.
        require_observed(kind, view, operation, superseded)
        return
    if (yield from view.holds_just(observed)):
        return
    for fields in _fields_in_slices(kind, view):
        held = prolonged(
            kind.touches(ChosenFieldsView(view, fields), operation.name, ()), view.spans()
        )
        seen = [entry for entry in held if entry[0] in observed]
        known += len(seen)
        if len(seen) < len(held) and any(
            entry[0] not in observed and not has_expired(entry, now_us) for entry in held
        ):
            raise _changed(operation)
        yield
    if known < len(observed):
        missing = set(observed)
        for part in sliced(view.fields()):
            missing.difference_update([entry[0] for _, entries in part for entry in entries])
            yield
        if missing and _was_any_dot_at_target(kind, view, operation, missing, superseded):
            raise _changed(operation)


def _fields_in_slices(kind: DataType, view: StagedView) -> Iterator[list[Field]]:
    """Yield the fields of a key in parts that can be checked separately."""
    together: list[Field] = []
    for part in sliced(view.fields()):
        alone = [
            field
            for field, _ in part
            if type(kind) in _CHECKED_BY_FIELD or (isinstance(kind, MapType) and lone_name(field))
        ]
        if len(alone) < len(part):
            judged = set(alone)
            together += [field for field, _ in part if field not in judged]
        yield alone
    yield together


def _changed(operation: Operation) -> ConditionFailed:
    return ConditionFailed(
        f"{operation.key!r:.80} does not hold exactly the observed entries",
        hint="read it again, decide again, and write with the Observed of that reading",
    )


def _is_gone(
    kind: DataType,
    view: StagedView,
    operation: Operation,
    missing: frozenset[int],
    superseded: SupersededDots,
) -> bool:
    """Return whether any missing dot was in the place that an operation addresses."""
    if not kind.nested:
        return not missing.issubset([entry[0] for entry in view.slot()])
    gone = set(missing).difference([e[0] for _, entries in view.fields() for e in entries])
    return bool(gone) and _was_any_dot_at_target(kind, view, operation, gone, superseded)


def _was_any_dot_at_target(
    kind: DataType,
    view: StagedView,
    operation: Operation,
    gone: set[int],
    superseded: SupersededDots,
) -> bool:
    """Return whether any dot in ``gone`` belonged to a field that the operation touches.

    Also returns true if the former field of any of these superseded dots is unknown.
    """
    fields = superseded.fields(operation.space, operation.datatype, operation.key, gone)
    if sum(map(len, fields.values())) < len(gone):
        return True
    return bool(kind.touches(SupersededView(view, fields), operation.name, operation.arguments))


def is_limited(held: tuple[Entry, ...], options: Options | None) -> bool:
    """Return whether a write is blind, or observed none of the present entries.

    An undo, a rescue or an import may repeat a team's findings, which a join would have kept too.
    A settlement has observed the findings that it overrules.
    """
    if options is None or options.observed is None:
        return True
    metadata = options.metadata
    mark = mark_in(metadata)
    if FINDING in metadata and (ORIGIN in metadata or mark.at_us or mark.over):
        return False
    return options.observed.isdisjoint(entry[0] for entry in held)


type _Places = dict[Field | None, Sequence[Entry]]


def _slots_among(kind: DataType, view: StagedView, held: Sequence[Entry]) -> _Places:
    """Return the siblings of each place of a key that may merge some of the ``held`` entries."""
    if len(held) < 2 or not are_marked(held):
        return {}
    if not kind.nested:
        return {None: held}
    dots = {entry[0] for entry in held}
    return {field: slot for field, slot in view.fields() if len(slot) > 1 and slot[0][0] in dots}


def _described(held: Sequence[Entry], slots: _Places, reader: SpaceReader) -> list[dict[str, Any]]:
    """Return entries for an error; those of ``slots`` as a reading shows them."""
    listed = {
        e[0]: e
        for field, slot in slots.items()
        for e in reader.of_member(field).as_listed(reader.live(Siblings(slot)))
    }
    return [describe(listed.get(entry[0], entry)).as_value() for entry in held]


def sibling_limit_error(key: str, held: Sequence[Entry]) -> SiblingLimit:
    """Return the refusal of a blind write to a place with the most siblings."""
    return SiblingLimit(
        f"{key!r} holds {len(held)} concurrent values, which is the limit",
        hint="read them, and write with their Observed to settle them",
        siblings=_described(held, {None: held}, SpaceReader(0)),
        observed=str(Observed(entry[0] for entry in held)),
    )
