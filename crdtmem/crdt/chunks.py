"""Reads chunks: the form in which checkpoints, snapshots and packed tables hold entries.

A chunk holds some places of one table, column by column. ``snapshot`` writes chunks.

Layout (MessagePack)::

    chunk  = [1, space, datatype, origins, stamps, keys, fields | nil, counts | nil,
              sequences, values, stamp of each entry | one stamp for all]
    origin = [replica, region, author, trust]
    stamp  = [origin, order, physical - order] or the same and [expires | nil, metadata | nil]

``keys`` and ``fields`` name one place per element; ``counts`` is the number of entries in each
place, ``nil`` where all hold one. The replica of a dot is that of its stamp.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain
from operator import or_
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import unpack, unpack_element, unpack_without
from crdtmem.crdt.entries import (
    NO_METADATA,
    SEQUENCE_BITS,
    SEQUENCE_MASK,
    Entry,
    Field,
    Slot,
    Stamp,
    as_slot,
    pack_dot,
)
from crdtmem.errors import MalformedFrame

SNAPSHOT_VERSION: Final = 1

WRONG_SHAPE: Final = (TypeError, ValueError, KeyError, IndexError, OverflowError)
"""The errors of reading a chunk that is MessagePack, but does not have the layout."""

_INT_ONLY: Final = frozenset({int})
_STR_ONLY: Final = frozenset({str})
_CHUNK_LENGTH: Final = 11
_KEYS_AT: Final = 5
_VALUES_AT: Final = 9


class Shape:
    """The layout of a datatype: whether it has fields, and whether siblings are conflicts."""

    __slots__ = ("conflicting", "nested")

    def __init__(self, *, nested: bool, conflicting: bool) -> None:
        self.nested = nested
        self.conflicting = conflicting


class Columns(NamedTuple):
    """A chunk as it is encoded, without its values: see the layout in the module's docstring."""

    version: int
    space: SpaceName
    datatype: int
    origins: tuple[tuple[int, str, str, int], ...]
    rows: tuple[tuple[Any, ...], ...]
    keys: tuple[str, ...]
    fields: tuple[Any, ...] | None
    counts: tuple[int, ...] | None
    sequences: tuple[int, ...]
    column: tuple[int, ...] | int

    def replicas(self) -> list[int]:
        """Return the replica of each entry."""
        if len(self.origins) == 1:
            return [self.origins[0][0]] * len(self.sequences)
        of_stamp = [self.origins[row[0]][0] for row in self.rows]
        if isinstance(self.column, int):
            return [of_stamp[self.column]] * len(self.sequences)
        return list(map(of_stamp.__getitem__, self.column))

    def dots(self) -> list[int]:
        """Return the dot of each entry."""
        pairs = zip(self.replicas(), self.sequences, strict=True)
        return [replica << SEQUENCE_BITS | sequence for replica, sequence in pairs]

    def places(self) -> list[tuple[str, Field | None]]:
        """Return the key and the field of each place."""
        if self.fields is None:
            return [(key, None) for key in self.keys]
        return list(zip(self.keys, map(field_in, self.fields), strict=True))


def columns_of(data: bytes) -> Columns:
    """Parse a chunk, but skip its values and check nothing.

    Raises ``MalformedFrame`` or one of ``WRONG_SHAPE``.
    """
    return Columns(*unpack_without(data, _VALUES_AT))


def keys_of(chunks: Iterable[bytes]) -> list[str]:
    """Return the keys in the valid chunks of a table, each once; parses nothing else."""
    return list(dict.fromkeys(chain(*[unpack_element(data, _KEYS_AT) for data in chunks])))


class Content(NamedTuple):
    """A decoded chunk: a key, a field and a slot for each place."""

    space: SpaceName
    datatype: int
    keys: tuple[str, ...]
    fields: list[Field] | None
    slots: list[Slot]
    stamps: list[Stamp]
    entries: int

    def put_into(self, held: dict[str, Any]) -> None:
        """Replace these places in the slots of a table."""
        if self.fields is None:
            held.update(zip(self.keys, self.slots, strict=True))
            return
        for key, name, slot in zip(self.keys, self.fields, self.slots, strict=True):
            names = held.get(key)
            if names is None:
                names = held[key] = {}
            names[name] = slot


def decode_chunk(shapes: Mapping[int, Shape], data: bytes) -> Content:
    """Decode and check a chunk of one of these datatypes; raises ``MalformedFrame``."""
    body = unpack(data)
    try:
        return _decode(shapes, body)
    except WRONG_SHAPE as error:
        raise MalformedFrame(
            f"a snapshot chunk with the wrong shape: {error}",
            hint="a newer version may have written it: upgrade this node",
        ) from error


