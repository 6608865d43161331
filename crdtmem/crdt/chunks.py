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

from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate, chain, pairwise, zip_longest
from operator import or_
from types import NoneType
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import (
    INT_ONLY,
    STR_ONLY,
    check,
    encoded_members,
    unpack,
    unpack_element,
    unpack_without,
)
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

_CHUNK_LENGTH: Final = 11
_KEYS_AT: Final = 5
_VALUES_AT: Final = 9
_LONG_ROW: Final = 5
SHORT_ROW: Final = 3
"""The length of a stamp without expiry and metadata."""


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


def columns_and_values(data: bytes) -> tuple[Columns, tuple[Any, ...]]:
    """Parse a valid chunk; checks nothing."""
    body = unpack(data)
    return Columns(*body[:_VALUES_AT], *body[_VALUES_AT + 1 :]), body[_VALUES_AT]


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


def checked_columns(shapes: Mapping[int, Shape], data: bytes) -> Columns:
    """Check a chunk like ``decode_chunk``, but build no entries; raises ``MalformedFrame``."""
    return _parsed(shapes, data)[0]


def decode_chunk(shapes: Mapping[int, Shape], data: bytes) -> Content:
    """Decode and check a chunk of one of these datatypes; raises ``MalformedFrame``."""
    return build_entries(*_parsed(shapes, data))


def build_entries(columns: Columns, values: Iterable[Any]) -> Content:
    """Return the content of a valid chunk, given its columns and its values."""
    _, space, datatype, origins, rows, keys, fields, counts, sequences, column = columns
    stamps = _stamps(origins, rows)
    if isinstance(column, int):
        column = (column,) * len(sequences)
    floors = [stamp.replica << SEQUENCE_BITS for stamp in stamps]
    dots = map(or_, map(floors.__getitem__, column), sequences, strict=False)
    entries = list(zip(dots, values, map(stamps.__getitem__, column), strict=True))
    slots: list[Any] = entries if counts is None else list(map(as_slot, _groups(entries, counts)))
    names = None if fields is None else list(_fields_in(fields))
    return Content(space, datatype, keys, names, slots, stamps, len(entries))


def encoded_values(data: bytes) -> list[bytes]:
    """Return the values of a valid chunk, each still encoded."""
    return encoded_members(data, _VALUES_AT)


def entry_at(columns: Columns, values: list[bytes], at: int) -> Entry:
    """Return one entry of a valid chunk, given its columns and its ``encoded_values``."""
    row = columns.rows[columns.column if isinstance(columns.column, int) else columns.column[at]]
    (stamp,) = _stamps(columns.origins, (row,))
    return stamp.replica << SEQUENCE_BITS | columns.sequences[at], unpack(values[at]), stamp


def _parsed(shapes: Mapping[int, Shape], data: bytes) -> tuple[Columns, tuple[Any, ...]]:
    """Return the checked columns of a chunk, and its values."""
    body = unpack(data)
    try:
        check(type(body) is tuple and len(body) == _CHUNK_LENGTH, "the chunk")
        columns, values = Columns(*body[:_VALUES_AT], *body[_VALUES_AT + 1 :]), body[_VALUES_AT]
        _check_stamps(columns.origins, columns.rows)
        _check_entries(columns, values)
        _check_places(shapes, columns)
    except WRONG_SHAPE as error:
        raise MalformedFrame(
            f"a snapshot chunk with the wrong shape: {error}",
            hint="a newer version may have written it: upgrade this node",
        ) from error
    return columns, values


def _types(items: Iterable[Any]) -> set[type]:
    return set(map(type, items))


def _check_stamps(origins: Any, rows: Any) -> None:
    check(type(origins) is tuple, "an origin")
    for replica, region, author, trust in origins:
        check(type(replica) is int and 0 < replica <= SEQUENCE_MASK, "an origin")
        check(type(region) is str and type(author) is str and type(trust) is int, "an origin")
    check(type(rows) is tuple and _types(rows) == {tuple}, "the stamps")
    check(set(map(len, rows)) <= {SHORT_ROW, _LONG_ROW}, "a stamp")
    numbers, orders, steps, *rest = zip_longest(*rows)
    check(_types(numbers + orders + steps) == INT_ONLY, "a stamp")
    check(0 <= min(numbers) <= max(numbers) < len(origins), "a stamp")
    expiries, metadata = rest or ((), ())
    check(_types(expiries) <= {int, NoneType} and _types(metadata) <= {dict, NoneType}, "a stamp")
    check(_types(chain.from_iterable(filter(None, metadata))) <= STR_ONLY, "a stamp")


def _check_entries(columns: Columns, values: Any) -> None:
    sequences, column = columns.sequences, columns.column
    for part in (sequences, values):
        check(type(part) is tuple and len(part) == len(sequences) > 0, "a column")
    check(_types(sequences) == INT_ONLY and min(sequences) > 0, "a sequence")
    check(max(sequences) <= SEQUENCE_MASK, "a sequence")
    numbers: Any = (column,) * len(sequences) if type(column) is int else column
    check(type(numbers) is tuple and len(numbers) == len(sequences), "the stamps")
    check(_types(numbers) == INT_ONLY, "the stamps")
    check(0 <= min(numbers) <= max(numbers) < len(columns.rows), "the stamps")


def _check_places(shapes: Mapping[int, Shape], columns: Columns) -> None:
    version, space, datatype, _, _, keys, fields, counts, sequences, _ = columns
    check(version == SNAPSHOT_VERSION, "the version")
    check(type(space) is tuple and _types(space) == STR_ONLY, "the space")
    check(type(datatype) is int and datatype in shapes, "the datatype")
    check(type(keys) is tuple and _types(keys) == STR_ONLY and "" not in keys, "a key")
    if counts is not None:
        check(type(counts) is tuple and _types(counts) == INT_ONLY, "the counts")
        check(min(counts) > 0 and sum(counts) == len(sequences), "the counts")
        groups = _groups(columns.dots(), counts)
        check(all(len(set(dots)) == len(dots) for dots in groups), "a dot that comes twice")
    check(len(sequences if counts is None else counts) == len(keys), "the places")
    check((fields is not None) == shapes[datatype].nested, "the fields")
    if fields is not None:
        check(type(fields) is tuple and len(fields) == len(keys), "the fields")
        _fields_in(fields)


def _stamps(origins: Any, rows: Any) -> list[Stamp]:
    stamps: list[Stamp] = []
    for row in rows:
        whole: Any = row if len(row) == _LONG_ROW else (*row, None, None)
        origin, order, step, expires_at_us, metadata = whole
        replica, region, author, trust = origins[origin]
        named = metadata or NO_METADATA
        stamps.append(
            Stamp(replica, order, order + step, author, region, trust, expires_at_us, named)
        )
    return stamps


def _groups[T](items: list[T], counts: Iterable[int]) -> Iterator[list[T]]:
    """Return runs of consecutive items; ``counts`` holds their lengths."""
    return (items[start:end] for start, end in pairwise(accumulate(counts, initial=0)))


def _fields_in(fields: tuple[Any, ...]) -> Iterable[Field]:
    return fields if _types(fields) <= {str, bytes} else list(map(field_in, fields))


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
