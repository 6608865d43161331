"""Flags: a yes or no under each key, with a fixed winner for concurrent changes.

In a ``flag`` enabling wins: an entry means "on", disabling removes the observed entries, and a
concurrent enabling survives. In a ``flag_disable_wins`` disabling wins: see ``remove_wins``.

A flag without entries is off. Readings never depend on clocks, except that an expired "on" does not
count.

Both flags are those of Riak and Bieniusa et al.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, ClassVar

from crdtmem.crdt.batch import Segment
from crdtmem.crdt.datatypes.additions import put_addition
from crdtmem.crdt.datatypes.base import Call, ChangeView, FlatType, Reader, Rest, WriteView
from crdtmem.crdt.datatypes.remove_wins import (
    collect_removals,
    hidden,
    put_presence,
    put_removal,
    stands,
    withdraw,
)
from crdtmem.crdt.entries import Entry, Slot


class _Flag(FlatType):
    def restate(self, field: Any, value: Any) -> Call:
        return ("enable" if value else "disable",)

    def retract(self, field: Any, dots: Iterable[int]) -> Call:
        return ("disable",)


class EnableWinsFlag(_Flag):
    """A flag that stays on when it is enabled and disabled concurrently."""

    name = "flag"
    code = 3
    operations: ClassVar[Mapping[str, str]] = {
        "enable": "enable",
        "disable": "disable",
        "prolong": "prolong",
        "delete": "disable",
    }

    def enable(self, view: ChangeView) -> int:
        """Switch the flag on; returns the dot."""
        return put_addition(view, view.supersede, None)

    def disable(self, view: WriteView) -> None:
        """Remove the observed enablings. A concurrent ``enable`` survives."""
        view.remove(view.supersede(view.slot()))

    def value(self, place: Slot | None, reader: Reader) -> bool:
        """Return whether the flag is on."""
        return bool(reader.live(place))


class DisableWinsFlag(_Flag):
    """A flag that stays off when it is enabled and disabled concurrently."""

    name = "flag_disable_wins"
    code = 4
    collectible = True
    expiring = False
    operations: ClassVar[Mapping[str, str]] = {
        "enable": "enable",
        "disable": "disable",
        "delete": "delete",
    }

    def enable(self, view: ChangeView) -> int:
        """Switch the flag on, also over disablings that it has not observed; returns the dot.

        Raises ``ConditionFailed`` if it was disabled with higher trust.
        """
        return put_presence(view)

    def disable(self, view: WriteView) -> int:
        """Switch the flag off, also over enablings that arrive later but are concurrent.

        Returns the dot.
        """
        return put_removal(view)

    def delete(self, view: WriteView) -> None:
        """Switch the flag off if it is on."""
        withdraw(view)

    def value(self, place: Slot | None, reader: Reader) -> bool:
        """Return whether the flag is on: enabled, and without a disabling."""
        return stands(place, reader)

    def exists(self, place: Slot | None, reader: Reader) -> bool:
        """Return whether the flag is on; to readers an off flag is the same as none."""
        return stands(place, reader)

    def unnoticed(self, entries: tuple[Entry, ...]) -> frozenset[int]:
        """Return all dots if the place holds a removal."""
        return hidden(entries)

    def replaced(
        self, held: tuple[Entry, ...], rest: Rest, dot: int, value: Any, superseded: Iterable[int]
    ) -> Iterable[tuple[int, int]]:
        """Return the dots that a delta removes from a place that reads as off."""
        guards = hidden(held)
        return [(gone, 0) for gone in superseded if gone in guards]

    def leaves_behind(self, segment: Segment) -> bool:
        """Return whether the segment holds a disabling."""
        return segment.values is not None and False in segment.values

    def collect(self, view: WriteView, stable: Callable[[int], bool]) -> None:
        """Remove stable disablings and every enabling beside them."""
        collect_removals(view, view.slot(), stable)
