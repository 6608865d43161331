"""Reads a name of a map that concurrent writes have left in several forms.

A name can hold a plain value, typed members and members below it at once. Dicts and the members
below them are read as one dict. Forms that cannot be united *clash*: one is read, and the others
stay stored and are listed as a conflict until somebody writes the name.

The form of the highest trust leads. Then the more deeply stored one does, since a write of one
member is meant for that member, while a dict may only repeat what its writer had read. Then the
datatype with the lowest code does, which is a plain value.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import Any, Final, NamedTuple

from crdtmem.crdt.datatypes.member import Path, member_field, parse_field
from crdtmem.crdt.datatypes.register import RegisterType
from crdtmem.crdt.edits import is_same
from crdtmem.crdt.entries import Entry, Field
from crdtmem.crdt.slices import sliced, sorted_in_slices

MAP: Final = 10
"""The code of the datatype of maps."""

_PLAIN: Final = RegisterType.code


class Form(NamedTuple):
    """What a name holds in one datatype; the datatype of a dict and of members is ``MAP``.

    ``depth`` is the length of the path under which it is stored, which is shorter than ``path``
    for a part of a dict.
    """

    path: Path
    datatype: int
    value: Any
    entries: Sequence[Entry]
    depth: int


type Clashes = dict[Path, list[Form]]
"""The forms that clash at each path; the first is read."""


def clash_field(path: Path) -> bytes:
    """Return the ``field`` of the conflict between the forms of a name. No entry has this field."""
    return member_field(path, MAP)


def is_clash_field(field: Field | None) -> bool:
    """Return whether a map's conflict is between forms, and not between the siblings of one."""
    member = None if field is None else parse_field(field)
    return member is not None and member.datatype == MAP


def read_name(
    path: Path, forms: Sequence[Form], clashes: Clashes, *, by_trust: bool
) -> Generator[None, None, Any]:
    """Return the value at a path, given the forms at and below it; adds to ``clashes``."""
    if len(forms) == 1 and forms[0].path == path:
        return forms[0].value
    by_name: dict[str, list[Form]] = {}
    united: list[Form] = []
    sides: list[Form] = []
    for part in sliced(forms):
        for form in part:
            if form.path != path:
                united.append(form)
                by_name.setdefault(form.path[len(path)], []).append(form)
            elif form.datatype == _PLAIN and type(form.value) is dict:
                united.append(form)
                for name, value in form.value.items():
                    inner = form._replace(path=(*path, name), value=value)
                    by_name.setdefault(name, []).append(inner)
            else:
                _add_side(sides, form)
        yield
    inner_clashes: Clashes = {}
    record: dict[str, Any] = {}
    for names in sliced((yield from sorted_in_slices(list(by_name)))):
        for name in names:
            below = read_name((*path, name), by_name[name], inner_clashes, by_trust=by_trust)
            record[name] = yield from below
        yield
    if united:
        entries = [entry for form in united for entry in form.entries]
        sides.append(Form(path, MAP, record, entries, max(form.depth for form in united)))
    sides.sort(key=lambda side: (-_trust(side) if by_trust else 0, -side.depth, _rank(side)))
    if len(sides) > 1:
        clashes[path] = sides
    if sides[0].datatype == MAP:
        clashes.update(inner_clashes)
    return sides[0].value


def _add_side(sides: list[Form], form: Form) -> None:
    """Add a form that is no dict; plain values that are equal make one side."""
    for at, side in enumerate(sides):
        if side.datatype == form.datatype == _PLAIN and is_same(side.value, form.value):
            entries = [*side.entries, *form.entries]
            sides[at] = side._replace(entries=entries, depth=max(side.depth, form.depth))
            return
    sides.append(form)


def _trust(form: Form) -> int:
    return max([stamp.trust for _, _, stamp in form.entries], default=0)


def _rank(form: Form) -> int:
    return _PLAIN if form.datatype == MAP else form.datatype
