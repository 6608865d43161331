"""Counts the prolongations that a space holds, since they count for no quota.

No read shows a prolongation, a key holds few, and a refused one would let its value expire. A space
is searched when it is first asked for. From then on, a published segment has those of its keys
counted again that held a prolongation, or get one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.entries import Siblings
from crdtmem.crdt.prolonging import PROLONGS, WHOLE_KEY, is_prolongation
from crdtmem.crdt.table import Table
from crdtmem.replica.space_counts import SpaceCounts


def prolongations_in(slot: Any) -> int:
    """Return how many prolongations a slot holds; an entry on the shelf is none."""
    if type(slot) is Siblings:
        return sum(map(is_prolongation, slot))
    return int(type(slot) is tuple and is_prolongation(slot))


@dataclass(slots=True)
class _Counts:
    total: int = 0
    by_datatype: dict[int, dict[str, int]] = field(default_factory=dict)

    def recount(self, table: Table, keys: Iterable[str]) -> None:
        """Count the prolongations of some keys of a table again."""
        held = self.by_datatype.setdefault(table.datatype, {})
        for key in keys:
            count = prolongations_in(table.slot(key, WHOLE_KEY))
            self.total += count - held.pop(key, 0)
            if count:
                held[key] = count


class ProlongationCounts(SpaceCounts[_Counts]):
    """The numbers of prolongations in the published state, by space and key."""

    def of_space(self, space: SpaceName) -> int:
        """Return how many prolongations a space holds."""
        return self._counts(space).total

    def of_table(self, table: Table) -> Mapping[str, int]:
        """Return the keys of a table that hold prolongations, each with their number."""
        return self._counts(table.space).by_datatype.get(table.datatype, {})

    def _counts(self, space: SpaceName) -> _Counts:
        state = self._state
        if (counts := self._kept(space)) is None:
            counts = _Counts()
            if state.prolonged and space in state.in_space:
                self.spaces[space] = counts
                for table in state.in_space[space].values():
                    if table.packed is None or PROLONGS in table.packed.metadata_names:
                        counts.recount(view := table.view(), view.slots)
        return counts

    def note(self, segment: Segment) -> None:
        """Note a segment that was published."""
        if (counts := self.spaces.get(segment.space)) is None:
            return
        keys: Iterable[str] = segment.written_keys
        if PROLONGS not in segment.stamp.metadata:
            held = counts.by_datatype.get(segment.datatype)
            keys = [key for key in keys if key in held] if held else ()
        if keys:
            counts.recount(self._state.table(segment.space, segment.datatype), keys)
