"""Lets one member stand for each long stretch that all versions of a list or text share.

A merge then takes steps of Python only for the members that differ, and for their neighbours.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, compress, count, pairwise, repeat
from operator import ne, sub
from typing import Any, Final, NamedTuple

from crdtmem.crdt.edits.nodes import Key, Node, Run, Runs, keyed, long
from crdtmem.crdt.edits.outline import depth_of
from crdtmem.crdt.edits.versions import Held, Side

LEAST_MEMBERS: Final = 16
"""Shorter stretches are merged member by member."""

_NUMBER_BITS: Final = 34


class Stretch(NamedTuple):
    """Neighbouring members that no version has changed, with their runs."""

    members: Sequence[Any]
    runs: Sequence[Run]


def split(
    live: Sequence[Held], members: Sequence[Sequence[Any]], *, by_member: bool = False
) -> tuple[list[Side], dict[Key, Stretch]]:
    """Return the sides of some versions, and the stretches by the key that stands for each."""
    runs = [held.node.runs(len(own))[1] for held, own in zip(live, members, strict=True)]
    is_short = by_member or min(map(len, members)) < LEAST_MEMBERS
    shared = [] if is_short else [*_shared(runs, members)]
    sides, stretches = list[Side](), dict[Key, Stretch]()
    for at, (version, value, _) in enumerate(live):
        own, cut, done = members[at], Runs(runs[at], len(members[at])), 0
        side = Side(version, own, ())
        for start, size in [
            *sorted([(starts[at], size) for starts, size in shared]),
            (len(own), 0),
        ]:
            pairs = zip(keyed(cut.between(done, start)), own[done:start], strict=True)
            side.update({key: Held(version, member, node) for (key, node), member in pairs})
            done = start + size
            if size:
                ((key, node),) = keyed(cut.between(start, start + 1))
                if not at:
                    stretches[key] = Stretch(own[start:done], cut.between(start, done))
                shown = sides[0][key].value if at else _stand_in(stretches[key], value)
                side[key] = Held(version, shown, node)
        sides.append(side)
    return sides, stretches


def _stand_in(stretch: Stretch, whole: Any) -> Any:
    """Return the value that stands for a stretch: in a text the last of its outermost lines."""
    return (
        min(reversed(stretch.members), key=depth_of) if type(whole) is str else stretch.members[0]
    )


def _shared(
    runs: Sequence[Sequence[Run]], members: Sequence[Sequence[Any]]
) -> Iterator[tuple[list[int], int]]:
    """Yield where each shared stretch starts in each version, and its size."""
    keys, nodes = _per_member(runs[0])
    places: list[Sequence[int]] = [range(len(keys))]
    breaks = {0, len(keys)}
    for own_runs, own in zip(runs[1:], members[1:], strict=True):
        own_keys, own_nodes = _per_member(own_runs)
        # The place -1 of a member that this version lacks follows no other place.
        at = [*map(dict(zip(own_keys, count(), strict=False)).get, keys, repeat(-1))]
        breaks.update(compress(count(1), map(ne, map(sub, at[1:], at, strict=False), repeat(1))))
        for first, other in ((nodes, own_nodes), (members[0], own)):
            for changed in compress(
                count(), map(ne, first, map(other.__getitem__, at), strict=True)
            ):
                breaks.update((changed, changed + 1))
        places.append(at)
    for start, end in pairwise(sorted(breaks)):
        # The first and the last member stay, as the neighbours of what was inserted there.
        if end - start >= LEAST_MEMBERS:
            yield [own_places[start + 1] for own_places in places], end - start - 2


def _per_member(runs: Sequence[Run]) -> tuple[list[int], list[Node]]:
    """Return the key of each member as one integer, and its node."""
    firsts = [
        ((node if type(node) is int else long(node).born) << _NUMBER_BITS) + first
        for node, first, _ in runs
    ]
    keys = [range(first, first + run[2]) for first, run in zip(firsts, runs, strict=True)]
    nodes = [repeat(node, size) for node, _, size in runs]
    return [*chain.from_iterable(keys)], [*chain.from_iterable(nodes)]
