"""Counts the *traces* that a space holds: the notes that keep deleted memories from returning.

A quota leaves them out up to an allowance (see ``staging.quotas``), or else a deletion would free
no room. A space is searched when it is first asked for. From then on, a published segment has those
of its keys counted again that name traces.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.datatypes.codes import SET
from crdtmem.crdt.entries import Slot, as_siblings
from crdtmem.crdt.facts.turns import is_trace_key
from crdtmem.crdt.table import Table
from crdtmem.replica.facts.users import keys_in
from crdtmem.replica.prolongation_counts import prolongations_in
from crdtmem.replica.space_counts import SpaceCounts


def entries_in(slots: Iterable[Slot | None]) -> int:
    """Return how many entries some slots hold, without prolongations."""
    return sum([len(as_siblings(slot)) - prolongations_in(slot) for slot in slots])


@dataclass(slots=True)
class _Counts:
    entries: int = 0
    by_key: dict[str, int] = field(default_factory=dict)

    def recount(self, table: Table, keys: Iterable[str]) -> None:
        """Count the entries of those of some keys again that name traces."""
        named = [*filter(is_trace_key, keys)]
        slots = table.view().slots if named else {}
        for key in named:
            self.entries -= self.by_key.pop(key, 0)
            if key in slots:
                self.by_key[key] = entries_in(slots[key].values())
                self.entries += self.by_key[key]


class TraceCounts(SpaceCounts[_Counts]):
    """The numbers of the traces' keys and entries in the published state, by space."""

    def of_space(self, space: SpaceName) -> tuple[int, int]:
        """Return how many keys and entries of a space are traces."""
        if (counts := self._kept(space)) is None:
            if (table := self._state.find(space, SET)) is None:
                return 0, 0
            counts = self.spaces[space] = _Counts()
            counts.recount(table, keys_in(table))
        return len(counts.by_key), counts.entries

    def note(self, segment: Segment) -> None:
        """Note a segment that was published."""
        if segment.datatype == SET and (counts := self.spaces.get(segment.space)) is not None:
            counts.recount(self._state.table(segment.space, SET), segment.distinct_keys)
