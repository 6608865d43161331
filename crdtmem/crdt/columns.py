"""Encodes columns of a batch: keys, distances to superseded dots, and rows of integers.

These columns make up most of a batch besides its values. Encoded one by one, their items would cost
more than joining them.

Keys are written as their common prefix and one text with the rests, joined by U+0000, which the
standard library splits at memory speed. Distances are an ``array`` of the narrowest unsigned
integers that hold them, little-endian on the wire, which numpy reads without a copy. Tuples of one
length, such as running totals, are written component by component.

``unpack_keys`` inverts ``pack_keys``. Keys that contain U+0000 are never joined. A column that is
an ``array`` holds one distance per delta, not all of them 0.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Sequence
from operator import ge
from typing import Any, Final

from crdtmem.crdt.codec import STR_ONLY, pack

COLUMN_FROM: Final = 8
"""Shorter columns are plain arrays on the wire, which take less space at that length."""

Distances = array
"""A column that holds distances only, no tuples of dots."""

_COMPONENTS: Final = "c"
_SEPARATOR: Final = "\0"
_PREFIX_LETTERS: Final = 1_024
_SAMPLED: Final = 12
_CODES: Final = {array(code).itemsize: code for code in "BHIQ"}
_BIG_ENDIAN: Final = sys.byteorder == "big"


# ---------------------------------------------------------------------- keys


def pack_keys(keys: list[str]) -> bytes:
    """Encode a column of non-empty keys, with their common prefix written once.

    The form is ``[key, …]`` or ``[prefix, [the rests, joined by U+0000]]``. Raises ``InvalidValue``
    for text that cannot be encoded.
    """
    length = len(keys)
    if length < COLUMN_FROM:
        return pack(keys)
    joined = _SEPARATOR.join(keys)
    if joined.count(_SEPARATOR) != length - 1:
        return pack(keys)
    # The common prefix of a sample is most often that of all keys.
    prefix = _common(keys[:: 1 + length // _SAMPLED])
    rests = _without(prefix, joined, length)
    if rests is None:
        prefix = _common(keys)
        rests = _without(prefix, joined, length)
        assert rests is not None, "all keys have the common prefix of the least and the greatest"
    return pack((prefix, (rests,)))


def _common(keys: list[str]) -> str:
    """Return the common prefix of all keys, cut at a limit."""
    low, high = min(keys), max(keys)
    for at, letter in enumerate(low):
        if letter != high[at]:
            return low[: min(at, _PREFIX_LETTERS)]
    return low[:_PREFIX_LETTERS]


def _without(prefix: str, joined: str, length: int) -> str | None:
    """Return joined keys without a prefix, or ``None`` if a key does not begin with it."""
    if not prefix:
        return joined
    rests = joined.replace(_SEPARATOR + prefix, _SEPARATOR)
    if len(joined) - len(rests) != (length - 1) * len(prefix) or not rests.startswith(prefix):
        return None
    return rests[len(prefix) :]


def unpack_keys(keys: Any) -> Sequence[str]:
    """Return the keys of a decoded column, in either form of ``pack_keys``.

    Raises ``ValueError`` for a wrong shape.
    """
    if type(keys) is not tuple:
        raise ValueError("a column of keys is malformed")
    if len(keys) == 2 and type(keys[1]) is tuple:
        prefix, rests = keys
        # Every key repeats the prefix: without a limit, a small batch could fill the memory.
        if (
            type(prefix) is not str
            or len(prefix) > _PREFIX_LETTERS
            or _SEPARATOR in prefix
            or len(rests) != 1
            or type(rests[0]) is not str
        ):
            raise ValueError("a prefix of keys is malformed")
        joined: str = rests[0]
        if prefix:
            joined = prefix + joined.replace(_SEPARATOR, _SEPARATOR + prefix)
        return joined.split(_SEPARATOR)
    if not set(map(type, keys)) <= STR_ONLY:
        raise ValueError("a column of keys is malformed")
    return keys


# ---------------------------------------------------------------------- values


def pack_rows(components: tuple[Sequence[int], ...]) -> bytes:
    """Encode a column of integer tuples, given as the columns of their components."""
    return pack({_COMPONENTS: components})


class Rows(tuple[tuple[Any, ...], ...]):
    """A column of tuples that are known to have the same length."""

    __slots__ = ()


def unpack_rows(values: dict[str, Any]) -> Rows:
    """Return the tuples of a column that ``pack_rows`` encoded; raises ``ValueError``."""
    components = values.get(_COMPONENTS)
    if len(values) != 1 or type(components) is not tuple or set(map(type, components)) != {tuple}:
        raise ValueError("a column of values is malformed")
    return Rows(zip(*components, strict=True))


# ---------------------------------------------------------------------- distances


def as_distances(column: Sequence[int], largest: int) -> Distances[int]:
    """Return distances between 0 and ``largest`` as an array of the narrowest type.

    Raises ``OverflowError`` for a distance outside these bounds.
    """
    if largest < 1 << 8:
        return array("B", column)
    if largest < 1 << 16:
        return array("H", column)
    return array(_CODES[4] if largest < 1 << 32 else _CODES[8], column)


def as_column(column: list[Any]) -> Any:
    """Return a column of ``Superseded`` as it is kept: ``None``, distances, or the list itself.

    An item is 0, the distance to a dot of the writer, or a tuple of dots.
    """
    if not any(column):
        return None
    if len(column) < COLUMN_FROM or set(map(type, column)) != {int}:
        return column
    return as_distances(column, max(column))


def distance_bytes(distances: Distances[int]) -> bytes:
    """Return distances in their form on the wire: all of one width, little-endian."""
    if _BIG_ENDIAN:
        distances = distances[:]
        distances.byteswap()
    return distances.tobytes()


def lead_before(distances: Distances[int], sequence: int) -> bool:
    """Return whether a distance leads before sequence 1; the first delta has ``sequence``."""
    # A later delta may have a larger distance: its sequence is higher by its index.
    sequences = range(sequence, sequence + len(distances))
    return max(distances) >= sequence and any(map(ge, distances, sequences, strict=False))


def distances_of(data: bytes, length: int) -> Distances[int]:
    """Return ``length`` distances from their bytes; raises ``ValueError`` if the size is wrong."""
    code = _CODES.get(len(data) // length)
    if code is None or len(data) % length:
        raise ValueError("a column of distances is malformed")
    distances = array(code, data)
    if _BIG_ENDIAN:
        distances.byteswap()
    return distances
