"""Encodes, decodes and limits the marks of an entry; ``docs/formats/deltas.md`` has the format.

Anybody may have written the metadata, so an entry with malformed marks counts as unmarked: one
write, named by its stamp, made its whole value.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Final, NamedTuple

from crdtmem.crdt.codec import INT_ONLY, pack
from crdtmem.crdt.edits.nodes import (
    MOST_REJECTED,
    Long,
    Node,
    long,
    renamed,
    sealed,
    short,
    writes_in,
)
from crdtmem.crdt.edits.values import members
from crdtmem.crdt.edits.versions import REPLICA_BITS, REPLICA_MASK, Held, Version, write_name
from crdtmem.crdt.entries import Entry, Metadata, Stamp
from crdtmem.errors import InvalidValue

MARKS: Final = "$p"
"""The metadata name of an entry's marks."""

UNITES: Final = "$u"
"""The metadata name that lets an entry merge with others that have it, though created apart."""

LOST: Final = "$l"
"""The metadata name of the region and the time of the write whose parts a stub holds."""

COMPLAINT: Final = "$c"
"""The metadata name of the reason for which a schema has refused to merge a stub's parts."""

FORMAT: Final = 1
"""The version of the format. A reader takes marks of any other for malformed."""

SPARE_BYTES: Final = 32 * 1024
"""The encoded nodes of an entry may take this much, and twice the size of its value."""

MOST_LEVELS: Final = 8
"""How many levels of a value have nodes for their parts; marks then nest less than a value may."""

PLACE_BITS: Final = 6
MOST_REPLICAS: Final = 1 << PLACE_BITS
"""The most writers that marks name. A write by one more begins the marks anew."""

PLACE_MASK: Final = MOST_REPLICAS - 1
LAST_ORDER: Final = 1 << 56
STUB_ITEMS: Final = 4

MALFORMED: Final = (TypeError, ValueError, LookupError, AttributeError, InvalidValue)
"""What is raised where marks do not have the format, or do not describe their value."""

_NAME_CHANGES: Final = "$n"
"""The metadata of ``crdt.name_changes``, which begins with the time of creation too."""

_MOST_NUMBER: Final = 1 << 32


class Sibling(NamedTuple):
    """An entry with its decoded marks; ``written_us`` is the time by which it competes."""

    entry: Entry
    held: Held
    created_us: int
    written_us: int
    unites: bool

    @property
    def rank(self) -> tuple[int, int, int]:
        """What orders siblings; the latest has the greatest."""
        return self.written_us, self.held.version.write, self.entry[0]


def marks_in(metadata: Metadata) -> Metadata:
    """Return the part of an entry's metadata that belongs to this package."""
    return {name: metadata[name] for name in (COMPLAINT, LOST, MARKS, UNITES) if name in metadata}


def are_ints(items: Any) -> bool:
    """Return whether something is a tuple of integers."""
    return type(items) is tuple and INT_ONLY.issuperset(map(type, items))


def implied_marks(stamp: Stamp) -> tuple[Any, ...]:
    """Return the marks that an entry without any stands for."""
    changes = stamp.metadata.get(_NAME_CHANGES)
    is_dated = type(changes) is tuple and changes and type(changes[0]) is int
    created_us = changes[0] if is_dated else stamp.recorded_us  # type: ignore[index]
    own = min(max(stamp.order, 1), LAST_ORDER) << PLACE_BITS
    return created_us, FORMAT, 0, False, (stamp.replica,), (0,), own, own


def decoded(entry: Entry) -> Sibling:
    """Return an entry that is no stub as a sibling."""
    try:
        return _decoded(entry, entry[2].metadata[MARKS])
    except MALFORMED:
        return _decoded(entry, implied_marks(entry[2]))


def _decoded(entry: Entry, marks: Any) -> Sibling:
    _, value, stamp = entry
    created_us, form, written_us, unites, replicas, seen, own, node = marks
    _require(are_ints((created_us, form, written_us)) and form == FORMAT)
    _require(are_ints(replicas) and are_ints(seen) and len({*replicas}) == len(replicas))
    _require(min(replicas) >= 0 and min(seen) >= 0 and max(seen) <= LAST_ORDER)

    def name(write: int) -> int:
        _require(type(write) is int and 0 < write >> PLACE_BITS <= LAST_ORDER)
        return write_name(replicas[write & PLACE_MASK], write >> PLACE_BITS)

    _check(node, value, MOST_LEVELS)
    version = Version(name(own), dict(zip(replicas, seen, strict=True)))
    return Sibling(
        entry,
        Held(version, value, long(renamed(node, name))),
        created_us,
        written_us if 0 < written_us < stamp.recorded_us else stamp.recorded_us,
        unites is True or UNITES in stamp.metadata,
    )


