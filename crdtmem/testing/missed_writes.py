"""Finds, for each call, an acknowledged write of another region that its own region lacked."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from crdtmem.crdt.entries import SEQUENCE_BITS
from crdtmem.testing.calls import Call, Place, Vector, holds


class Miss(NamedTuple):
    """An earlier write that a call could not see."""

    write: Call
    is_of_same_key: bool
    """If not, the call has read a whole space, and the write may not concern its result."""


class _Access(NamedTuple):
    at_us: int
    call: Call
    place: Place
    vector: Vector
    dot: int = 0
    """The dot of a write; 0 for a read."""


def misses_of(calls: Sequence[Call]) -> dict[Call, Miss]:
    """Return the closest miss of each call that has one, in the order of time."""
    # A region that holds a replica's latest write in a place holds its earlier ones too.
    latest: defaultdict[Place, dict[int, _Access]] = defaultdict(dict)
    misses: dict[Call, Miss] = {}
    for access in sorted(_accesses(calls), key=lambda one: one.at_us):
        call, (space, key) = access.call, access.place
        for write in latest[access.place].values():
            is_missed = write.call is not call and not holds(access.vector, write.dot)
            if is_missed and (call not in misses or (key and not misses[call].is_of_same_key)):
                misses[call] = Miss(write.call, key is not None)
        if access.dot:
            for place in access.place, *[(space[:end], None) for end in range(len(space) + 1)]:
                latest[place][access.dot >> SEQUENCE_BITS] = access
    return misses


def _accesses(calls: Sequence[Call]) -> Iterator[_Access]:
    for call in calls:
        for place, (at_us, vector) in call.reads.items():
            yield _Access(at_us, call, place, vector)
        for place, (at_us, vector, dot) in call.writes.items():
            yield _Access(at_us, call, place, vector, dot)
