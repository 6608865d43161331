"""Stages runs of register writes and of counter increments in bulk.

Most traffic is runs of these two operations, and calling a datatype's mutator costs microseconds
for each. Here a run is staged column by column. If all its keys are new, or all hold one entry,
built-in functions do the work; otherwise one flat loop does what the mutators would do.

The result is the same slots and deltas as staging the operations one by one, which a test compares.
A run of register writes cannot fail. A run of increments can, and journals its changes for undo.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import count, islice
from operator import add, itemgetter, sub
from typing import Any, Final

from crdtmem.crdt.codec import pack
from crdtmem.crdt.columns import COLUMN_FROM, Distances, Rows, as_column, as_distances, pack_rows
from crdtmem.crdt.datatypes.counter import advance
from crdtmem.crdt.datatypes.running_totals import TOTAL_LIMIT
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, Siblings, Slot, Stamp, as_siblings
from crdtmem.crdt.join import (
    distances_over,
    distances_to,
    has_higher_trust,
    is_fresh,
    join_slot,
    put_all,
)
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.protection import orders_by_trust
from crdtmem.crdt.table import Overlay, Table
from crdtmem.replica.staging.fast_paths import WHOLE_COLUMN
from crdtmem.replica.staging.member_runs import MemberRun
from crdtmem.replica.transaction import CountRun, PutRun

Undo = list[tuple[dict[Any, Slot], Any, "Slot | None"]]
_BASELINE_LENGTH: Final = 4
_PLAIN_LENGTHS: Final = frozenset({2})
_value_of: Final = itemgetter(1)


def _guarded_trust(stamp: Stamp, policy: Policy) -> int | None:
    """Return the highest trust that a write may supersede; ``None`` if its space has no order."""
    return None if policy.trust_ordered is False else stamp.trust


def stage_puts(
    overlay: Overlay,
    table: Table,
    run: PutRun,
    policy: Policy,
    dot: int,
    stamp: Stamp,
    undo: Undo | None,
) -> Any:
    """Stage a run of register writes from ``dot`` on; return its column of superseded dots.

    Changes are journalled in ``undo``. It may be ``None`` only if the run is alone in its
    transaction, so that no later step can fail.
    """
    keys = run.keys
    over, base = overlay.flat(table, keys), table.slots
    trust = _guarded_trust(stamp, policy)
    if len(keys) >= COLUMN_FROM and WHOLE_COLUMN.is_allowed(policy):
        _journal(undo, over, keys)
        if is_fresh(over, base, keys):
            if put_all(over, count(dot), keys, run.values, stamp, fresh=True):
                return None
        else:
            dots = list(islice(count(dot), len(keys)))
            distances = _as_own(distances_over(over, base, dots, keys, trust), dot)
            if distances is not None and put_all(over, dots, keys, run.values, stamp, fresh=False):
                overlay.replaced.append((run.space, dot, distances))
                return distances
    over_get, base_get = over.get, base.get
    floor = dot & ~SEQUENCE_MASK
    removed = overlay.removed_of(run.space)
    column: list[Any] = []
    push = column.append
    for key, value in zip(keys, run.values, strict=True):
        current: Any = over_get(key)
        if undo is not None:
            undo.append((over, key, current))
        if current is None:
            current = base_get(key)
        if current is None:
            push(0)
            over[key] = (dot, value, stamp)
        elif type(current) is tuple and (trust is None or current[2].trust <= trust):
            old = current[0]
            removed.append(old)
            push(dot - old if floor < old < dot else (old,))
            over[key] = (dot, value, stamp)
        else:
            gone = _dots_below(current, stamp.trust, policy, run, key)
            push(as_column_item(gone, dot))
            slot = join_slot(current, (dot, value, stamp), gone, removed)
            over[key] = slot
            if type(slot) is Siblings:
                overlay.note_contested(table, key, None)
        dot += 1
    return as_column(column)


def stage_members(
    overlay: Overlay,
    table: Table,
    run: MemberRun,
    policy: Policy,
    entry: tuple[int, Stamp],
    undo: Undo,
) -> list[Any]:
    """Stage a run of plain writes of members; return the superseded dots of each.

    ``entry`` is the first dot, and the stamp of all.
    """
    dot, stamp = entry
    floor = dot & ~SEQUENCE_MASK
    removed = overlay.removed_of(run.space)
    trust = _guarded_trust(stamp, policy)
    column: list[Any] = []
    key: str | None = None
    over, base = ({}, {}) if table.nested else (overlay.flat(table, run.keys), table.slots)
    for name, member, value in zip(run.keys, run.fields, run.values, strict=True):
        field: Any = member
        if not table.nested:
            field = name
        elif name != key:
            key = name
            over, base = overlay.fields(table, key)
        current: Any = over.get(field)
        undo.append((over, field, current))
        if current is None:
            current = base.get(field)
        if current is None:
            column.append(0)
            over[field] = (dot, value, stamp)
        elif type(current) is tuple and (trust is None or current[2].trust <= trust):
            old = current[0]
            removed.append(old)
            column.append(dot - old if floor < old < dot else (old,))
            over[field] = (dot, value, stamp)
        else:
            gone = _dots_below(current, stamp.trust, policy, run, name)
            column.append(as_column_item(gone, dot))
            slot = over[field] = join_slot(current, (dot, value, stamp), gone, removed)
            if type(slot) is Siblings:
                overlay.note_contested(table, name, member)
        dot += 1
    return column


def stage_appends(
    overlay: Overlay, table: Table, run: MemberRun, entry: tuple[int, Stamp], undo: Undo
) -> list[Any]:
    """Stage a run of values appended to logs, like ``stage_members``."""
    dot, stamp = entry
    key: str | None = None
    over: dict[Any, Slot] = {}
    for name, value in zip(run.keys, run.values, strict=True):
        if name != key:
            key = name
            over, _ = overlay.fields(table, key)
        undo.append((over, dot, None))
        over[dot] = (dot, value, stamp)
        dot += 1
    return [0] * len(run.keys)


def _dots_below(slot: Any, trust: int, policy: Policy, run: PutRun, key: str) -> tuple[int, ...]:
    """Return the dots of a key's slot that an author of some trust may supersede."""
    ordered = orders_by_trust(policy, run.space, run.datatype, key, slot)
    return tuple(
        [dot for dot, _, stamp in as_siblings(slot) if not ordered or stamp.trust <= trust]
    )


