"""Records the place of each superseded dot, and its successor if upkeep replaced it.

A conditional write names the dots that its writer read. A dot that is not held any more means that
its place changed, unless it belonged to another place of the key, or unless upkeep replaced it:
garbage collection, compaction and the removal of expired entries change nothing that a reader
notices. The state keeps no trace of superseded dots, so this record does, for the latest ones.

Every replica notes the batches that it joins, its own and those of other replicas, before they are
published. A dot that is no longer in the record counts as changed: the write is refused, and the
error contains the dots to write with.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Any, Final

from crdtmem.crdt.batch import REMOVED, Segment, SpaceName
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE, DataType
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.entries import Entry, Field, as_siblings
from crdtmem.crdt.field_order import are_lone
from crdtmem.crdt.prolonging import prolonged, spans_of_key
from crdtmem.crdt.table import State
from crdtmem.crdt.table_index import REQUEST_PREFIX, TASKS_LABEL

_DELTAS: Final = 20_000
"""Most deltas whose superseded dots are remembered with their places."""

_REPLACED: Final = 20_000
"""Most dots that are remembered as replaced by upkeep."""

_UNKNOWN: Final = frozenset({0})

_REWRITTEN: Final = frozenset(
    code
    for code, kind in DATATYPES_BY_CODE.items()
    if isinstance(kind, MapType) or type(kind).replaced is not DataType.replaced
)
"""The datatypes whose upkeep replaces entries by others."""


class SupersededDots:
    """The dots that one replica superseded lately."""

    def __init__(self) -> None:
        # The fields of segments: making the objects waits until they are looked at.
        self._segments: deque[tuple[Any, ...]] = deque()
        self._deltas = 0
        # Each dot that upkeep removed, with its successor, 0 without one.
        self._successors: OrderedDict[int, int] = OrderedDict()
        self._replaced: dict[int, set[int]] = {}

    def note(self, segments: Sequence[Segment], state: State) -> None:
        """Note the deltas of a batch; ``state`` is the published one, which lacks them."""
        removed: Callable[[], frozenset[int]] | None = None
        for segment in segments:
            kind = DATATYPES_BY_CODE.get(segment.datatype)
            if kind is None:
                continue
            if kind.nested and segment.superseded is not None:
                self._keep(segment)
            if segment.values is None or (
                segment.datatype in _REWRITTEN and kind.leaves_behind(segment)
            ):
                removed = removed or cache(partial(_removed_by, segments))
                self._note_upkeep(segment, state, removed)

    def _keep(self, segment: Segment) -> None:
        """Keep the places of a segment's superseded dots, without its values and its stamp."""
        place, dots = (segment.space, segment.datatype), (segment.first, segment.count)
        columns = (segment.keys, segment.fields, None, segment.superseded)
        self._segments.append((*place, *dots, *columns, None))
        self._deltas += segment.count
        while self._deltas > _DELTAS and len(self._segments) > 1:
            self._deltas -= self._segments.popleft()[3]

    def _note_upkeep(
        self, segment: Segment, state: State, removed: Callable[[], frozenset[int]]
    ) -> None:
        """Note the dots that a segment replaces without changing a reading.

        ``removed`` returns the dots that the whole batch supersedes.
        """
        table = state.find(segment.space, segment.datatype)
        if table is None:
            return
        kind, now_us = DATATYPES_BY_CODE[segment.datatype], segment.stamp.physical_us
        if not state.expiring and not kind.collectible:
            # The removed entries were visible until then.
            return
        if not state.expiring and isinstance(kind, MapType) and are_lone(segment.fields or ()):
            # No upkeep replaces plain values of a map.
            return
        is_of_tasks = segment.datatype == REGISTER and segment.space[-1:] == (TASKS_LABEL,)
        for dot, key, field, value, superseded in segment.deltas():
            place = table.slots.get(key)
            # No write names the dot of a request about a task after that has expired.
            if place is None or (is_of_tasks and key.startswith(REQUEST_PREFIX)):
                continue
            held = as_siblings(place.get(field) if kind.nested else place)
            if value is REMOVED:
                for entry in prolonged(held, spans_of_key(place)) if state.expiring else ():
                    if entry[0] in superseded and has_expired(entry, now_us):
                        self._succeed(entry[0], 0)
            if isinstance(kind, MapType) and field is not None:
                pairs = kind.replaced_in(place, field, dot, value, superseded)
            elif kind.collectible:
                pairs = kind.replaced(held, partial(_entries, place, kind), dot, value, superseded)
            else:
                continue
            for gone, successor in pairs:
                # The extent of a compaction covers updates that were too large for it, and stay.
                if gone in superseded or gone in removed():
                    self._succeed(gone, successor)

    def _succeed(self, gone: int, successor: int) -> None:
        self._successors[gone] = successor
        if successor:
            self._replaced.setdefault(successor, set()).add(gone)
        if len(self._successors) > _REPLACED:
            self._replaced.pop(self._successors.popitem(last=False)[1], None)

    def renewed(self, observed: frozenset[int]) -> frozenset[int]:
        """Return observed dots, with each one that upkeep replaced exchanged for its successor.

        A successor of several dots is used only if all of them were observed.
        """
        successors = self._successors
        few, many = sorted((successors, observed), key=len)
        waiting = [dot for dot in few if dot in many]
        if not waiting:
            return observed
        renewed = set(observed)
        while waiting:
            dot = waiting.pop()
            successor = successors.get(dot)
            if dot not in renewed or successor is None:
                continue
            if not successor:
                renewed.discard(dot)
            elif renewed.issuperset(replaced := self._replaced.get(successor, _UNKNOWN)):
                renewed -= replaced
                renewed.add(successor)
                waiting.append(successor)
        return frozenset(renewed)

    def fields(
        self, space: SpaceName, datatype: int, key: str, dots: set[int]
    ) -> dict[Field, list[int]]:
        """Return the fields that held these superseded dots, with the dots, as far as recorded."""
        found: dict[Field, list[int]] = {}
        for kept in self._segments:
            if kept[1] != datatype or kept[0] != space:
                continue
            segment = Segment(*kept)
            if not _names(segment, key):
                continue
            for _, name, field, _, superseded in segment.deltas():
                if name == key and field is not None and not dots.isdisjoint(superseded):
                    found.setdefault(field, []).extend(dots.intersection(superseded))
        return found


def _removed_by(segments: Iterable[Segment]) -> frozenset[int]:
    """Return all dots that some segments supersede."""
    return frozenset(
        [gone for segment in segments for delta in segment.deltas() for gone in delta[4]]
    )


def _entries(place: Any, kind: DataType) -> Iterable[Entry]:
    """Return all entries of a key."""
    slots = place.values() if kind.nested else (place,)
    return [entry for slot in slots for entry in as_siblings(slot)]


def has_expired(entry: Entry, now_us: int) -> bool:
    """Return whether an entry had expired at some time."""
    expires_at_us = entry[2].expires_at_us
    return expires_at_us is not None and expires_at_us <= now_us


def _names(segment: Segment, key: str) -> bool:
    keys: Any = segment.keys
    return bool(keys == key if type(keys) is str else key in keys)