def _require(condition: object) -> None:
    if not condition:
        raise ValueError("malformed marks")


def _check(node: Node, value: Any, levels: int) -> None:
    """Raise one of ``MALFORMED`` unless a node has the shape of a value."""
    if type(node) is int:
        return
    _require(type(node) is tuple)
    _, _, _, parts, fence = long(node)
    _require(are_ints(fence) and len(fence) <= 1 + MOST_REJECTED and 0 not in fence[1:])
    if parts is None:
        return
    _require(levels and parts)
    if type(value) is dict:
        for name, part in parts.items():
            _check(part, value[name], levels - 1)
        return
    _require(type(parts) is tuple and type(value) in (str, tuple))
    (_, runs), items, at, spans = parts, members(value), 0, []
    for part, first, size in runs:
        _require(are_ints((first, size)) and size > 0 and abs(first) < _MOST_NUMBER)
        _require(at + size <= len(items))
        own = long(part)
        for item in items[at : at + (size if own.parts else 1)]:
            _check(part, item, levels - 1)
        spans.append((own.born, first, first + size))
        at += size
    _require(at == len(items))
    _require(all(a[0] != b[0] or a[2] <= b[1] for a, b in pairwise(sorted(spans))))


def encoded(
    created_us: int, version: Version, value: Any, node: Node, *, unites: bool, written_us: int = 0
) -> tuple[Any, ...]:
    """Return the marks of a version, within the limits."""
    node = _shallow(node, version.write, MOST_LEVELS)
    writes = writes_in(node) | {version.write}
    seen = {replica: order for replica, order in version.seen.items() if order > 0}
    replicas = tuple(sorted({*seen, *[write & REPLICA_MASK for write in writes]}))
    if len(replicas) > MOST_REPLICAS:
        replica, order = version.write & REPLICA_MASK, version.write >> REPLICA_BITS
        return begun_anew(created_us, replica, order, unites=unites)
    places = {replica: place for place, replica in enumerate(replicas)}

    def name(write: int) -> int:
        return write >> REPLICA_BITS << PLACE_BITS | places[write & REPLICA_MASK]

    own, orders = name(version.write), tuple([seen.get(replica, 0) for replica in replicas])
    node = coarsened(renamed(node, name), value, own)
    return created_us, FORMAT, written_us, unites, replicas, orders, own, node


def begun_anew(created_us: int, replica: int, order: int, *, unites: bool) -> tuple[Any, ...]:
    """Return marks that name one write alone, and clash with whatever has not seen it."""
    own = order << PLACE_BITS
    return created_us, FORMAT, 0, unites, (replica,), (0,), own, sealed(own, own)


def _shallow(node: Node, write: int, levels: int) -> Node:
    """Return a node whose parts below some levels are sealed."""
    if type(node) is int or not (own := long(node)).parts:
        return node
    if not levels:
        return sealed(own.born, write)
    parts: Any
    if type(own.parts) is dict:
        parts = {name: _shallow(part, write, levels - 1) for name, part in own.parts.items()}
    else:
        runs = [(_shallow(part, write, levels - 1), *rest) for part, *rest in own.parts[1]]
        parts = own.parts[0], tuple(runs)
    return short(*own._replace(parts=parts))


def most_node_bytes(value_bytes: int) -> int:
    """Return the limit of the encoded nodes of a value, which leaves room for both in a batch."""
    return SPARE_BYTES + 2 * value_bytes


def coarsened(node: Node, value: Any, write: int) -> Node:
    """Return the node of a value within its limit, for which a write seals its largest parts."""
    while (size := len(pack(node))) > SPARE_BYTES and size > most_node_bytes(len(pack(value))):
        node = _with_largest_sealed(long(node), size, write)
    return node


def _with_largest_sealed(node: Long, size: int, write: int) -> Node:
    _require(type(node.born) is int)
    if type(node.parts) is dict:
        largest, name = max((len(pack(part)), name) for name, part in node.parts.items())
        if 4 * largest > size > SPARE_BYTES // 8:
            part = _with_largest_sealed(long(node.parts[name]), largest, write)
            return short(node.born, write, node.inner, {**node.parts, name: part}, node.fence)
    return sealed(node.born, write)


def latest_first(siblings: Sequence[Sibling]) -> list[Sibling]:
    """Return siblings in the order in which they lead."""
    return sorted(siblings, key=lambda one: one.rank, reverse=True)