def _journal(undo: Undo | None, over: dict[Any, Slot], keys: Iterable[str]) -> None:
    """Journal the staged slots of some keys. Journalling a key again is harmless."""
    if undo is not None:
        undo.extend([(over, key, over.get(key)) for key in keys])


def _as_own(distances: list[int] | None, dot: int) -> Distances[int] | None:
    """Return distances as a column if all lead to dots of this replica, else ``None``."""
    if distances is None:
        return None
    # A dot is of this replica if the distance does not reach back beyond the first sequence.
    furthest, sequence = max(distances), dot & SEQUENCE_MASK
    if furthest >= sequence and max(map(sub, distances, count())) >= sequence:
        return None
    try:
        return as_distances(distances, furthest)
    except OverflowError:
        return None


def stage_counts(
    overlay: Overlay,
    table: Table,
    run: CountRun,
    dot: int,
    stamp: Stamp,
    undo: Undo,
    *,
    policy: Policy,
    alone: bool,
) -> tuple[Sequence[Any], bytes, Any]:
    """Stage a run of increments from ``dot`` on.

    Returns its running totals, the same packed, and its column of superseded dots. A total of
    higher trust is not continued.

    Raises ``LimitExceeded`` for a total that is too large; ``undo`` then reverts the run. A run
    that is ``alone`` in its transaction may leave ``undo`` empty if it succeeds.
    """
    over, base = overlay.flat(table, run.keys), table.slots
    trust = _guarded_trust(stamp, policy)
    bulky = len(run.keys) >= COLUMN_FROM
    if bulky and (counted := _count_bulk(over, base, run, dot, trust)) is not None:
        components, distances = counted
        staged = Rows(zip(*components, strict=True))
        _journal(None if alone else undo, over, run.keys)
        if put_all(over, count(dot), run.keys, staged, stamp, fresh=distances is None):
            if distances is not None:
                overlay.replaced.append((run.space, dot, distances))
            return staged, pack_rows(components), distances
    totals, column = count_singly(overlay, table, run, (dot, stamp), undo, policy)
    return *_packed(totals), as_column(column)


