"""Maps: named members at any depth, plain or typed, that merge one by one.

A member has fields of its own, named by its path and datatype (see ``member``), so that agents can
change different members at once. A plain member is a register; ``set`` supersedes its observed
entries. A typed member has any other datatype, and ``apply`` carries out its operations. ``delete``
removes the observed entries at a path and below it, each member by the delete of its datatype, so
that concurrent and unobserved changes survive.

A write leaves each name in one form: it replaces the members below its path, and a path into a dict
changes that dict, and a dict over members changes these members (see ``member_forms``).

After concurrent writes, one name may hold several forms: members below it, a plain value, a
counter. ``member_clashes`` says how they are read.

A delete without ``Observed`` removes the entries that its replica held. A map without members
is absent.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import chain
from typing import Any, ClassVar, Final, cast

from crdtmem.crdt.batch import Segment
from crdtmem.crdt.codec import SCALARS, freeze, thaw
from crdtmem.crdt.datatypes.base import (
    DISPLACED,
    MOST_DISPLACED,
    DataType,
    MapView,
    NestedType,
    Places,
    Reader,
    WriteView,
    is_conflict,
    live_entries,
    most_trusted,
)
from crdtmem.crdt.datatypes.document import DocumentType
from crdtmem.crdt.datatypes.member import (
    ARRAY_OF_ONE,
    MemberView,
    Path,
    check_path,
    group_fields,
    lone_name,
    member_field,
    parse_field,
    prefixes_below,
)
from crdtmem.crdt.datatypes.member_clashes import MAP, Clashes, Form, read_name
from crdtmem.crdt.datatypes.member_forms import Forms, put_plain
from crdtmem.crdt.datatypes.register import RegisterType
from crdtmem.crdt.edits import ABSENT
from crdtmem.crdt.edits.reading import stamp_among
from crdtmem.crdt.entries import Entry, Field, FieldSlots, Siblings, Slot, SlotEntries, as_siblings
from crdtmem.crdt.field_order import are_lone
from crdtmem.crdt.resolvers import EDITS
from crdtmem.crdt.schemas.declared import describing
from crdtmem.crdt.slices import SLICE, finish, sliced, sorted_in_slices
from crdtmem.crdt.text.spelling import held_form, other_forms
from crdtmem.errors import InvalidValue, UnknownName

_FIELDS_LOOKED_AT: Final = 200
"""In maps with more fields, a name in another Unicode form is found by its whole path only."""


class _Node:
    """One name of a reading under construction: its typed members' values, and the names below it.

    Plain values below it are in ``plain``, by name, since most names hold nothing else.
    """

    __slots__ = ("below", "plain", "typed")

    def __init__(self) -> None:
        self.typed: list[Any] = []
        self.plain: dict[str, Any] = {}
        self.below: dict[str, _Node] = {}


class MapType(NestedType):
    """A map of named members; ``members`` are the datatypes that it may hold, by name."""

    name = "map"
    code = MAP
    conflicting = True
    collectible = True
    operations: ClassVar[Mapping[str, str]] = {
        "set": "set",
        "update": "update",
        "apply": "apply_member",
        "prolong": "prolong",
        "delete": "delete",
    }

    def __init__(self, members: Mapping[str, DataType]) -> None:
        self.members = dict(members)
        self.members_by_code = {datatype.code: datatype for datatype in members.values()}

    def touches(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> tuple[Entry, ...]:
        """Return the entries that show the addressed members, in any form."""
        forms = Forms(cast("MapView", view), self.members_by_code)
        if operation == "apply" and len(arguments) >= 3:
            path, datatype = check_path(arguments[0]), self._member(arguments[1])
            if not self._is_plain_write(view, path, datatype, arguments[2]):
                inner = MemberView(view, path, datatype.code)
                return datatype.touches(inner, arguments[2], tuple(arguments[3:]))
            operation = "set"
        found: list[Entry] = []
        if operation in ("set", "update") and arguments:
            is_set = operation == "set"
            for path in [check_path(arguments[0])] if is_set else self.update_paths(*arguments[:2]):
                found += view.slot(member_field(path, RegisterType.code))
                found += forms.entries_above(path) + forms.entries_in_place_of(path)
            return tuple({entry[0]: entry for entry in found}.values())
        prefix = _prefix(*arguments[:1]) if operation == "delete" else ()
        for kind, member in self.members_below(view, prefix):
            found += kind.touches(member, "delete", ())
        return (*found, *forms.entries_above(prefix))

    def in_held_forms(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> tuple[Any, ...]:
        """Return the arguments with paths in the Unicode form of the existing members."""
        if operation == "update" and arguments and type(arguments[0]) is dict:
            above = self._held_path(view, _prefix(*arguments[1:2]))
            values = {
                name
                if type(name) is str and name.isascii()
                else self._held_path(view, check_path([*above, name]))[-1]: value
                for name, value in arguments[0].items()
            }
            return (values, above) if above else (values,)
        if operation not in ("set", "apply", "delete") or not arguments or arguments[0] == ():
            return arguments
        if operation == "set" and type(arguments[0]) is str and arguments[0].isascii():
            return arguments
        path = self._held_path(view, check_path(arguments[0]))
        if operation != "apply" or len(arguments) < 3:
            return (path, *arguments[1:])
        datatype = self._member(arguments[1])
        inner = datatype.in_held_forms(
            MemberView(view, path, datatype.code), arguments[2], tuple(arguments[3:])
        )
        return (path, *arguments[1:3], *inner)

    def _held_path(self, view: WriteView, path: Path) -> Path:
        """Return a path in the Unicode form that the map holds, or as given if it holds none.

        Nested and typed members count too, which may take a scan of all members.
        """

        def is_plain(form: Path) -> bool:
            return bool(view.slot(member_field(form, RegisterType.code)))

        held = held_form(path, is_plain)
        if not other_forms(path) or is_plain(held):
            return held
        if len(path) == 1 and not cast("MapView", view).holds_paths:
            return held
        if view.field_count > _FIELDS_LOOKED_AT:
            return held
        # Names above a member have no field of their own, so all members have to be read.
        members = {m.path for field, _ in view.fields() if (m := parse_field(field)) is not None}
        above = {member[:size] for member in members for size in range(1, len(member) + 1)}
        held = ()
        for name in path:
            below = {member[-1] for member in above if member[:-1] == held}
            held = (*held, held_form(name, below.__contains__))
        return held

    def replaced_in(
        self, place: FieldSlots, field: Field, dot: int, value: Any, superseded: Iterable[int]
    ) -> Iterable[tuple[int, int]]:
        """Return the result of the member's ``replaced``; ``place`` is that of the whole map."""
        if lone_name(field) is not None:
            return ()
        member = parse_field(field)
        datatype = None if member is None else self.members_by_code.get(member.datatype)
        if member is None or datatype is None or not datatype.collectible:
            return ()

        def rest() -> Iterator[Entry]:
            for name, slot in place.items():
                other = parse_field(name)
                if other is not None and other[:2] == member[:2]:
                    yield from as_siblings(slot)

        return datatype.replaced(as_siblings(place.get(field)), rest, dot, value, superseded)

    def contests(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> Iterator[tuple[str, tuple[Entry, ...]]]:
        """Yield the places that the operation writes where several entries are a conflict."""
        paths: Iterable[Path] = ()
        code = RegisterType.code
        if operation == "set" and arguments:
            paths = [check_path(arguments[0])]
        elif operation == "update" and arguments:
            paths = self.update_paths(*arguments[:2])
        elif operation == "apply" and len(arguments) >= 3:
            paths, code = [check_path(arguments[0])], self._member(arguments[1]).code
        elif operation == "delete":
            for kind, member in self.members_below(view, _prefix(*arguments[:1])):
                if kind.conflicting:
                    yield from kind.contests(member, operation, arguments)
        datatype = self.members_by_code[code]
        if datatype.conflicting:
            for path in paths:
                yield from datatype.contests(MemberView(view, path, code), operation, arguments)

    def set(self, view: MapView, path: Any, value: Any) -> int:
        """Write a plain value at a path, in place of what was observed there; returns its dot."""
        names, frozen = check_path(path), freeze(value)
        if (len(names) > 1 or view.holds_paths) and not view.restores:
            forms = Forms(view, self.members_by_code)
            about = forms.persons_of_part(names) if view.observed else ()
            if (dot := forms.write_into_dict(names[:-1], {names[-1]: frozen})) is not None:
                return dot
            self._remove_empty_dicts(view, names)
            return forms.write_into_members(names, frozen) or put_plain(view, names, frozen, about)
        if len(names) > 1:
            self._remove_empty_dicts(view, names)
        return put_plain(view, names, frozen)

    def _remove_empty_dicts(self, view: MapView, path: Path) -> None:
        """Remove empty dicts above a path, which would be shown beside the new member."""
        for size in range(1, len(path)):
            field = member_field(path[:size], RegisterType.code)
            view.remove(view.supersede([e for e in view.slot(field) if e[1] == {}]), field)

    def update(self, view: MapView, values: Any, path: Any = ()) -> int:
        """Write a plain value under each name of a dict; returns the number of values.

        With ``path`` the names are written below it. Raises before any value is written.
        """
        paths = self.update_paths(values, path)
        frozen = dict(zip(paths, map(freeze, values.values()), strict=True))
        forms = Forms(view, self.members_by_code)
        if paths and (len(paths[0]) > 1 or view.holds_paths) and not view.restores:
            if len(paths[0]) > 1:
                frozen = {at: v for at, v in frozen.items() if not forms.holds_for_others(at, v)}
            named = {names[-1]: value for names, value in frozen.items()}
            if not named or forms.write_into_dict(paths[0][:-1], named) is not None:
                return len(paths)
            frozen = {at: v for at, v in frozen.items() if not forms.write_into_members(at, v)}
        self._remove_empty_dicts(view, paths[0] if paths else ())
        if not view.put_each({member_field(at, RegisterType.code): v for at, v in frozen.items()}):
            for at, value in frozen.items():
                if view.restores or not forms.holds_for_others(at, value):
                    put_plain(view, at, value)
        return len(paths)

    @staticmethod
    def update_paths(values: Any, path: Any = ()) -> list[Path]:
        """Return the paths that an update writes; raises ``InvalidValue`` if it is not a dict."""
        if type(values) is not dict:
            raise InvalidValue(
                f"an update is a dict, not {type(values).__name__}", hint="pass names and values"
            )
        above = _prefix(path)
        return [check_path([*above, name]) for name in values]

    def apply_member(
        self, view: MapView, path: Any, type_name: Any, operation: str, *arguments: Any
    ) -> Any:
        """Carry out an operation of a typed member; returns its result."""
        datatype, names = self._member(type_name), check_path(path)
        if self._is_plain_write(view, names, datatype, operation) and len(arguments) == 1:
            return self.set(view, names, *arguments)
        if operation != "delete":
            self._remove_empty_dicts(view, names)
            if not view.restores:
                forms = Forms(view, self.members_by_code)
                return forms.apply(datatype, names, operation, arguments)
        return datatype.apply(MemberView(view, names, datatype.code), operation, arguments)

    @staticmethod
    def _is_plain_write(view: WriteView, path: Path, datatype: DataType, operation: Any) -> bool:
        """Return whether an operation of a member is the same as ``set`` of the map.

        A write over observed entries of a register is not: it settles just these.
        """
        if datatype.code != RegisterType.code or operation != "set":
            return False
        held = view.slot(member_field(path, RegisterType.code))
        return not any(entry[0] in (view.observed or ()) for entry in held)

    def _member(self, type_name: Any) -> DataType:
        datatype = self.members.get(type_name) if type(type_name) is str else None
        if datatype is None:
            raise UnknownName(
                f"a map has no members of type {type_name!r:.60}",
                hint=f"it may have {', '.join(sorted(self.members))}; maps nest by path",
            )
        return datatype

    def delete(self, view: MapView, path: Any = ()) -> None:
        """Remove the observed entries at a path and below it; without a path, in the whole map.

        Raises the errors of a typed member that may not be deleted.
        """
        if prefix := _prefix(path):
            if not view.restores:
                Forms(view, self.members_by_code).remove_from_dicts(prefix)
            members = self.members_below(view, prefix)
        else:
            held = list(view.fields())
            view.remove_each([one for one in held if lone_name(one[0]) is not None])
            others = [field for field, _ in held if lone_name(field) is None]
            members = self._members_of(view, others) if others else []
        for datatype, member in members:
            datatype.apply(member, "delete", ())

    def leaves_behind(self, segment: Segment) -> bool:
        """Return whether a typed member in the segment may need garbage collection."""
        return any(True for _ in self.left_behind(segment))

    def left_behind(self, segment: Segment) -> Iterator[tuple[str, Field | None]]:
        """Yield the fields of typed members that ``collect`` has to examine later."""
        if segment.values is None or are_lone(segment.fields):
            return
        for key, field, value in zip(
            segment.key_column, segment.fields, segment.values, strict=False
        ):
            if type(field) is bytes and field[0] == ARRAY_OF_ONE:
                continue
            member = parse_field(field)
            datatype = None if member is None else self.members_by_code.get(member.datatype)
            if datatype is not None and datatype.collectible:
                own = replace(segment, count=1, keys=key, fields=(field,), values=(value,))
                if datatype.leaves_behind(own):
                    yield key, field

    def collect(self, view: WriteView, stable: Callable[[int], bool]) -> None:
        """Run the garbage collection of each typed member."""
        for datatype, member in self.members_below(view):
            if datatype.collectible:
                if datatype.code == DocumentType.code:
                    # A document needs all its fields: compaction and removals span several.
                    member = MemberView(view, member.path, member.datatype)
                datatype.collect(member, stable)

    def members_below(
        self, view: WriteView, prefix: Path = ()
    ) -> list[tuple[DataType, MemberView]]:
        """Return every member at or below a path, each with its datatype, in a fixed order.

        The cost does not depend on members elsewhere in the map.
        """
        if prefix:
            fields: list[Field] = [name for name, _ in view.fields(prefixes_below(prefix))]
            plain = member_field(prefix, RegisterType.code)
            if view.slot(plain):
                fields.append(plain)
        else:
            fields = [name for name, _ in view.fields()]
        return self._members_of(view, fields)

    def _members_of(
        self, view: WriteView, fields: Iterable[Field]
    ) -> list[tuple[DataType, MemberView]]:
        """Return the members to which some fields belong."""
        return [
            (self.members_by_code[code], MemberView(view, path, code, inner))
            for (path, code), inner in group_fields(fields)
            if code in self.members_by_code
        ]

    def places(self, place: FieldSlots | None) -> dict[tuple[Path, int], Any]:
        """Return each member's own place, by path and datatype code: a slot, or its fields."""
        found: dict[tuple[Path, int], Any] = {}
        for field, slot in (place or {}).items():
            self._add_slot(found, field, slot)
        return found

    def _add_slot(self, found: dict[tuple[Path, int], Any], field: Field, slot: Slot) -> None:
        """Add one slot to the place of its member; unknown fields are ignored."""
        member = parse_field(field)
        datatype = None if member is None else self.members_by_code.get(member.datatype)
        if member is None or datatype is None or datatype.nested is (member.field is None):
            return
        if member.field is None:
            found[member.path, member.datatype] = slot
        else:
            found.setdefault((member.path, member.datatype), {})[member.field] = slot

    def exists(self, place: FieldSlots | None, reader: Reader) -> bool:
        """Return whether any member is visible."""
        # Nearly always the first field decides. Nested members need all their fields.
        nested: dict[Field, Slot] = {}
        for field, slot in (place or {}).items():
            for (_, code), inner in self.places({field: slot}).items():
                datatype = self.members_by_code[code]
                if datatype.nested:
                    nested[field] = slot
                elif datatype.exists(inner, reader):
                    return True
        return any(
            self.members_by_code[code].exists(inner, reader)
            for (_, code), inner in self.places(nested).items()
        )

    def may_expire(self, operation: str, arguments: tuple[Any, ...]) -> bool:
        """Return whether an operation may have an expiry; typed members decide for themselves.

        A delete may not, since it writes baselines and removals.
        """
        if operation == "apply" and len(arguments) >= 3:
            return self._member(arguments[1]).may_expire(arguments[2], tuple(arguments[3:]))
        return operation != "delete"

    def conflicts(self, place: FieldSlots | None, reader: Reader) -> Iterator[SlotEntries]:
        """Yield the members that hold concurrent values."""
        for field, slot in (place or {}).items():
            if type(slot) is not Siblings:
                continue
            member = parse_field(field)
            datatype = None if member is None else self.members_by_code.get(member.datatype)
            if member is not None and datatype is not None and datatype.conflicting:
                entries, own = reader.live(slot), reader.of_member(field)
                if datatype.code != RegisterType.code:
                    if is_conflict(entries):
                        yield field, entries
                elif own.hides_any(entries) and _stamp(member.path, entries, own) is ABSENT:
                    yield field, entries

    def value(self, place: FieldSlots | None, reader: Reader) -> dict[str, Any]:
        """Return the members as a nested dict."""
        return finish(self.value_in_slices((place or {}).items(), reader, []))

    def also(self, place: FieldSlots | None, reader: Reader) -> tuple[str, ...]:
        """Return the paths at which forms clash, each joined by ``/``."""
        displaced: list[str] = []
        finish(self.value_in_slices((place or {}).items(), reader, displaced))
        return tuple(displaced)

    def clashes(
        self, place: FieldSlots, path: Path, reader: Reader
    ) -> Generator[None, None, Clashes]:
        """Return the clashes at and below a path; ``place`` has the fields there."""
        clashes: Clashes = {}
        yield from self._read_shared({path: {}}, place.items(), reader, clashes)
        return clashes

    def value_in_slices(
        self, place: Places, reader: Reader, also: list[str]
    ) -> Generator[None, None, dict[str, Any]]:
        """Return the members as a nested dict, a slice at a time."""
        root = _Node()
        plain, lists_one = root.plain, reader.lists_one
        others: dict[tuple[Path, int], Any] = {}
        held: Iterable[tuple[Field, Any]] = place
        parts: list[Iterable[tuple[Field, Slot]]] = []
        for part in sliced(held):
            parts.append(part)
            for field, slot in part:
                name = lone_name(field)
                if name is None:
                    self._add_slot(others, field, slot)
                elif type(slot) is tuple and slot[2].expires_at_us is None and not lists_one:
                    # The usual case: one value, without resolver and expiry.
                    value = slot[1]
                    plain[name] = value if type(value) in SCALARS else thaw(value)
                elif entries := reader.live(slot):
                    plain[name] = thaw(reader.of_member(field).resolve(entries))
            yield
        for members in sliced(others.items()):
            for (path, code), inner in members:
                yield from self._put_in(root, path, self.members_by_code[code], inner, reader)
            yield
        shared: dict[Path, dict[str, Any]] = {}
        value = yield from self._render(root, (), shared)
        if shared:
            clashes: Clashes = {}
            yield from self._read_shared(shared, chain.from_iterable(parts), reader, clashes)
            also += [DISPLACED + "/".join(path) for path in sorted(clashes)[:MOST_DISPLACED]]
        return value

    def _put_in(
        self, root: _Node, path: Path, datatype: DataType, inner: Any, reader: Reader
    ) -> Generator[None]:
        """Add the value of one member to the reading, if it is visible."""
        if not datatype.exists(inner, reader):
            return
        node = root
        for name in path[:-1]:
            node = node.below.setdefault(name, _Node())
        value = yield from _member_value(path, datatype, inner, reader)
        if datatype.code == RegisterType.code:
            node.plain[path[-1]] = value
        else:
            node.below.setdefault(path[-1], _Node()).typed.append(value)

    def _render(
        self, node: _Node, path: Path, shared: dict[Path, dict[str, Any]]
    ) -> Generator[None, None, dict[str, Any]]:
        """Return the names below a node as a dict.

        A name with several forms is left as ``None``; ``shared`` gets its path and that dict.
        """
        shown: dict[str, Any] = {}
        below, plain = node.below, node.plain
        names = yield from sorted_in_slices(list(plain | below if below else plain))
        for part in sliced(names):
            for name in part:
                child = below.get(name)
                if child is None:
                    shown[name] = plain[name]
                elif (name in plain) + len(child.typed) + bool(child.below or child.plain) > 1:
                    shown[name], shared[*path, name] = None, shown
                elif child.typed:
                    shown[name] = child.typed[0]
                else:
                    shown[name] = yield from self._render(child, (*path, name), shared)
            if len(part) == SLICE:
                yield
        return shown

    def _read_shared(
        self, shared: Mapping[Path, dict[str, Any]], place: Places, reader: Reader, clashes: Clashes
    ) -> Generator[None]:
        """Read the names with several forms into the dicts that ``shared`` has for their paths."""
        members: dict[tuple[Path, int], Any] = {}
        for part in sliced(place):
            for field, slot in part:
                self._add_slot(members, field, slot)
            yield
        forms: dict[Path, list[Form]] = {path: [] for path in shared}
        for some in sliced(members.items()):
            for (path, code), inner in some:
                datatype = self.members_by_code[code]
                tops = [path[:size] for size in range(1, len(path) + 1) if path[:size] in shared]
                if tops and datatype.exists(inner, reader):
                    value = yield from _member_value(path, datatype, inner, reader)
                    slots = [*inner.values()] if datatype.nested else [inner]
                    entries = live_entries(slots, reader)
                    forms[tops[0]].append(Form(path, code, value, entries, len(path)))
            yield
        by_trust = reader.trust_ordered
        for path, parent in shared.items():
            parent[path[-1]] = yield from read_name(path, forms[path], clashes, by_trust=by_trust)


def _member_value(
    path: Path, datatype: DataType, inner: Any, reader: Reader
) -> Generator[None, None, Any]:
    """Return the value of a visible member; ``inner`` is its slot, or its slots by field."""
    if isinstance(datatype, NestedType) and len(inner) > SLICE:
        return (yield from datatype.value_in_slices(inner.items(), reader, []))
    if datatype.code == RegisterType.code and type(inner) is Siblings:
        reader = reader.of_member(member_field(path, datatype.code))
        if (stamp := _stamp(path, reader.live(inner), reader)) is not ABSENT:
            return stamp
    return datatype.value(inner, reader)


def _stamp(path: Path, entries: tuple[Entry, ...], reader: Reader) -> Any:
    """Return the merge of a nested member such as ``updated_at``, as in a dict; else ``ABSENT``."""
    if len(path) < 2 or len(entries) < 2 or reader.policy.resolver != EDITS:
        return ABSENT
    if describing(reader.schemas, [value for _, value, _ in entries]).how:
        return ABSENT
    return stamp_among(path[-1], entries) if most_trusted(entries) == entries else ABSENT


def _prefix(path: Any = ()) -> Path:
    """Return a path whose members are addressed; only an empty tuple stands for the whole map."""
    return () if path == () and type(path) is tuple else check_path(path)
