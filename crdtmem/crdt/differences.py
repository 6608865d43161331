"""Selects entries of a state by their dots, for differences and repairs.

No function here unpacks a table. The summary of a packed one shows whether it may hold any such
dot; only then are its dots read, and only chunks that hold one are decoded.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.chunks import columns_of
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.entries import (
    SEQUENCE_BITS,
    SEQUENCE_MASK,
    Field,
    Siblings,
    Slot,
    as_siblings,
    as_slot,
)
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.snapshot import (
    ENTRIES_PER_CHUNK,
    encode_chunks,
    encode_table,
    load_chunk,
    places_of,
)
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.version_vector import VersionVector

_SLICE_DOTS: Final = 4_000


def encode_beyond(
    state: State,
    known: VersionVector,
    through: VersionVector,
    *,
    entries_per_chunk: int = ENTRIES_PER_CHUNK,
) -> Iterator[bytes]:
    """Yield chunks of the entries beyond ``known``, up to ``through``, captured when requested.

    Yields empty bytes for a range of places without such entries, so that the caller can do other
    work in between.
    """

    def is_new(dot: int) -> bool:
        return not known.covers(dot) and through.covers(dot)

    skipped = 0
    for table in list(state.tables.values()):
        parts: _Parts = iter(())
        if table.packed is None:
            parts = _unpacked_parts(state, table, is_new, entries_per_chunk)
        elif not table.packed.covered_by(known):
            parts = _packed_parts(state, table, is_new)
        # The table itself counts like one place.
        for examined, chunks in chain([(1, ())], parts):
            skipped += examined
            for chunk in chunks:
                skipped = 0
                yield chunk
            if skipped >= entries_per_chunk:
                skipped = 0
                yield b""


_Parts = Iterator[tuple[int, Iterable[bytes]]]
"""For each part of a table, the number of its places, and the chunks of its chosen entries."""


def _unpacked_parts(
    state: State, table: Table, is_chosen: Callable[[int], bool], size: int
) -> _Parts:
    view = table.view()
    for some in sliced(places_of(view), size):
        found = State(state.shapes)
        _copy(found, view, [(key, name, view.slot(key, name)) for key, name in some], is_chosen)
        yield len(some), encode_chunks(found, entries_per_chunk=size)


def _packed_parts(state: State, table: Table, is_chosen: Callable[[int], bool]) -> _Parts:
    for data in encode_table(table):
        chosen = list(map(is_chosen, columns_of(data).dots()))
        found = State(state.shapes)
        if any(chosen) and not all(chosen):
            _copy_from_chunk(found, data, is_chosen)
        yield len(chosen), (data,) if all(chosen) else encode_chunks(found)


def chosen_entries(
    state: State, dots: set[int], spaces: Container[SpaceName] | None = None
) -> State:
    """Return a state with only the entries that have one of these dots.

    With ``spaces``, it searches no others.
    """
    chosen, ascending = State(state.shapes), sorted(dots)
    for table in state.tables.values() if dots else ():
        if spaces is not None and table.space not in spaces:
            continue
        if table.packed is None:
            _copy(chosen, table, table.view().places(), dots.__contains__)
        elif _may_hold_any(table.packed, ascending):
            for data in table.packed.chunks():
                if not dots.isdisjoint(columns_of(data).dots()):
                    _copy_from_chunk(chosen, data, dots.__contains__)
    return chosen


def _may_hold_any(packed: Packed, ascending: Sequence[int]) -> bool:
    return any(
        bisect_left(ascending, lowest) < bisect_left(ascending, highest + 1)
        for lowest, highest in zip(packed.lowest, packed.highest, strict=True)
    )


def _copy_from_chunk(target: State, data: bytes, is_chosen: Callable[[int], bool]) -> None:
    decoded = State(target.shapes)
    load_chunk(decoded, data)
    for table in decoded.tables.values():
        _copy(target, table, table.places(), is_chosen)


def _copy(
    target: State,
    source: Table,
    places: Iterable[tuple[str, Field | None, Slot | None]],
    is_chosen: Callable[[int], bool],
) -> None:
    """Copy the chosen entries in some places of a table to a state that lacks these places."""
    for key, name, slot in places:
        if slot is None or (type(slot) is not Siblings and not is_chosen(slot[0])):  # type: ignore[arg-type]
            continue
        if entries := [entry for entry in as_siblings(slot) if is_chosen(entry[0])]:
            slots = target.table(source.space, source.datatype).slots
            if source.nested:
                slots.setdefault(key, {})[name] = as_slot(entries)
            else:
                slots[key] = as_slot(entries)


def gather_dots(state: State, dots: DotBitmap, size: int) -> Iterator[None]:
    """Add all dots of a state to ``dots``, in slices of about ``size``."""
    for some in _dots_in_slices(state.tables.values(), size):
        dots.update(some)
        yield


def late_dots(
    local: State, bounds: Mapping[int, tuple[int, int]], late: set[int]
) -> Iterator[None]:
    """Add the dots of ``local`` within bounds to ``late``, in slices.

    ``bounds`` holds two sequences for each replica: dots above the first and up to the second are
    within.
    """
    unbounded = {replica: (first, SEQUENCE_MASK) for replica, (first, _) in bounds.items()}
    for tables in sliced(list(local.tables.values()), _SLICE_DOTS):
        recent = [
            table
            for table in tables
            if table.packed is None
            or any(_is_within(unbounded, dot) for dot in table.packed.highest)
        ]
        for some in _dots_in_slices(recent, _SLICE_DOTS):
            late.update([dot for dot in some if _is_within(bounds, dot)])
            yield


def _is_within(bounds: Mapping[int, tuple[int, int]], dot: int) -> bool:
    bound = bounds.get(dot >> SEQUENCE_BITS)
    return bound is not None and bound[0] < dot & SEQUENCE_MASK <= bound[1]


def _dots_in_slices(tables: Iterable[Table], size: int) -> Iterator[list[int]]:
    """Yield the dots of tables that do not change, in lists of about ``size``; at least one."""
    dots: list[int] = []
    for table in tables:
        if table.packed is not None:
            parts: Iterable[list[int]] = (one.dots() for one in table.packed.columns())
        else:
            parts = (
                [entry[0] for _, _, slot in some for entry in as_siblings(slot)]
                for some in sliced(table.view().places(), size)
            )
        for part in parts:
            dots += part
            if len(dots) >= size:
                yield dots
                dots = []
    yield dots
