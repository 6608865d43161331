"""Weighs by how much a staged transaction grows the state in RAM, place by place.

The weight of an entry is an estimate of its decoded size, since equal encodings may take very
different amounts of RAM. It depends on the entry alone, so a series of writes of which none adds
weight cannot grow the state either. Three rules err on the side of growth:

* An entry on the shelf weighs only what stays in RAM.
* Each event counts in full, although it supersedes the one before it.
* Large metadata counts when it is written, and not when it is removed: entries share it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import REMOVED
from crdtmem.crdt.entries import OPERATION_ID, Field, Slot, Stamp, as_siblings
from crdtmem.crdt.packing import ENTRY_BYTES
from crdtmem.crdt.shelved_entries import ShelvedEntry
from crdtmem.crdt.streams.fields import EVENT, STREAM
from crdtmem.crdt.table import Table
from crdtmem.replica.staging.stage import TransactionStage

_NUMBER_BYTES: Final = 32
_OBJECT_BYTES: Final = 56
_POINTER_BYTES: Final = 8
_ITEM_BYTES: Final = 32
"""The bytes of an item in a dict's table."""

_PLAIN_STAMP_BYTES: Final = 128
"""The weight of any short author, so that it does not matter who overwrites a value."""

_OWN_STAMP_BYTES: Final = 4 * 1024
"""The most of a stamp that counts for each of its entries."""


class Growth(NamedTuple):
    """The effect of a transaction on one place; ``size_bytes`` is negative if it frees memory.

    ``value`` is what it wrote there last, or ``REMOVED``.
    """

    table: Table
    key: str
    field: Field | None
    value: Any
    size_bytes: int
    is_new: bool


def value_bytes(value: Any) -> int:
    """Return the approximate RAM of a stored value. All numbers weigh the same."""
    total, waiting = 0, [value]
    while waiting:
        one = waiting.pop()
        if type(one) is str:
            total += _OBJECT_BYTES + len(one) * (1 if one.isascii() else _letter_bytes(one))
        elif type(one) is bytes:
            total += _OBJECT_BYTES + len(one)
        elif isinstance(one, dict):
            total += _OBJECT_BYTES + _ITEM_BYTES * len(one)
            waiting += [*one, *one.values()]
        elif isinstance(one, tuple | list):
            total += _OBJECT_BYTES + _POINTER_BYTES * len(one)
            waiting += one
        else:
            total += _NUMBER_BYTES
    return total


def _letter_bytes(text: str) -> int:
    """Return the bytes that Python takes for each letter of a text: those of its widest."""
    widest = ord(max(text))
    return 1 if widest < 1 << 8 else 2 if widest < 1 << 16 else 4


def growth_of(stage: TransactionStage) -> Iterator[Growth]:
    """Yield the growth of each place that a stage has written; it must be ``journalled``."""
    stage.flush()
    stamps = _StampWeights()
    earlier = stage.slots_before()
    written: dict[tuple[Table, str, Field | None], tuple[Any, int]] = {}
    for segment in stage.segments:
        table = stage.overlay.state.table(segment.space, segment.datatype)
        shared_bytes = stamps.take_excess(segment.stamp)
        for _, key, field, value, _ in segment.deltas():
            more_bytes, shared_bytes = shared_bytes, 0
            if table.datatype == STREAM and field == EVENT and value is not REMOVED:
                more_bytes += ENTRY_BYTES + value_bytes(value)
                yield Growth(table, key, field, value, more_bytes, True)
                continue
            place = table, key, field
            written[place] = value, written.get(place, (None, 0))[1] + more_bytes
    for (table, key, field), (value, more_bytes) in written.items():
        over, base = stage.overlay.names(table, key)
        name = field if table.nested else key
        before = earlier.get((id(over), name))
        before = base.get(name) if before is None else before
        entry_bytes = ENTRY_BYTES + len(key) + (len(field) if isinstance(field, str | bytes) else 0)
        more_bytes += _slot_bytes(over.get(name), entry_bytes, stamps)
        more_bytes -= _slot_bytes(before, entry_bytes, stamps)
        yield Growth(table, key, field, value, more_bytes, not before)


class _StampWeights:
    """The weights of stamps, each computed once."""

    def __init__(self) -> None:
        # The stamps are kept so that their ids stay in use.
        self._known: dict[int, tuple[Stamp, int]] = {}

    def _whole(self, stamp: Stamp) -> int:
        if id(stamp) not in self._known:
            kept = [value for name, value in stamp.metadata.items() if name != OPERATION_ID]
            self._known[id(stamp)] = stamp, len(stamp.author) + sum(map(value_bytes, kept))
        return self._known[id(stamp)][1]

    def for_each_entry(self, stamp: Stamp) -> int:
        """Return the part of a stamp's weight that counts for each of its entries."""
        return min(max(self._whole(stamp), _PLAIN_STAMP_BYTES), _OWN_STAMP_BYTES)

    def take_excess(self, stamp: Stamp) -> int:
        """Return the rest of a new stamp's weight the first time, and 0 afterwards."""
        return 0 if id(stamp) in self._known else max(0, self._whole(stamp) - _OWN_STAMP_BYTES)


def _slot_bytes(slot: Slot | ShelvedEntry | None, entry_bytes: int, stamps: _StampWeights) -> int:
    if isinstance(slot, ShelvedEntry):
        return entry_bytes
    return sum(
        entry_bytes + value_bytes(value) + stamps.for_each_entry(stamp)
        for _, value, stamp in as_siblings(slot)
    )
