"""Returns the operations that write and remove single entries, also inside maps.

A rescue uses them to repeat lost writes, an undo to write earlier values again, and a compensation
to take back what a retry has written twice.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import Path
from crdtmem.replica.transaction import Operation, Options


class Place(NamedTuple):
    """The address of a datatype: a key, or a path in a map."""

    space: SpaceName
    key: str
    path: Path | None
    datatype: int


def operation_at(
    place: Place, name: str, *arguments: Any, options: Options | None = None
) -> Operation:
    """Return an operation on a place, also inside a map."""
    if place.path is None:
        return Operation(place.space, place.datatype, place.key, name, arguments, options)
    kind = DATATYPES_BY_CODE[place.datatype].name
    inner = (place.path, kind, name, *arguments)
    return Operation(place.space, MapType.code, place.key, "apply", inner, options)


def retraction(place: Place, dots: Iterable[int], field: Any = None) -> Operation:
    """Return the operation that removes some entries of a place."""
    observed = frozenset(dots)
    call = DATATYPES_BY_CODE[place.datatype].retract(field, observed)
    return operation_at(place, *call, options=Options(observed=observed))


def counts(place: Place, options: Options | None = None, **amounts: int) -> list[Operation]:
    """Return the named operations of a counter, in order, as far as their amounts are positive."""
    return [operation_at(place, *call, options=options) for call in amounts.items() if call[1] > 0]


def restatement(place: Place, field: Any, value: Any, options: Options | None = None) -> Operation:
    """Return the operation that writes an entry of a place again."""
    call = DATATYPES_BY_CODE[place.datatype].restate(field, thaw(value))
    return operation_at(place, *call, options=options)
