"""The values that ``revise`` steps edit, and the operations that write an edit.

A *record* is a dict with three fields and a list of items. A *text* has a line for each field, and
a passage whose lines are its items. Both have so many fixed parts that no edits replace most of
the value, which would make it lose or win as a whole.

A step has ``space``, ``datatype`` (``register``, or ``map`` for a member), ``key``, ``shape``, and
an ``edit``: ``["create"]``, ``["set", field, word]``, ``["add", place, word]``,
``["remove", place]`` or ``["shift", word]``, which drops the first item and appends one. A client
reads, edits its copy, and puts it; with ``base`` it sends what it has read too. A retry sends the
same operation again.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.errors import InvalidValue
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import Operation

FIELDS: Final = ("city", "dose", "seat")
MEMBER: Final = "ada"
_FIXED: Final = tuple(f"fixed {number}" for number in range(24))
_MOST_ITEMS: Final = 5
"""A client that reads as many items removes one instead of adding one."""

_LEAST_SHIFTED: Final = 3
"""A shift of fewer items drops none."""


class Parts(NamedTuple):
    """What can be edited in a value."""

    fields: Mapping[str, str]
    items: tuple[str, ...]


FIRST: Final = Parts(dict.fromkeys(FIELDS, "w"), ("first", "second"))


class Revision(NamedTuple):
    """An edit as a client made it: from its ``reading``, whose parts are ``before``."""

    reading: Reading
    before: Parts | None
    after: Parts


def value_of(parts: Parts, shape: str) -> Any:
    """Return the record or the text with these parts."""
    if shape == "record":
        return {**dict.fromkeys(_FIXED[:6], True), **parts.fields, "items": list(parts.items)}
    lines = []
    for fixed, name in zip(_FIXED, FIELDS, strict=False):
        lines += [fixed, f"{name} is: {parts.fields[name]}"]
    rest = _FIXED[len(FIELDS) :]
    return "\n".join([*lines, rest[0], *[f"- {item}" for item in parts.items], *rest[1:]])


def parts_of(value: Any, shape: str) -> Parts | None:
    """Return the parts of a value; ``None`` if no edits could have made it."""
    if shape == "record" and type(value) is dict:
        fields, items = dict(value), value.get("items", ())
    elif shape == "text" and type(value) is str:
        lines = value.split("\n")
        fields = dict(line.split(" is: ") for line in lines if " is: " in line)
        items = [line[2:] for line in lines if line.startswith("- ")]
    else:
        return None
    parts = Parts({name: fields.get(name, "") for name in FIELDS}, tuple(items))
    return parts if value_of(parts, shape) == value else None


def shown_by(reading: Reading, arguments: Mapping[str, Any]) -> Any:
    """Return the edited value in the reading of a step's key; ``None`` if it is absent."""
    is_member = arguments["datatype"] == "map" and reading.exists
    return reading.value.get(MEMBER) if is_member else reading.value or None


def revise(reading: Reading, arguments: Mapping[str, Any]) -> Revision:
    """Apply a step's edit to a reading; raises ``InvalidValue`` if there is nothing to edit."""
    verb, *given = arguments["edit"]
    before = parts_of(shown_by(reading, arguments), arguments["shape"])
    if verb == "create" and not reading.exists:
        return Revision(reading, None, FIRST)
    if before is None or verb == "create" or (verb == "remove" and not before.items):
        raise InvalidValue("the edit does not fit the value")
    fields, items = before
    if verb == "set":
        fields = {**fields, given[0]: given[1]}
    elif verb == "shift":
        items = (*items[len(items) >= _LEAST_SHIFTED :], given[0])
    elif verb == "add" and len(items) < _MOST_ITEMS:
        at = given[0] % (len(items) + 1)
        items = (*items[:at], given[1], *items[at:])
    else:
        items = tuple(item for item in items if item != items[given[0] % len(items)])
    return Revision(reading, before, Parts(fields, items))


def operation_for(revision: Revision, arguments: Mapping[str, Any]) -> Operation:
    """Return the operation that writes a revision."""
    shape, datatype = arguments["shape"], arguments["datatype"]
    name, value = "set", value_of(revision.after, shape)
    given: tuple[Any, ...] = (value,)
    if arguments.get("base") and revision.before is not None:
        name, given = "change", ([], value, value_of(revision.before, shape))
    if datatype == "map" and name == "set":
        given = ([MEMBER], value)
    elif datatype == "map":
        name, given = "apply", ([MEMBER], "register", name, *given)
    place = tuple(arguments["space"]), DATATYPES[datatype].code, arguments["key"]
    return Operation(*place, name, given)
