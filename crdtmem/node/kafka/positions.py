"""The committed offsets of one group in one topic, and their stored form.

Offsets are stored by writer, not by partition number, in an attribute of the stream. The same
transaction commits the native group of that name, at what all stripes have passed. So retention
waits for Kafka's groups, and a native consumer can take one over. If the native position is not the
one that was stored with the offsets, a native consumer has committed since, and that counts.

Of concurrent commits the higher offset of each partition counts; a later commit may step back.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from crdtmem.crdt.version_vector import VersionVector
from crdtmem.node.kafka.placement import LAST_OFFSET, STRIPES

NO_OFFSET: Final = -1
_ROW_TYPES: Final = [int, int, int, int, str]


class Position(NamedTuple):
    """Where a group stands in one partition.

    The group has handled all events of the partition up to the sequence ``passed``. That may be far
    beyond ``offset`` if the writer's later events are in other stripes.
    """

    offset: int
    passed: int = 0
    metadata: str = ""


class Positions:
    """The positions of a group, by writer and stripe."""

    def __init__(self, stored: Iterable[Any], native: VersionVector | None) -> None:
        """``stored`` are the attribute's concurrent values; ``native`` is ``None`` if no group."""
        self.exists = native is not None
        self._held: dict[tuple[int, int], Position] = {}
        floors = VersionVector()
        for value in map(_parsed, stored):
            floors.join(_floor(value))
            for partition, position in value.items():
                self._held[partition] = max(position, self._held.get(partition, position))
        if floors != native:
            self._held = {
                (writer, stripe): Position(last + 1, last)
                for writer, last in (native or {}).items()
                for stripe in range(STRIPES)
            }

    def of(self, writer: int, stripe: int, start: int) -> Position:
        """Return a position for a client; ``start`` is the first offset that was not cut.

        A partition whose events are all younger than the group is read from its start, whatever
        the client's ``auto.offset.reset``: a failover fills such partitions while the group has no
        members. An offset before a cut moves to the cut's end if it skips no event thereby.
        """
        position = self._held.get((writer, stripe), Position(start if self.exists else NO_OFFSET))
        is_moved = 0 <= position.offset < start <= position.passed + 1
        return position._replace(offset=start) if is_moved else position

    def begin(self, filled: Iterable[tuple[int, int]]) -> None:
        """Create the group; ``filled`` are the partitions that have events older than it."""
        self.exists = True
        self._held = dict.fromkeys(filled, Position(NO_OFFSET))

    def commit(self, writer: int, stripe: int, offset: int, metadata: str) -> None:
        """Set an offset; ``NO_OFFSET`` removes it."""
        former = self._held.get((writer, stripe))
        is_same = former is not None and former.offset == offset
        passed = former.passed if former and is_same else min(max(offset - 1, 0), LAST_OFFSET)
        self._held[writer, stripe] = Position(offset, passed, metadata)

    def pass_to(self, writer: int, start: int, last: int, ends: Sequence[int]) -> None:
        """Let the stripes that are read to their ``ends`` pass the writer's ``last`` event."""
        for stripe, end in enumerate(ends):
            position = self._held.get((writer, stripe), Position(start))
            reached = start if position.offset == NO_OFFSET else position.offset
            passed = max(position.passed, min(reached, LAST_OFFSET) - 1)
            passed = max(passed, last) if end <= passed + 1 else passed
            self._held[writer, stripe] = position._replace(passed=passed)

    def hold_before(self, writer: int, sequence: int) -> None:
        """Keep the floor before an event until the next commit."""
        position = self._held[writer, 0]
        self._held[writer, 0] = position._replace(passed=sequence - 1)

    @property
    def has_offset(self) -> bool:
        """Whether the group has moved in any partition."""
        return any(one.offset > 0 for one in self._held.values())

    @property
    def floor(self) -> VersionVector:
        """The cursor that covers only events which the group has handled."""
        return _floor(self._held)

    def as_value(self) -> list[tuple[Any, ...]]:
        """Return the value of the attribute."""
        return [(*partition, *position) for partition, position in sorted(self._held.items())]


def _parsed(value: Any) -> dict[tuple[int, int], Position]:
    """Return the positions in an attribute, which any program may have set to something else."""
    rows = value if type(value) is tuple else ()
    return {
        row[:2]: Position(*row[2:])
        for row in rows
        if type(row) is tuple and [*map(type, row)] == _ROW_TYPES and row[2].bit_length() < 64
    }


def _floor(held: Mapping[tuple[int, int], Position]) -> VersionVector:
    none = Position(0)
    lowest = {
        writer: min([held.get((writer, stripe), none).passed for stripe in range(STRIPES)])
        for writer, _ in held
    }
    return VersionVector({writer: last for writer, last in lowest.items() if last > 0})
