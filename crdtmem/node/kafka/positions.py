"""The committed offsets of one group in one topic, and their stored form.

Offsets are stored by line, not by partition number, in an attribute of the stream. The same
transaction commits the native group of that name, at what all stripes have passed. So retention
waits for Kafka's groups, and a native consumer can take one over. If the native position is not the
one that was stored with the offsets, a native consumer has committed since, and that counts.

A group that begins at the latest offsets never commits in a partition that gets no new record. The
older records there stay unread for a native consumer, but are *released*: retention may cut them.

Of concurrent commits the higher offset of each partition counts; a later commit may step back.
If they have different ``owners``, each owner goes on from its own.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from crdtmem.crdt.streams.topic import HOLDS, STRIPES, stored_holds
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.node.kafka.lines import LAST_OFFSET, Line

NO_OFFSET: Final = -1
_RELEASED, _CHOSEN, _OWNER = "released", "chosen", "owner"


class Position(NamedTuple):
    """Where a group stands in one partition.

    The group has handled all events of the partition up to the offset ``passed``. That may be far
    beyond ``offset`` if the line's later events are in other stripes.
    """

    offset: int
    passed: int = 0
    metadata: str = ""


class Positions:
    """The positions of a group, by the name of a line and by stripe."""

    def __init__(
        self,
        stored: Sequence[Any],
        native: VersionVector | None,
        lines: Iterable[Line] = (),
        lasts: Mapping[int, int] | None = None,
        owner: str = "",
    ) -> None:
        """``stored`` are the attribute's concurrent values; ``native`` is ``None`` if no group.

        ``lasts`` are the last events of the writers, which only a line of several needs.
        ``owner`` stands for the rights of the client that asks.
        """
        self.exists = native is not None
        self._lines = {link.writer: line for line in lines for link in line}
        self._held: dict[tuple[int, int], Position] = {}
        self._released: dict[tuple[int, int], int] = {}
        # A client has committed the offset 0 there; other partitions have it by default.
        self._chosen: set[tuple[int, int]] = set()
        floors = VersionVector()
        is_owner = bool(owner) and owner in map(owner_in, stored)
        for value in stored:
            held = {row[:2]: Position(*row[2:]) for row in _rows(value, int, int, int, int, str)}
            vectors = stored_holds(value)
            floors.join(vectors[0] if vectors else self._cursor(_passed(held)))
            if is_owner and owner_in(value) not in ("", owner):
                continue
            for partition, position in held.items():
                self._held[partition] = max(position, self._held.get(partition, position))
            for row in _rows(value, str, int, int, int):
                self._released[row[1:3]] = max(row[3], self._released.get(row[1:3], 0))
            self._chosen.update(row[1:] for row in _rows(value, str, int, int))
        self.are_native = self.exists and floors != native
        """Whether a native consumer has committed last, at one offset for all stripes of a line."""
        if floors != native:
            self._held, self._released, self._chosen = {}, {}, set()
            for line in {self.line_of(writer) for writer in native or ()}:
                if last := line.reached(native or {}, lasts or {}):
                    self._held |= {
                        (line.name, at): Position(last + 1, last) for at in range(STRIPES)
                    }
        # A writer had positions of its own until it was known to follow another.
        self._held = {
            at: one for at, one in self._held.items() if self.line_of(at[0]).name == at[0]
        }

    def line_of(self, writer: int) -> Line:
        """Return the line of a writer; one without a number has a line of its own."""
        return self._lines.get(writer) or Line.of(writer)

    def of(self, line: int, stripe: int, start: int) -> Position:
        """Return a position for a client; ``start`` is that of the partition.

        A partition whose events are all younger than the group is read from its start, whatever
        the client's ``auto.offset.reset``: a failover fills such partitions while the group has no
        members. An offset before the start moves there if it skips no event thereby.
        """
        position = self._held.get((line, stripe), Position(start if self.exists else NO_OFFSET))
        is_moved = 0 <= position.offset < start <= position.passed + 1
        return position._replace(offset=start) if is_moved else position

    def begin(self, filled: Mapping[tuple[int, int], int]) -> None:
        """Create the group. ``filled`` has the last offset of each partition with older events."""
        self.exists = True
        self._held = dict.fromkeys(filled, Position(NO_OFFSET))
        self._released = dict(filled)

    def commit(self, line: int, stripe: int, offset: int, metadata: str) -> None:
        """Set an offset; ``NO_OFFSET`` removes it."""
        former = self._held.get((line, stripe))
        is_same = former is not None and former.offset == offset
        passed = former.passed if former and is_same else min(max(offset - 1, 0), LAST_OFFSET)
        self._held[line, stripe] = Position(offset, passed, metadata)
        (self._chosen.discard if offset else self._chosen.add)((line, stripe))

    def lower_to(self, line: int, ends: Sequence[int]) -> None:
        """Move the offsets that are beyond the ends of their stripes there; they pass as much."""
        for stripe, end in enumerate(ends):
            if position := self._held.get((line, stripe)):
                self._held[line, stripe] = position._replace(offset=min(position.offset, end))

    def pass_to(
        self, line: int, cut: int, last: int, starts: Sequence[int], ends: Sequence[int]
    ) -> None:
        """Let the stripes that are read to their ``ends`` pass the line's ``last`` event.

        A stripe that is read to its start passes the line's ``cut``.
        """
        for stripe, (start, end) in enumerate(zip(starts, ends, strict=True)):
            position = self._held.get((line, stripe), Position(start))
            reached = start if position.offset == NO_OFFSET else position.offset
            passed = max(position.passed, min(reached, LAST_OFFSET) - 1)
            passed = max(passed, cut) if start <= passed + 1 else passed
            passed = max(passed, last) if end <= passed + 1 else passed
            self._held[line, stripe] = position._replace(passed=passed)
            if position.offset == NO_OFFSET and end <= self._released.get((line, stripe), -1) + 1:
                self._released[line, stripe] = last

    def hold_before(self, writer: int, sequence: int) -> None:
        """Keep the floor before an event until the next commit."""
        line = self.line_of(writer)
        position, before = self._held[line.name, 0], line.offset({writer: sequence}) - 1
        self._held[line.name, 0] = position._replace(passed=min(position.passed, before))

    @property
    def has_offset(self) -> bool:
        """Whether the group has moved or committed in any partition."""
        return any(one.offset > 0 or at in self._chosen for at, one in self._held.items())

    @property
    def floor(self) -> VersionVector:
        """The cursor that covers only events which the group has handled."""
        return self._cursor(_passed(self._held))

    @property
    def released(self) -> VersionVector:
        """The cursor that covers only events which the group has handled or released."""
        passed = _passed(self._held)
        return self._cursor(passed | {at: max(passed[at], one) for at, one in self._uncommitted()})

    def _uncommitted(self) -> list[tuple[tuple[int, int], int]]:
        """Return the partitions without a commit, each with the offset that it has released."""
        none = Position(0)
        listed = sorted(self._released.items())
        return [(at, one) for at, one in listed if self._held.get(at, none).offset == NO_OFFSET]

    def _cursor(self, passed: Mapping[tuple[int, int], int]) -> VersionVector:
        cursor = VersionVector()
        for name in {name for name, _ in passed}:
            line = self.line_of(name)
            lowest = min([passed.get((name, stripe), 0) for stripe in range(STRIPES)])
            cursor.join((line if line.name == name else Line.of(name)).vector(lowest))
        return cursor

    def as_value(
        self, released: VersionVector | None = None, owner: str = ""
    ) -> list[tuple[Any, ...]]:
        """Return the value of the attribute; ``released`` is the position for retention."""
        floor = self.floor
        return [
            *[(*partition, *position) for partition, position in sorted(self._held.items())],
            *[(_RELEASED, *partition, last) for partition, last in self._uncommitted()],
            *[(_CHOSEN, *partition) for partition in sorted(self._chosen)],
            (HOLDS, tuple(floor.flat()), tuple((released or floor).flat())),
            *([(_OWNER, owner)] if owner else []),
        ]


def owner_in(value: Any) -> str:
    """Return the owner that a value of the attribute names; empty if it names none."""
    for row in value if type(value) is tuple else ():
        if type(row) is tuple and [*map(type, row)] == [str, str] and row[0] == _OWNER:
            return str(row[1])
    return ""


def _rows(value: Any, *types: type) -> list[Any]:
    """Return the rows of one shape in an attribute, which any program may have set."""
    rows = value if type(value) is tuple else ()
    return [
        row
        for row in rows
        if type(row) is tuple and tuple(map(type, row)) == types and row[2].bit_length() < 64
    ]


def _passed(held: Mapping[tuple[int, int], Position]) -> dict[tuple[int, int], int]:
    return {partition: position.passed for partition, position in held.items()}
