"""Finds the names of maps that hold several forms, so that a listing of conflicts reads only these.

Such forms lie in different fields, so ``Table.contested`` does not show them: see
``crdt.datatypes.member_clashes``. The first listing of a space examines its maps with nested or
typed members. From then on, writes note their fields, and a listing examines just these.

The index holds the paths of such names, and at most ``MOST_CHANGED`` written fields of a space.
"""

from __future__ import annotations

from collections.abc import Generator
from copy import deepcopy
from dataclasses import replace
from itertools import chain
from typing import Any, Final

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.codes import MAP, REGISTER
from crdtmem.crdt.datatypes.member import Path, member_field, parse_field, prefixes_at
from crdtmem.crdt.datatypes.member_clashes import Form, clash_field
from crdtmem.crdt.datatypes.member_forms import rival_prefixes
from crdtmem.crdt.edits import is_stub
from crdtmem.crdt.entries import Field, parse_dot
from crdtmem.crdt.field_order import are_any_paths
from crdtmem.crdt.slices import finish, sliced
from crdtmem.crdt.subjects import persons_of, with_persons
from crdtmem.crdt.table import Table
from crdtmem.crdt.version_vector import Observed
from crdtmem.replica.conflict_index import MOST_CHANGED, ConflictIndex
from crdtmem.replica.member_reading import MAP_TYPE, fields_at_and_below, holds_value
from crdtmem.replica.read_results import SpaceReader, describe

_CODES: Final = tuple(MAP_TYPE.members_by_code)


class MapClashes(ConflictIndex[set[Path], set[tuple[str, Field | None]]]):
    """The clashes in a state's maps: ``held`` has the paths that may hold several forms.

    A change is a key and a field; a key without a field stands for all its fields.
    """

    _datatype = MAP

    def note(self, segment: Segment) -> None:
        """Note published changes of maps."""
        space = segment.space
        if space not in self._known or segment.values is None:
            return
        changed = self._changed.setdefault(space, set())
        size = len(changed)
        changed.update(zip(segment.key_column, segment.fields, strict=False))
        if size <= MOST_CHANGED < len(changed):
            self._drop_changes(space)

    def _examine_changed(self, space: SpaceName) -> Generator[None]:
        changed = self._changed.get(space, set())
        for places in sliced([*changed]):
            for key, field in places:
                yield from self._examine(space, key, field)
                changed.discard((key, field))
            yield

    def rows(
        self, space: SpaceName, key: str, reader: SpaceReader
    ) -> dict[Field | None, tuple[Any, list[dict[str, Any]]]]:
        """Return the value that is read and the siblings of each clash in a map, by its field."""
        paths = self.held.get(space, {}).get(key)
        if not paths:
            return {}
        table = self._views.of(self._views.state.table(space, MAP))
        place = table.slots.get(key, {})
        paths -= {path for path in paths if not _is_shared(table, key, path)}
        if not paths:
            del self.held[space][key]
            if not self.held[space]:
                del self.held[space]
        reader, clashes = reader.of_key(place).of_value(MAP, key), dict[Path, list[Form]]()
        shown = {path for path in paths if holds_value(table, key, path, reader)}
        for path in shown:
            if not any(path[:size] in shown for size in range(1, len(path))):
                fields = {field: place[field] for field in fields_at_and_below(table, key, path)}
                clashes |= finish(MAP_TYPE.clashes(fields, path, reader))
        return {
            clash_field(path): (deepcopy(forms[0].value), _siblings(forms))
            for path, forms in clashes.items()
        }

    def _note_all(self, table: Table) -> None:
        """Note all maps of a table with nested or typed members as changed."""
        packed = table.packed
        if packed is None or any(are_any_paths(part.fields or ()) for part in packed.columns()):
            slots = self._views.of(table).slots
            self._changed[table.space] = {(key, None) for key in slots if are_any_paths(slots[key])}

    def _examine(self, space: SpaceName, key: str, field: Field | None) -> Generator[None]:
        """Add the paths at and above a field that hold several forms."""
        table = self._views.of(self._views.state.table(space, MAP))
        if field is None:
            paths = yield from _shared_paths([*table.slots.get(key, ())])
        elif table.holds_paths(key) and (member := parse_field(field)) is not None:
            above = [member.path[:size] for size in range(1, len(member.path) + 1)]
            paths = {path for path in above if _is_shared(table, key, path)}
        else:
            return
        if paths:
            self.held.setdefault(space, {}).setdefault(key, set()).update(paths)


def _shared_paths(fields: list[Field]) -> Generator[None, None, set[Path]]:
    """Return the paths at which the fields of a map hold several forms."""
    datatypes: dict[Path, int] = {}
    shared, parents = set[Path](), set[Path]()
    for part in sliced(fields):
        for path, datatype, _ in filter(None, map(parse_field, part)):
            if datatypes.setdefault(path, datatype) != datatype:
                shared.add(path)
            parents.update([path[:size] for size in range(1, len(path))])
        yield
    return shared | (parents & datatypes.keys())


def _is_shared(table: Table, key: str, path: Path) -> bool:
    """Return whether a map holds entries of several forms at a path, visible or not."""
    place = table.slots.get(key, {})
    own = chain([member_field(path, REGISTER)], table.fields_below(key, prefixes_at(path)))
    member = next(filter(None, (parse_field(field) for field in own if field in place)), None)
    if member is None:
        return False
    rivals = table.fields_below(key, rival_prefixes(path, member.datatype, _CODES))
    return any(field in place for field in rivals)


def _siblings(forms: list[Form]) -> list[dict[str, Any]]:
    """Return each form as a sibling with its latest writer, and the dots and persons of it all."""
    siblings = []
    for form in forms:
        stamps = [stamp for _, _, stamp in form.entries]
        latest = max(form.entries, key=lambda e: (not is_stub(e), e[2].trust, e[2].order, e[0]))
        ends_us = [stamp.expires_at_us for stamp in stamps if stamp.expires_at_us is not None]
        persons = sorted(persons_of(form.entries))
        view = replace(
            describe(latest),
            value=form.value,
            expires_at_us=max(ends_us) if len(ends_us) == len(stamps) else None,
            metadata=thaw(with_persons({}, persons)),
        )
        siblings.append(
            view.as_value()
            | {
                "parts": [{"path": [], "value": deepcopy(form.value)}],
                "datatype": DATATYPES_BY_CODE[form.datatype].name,
                "observed": str(Observed(entry[0] for entry in form.entries)),
            }
        )
    return sorted(siblings, key=lambda sibling: parse_dot(sibling["dot"]) or 0)
