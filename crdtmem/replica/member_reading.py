"""Reads one member of a map or a set without reading the whole value.

The result equals the whole value's content at that path: in a map, the members below the path, or a
part of a dict that was written as one value; in a set, whether it contains the element.
The members of a stream are its consumer groups: see ``crdt.streams.groups.selected_groups``.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, cast

from crdtmem.crdt.codec import freeze, plain
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.base import Reader, element_field
from crdtmem.crdt.datatypes.codes import MAP, REGISTER
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import (
    Path,
    member_field,
    prefixes_at,
    prefixes_below,
)
from crdtmem.crdt.entries import Field, Slot
from crdtmem.crdt.resolvers.order import order_key
from crdtmem.crdt.streams.fields import STREAM
from crdtmem.crdt.streams.groups import check_selection
from crdtmem.crdt.table import Table
from crdtmem.crdt.text.spelling import held_form, other_forms
from crdtmem.errors import InvalidValue
from crdtmem.replica.read_results import Reading

MAP_TYPE: Final = cast("MapType", DATATYPES["map"])
_SETS: Final = frozenset(DATATYPES[name].code for name in ("set", "set_remove_wins"))


def check_member(datatype: int, member: Any) -> Any:
    """Return the path in a map, a set's element, or a stream's groups; raises ``InvalidValue``."""
    if datatype == MAP:
        names = (member,) if isinstance(member, str) else member
        # Not checked as names of members: a path may lead into a dict, whose names are free.
        if isinstance(names, (list, tuple)) and names and all(isinstance(n, str) for n in names):
            return tuple([plain(name) for name in names])
        raise InvalidValue(
            f"expected a path in a map, got {member!r:.60}", hint="pass a name, or a list of names"
        )
    if datatype in _SETS:
        return freeze(member)
    if datatype == STREAM:
        return check_selection(member)
    raise InvalidValue(
        "only maps and sets have members that are read alone", hint="read the whole value"
    )


def fields_of_member(table: Table, key: str, member: Any, reader: Reader) -> list[Field]:
    """Return the fields that determine a member's reading."""
    held: dict[Field, Slot] = table.slots.get(key, {})
    if table.datatype != MAP:
        element = (
            held_form(member, lambda form: element_field(form) in held)
            if (type(member) is str)
            else member
        )
        return [field] if (field := element_field(element)) in held else []
    for path in (member, *other_forms(member)):
        # A value above the path may hold the member as a part, or displace it.
        above = [path[:size] for size in range(1, len(path))]
        top = next((one for one in above if holds_value(table, key, one, reader)), path)
        if fields := fields_at_and_below(table, key, top):
            return fields
    return []


def fields_at_and_below(table: Table, key: str, path: Path) -> list[Field]:
    """Return the fields of a map's members at a path and below it."""
    held = table.slots.get(key, {})
    fields = [*table.fields_below(key, prefixes_below(path)), member_field(path, REGISTER)]
    return [field for field in fields if field in held]


def holds_value(table: Table, key: str, path: Path, reader: Reader) -> bool:
    """Return whether a map has a visible plain or typed member at a path."""
    held = table.slots.get(key, {})
    fields = [member_field(path, REGISTER), *table.fields_below(key, prefixes_at(path))]
    return MAP_TYPE.exists({field: held[field] for field in fields if field in held}, reader)


def value_at(value: Any, path: Iterable[str]) -> tuple[Any, bool]:
    """Return the content of a map's value at a path, and whether the path exists."""
    for name in path:
        if type(value) is not dict or name not in value:
            return None, False
        value = value[name]
    return value, True


def member_of(reading: Reading, datatype: int, member: Any) -> Reading:
    """Return the reading of a member, from a reading of the whole value."""
    value: Any
    if datatype == STREAM:
        raise InvalidValue("single groups of a stream have no past", hint="read the whole value")
    if datatype == MAP:
        for path in (member, *other_forms(member)):
            value, exists = value_at(reading.value, path)
            if exists:
                break
    else:
        wanted = order_key(member)
        value = exists = any(order_key(element) == wanted for element in reading.value)
    return Reading(
        value,
        reading.entries if exists else (),
        contested=reading.contested and exists,
        resolver=reading.resolver,
        exists=exists,
        unknown_resolver=reading.unknown_resolver,
        vector=reading.context.vector,
    )
