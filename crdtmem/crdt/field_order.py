"""Keeps the fields of one large key sorted, to find those with a common prefix.

All fields below one member of a map begin with the member's path. A map may have a million fields,
and removing one member must not read them all. So the first search sorts the fields. Fields that
are a path of one name are left out: they are looked up directly and are no prefix of another field,
and most maps have only such fields.

The order holds every byte string among the fields that were added, except arrays of one element. It
may hold removed fields, so callers look each result up.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain
from operator import itemgetter
from typing import Any, Final

from sortedcontainers import SortedList

from crdtmem.crdt.prolonging import WHOLE_KEY

_ARRAY_OF_ONE: Final = 0x91
"""The first byte of MessagePack's array of one element."""

_LONE: Final = frozenset({_ARRAY_OF_ONE})
_NO_PATHS: Final = _LONE | {WHOLE_KEY[0]}
_HEAD_BYTES: Final = 2
_first_of: Final = itemgetter(0)


class FieldOrder:
    """The sorted fields of ``held``, the dictionary of one key."""

    __slots__ = ("_fields", "_heads", "held")

    def __init__(self, held: Mapping[Any, Any]) -> None:
        self.held = held
        self._fields = SortedList(_listed(held))
        # The first bytes of all fields: a search for any other prefix ends at once.
        self._heads = {field[:_HEAD_BYTES] for field in self._fields}

    @property
    def holds_paths(self) -> bool:
        """Whether the order may hold a field of a map's nested or typed member."""
        return bool(self._fields) and are_any_paths(self._heads)

    def note(self, changes: Mapping[Any, Any]) -> None:
        """Note slots that ``held`` is about to be updated with; an empty slot is a removal."""
        held = self.held
        fresh: list[bytes] = []
        for field in _listed(changes):
            if field in held:
                if not changes[field]:
                    self._fields.discard(field)
            elif changes[field]:
                fresh.append(field)
        self.add(fresh)

    def add(self, fields: Collection[Any]) -> None:
        """Add new fields."""
        fresh = _listed(fields)
        self._fields.update(fresh)
        self._heads.update([field[:_HEAD_BYTES] for field in fresh])

    def below(self, prefixes: Iterable[bytes]) -> Iterator[bytes]:
        """Return the fields with one of the prefixes, none of which may be a prefix of another."""
        ranges = [
            self._fields.irange(prefix, _after(prefix), inclusive=(True, False))
            for prefix in prefixes
            if prefix[:_HEAD_BYTES] in self._heads
        ]
        return chain.from_iterable(ranges)


def _after(prefix: bytes) -> bytes | None:
    """Return the least byte string above all those with a prefix, or ``None`` if there is none."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes((kept[-1] + 1,)) if kept else None


def begins_with(field: Any, prefixes: tuple[bytes, ...]) -> bool:
    """Return whether a field is a byte string with one of the prefixes; always true without any."""
    return not prefixes or (type(field) is bytes and field.startswith(prefixes))


def first_bytes(fields: Collection[Any]) -> frozenset[Any]:
    """Return the first byte of each byte string among fields; may include letters of texts."""
    try:
        # Nearly always possible, and runs at the speed of C.
        return frozenset(map(_first_of, fields))
    except TypeError:
        return frozenset([field[0] for field in fields if type(field) is bytes])


def are_lone(fields: Collection[Any]) -> bool:
    """Return whether each of a map's fields is a path of one name: a plain value at the top."""
    return first_bytes(fields) <= _LONE


def are_any_paths(fields: Collection[Any]) -> bool:
    """Return whether any of a map's fields may be that of a nested or a typed member."""
    return not first_bytes(fields) <= _NO_PATHS


def _listed(fields: Collection[Any]) -> list[bytes]:
    if are_lone(fields):
        return []
    return [field for field in fields if type(field) is bytes and field[0] != _ARRAY_OF_ONE]