def _packed(totals: list[tuple[int, ...]]) -> tuple[Sequence[Any], bytes]:
    """Return a column of totals and its encoding: by components if none was decremented."""
    if len(totals) < COLUMN_FROM or set(map(len, totals)) != _PLAIN_LENGTHS:
        return totals, pack(totals)
    return Rows(totals), pack_rows(tuple(zip(*totals, strict=True)))


def count_singly(
    overlay: Overlay,
    table: Table,
    run: PutRun,
    entry: tuple[int, Stamp],
    undo: Undo,
    policy: Policy,
) -> tuple[list[tuple[int, ...]], list[Any]]:
    """Stage counts one by one, negative ones too; return their totals and superseded dots."""
    dot, stamp = entry
    trust = _guarded_trust(stamp, policy)
    over, base = overlay.flat(table, run.keys), table.slots
    over_get, base_get = over.get, base.get
    floor = dot & ~SEQUENCE_MASK
    removed = overlay.removed_of(run.space)
    totals: list[tuple[int, ...]] = []
    column: list[Any] = []
    for key, amount in zip(run.keys, run.values, strict=True):
        current: Any = over_get(key)
        undo.append((over, key, current))
        if current is None:
            current = base_get(key)
        if (
            type(current) is tuple
            and floor < current[0] < dot
            and len(current[1]) < _BASELINE_LENGTH
            and (trust is None or current[2].trust <= trust)
        ):
            # The usual case: only this replica has counted here.
            old = current[0]
            distance = dot - old
            total = advance(current[1], distance, max(amount, 0), max(-amount, 0))
            removed.append(old)
            over[key] = (dot, total, stamp)
        else:
            own = [
                other
                for other in as_siblings(current)
                if floor < other[0] < dot and len(other[1]) < _BASELINE_LENGTH
            ]
            if len(own) > 1 or (own and own[0][2].trust > stamp.trust):
                allowed = _dots_below(current, stamp.trust, policy, run, key)
                own = [other for other in own if other[0] in allowed]
                own.sort(key=lambda other: (other[2].trust, other[0]))
            distance = dot - own[-1][0] if own else 0
            held = own[-1][1] if own else (0, 0)
            total = advance(held, distance, max(amount, 0), max(-amount, 0))
            gone = (own[-1][0],) if own else ()
            over[key] = join_slot(current, (dot, total, stamp), gone, removed)
        totals.append(total)
        column.append(distance)
        dot += 1
    return totals, column


def _count_bulk(
    over: dict[Any, Slot], base: dict[Any, Slot], run: CountRun, dot: int, trust: int | None
) -> tuple[tuple[list[int], list[int]], Distances[int] | None] | None:
    """Return the births and counts of totals, and distances, if the run can be staged in bulk.

    It can if all counters are new, or each holds one total of this replica. ``None`` for any other
    run, also if a counter was ever decremented or reset, or would exceed the limit.
    """
    keys, amounts = run.keys, run.values
    if is_fresh(over, base, keys):
        return None if max(amounts) > TOTAL_LIMIT else (([0] * len(keys), amounts), None)
    held: list[Any] = list(map(over.get, keys, map(base.get, keys), strict=False))
    distances = _as_own(distances_to(count(dot), held), dot)
    if distances is None or (trust is not None and has_higher_trust(held, trust)):
        return None
    try:
        births, counts = zip(*map(_value_of, held), strict=True)
    except ValueError:
        # Some total has been decremented, or is a baseline.
        return None
    totals = list(map(add, counts, amounts, strict=False))
    if max(totals) > TOTAL_LIMIT:
        return None
    return (list(map(add, births, distances, strict=False)), totals), distances


def as_column_item(superseded: tuple[int, ...], dot: int) -> Any:
    """Return one delta's superseded dots as its column holds them."""
    if not superseded:
        return 0
    if len(superseded) == 1 and superseded[0] >> SEQUENCE_BITS == dot >> SEQUENCE_BITS:
        return dot - superseded[0]
    return superseded
