"""Matches the items of a list by what a schema declares: records by a key, a set's by content.

Writers know no schema, so their marks may continue one item as another, or drop an item and add it
again. Matching by name corrects that, and keeps of the marks only who has seen which change.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import permutations

from crdtmem.crdt.edits.nodes import Key, Long, long
from crdtmem.crdt.edits.records import Naming
from crdtmem.crdt.edits.versions import Held, Side

_FIRST_SPARE_NUMBER = 1 << 30
"""An item whose key another one has kept counts from here, apart from those that its write adds."""


def are_named(versions: Sequence[Sequence[object]], naming: Naming) -> bool:
    """Return whether each item of each version has a name that no other item there has."""
    return all(len({*map(naming.name_of, items)} - {None}) == len(items) for items in versions)


def matched(sides: Sequence[Side], naming: Naming, write: int) -> list[Side]:
    """Return the sides with one key for each name, and with each item born when it got its name."""
    named = [
        {
            naming.name_of(held.value): (key, _born_with_name(held, naming))
            for key, held in side.items()
        }
        for side in sides
    ]
    holders = defaultdict[bytes | None, list[tuple[Key, Held]]](list)
    for items in named:
        for name, pair in items.items():
            holders[name].append(pair)
    # An item keeps the key with which it was born, rather than one that has taken its place.
    claims = [
        (held.node.born != key[0], key, name) for name in holders for key, held in holders[name]
    ]
    keys, taken = dict[bytes | None, Key](), set[Key]()
    for _, key, name in sorted(claims):
        if name not in keys and key not in taken:
            keys[name] = key
            taken.add(key)
    for number, name in enumerate([name for name in holders if name not in keys]):
        keys[name] = write, _FIRST_SPARE_NUMBER + number
    return [
        Side(
            side.version,
            side.members,
            [
                (keys[name], held)
                for name, (_, held) in items.items()
                if not any(_replaces(other, held) for _, other in holders[name])
            ],
        )
        for side, items in zip(sides, named, strict=True)
    ]


def _born_with_name(held: Held, naming: Naming) -> Held:
    named = held.node if naming.field is None else long(held.node.child(naming.field))
    return held._replace(node=held.node._replace(born=named.changed))


def _is_added_again(item: Held, earlier: Held) -> bool:
    """Return whether a writer has known an item, and has added one with its name."""
    return item.node.born > earlier.node.born and item.version.sees(earlier.node.born)


def _replaces(item: Held, earlier: Held) -> bool:
    """Return whether an item was added in place of another, which has not changed since."""
    return (
        _is_added_again(item, earlier)
        and item.version.sees(earlier.node.changed)
        and not earlier.version.sees(item.node.changed)
    )


def as_one_record(held: Sequence[Held]) -> list[Held] | None:
    """Return the versions of a matched record; ``None`` if they cannot merge field by field."""
    if any(_is_added_again(*pair) for pair in permutations(held, 2)):
        return None
    if len({record.node.born for record in held}) == 1:
        return confirmed(held) if len({record.node.inner for record in held}) == 1 else None
    # The fields of a record that got another key have the marks of the record that it was before.
    return [
        record._replace(node=Long(born, changed, changed, None, ()))
        if inner < born
        else _unsealed(record)
        for record in held
        for born, changed, inner, _, _ in [record.node]
    ]


def confirmed(held: Sequence[Held]) -> list[Held]:
    """Return versions without the seals of writers that have only doubted their own marks."""
    return [*map(_unsealed, held)] if len({part.node.inner for part in held}) == 1 else [*held]


def _unsealed(held: Held) -> Held:
    rejected = held.node.fence[1:]
    return held._replace(node=held.node._replace(fence=(0, *rejected) if rejected else ()))
