"""Finds the values of a document's maps that a concurrent write of the same name has displaced.

A Yjs map keeps one value per name, and deletes the others while it merges. An edit lists its own
deletions in its update. So a value is *displaced* if the merged document has deleted it, no update
has, and its map still exists. That depends only on the set of updates, so all replicas agree.

The updates still hold such a value. To read it, or to keep it through a compaction, its item is
given an *alias*, a name of its own in the same map, in a private copy. Aliases are never stored.
An update that deletes the value settles the conflict, and changes nothing for other Yjs programs.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

from crdtmem.crdt.datatypes.yjs_format import (
    Deletions,
    Item,
    ItemId,
    Parent,
    UpdateReader,
    member_header,
    parse,
    with_headers,
)
from crdtmem.crdt.slices import sliced

_Member = tuple[Parent, bytes]


class DisplacedItem(NamedTuple):
    """The item of a displaced value. ``rivals`` are the ids of all values that its name has had."""

    item: Item
    parent: Parent
    name: str
    rivals: frozenset[ItemId]

    @property
    def alias(self) -> str:
        """A name that no other member of the map has."""
        return f"\0displaced {self.item.id}"


class DisplacedValue(NamedTuple):
    """A displaced value, and the value that readers are ``shown`` at its path."""

    path: tuple[str | int, ...]
    value: Any
    shown: Any
    item: Item
    rivals: frozenset[ItemId]

    @property
    def is_conflict(self) -> bool:
        """Whether the two values differ. Types count, as between 1 and ``True``."""
        return repr(self.value) != repr(self.shown)


def find_displaced(
    merged: bytes, deleted: Deletions, written: Deletions
) -> Generator[None, None, list[DisplacedItem]]:
    """Return the displaced items of a merged update in the order of their ids, in slices.

    ``deleted`` are the deletions of its document, and ``written`` those of the update itself.
    """
    items: list[Item] = []
    for part in sliced(UpdateReader(merged).items()):
        items += part
        yield
    items.sort()
    known: dict[ItemId, _Member | None] = {}
    values: dict[_Member, list[ItemId]] = {}
    lost: list[tuple[Item, _Member]] = []
    for part in sliced(items):
        for item in part:
            member = _member_of(item, items, known)
            if member and (isinstance(member[0], bytes) or member[0] not in deleted):
                values.setdefault(member, []).append(item.last_id)
                if item.last_id in deleted and item.last_id not in written:
                    lost.append((item, member))
        yield
    rivals = {member: frozenset(values[member]) for member in {member for _, member in lost}}
    return [
        DisplacedItem(item, parent, name.decode(errors="replace"), rivals[parent, name])
        for item, (parent, name) in lost
    ]


def _member_of(
    item: Item, items: list[Item], known: dict[ItemId, _Member | None]
) -> _Member | None:
    """Return the map and name of an item, or ``None``; adds the neighbours passed to ``known``."""
    passed: list[ItemId] = []
    while item.id not in known:
        passed.append(item.id)
        known[item.id] = None
        if item.parent is not None and item.name is not None:
            known[item.id] = item.parent, item.name
        elif item.neighbour is not None:
            neighbour = items[bisect_right(items, item.neighbour, key=attrgetter("id")) - 1]
            if neighbour.id <= item.neighbour <= neighbour.last_id:
                item = neighbour
    known.update(dict.fromkeys(passed, known[item.id]))
    return known[item.id]


def with_aliases(merged: bytes, displaced: Iterable[DisplacedItem]) -> bytes:
    """Return the merged update with each displaced value under its alias."""
    headers = [(one.item, member_header(one.item, one.parent, one.alias)) for one in displaced]
    return with_headers(merged, headers)


def without_aliases(update: bytes, displaced: Iterable[DisplacedItem]) -> bytes:
    """Return an update of a document with aliases, with each value under its own name again."""
    headers = {one.item.id: one.item.header for one in displaced}
    items = UpdateReader(update).items()
    return with_headers(update, [(one, headers[one.id]) for one in items if one.id in headers])


def take_aliased(
    value: Any, aliases: Mapping[str, DisplacedItem], path: tuple[str | int, ...] = ()
) -> Iterator[DisplacedValue]:
    """Remove the members with aliases from a document's plain value, and yield them."""
    if type(value) is list:
        for index, inner in enumerate(value):
            yield from take_aliased(inner, aliases, (*path, index))
    elif type(value) is dict:
        for alias in [name for name in value if name in aliases]:
            item, _, name, rivals = aliases[alias]
            yield DisplacedValue((*path, name), value.pop(alias), value.get(name), item, rivals)
        for name, inner in value.items():
            yield from take_aliased(inner, aliases, (*path, name))


def superseded_by(update: bytes, displaced: Sequence[DisplacedItem]) -> list[Item]:
    """Return the displaced items whose name an update writes or deletes."""
    if not displaced:
        return []
    items, deletions = parse(update)
    replaced = {item.neighbour for item in items}
    return [
        one.item
        for one in displaced
        if any(rival in replaced or rival in deletions for rival in one.rivals)
    ]


def deleting_update(items: Iterable[Item]) -> bytes:
    """Return the update that deletes some items, and inserts nothing."""
    return b"\0" + Deletions((*item.id, item.last_id[1] + 1) for item in items).encode()