def _decode(shapes: Mapping[int, Shape], body: Any) -> Content:
    check(type(body) is tuple and len(body) == _CHUNK_LENGTH, "the chunk")
    version, space, datatype, origins, rows, keys, fields, counts, sequences, values, column = body
    check(version == SNAPSHOT_VERSION, "the version")
    check(type(space) is tuple and set(map(type, space)) == _STR_ONLY, "the space")
    check(type(datatype) is int and datatype in shapes, "the datatype")
    check(type(keys) is tuple and set(map(type, keys)) == _STR_ONLY and "" not in keys, "a key")
    stamps = _stamps(origins, rows)
    for part in (sequences, values):
        check(type(part) is tuple and len(part) == len(sequences) > 0, "a column")
    check(set(map(type, sequences)) == _INT_ONLY and min(sequences) > 0, "a sequence")
    check(max(sequences) <= SEQUENCE_MASK, "a sequence")
    if type(column) is int:
        column = (column,) * len(sequences)
    check(type(column) is tuple and len(column) == len(sequences), "the stamps")
    check(set(map(type, column)) == _INT_ONLY and min(column) >= 0, "the stamps")
    floors = [stamp.replica << SEQUENCE_BITS for stamp in stamps]
    dots = map(or_, map(floors.__getitem__, column), sequences)
    entries = list(zip(dots, values, map(stamps.__getitem__, column), strict=True))
    slots: list[Any] = entries if counts is None else _group(entries, counts)
    check(len(slots) == len(keys), "the places")
    names: list[Field] | None = None
    if shapes[datatype].nested:
        check(type(fields) is tuple and len(fields) == len(keys), "the fields")
        names = [field_in(name) for name in fields]
    else:
        check(fields is None, "the fields")
    return Content(space, datatype, keys, names, slots, stamps, len(entries))


def _stamps(origins: Any, rows: Any) -> list[Stamp]:
    for replica, region, author, trust in origins:
        check(type(replica) is int and 0 < replica <= SEQUENCE_MASK, "an origin")
        check(type(region) is str and type(author) is str and type(trust) is int, "an origin")
    stamps: list[Stamp] = []
    for row in rows:
        origin, order, physical_step, *rest = row
        check(type(origin) is type(order) is type(physical_step) is int, "a stamp")
        check(origin >= 0 and len(rest) in (0, 2), "a stamp")
        expires_at_us, metadata = rest or (None, None)
        check(expires_at_us is None or type(expires_at_us) is int, "a stamp")
        check(metadata is None or type(metadata) is dict, "a stamp")
        check(set(map(type, metadata or ())) <= _STR_ONLY, "a stamp")
        replica, region, author, trust = origins[origin]
        stamps.append(
            Stamp(
                replica,
                order,
                order + physical_step,
                author,
                region,
                trust,
                expires_at_us,
                metadata or NO_METADATA,
            )
        )
    check(bool(stamps), "the stamps")
    return stamps


def _group(entries: list[Entry], counts: Any) -> list[Slot]:
    """Return the slots of consecutive entries; ``counts`` holds the number of entries per slot."""
    check(type(counts) is tuple and set(map(type, counts)) == _INT_ONLY, "the counts")
    check(min(counts) > 0 and sum(counts) == len(entries), "the counts")
    slots: list[Slot] = []
    start = 0
    for count in counts:
        part = entries[start : start + count]
        start += count
        check(len({entry[0] for entry in part}) == count, "a dot that comes twice")
        slots.append(as_slot(part))
    return slots


def field_in(name: Any) -> Field:
    """Return a field, given its form in a chunk; raises ``ValueError``."""
    if type(name) is tuple:
        replica, sequence = name
        check(checked_number(replica) > 0 and checked_number(sequence) > 0, "a field")
        return pack_dot(replica, sequence)
    check(type(name) in (str, bytes), "a field")
    return name  # type: ignore[no-any-return]


def checked_number(item: Any) -> int:
    """Return an unsigned integer of 64 bits; raises ``ValueError`` for anything else."""
    check(type(item) is int and 0 <= item <= SEQUENCE_MASK, "a number")
    return item  # type: ignore[no-any-return]


def check(fine: bool, what: str) -> None:
    """Raise ``ValueError`` about a part of a chunk or a header, unless it is fine."""
    if not fine:
        raise ValueError(f"{what} is malformed")
