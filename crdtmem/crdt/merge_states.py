"""Joins another replica's state, or a difference to it, with the local state, in slices.

The join of two states of a million entries takes seconds, and must become visible as a whole. So it
is staged in an overlay by generators that yield after each slice, and the caller does other work in
between. ``publish`` then updates each dictionary once; digests have been summed before.

The local state must not change during a merge (see ``replica.install_snapshot``). The result does
not depend on where the slices are cut. An entry survives if both sides hold it, or if the side that
lacks it has not joined its dot.

A merge unpacks no table. Where the summaries of packed tables decide, it reads no chunk: a newcomer
takes each packed table as it is. Any other is joined in a copy, which is packed at once, so a merge
holds one decoded table at a time.

Per place this is the merge of Bieniusa et al., "An Optimized Conflict-free Replicated Set" (2012).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import Any, Final

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.digest import SpaceDigests
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.entries import EMPTY, Entry, Field, Siblings, Slot, as_siblings, as_slot
from crdtmem.crdt.pack_tables import is_worth_packing, packed_of
from crdtmem.crdt.packing import estimated_bytes
from crdtmem.crdt.shelved_entries import ShelvedEntry
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.table import Overlay, State, Table
from crdtmem.crdt.version_vector import VersionVector

_SINGLE: Final = (tuple, ShelvedEntry)
"""The types of a slot with one entry."""

_MANY: Final = 20_000
SLICE_PLACES: Final = 4_000
"""The number of places in a slice."""

_TABLE_PLACES: Final = 4
"""Looking at a table takes as long as joining so many places."""

_COPIED_PLACES: Final = 4
"""Decoding and encoding an entry takes as long as joining so many places."""

Names = Mapping[Any, Slot]
Dots = set[int] | DotBitmap
_NOTHING: Final[Names] = {}
_dot_of: Final = itemgetter(0)


class Merge(Overlay):
    """An overlay that sums the digests of its changes while they are staged."""

    __slots__ = ("_rebuilt", "_replacements", "_summed", "_worked")

    def __init__(self, state: State) -> None:
        super().__init__(state)
        self._summed = SpaceDigests()
        # The new slots of tables with many changes, to be published by one assignment.
        self._rebuilt: dict[Table, dict[str, Any]] = {}
        # The tables, most often packed, whose content takes the place of that of local ones.
        self._replacements: dict[Table, Table] = {}
        self._worked = 0

    def note(self, space: SpaceName, added: list[int], removed: list[int]) -> None:
        """Note dots that the merge adds to a space and removes from it."""
        if added:
            self._summed.of(space).add(added)
        if removed:
            self._summed.of(space).remove(removed)

    def pause_after(self, places: int) -> Iterator[None]:
        """Count work on some places, and yield once it adds up to a slice."""
        self._worked += places
        if self._worked >= SLICE_PLACES:
            self._worked = 0
            yield

    def adopt(self, table: Table, theirs: Table | None, known: VersionVector | None) -> bool:
        """Stage another table's packed content as it is, if ``table`` is empty and all is new.

        Returns whether it did. An entry is new unless ``known`` covers its dot.
        """
        if theirs is None or (packed := theirs.packed) is None or table.size:
            return False
        if known and any(map(known.covers, packed.lowest)):
            return False
        self._replacements[table] = theirs
        self._summed.of(table.space).add_hashed(packed.entries, packed.digest)
        return True

    def change(
        self, table: Table, theirs: Table | None, stage: Callable[[Merge, Table], Iterator[None]]
    ) -> Iterator[None]:
        """Stage all changes of one table, which come from ``theirs``, by calling ``stage``.

        If either table is packed, ``stage`` gets a copy and a merge of its own, and the result is
        packed. A large table is changed in place, since it will not be packed anyway.
        """
        is_any_packed = table.packed is not None or (theirs is not None and theirs.packed)
        if not is_any_packed or (table.packed is None and _is_large(table)):
            yield from stage(self, table)
            yield from self.pause_after(table.size + (0 if theirs is None else theirs.size))
            return
        apart = Merge(State(self.state.shapes))
        apart.state.vector = self.state.vector
        copy = apart.state.table(table.space, table.datatype)
        copy.slots, copy.contested = _copied_slots(table), dict(table.contested)
        yield from stage(apart, copy)
        is_changed = apart.changes or bool(apart._joined or apart._joins or apart._removed)
        apart.publish()
        entries = copy.size
        if is_changed:
            self._summed.of(table.space).take_in(apart.state.digest_of(table.space))
            self._replacements[table] = copy
        if is_changed and copy.size:
            packed = packed_of(copy, self.state.packing.shelf)
            entries = packed.entries
            if is_worth_packing(self.state, estimated_bytes(entries, packed.encoded_bytes)):
                copy.adopt(packed)
        yield from self.pause_after(_COPIED_PLACES * (entries + _TABLE_PLACES))

    @property
    def changes(self) -> bool:
        """Whether publishing the merge changes a digest."""
        return any(digest.value() != (0, 0) for digest in self._summed.values())

    def publish(self, *, digests: bool = True) -> None:
        """Make all staged changes visible at once."""
        for table, other in self._replacements.items():
            for drop in self.state.packing.on_pack if table.packed is None and table.size else ():
                drop(table)
            table.take_over(other)
        for table, slots in self._rebuilt.items():
            table.slots = slots
            table.orders.clear()
        super().publish(digests=digests)
        if digests:
            for space, digest in self._summed.items():
                self.state.digest_of(space).take_in(digest)

    def put(self, table: Table, key: str, name: Field | None, slot: Slot) -> None:
        """Stage the new slot of one place; ``EMPTY`` removes it."""
        over, _ = self.names(table, key)
        over[name if table.nested else key] = slot
        if type(slot) is Siblings:
            if slot:
                self.note_contested(table, key, name)
            else:
                self.emptied = True

    def settle(self) -> Iterator[None]:
        """Build the new slots of tables with many changes, in slices; call it after all staging."""
        for table in [table for table, over in self._flat.items() if len(over) > _MANY]:
            fresh: dict[str, Any] = {}
            yield from _apply(fresh, table.slots)
            yield from _apply(fresh, self._flat.pop(table))
            self._rebuilt[table] = fresh
        for table, keys in list(self._nested.items()):
            if len(keys) + max(map(len, keys.values()), default=0) <= _MANY:
                continue
            fresh = {}
            yield from _apply(fresh, table.slots)
            for number, (key, over) in enumerate(self._nested.pop(table).items(), 1):
                fields: dict[Any, Slot] = {}
                for part in (table.slots.get(key, _NOTHING), over):
                    yield from _apply(fields, part)
                if fields:
                    fresh[key] = fields
                else:
                    fresh.pop(key, None)
                if number % SLICE_PLACES == 0:
                    yield
            self._rebuilt[table] = fresh


def _is_large(table: Table) -> bool:
    """Return whether an unpacked table has many places."""
    if table.size > _MANY or not table.nested:
        return table.size > _MANY
    return sum(map(len, table.view().slots.values())) > _MANY


def _copied_slots(table: Table) -> dict[str, Any]:
    """Return the slots of a table in dictionaries that may be changed."""
    slots = table.view().slots
    if table.packed is not None:
        return slots
    return {key: dict(fields) for key, fields in slots.items()} if table.nested else dict(slots)


def _apply(slots: dict[Any, Any], changes: Mapping[Any, Any]) -> Iterator[None]:
    """Apply changes to slots, in slices; an empty slot removes its name."""
    for part in sliced(changes.items(), SLICE_PLACES):
        slots.update(part)
        for name in [name for name, slot in part if not slot]:
            del slots[name]
        if len(part) == SLICE_PLACES:
            yield


# ------------------------------------------------------------------ two whole states


def merge_states(merge: Merge, snapshot: State) -> Iterator[None]:
    """Stage the join of two whole states, in slices."""
    local = merge.state
    for place in [*local.tables, *(p for p in snapshot.tables if p not in local.tables)]:
        mine, theirs = local.table(*place), snapshot.find(*place)
        if not (_stays(mine, theirs, snapshot.vector) or merge.adopt(mine, theirs, local.vector)):
            stage = partial(_merge_table, other=theirs, their_vector=snapshot.vector)
            yield from merge.change(mine, theirs, stage)
        yield from merge.pause_after(_TABLE_PLACES)


def _stays(mine: Table, theirs: Table | None, their_vector: VersionVector) -> bool:
    """Return whether summaries show that the join with another table changes nothing."""
    packed = mine.packed
    if packed is None:
        return False
    if theirs is None or not theirs.size:
        return not any(map(their_vector.covers, packed.lowest))
    return theirs.packed is not None and theirs.packed.digest == packed.digest


def _merge_table(
    merge: Merge, table: Table, other: Table | None, their_vector: VersionVector
) -> Iterator[None]:
    theirs = {} if other is None else other.view().slots
    mine = table.view().slots
    if not table.nested:
        yield from _merge_names(merge, table, None, mine, theirs, their_vector)
        return
    examined = 0
    for key in chain(mine, (key for key in theirs if key not in mine)):
        held, fields = mine.get(key, _NOTHING), theirs.get(key, _NOTHING)
        yield from _merge_names(merge, table, key, held, fields, their_vector)
        examined += 1 + len(fields) + len(held)
        if examined >= SLICE_PLACES:
            examined = 0
            yield


def _merge_names(
    merge: Merge,
    table: Table,
    key: str | None,
    mine: Names,
    theirs: Names,
    their_vector: VersionVector,
) -> Iterator[None]:
    """Join the slots of a flat table, or the fields of one key; yields after each full slice."""
    local, space = merge.state, table.space
    if not mine and not local.vector and len(theirs) >= SLICE_PLACES:
        # The first snapshot of a new replica: every entry is new.
        yield from _add_all(merge, table, key, theirs)
        return
    for part in sliced(theirs.items(), SLICE_PLACES):
        added: list[int] = []
        removed: list[int] = []
        for name, their_slot in part:
            my_slot = mine.get(name)
            if my_slot and type(my_slot) in _SINGLE and my_slot[0] == their_slot[0]:
                continue
            slot = _join_slots(my_slot, their_slot, local.vector, their_vector, added, removed)
            if slot is not None:
                _put(merge, table, key, name, slot)
        merge.note(space, added, removed)
        if len(part) == SLICE_PLACES:
            yield
    for held in sliced(mine.items(), SLICE_PLACES):
        gone: list[int] = []
        for name, my_slot in held:
            if name not in theirs:
                slot = _join_slots(my_slot, None, local.vector, their_vector, [], gone)
                if slot is not None:
                    _put(merge, table, key, name, slot)
        merge.note(space, [], gone)
        if len(held) == SLICE_PLACES:
            yield


def _add_all(merge: Merge, table: Table, key: str | None, theirs: Names) -> Iterator[None]:
    over = merge.flat(table) if key is None else merge.fields(table, key)[0]
    for part in sliced(theirs.items(), SLICE_PLACES):
        slots = [slot for _, slot in part]
        over.update(part)
        if Siblings in set(map(type, slots)):
            for name, slot in part:
                _put(merge, table, key, name, slot)
            added = [entry[0] for slot in slots for entry in as_siblings(slot)]
        else:
            added = list(map(_dot_of, slots))
        merge.note(table.space, added, [])
        yield


def _put(merge: Merge, table: Table, key: str | None, name: Any, slot: Slot) -> None:
    if key is None:
        merge.put(table, name, None, slot)
    else:
        merge.put(table, key, name, slot)


def _join_slots(
    mine: Slot | None,
    theirs: Slot | None,
    my_vector: VersionVector,
    their_vector: VersionVector,
    added: list[int],
    removed: list[int],
) -> Slot | None:
    """Return the joined slot, ``EMPTY`` if nothing is left, or ``None`` if nothing changes."""
    dot: int
    if mine is None and theirs and type(theirs) in _SINGLE:
        dot = theirs[0]  # type: ignore[assignment]
        if my_vector.covers(dot):
            return None
        added.append(dot)
        return theirs
    if theirs is None and mine and type(mine) in _SINGLE:
        dot = mine[0]  # type: ignore[assignment]
        if not their_vector.covers(dot):
            return None
        removed.append(dot)
        return EMPTY
    my_entries, their_entries = as_siblings(mine), as_siblings(theirs)
    their_dots = {entry[0] for entry in their_entries}
    my_dots = {entry[0] for entry in my_entries}
    kept: list[Entry] = []
    for entry in my_entries:
        if entry[0] in their_dots or not their_vector.covers(entry[0]):
            kept.append(entry)
        else:
            removed.append(entry[0])
    fresh = [
        entry
        for entry in their_entries
        if entry[0] not in my_dots and not my_vector.covers(entry[0])
    ]
    if not fresh and len(kept) == len(my_entries):
        return None
    added += [entry[0] for entry in fresh]
    kept += fresh
    return as_slot(kept) if kept else EMPTY


# ------------------------------------------------------------------ differences


def merge_difference(
    merge: Merge,
    gone: Callable[[Table], Sequence[Dots]],
    added: State,
    known: VersionVector | None,
    segments: Iterable[Segment] = (),
) -> Iterator[None]:
    """Stage a difference, table by table, in slices.

    It removes the dots that ``gone`` returns for a table, adds the entries of ``added`` whose dots
    ``known`` does not cover, and then joins ``segments``.
    """
    local = merge.state
    joined: dict[tuple[SpaceName, int], list[Segment]] = {}
    for segment in segments:
        joined.setdefault((segment.space, segment.datatype), []).append(segment)
    for place in dict.fromkeys(chain(local.tables, added.tables, joined)):
        table, theirs, later = local.table(*place), added.find(*place), joined.get(place, ())
        dropped = [dots for dots in gone(table) if dots] if table.size else []
        if dropped and table.packed is not None:
            held = table.packed.dots()
            dropped = [found for dots in dropped if (found := dots.intersection(held))]
            yield from merge.pause_after(len(held))
        if dropped or later or (theirs is not None and not merge.adopt(table, theirs, known)):
            stage = partial(_change, dropped=dropped, theirs=theirs, known=known, segments=later)
            yield from merge.change(table, theirs, stage)
        yield from merge.pause_after(_TABLE_PLACES)


def _change(
    merge: Merge,
    table: Table,
    dropped: Sequence[Dots],
    theirs: Table | None,
    known: VersionVector | None,
    segments: Sequence[Segment],
) -> Iterator[None]:
    if dropped:
        yield from _drop_entries(merge, table, dropped)
    if theirs is not None:
        yield from _add_entries(merge, table, theirs, known)
    for segment in segments:
        merge.join(segment)
        yield from merge.pause_after(segment.count)


def _drop_entries(merge: Merge, table: Table, dropped: Sequence[Dots]) -> Iterator[None]:
    for part in sliced(table.view().places(), SLICE_PLACES):
        held = [entry[0] for _, _, slot in part for entry in as_siblings(slot)]
        gone = set[int]().union(*[dots.intersection(held) for dots in dropped])
        for key, name, slot in part if gone else ():
            entries = as_siblings(slot)
            kept = [entry for entry in entries if entry[0] not in gone]
            if len(kept) < len(entries):
                merge.put(table, key, name, as_slot(kept) if kept else EMPTY)
        merge.note(table.space, [], list(gone))
        if len(part) == SLICE_PLACES:
            yield


def _add_entries(
    merge: Merge, table: Table, theirs: Table, known: VersionVector | None
) -> Iterator[None]:
    for part in sliced(theirs.view().places(), SLICE_PLACES):
        added: list[int] = []
        for key, name, slot in part:
            held = as_siblings(merge.slot(table, key, name))
            dots = {entry[0] for entry in held}
            fresh = [
                entry
                for entry in as_siblings(slot)
                if entry[0] not in dots and (known is None or not known.covers(entry[0]))
            ]
            if fresh:
                added += [entry[0] for entry in fresh]
                merge.put(table, key, name, as_slot([*held, *fresh]))
        merge.note(table.space, added, [])
        if len(part) == SLICE_PLACES:
            yield
