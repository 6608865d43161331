"""Spreads the assignments of the assignor ``range`` over the stripes.

That assignor, the default of most clients, gives each member adjacent partitions. Those are the
partitions of one region, so a member would idle while its region does. The coordinator therefore
renumbers them: a member gets as many as its leader chose, but one stripe after the other. All
topics are renumbered alike, so a member still has equal partitions of topics that it joins.

Sticky assignors compare an assignment with the former one, and are left alone.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from typing import Final

from crdtmem.crdt.streams.topic import STRIPES

_MOST_BYTES: Final = 1 << 20
"""Larger assignments stay as they are, since reading them would hold up other clients."""


def lines_by_topic(assignments: Mapping[str, bytes]) -> dict[bytes, int]:
    """Return the number of lines of each topic whose partitions are assigned from 0 on.

    Returns none if the assignments are malformed or too large.
    """
    if sum(map(len, assignments.values())) > _MOST_BYTES:
        return {}
    assigned: dict[bytes, list[int]] = {}
    try:
        for data in filter(None, assignments.values()):
            for topic, _, partitions in _topics(data):
                assigned.setdefault(topic, []).extend(partitions)
    except struct.error:
        return {}
    return {
        topic: len(partitions) // STRIPES
        for topic, partitions in assigned.items()
        if sorted(partitions) == [*range(len(partitions))]
        and not len(partitions) % STRIPES
        and partitions
    }


def by_stripes(assignments: Mapping[str, bytes]) -> Mapping[str, bytes]:
    """Return the renumbered assignments of all members; malformed ones stay as they are."""
    if not (lines := lines_by_topic(assignments)):
        return assignments
    found = {member: _topics(data) for member, data in assignments.items() if data}
    changed = dict(assignments)
    for member, topics in found.items():
        data = bytearray(assignments[member])
        for topic, start, partitions in topics:
            if count := lines.get(topic):
                moved = sorted([one % count * STRIPES + one // count for one in partitions])
                struct.pack_into(f">{len(moved)}i", data, start, *moved)
        changed[member] = bytes(data)
    return changed


def _topics(data: bytes) -> Iterator[tuple[bytes, int, tuple[int, ...]]]:
    """Yield each topic of an assignment, the place of its partitions in the bytes, and those."""
    (count,), at = struct.unpack_from(">I", data, 2), 6
    for _ in range(count):
        (size,) = struct.unpack_from(">H", data, at)
        topic, length = struct.unpack_from(f">{size}sI", data, at + 2)
        at += size + 6
        yield topic, at, struct.unpack_from(f">{length}i", data, at)
        at += 4 * length
