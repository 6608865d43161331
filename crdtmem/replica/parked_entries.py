"""Keeps the expired entries that wait for an absent member, and counts them for quotas.

No read shows such an entry, and no user can make the member return, so it counts for no quota.
Parked prolongations are left out of the numbers of entries: ``prolongation_counts`` has them all.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from crdtmem.crdt.batch import KeyPlace, Segment, SpaceName
from crdtmem.crdt.entries import Entry, Field, as_siblings
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.prolonging import is_prolongation
from crdtmem.crdt.table import State, Table

Item = tuple[int, int, SpaceName, int, str, Any]
"""An entry in the queue of expiries: its time, dot, space, datatype, key and field."""


@dataclass(slots=True)
class _Key:
    items: dict[int, Item] = field(default_factory=dict)
    fields: Counter[Field | None] = field(default_factory=Counter)
    counted: set[int] = field(default_factory=set)
    """The dots of the items that are no prolongations."""
    is_vacant: bool = False
    """Whether all entries of the key are parked."""


class ParkedEntries:
    """The parked entries of one replica, by key."""

    def __init__(self) -> None:
        self.keys: dict[KeyPlace, _Key] = {}
        self._vacant_keys = Counter[SpaceName]()
        self._entries = Counter[SpaceName]()

    def __iter__(self) -> Iterator[Item]:
        return (item for key in self.keys.values() for item in key.items.values())

    def held(self, space: SpaceName) -> tuple[int, int]:
        """Return how many keys and entries of a space, with its users' spaces, are only parked."""
        return self._vacant_keys[space], self._entries[space]

    def vacant(self, table: Table, names: Iterable[str]) -> list[str]:
        """Return those of some keys of a table that hold only parked entries."""
        keys = ((name, self.keys.get((table.space, table.datatype, name))) for name in names)
        return [name for name, key in keys if key is not None and key.is_vacant]

    def superseded_by(self, segment: Segment) -> int:
        """Return how many parked entries a segment supersedes."""
        return sum(
            len(key.counted.intersection(superseded))
            for _, name, _, _, superseded in segment.deltas()
            if (key := self.keys.get((segment.space, segment.datatype, name))) is not None
        )

    def add(self, item: Item, entry: Entry, slots: Any) -> None:
        """Park an entry; ``slots`` is all that its key holds."""
        key = self.keys.setdefault(item[2:5], _Key())
        if item[1] not in key.items:
            key.fields[item[5]] += 1
            if not is_prolongation(entry):
                key.counted.add(item[1])
                self._entries[main_space_of(item[2])] += 1
        key.items[item[1]] = item
        self._count(item[2], key, slots)

    def discard(self, place: KeyPlace, dot: int) -> None:
        """Stop keeping an entry, if it is parked. Its key counts again."""
        key = self.keys.get(place)
        if key is None or (item := key.items.pop(dot, None)) is None:
            return
        key.fields[item[5]] -= 1
        if not key.fields[item[5]]:
            del key.fields[item[5]]
        self._entries[main_space_of(place[0])] -= dot in key.counted
        key.counted.discard(dot)
        self._count(place[0], key, None)
        if not key.items:
            del self.keys[place]

    def note(self, segment: Segment, state: State) -> None:
        """Drop the entries that a published segment supersedes, and count its keys again."""
        for _, name, _, _, superseded in segment.deltas():
            if (place := (segment.space, segment.datatype, name)) in self.keys:
                for dot in superseded:
                    self.discard(place, dot)
                if (key := self.keys.get(place)) is not None:
                    slots = state.tables[place[:2]].slots.get(name)
                    self._count(segment.space, key, slots)

    def _count(self, space: SpaceName, key: _Key, slots: Any) -> None:
        is_vacant = slots is not None and _is_vacant(key, slots)
        self._vacant_keys[main_space_of(space)] += is_vacant - key.is_vacant
        key.is_vacant = is_vacant


def _is_vacant(key: _Key, slots: Any) -> bool:
    if None in key.fields:
        return len(as_siblings(slots)) == len(key.items)
    return len(slots) == len(key.fields) and (
        sum([len(as_siblings(slot)) for slot in slots.values()]) == len(key.items)
    )
