"""Finds, for each call, the acknowledged write and erasure of another region that it lacked.

An erasure concerns the calls for its person, the places that name the person, those that a call has
written about that person, and those that the erasure was given.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

from crdtmem.crdt.entries import SEQUENCE_BITS
from crdtmem.testing.calls import Call, Place, Vector, holds


class Closeness(IntEnum):
    """How surely a missed call concerns the call that has missed it; the surest comes first."""

    ERASURE = 0
    SAME_KEY = 1
    REMOVAL_OF_TOPIC = 2
    """The call has read a whole space, and both calls are for one user, session or thread."""
    SAME_TOPIC = 3
    REMOVAL = 4
    SAME_SPACE = 5


class Miss(NamedTuple):
    """An earlier write or erasure that a call could not see."""

    write: Call
    closeness: Closeness


class _Access(NamedTuple):
    at_us: int
    call: Call
    place: Place
    vector: Vector
    dot: int = 0
    """The dot of a write or an erasure; 0 for a read."""


def misses_of(calls: Sequence[Call]) -> dict[Call, list[Miss]]:
    """Return the closest write and erasure that each call has missed, in the order of time."""
    # A region that holds a replica's latest write of a kind holds its earlier ones too.
    latest: defaultdict[Hashable, dict[int, _Access]] = defaultdict(dict)
    persons: defaultdict[Place, dict[str, None]] = defaultdict(dict)
    closest: defaultdict[Call, dict[bool, Miss]] = defaultdict(dict)
    for access in sorted(_accesses(calls), key=lambda one: one.at_us):
        call, replica = access.call, access.dot >> SEQUENCE_BITS
        if access.dot:
            for place in _places_around(access.place):
                persons[place] |= dict.fromkeys(call.persons)
        if call.is_erasure:
            for person in call.persons:
                latest[Closeness.ERASURE, person][replica] = access
            continue
        for kind in _kinds_seen(access, [*persons[access.place]]):
            for write in latest[kind].values():
                if write.call is not call and not holds(access.vector, write.dot):
                    miss, is_erasure = Miss(write.call, kind[0]), kind[0] is Closeness.ERASURE
                    if closest[call].setdefault(is_erasure, miss).closeness > miss.closeness:
                        closest[call][is_erasure] = miss
        if access.dot:
            for kind in _kinds_written(access):
                latest[kind][replica] = access
    return {
        call: sorted(found.values(), key=lambda miss: miss.write.at_us)
        for call, found in closest.items()
    }


def _places_around(place: Place) -> list[Place]:
    """Return a key, its space, and the spaces above that."""
    return [place, *[(place[0][:end], None) for end in range(len(place[0]) + 1)]]


def _kinds_written(write: _Access) -> Iterator[tuple[Closeness, Hashable]]:
    """Yield the kinds of writes of which this one is now the latest."""
    yield Closeness.SAME_KEY, write.place
    for place in _places_around(write.place)[1:]:
        yield from _kinds_in_space(place, write.call, has_removals=write.call.is_removal)


def _kinds_seen(access: _Access, persons: list[str]) -> Iterator[tuple[Closeness, Hashable]]:
    """Yield the kinds of writes that concern an access; ``persons`` have data in its place."""
    call, (space, key) = access.call, access.place
    if key is not None:
        yield Closeness.SAME_KEY, access.place
    else:
        yield from _kinds_in_space(access.place, call, has_removals=True)
    user = call.topics.get("user")
    # A space holds the facts of many users, and a search for one user finds no others.
    for person in [user] if user and key is None else [user, *persons, *space, key]:
        yield Closeness.ERASURE, person


def _kinds_in_space(
    place: Place, call: Call, *, has_removals: bool
) -> Iterator[tuple[Closeness, Hashable]]:
    yield Closeness.SAME_SPACE, place
    for topic in call.topics.items():
        yield Closeness.SAME_TOPIC, (place, topic)
    if has_removals:
        yield Closeness.REMOVAL, place
        for topic in call.topics.items():
            yield Closeness.REMOVAL_OF_TOPIC, (place, topic)


def _accesses(calls: Sequence[Call]) -> Iterator[_Access]:
    for call in calls:
        for place, (at_us, vector) in call.reads.items():
            yield _Access(at_us, call, place, vector)
        for place, (at_us, vector, dot) in call.writes.items():
            yield _Access(at_us, call, place, vector, dot)
