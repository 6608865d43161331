"""Decides in which order the members of a list or text are read if versions have moved some.

Moves of different members merge. Otherwise the latest mover's order is read, and the members that
another mover has in other places are contested.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain, pairwise, permutations, product, repeat
from operator import gt, lt
from typing import Any, Final, NamedTuple

from crdtmem.crdt.edits.nodes import Key
from crdtmem.crdt.edits.versions import Held, Side, Version
from crdtmem.crdt.edits.weaving import insertions, woven

_MOST_CHECKED: Final = 200_000
"""Limits the moved members times all members of a merge of moves; more moves are contested."""

_LEAST_SORTED: Final = 4
"""Fewer records are often in the order of some number by chance."""


class Order(NamedTuple):
    """The keys of all members as they are read, and the write that made this order.

    ``lost`` has the members that a version wants elsewhere, in its order. ``displaced`` has the
    insertions whose neighbours a version has moved apart.
    """

    keys: list[Key]
    write: int
    lost: Sequence[tuple[Version, Key]] = ()
    displaced: Sequence[tuple[Version, Key]] = ()


def order_of(live: Sequence[Held], sides: Sequence[Side], write: int, *, is_text: bool) -> Order:
    """Return the order of some versions, which come latest first."""
    ordered = [held.node.runs(0)[0] for held in live]
    movers = [
        at
        for at, own in enumerate(ordered)
        if not any(
            w != own and side.version.sees(own) for w, side in zip(ordered, sides, strict=True)
        )
    ] or [*range(len(live))]
    lead, *rivals = movers
    leading, *others = sides = [sides[lead], *sides[:lead], *sides[lead + 1 :]]
    lost = [
        (live[at].version, key)
        for at in rivals
        if ordered[at] not in (live[at].node.inner, ordered[lead])
        for key in _out_of_place(sides[at], leading)
    ]
    if lost and (keys := _with_all_moves(sides, is_text=is_text)):
        return Order(keys, write)
    displaced = [(leading.version, key) for side in others for key in _torn(side, leading)]
    return Order(woven(sides, is_text=is_text), ordered[lead], lost, displaced)


def _shared(side: Side, other: Side) -> list[Key]:
    return [key for key in side if key in other]


def _out_of_place(side: Side, other: Side) -> list[Key]:
    pairs = zip(_shared(side, other), _shared(other, side), strict=True)
    return [key for key, theirs in pairs if key != theirs]


def _torn(side: Side, leading: Side) -> list[Key]:
    """Return the insertions of a side between members that the leading order has apart."""
    own, theirs = (dict(pairwise(_shared(a, b))) for a, b in permutations((side, leading)))
    runs = insertions(side, leading).items()
    return [key for at, run in runs if at and own.get(at) != theirs.get(at) for key in run]


def _with_all_moves(sides: Sequence[Side], *, is_text: bool) -> list[Key] | None:
    """Return the order with each side's moves; ``None`` if they interfere with each other."""
    outdated = [{key for other in sides for key in _moved_by(other, side)} for side in sides]
    moved = set[Key]().union(*outdated)
    if len(moved) * sum(map(len, sides)) > _MOST_CHECKED:
        return None
    rest = [
        Side(side.version, side.members, [pair for pair in side.items() if pair[0] not in gone])
        for side, gone in zip(sides, outdated, strict=True)
    ]
    if any(_out_of_place(side, other) for side, other in permutations(rest, 2)):
        return None
    still = {key for key in rest[0] if all(key in side for side in rest)}
    for side, gone in zip(sides, outdated, strict=True):
        # A member that was put after one that another side moved away has no certain place.
        if any(a in gone and b not in gone and b not in still for a, b in pairwise(side)):
            return None
    keys = woven(rest, is_text=is_text)
    is_whole = len(keys) == len({*chain(*sides)})
    return keys if is_whole and all(_is_placed(key, keys, sides, still) for key in moved) else None


def _moved_by(mover: Side, side: Side) -> list[Key]:
    """Return the members whose place in a side a mover has outdated."""

    def is_news(held: Held, reader: Side) -> bool:
        move = 0 if type(held.value) is dict else held.node.moved
        return bool(move) and not reader.version.sees(move)

    return [
        k for k in _shared(mover, side) if is_news(mover[k], side) and not is_news(side[k], mover)
    ]


def _is_placed(moved: Key, keys: list[Key], sides: Sequence[Side], still: set[Key]) -> bool:
    """Return whether a member has passed some that stood still, and none that all sides spare."""
    holders = [[*side] for side in sides if moved in side]
    above = [{*order[: order.index(moved)]} for order in holders]
    below = [{*order[order.index(moved) :]} for order in holders]
    read_above = {*keys[: keys.index(moved)]}
    return (
        len({len(own & still) for own in above}) > 1
        and set.intersection(*above) <= read_above
        and set.intersection(*below).isdisjoint(read_above)
    )


def sort_key_of(versions: Sequence[Sequence[Any]]) -> Callable[[Any], float] | None:
    """Return the number by which the records of every version are sorted, as a key for sorting.

    Messages are not sorted by any, since each writer's turn has to stay in one piece.
    """
    if min(map(len, versions)) < _LEAST_SORTED or type(first := versions[0][0]) is not dict:
        return None
    if "role" in first or {*map(type, chain(*versions))} != {dict}:
        return None
    for field, (sign, precedes) in product(first, ((1, lt), (-1, gt))):
        columns = [[*map(dict.get, records, repeat(field))] for records in versions]
        if {*map(type, chain(*columns))} <= {int, float}:
            if all(all(map(precedes, column, column[1:], strict=False)) for column in columns):
                return partial(_signed, field, sign)
    return None


def _signed(field: str, sign: int, record: Any) -> float:
    number = record.get(field) if type(record) is dict else None
    return sign * number if isinstance(number, int | float) else 0
