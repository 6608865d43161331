"""Keeps each name of a map in one form, so that a write that was accepted is read.

A name holds a plain value, or a typed member, or the members below it. A plain write replaces the
other forms at and below its path, and those above it that are no dicts. A path that leads into a
dict changes that dict, and a dict over members writes the members that differ, so concurrent edits
merge in either form. An operation of a typed member replaces no value: it is refused instead.

One entry has one expiry and one list of subjects, and holds no typed member. Where a write into a
dict would break that, the dict is *split*: each of its other parts becomes a member of its own,
with the expiry and the subjects of the dict. A write of several names leaves those members alone
that it does not change and that are about other persons.

Only the writer applies these rules. Concurrent writes, and writes that an undo, a rescue or an
import repeats, can still leave several forms, which ``member_clashes`` reads.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import lru_cache, partial
from typing import Any, Final

from crdtmem.crdt.codec import freeze
from crdtmem.crdt.datatypes.base import DataType, MapView, require_trust_for
from crdtmem.crdt.datatypes.member import (
    MemberView,
    Path,
    check_path,
    group_fields,
    member_field,
    prefixes_at,
    prefixes_inside,
)
from crdtmem.crdt.datatypes.register import RegisterType
from crdtmem.crdt.edits import ABSENT, is_same
from crdtmem.crdt.entries import Entry, Field, as_slot
from crdtmem.crdt.resolvers import EDITS
from crdtmem.crdt.subjects import persons_of
from crdtmem.crdt.text.spelling import held_form
from crdtmem.errors import InvalidValue, LimitExceeded

_REGISTER: Final = RegisterType()
_PLAIN: Final = RegisterType.code

_MOST_NEW_NAMES: Final = 1_000
"""A dict that adds more names replaces the members, since each name would take a delta."""

_Member = tuple[DataType, MemberView]


class _Lasting(MemberView):
    """A member that a write replaces. What its delete leaves must not expire with that write."""

    __slots__ = ()

    def put(
        self,
        value: object,
        superseded: Iterable[int] = (),
        field: Field | None = None,
        **given: Any,
    ) -> int:
        """Stage an entry without an expiry."""
        return super().put(value, superseded, field, **{**given, "lasting": True})


class _Unobserved(MemberView):
    """A dict that lacks the written names, so that the writer's ``Observed`` is not about it."""

    __slots__ = ()

    @property
    def observed(self) -> None:
        """Nothing, as for a blind write."""

    def supersede(self, entries: Iterable[Entry]) -> tuple[int, ...]:
        """Return the dots of the entries that the author's trust may displace."""
        return self.supersede_all(entries)


def put_plain(view: MapView, path: Path, frozen: Any, about: Collection[str] = ()) -> int:
    """Write a plain member over its observed entries, as a register does; return its dot."""
    field = member_field(path, _PLAIN)
    return view.put(frozen, view.supersede(view.slot(field)), field, about=about)


class Forms:
    """The forms in which one map holds its names, as one operation finds them."""

    __slots__ = ("_kinds", "_view")

    def __init__(self, view: MapView, kinds: Mapping[int, DataType]) -> None:
        self._view = view
        self._kinds = kinds

    def holds_for_others(self, path: Path, value: Any) -> bool:
        """Return whether a plain member about other persons shows a value at a path already."""
        for size in range(1, len(path) + 1):
            if self._is_of_others(self._view.slot(member_field(path[:size], _PLAIN))):
                held = MemberView(self._view, path[:size], _PLAIN)
                if held.live() and is_same(_part(self._value_of(held), path[size:]), value):
                    return True
        return False

    def persons_of_part(self, path: Path) -> frozenset[str]:
        """Return the persons of an observed dict that holds a path, as ``persons_of_edit`` does."""
        observed = self._view.observed or ()
        return self._view.persons_of_edit([
            entry
            for _, held in self._above(path[:-1])
            for entry in held.live()
            if entry[0] in observed and _part(entry[1], path[len(held.path) :]) is not ABSENT
        ])  # fmt: skip

    def write_into_dict(self, above: Path, values: Mapping[str, Any]) -> int | None:
        """Write frozen values below a path that leads into a dict; return the dot of that dict.

        Returns ``None`` if the caller has to write them as members: see ``write_into_members``.
        """
        for member in self._above(above):
            _, held = member
            whole = self._dict_of(member)
            if whole is None:
                self._replace(member)
                continue
            self._require_trust(member)
            steps = above[len(held.path) :]
            if not any(_part(whole, (*steps, name)) is not ABSENT for name in values):
                held = _Unobserved(self._view, held.path, _PLAIN)
            if whole and self._view.is_like(held.live()):
                return _REGISTER.set(held, _with_parts(whole, steps, values))
            self._split(held, whole, steps, values)
        return None

    def write_into_members(self, path: Path, value: Any) -> int | None:
        """Write a frozen value into the nested or typed members at a path; return a dot of it.

        Returns ``None`` if the caller has to write it as a plain member. No other form is left at
        the path then.
        """
        if not self._view.holds_paths:
            return None
        was_in_dict, rivals = self._make_room(path), self._rivals(path, _PLAIN)
        if not rivals:
            return None
        members = [*rivals, *self._shown((), path)]
        for member in rivals:
            self._require_trust(member)
        is_clash = (was_in_dict or len(members) > 1) and all(h.path == path for _, h in members)
        is_of_others = rivals[0][1].path == path and self._is_of_others(self._live(rivals[0]))
        if (is_clash or (is_of_others and len(members) == 1)) and self._shows(rivals[0], value):
            # The write chooses, or repeats, this typed member. If any could be kept, and not only
            # the first, two regions could each remove the other's choice.
            return self._keep_only(rivals[0], members)
        if (dot := self._write_names(path, value, members)) is not None:
            return dot
        for member in rivals:
            self._replace(member)
        return None

    def _write_names(self, path: Path, value: Any, members: list[_Member]) -> int | None:
        """Write a dict over the members below its path, name by name; return a dot of it.

        Returns ``None``, and writes nothing, if the value has to be stored whole.
        """
        by_name: dict[str, list[_Member]] = {}
        for member in members:
            if len(member[1].path) > len(path):
                by_name.setdefault(member[1].path[len(path)], []).append(member)
        if not by_name or not _fits_members(path, value, by_name):
            return None
        if not (self._merges_names or any(map(self._is_of_others, map(self._live, members)))):
            return None
        # A dict may have one name in two Unicode forms.
        absent = by_name.keys() - value.keys()
        parts = {
            name if name in by_name else held_form(name, absent.__contains__): part
            for name, part in value.items()
        }
        for member in members:
            if len(member[1].path) == len(path) or member[1].path[len(path)] not in parts:
                self._replace(member)
        return max([self._write_part((*path, n), parts[n], by_name.get(n, [])) for n in parts])

    def _write_part(self, path: Path, value: Any, members: list[_Member]) -> int:
        """Write one name of a dict over the members at and below it, unless it is unchanged."""
        if (dot := self._write_names(path, value, members)) is not None:
            return dot
        for member in members:
            if member[1].path == path and self._is_unchanged(member, value):
                return self._keep_only(member, members)
        if members and self._is_only_overtaken(path, value, members):
            return max([entry[0] for member in members for entry in self._live(member)])
        for kind, held in members:
            if kind.code != _PLAIN or held.path != path:
                self._replace((kind, held))
        return put_plain(self._view, path, value)

    def _keep_only(self, kept: _Member, members: list[_Member]) -> int:
        """Remove all members but one, and return a dot of that one."""
        for member in members:
            if member is not kept:
                self._replace(member)
        return max(entry[0] for entry in self._live(kept))

    def _is_unchanged(self, member: _Member, value: Any) -> bool:
        """Return whether a write of a value leaves a member as it is, and settles nothing."""
        view, live = self._view, tuple(self._live(member))
        if member[0].conflicting and view.observed is not None and len(member[1].slot()) > 1:
            return False
        is_trusted = all(stamp.trust >= view.trust for _, _, stamp in live)
        stays = self._is_of_others(live) or (is_trusted and view.is_like(live))
        return stays and self._shows(member, value)

    def _is_only_overtaken(self, path: Path, value: Any, members: list[_Member]) -> bool:
        """Return whether a write repeats a value that it has read, and that has changed since."""
        view, live = self._view, [entry for member in members for entry in self._live(member)]
        if not view.observed or not view.observed.isdisjoint([entry[0] for entry in live]):
            return False
        read = view.as_read(member_field(path, _PLAIN))
        stays = self._is_of_others(read) or view.is_like(read)
        return len(read) == 1 and is_same(read[0][1], value) and stays

    def _shows(self, member: _Member, value: Any) -> bool:
        return is_same(freeze(member[0].value(_place_of(member), member[1].reader())), value)

    def _is_of_others(self, entries: Iterable[Entry]) -> bool:
        """Return whether any entry has other persons than the write; an unmarked one has none."""
        return any(persons_of([entry]) != self._view.subjects for entry in entries)

    @staticmethod
    def _live(member: _Member) -> list[Entry]:
        kind, held = member
        fields = [field for field, _ in held.fields()] if kind.nested else [None]
        return [entry for field in fields for entry in held.live(field)]

    @property
    def _merges_names(self) -> bool:
        """Whether concurrent edits of a dict merge; other resolvers choose among whole values."""
        return self._view.reader().policy.resolver == EDITS

    def _dicts_beside_members(self, above: Path) -> list[tuple[MemberView, dict[str, Any]]]:
        """Return the dicts along a path that are read together with members below them."""
        members = [one for size in range(len(above)) for one in self._shown((), above[: size + 1])]
        return [
            (member[1], whole)
            for member in members
            if (whole := self._dict_of(member)) and self._shown(prefixes_inside(member[1].path))
        ]

    def _make_room(self, path: Path) -> bool:
        """Clear a member's place in the dicts beside members; return whether any held its path."""
        dicts = self._dicts_beside_members(path[:-1])
        for held, whole in dicts:
            size = len(held.path) + 1
            while size < len(path) and type(_part(whole, path[len(held.path) : size])) is dict:
                size += 1
            # A value that clashes with members already stays listed.
            if size == len(path) or not self._shown(prefixes_inside(path[:size])):
                self._remove_from_dict(held.path, path[len(held.path) : size])
        return any(_part(whole, path[len(held.path) :]) is not ABSENT for held, whole in dicts)

    def remove_from_dicts(self, path: Path) -> None:
        """Remove a path from the dicts that hold it, if the writer has observed them."""
        for size in range(1, len(path)):
            self._remove_from_dict(path[:size], path[size:])

    def _remove_from_dict(self, path: Path, steps: Path) -> None:
        held = MemberView(self._view, path, _PLAIN)
        whole = self._dict_of((_REGISTER, held))
        if whole is None or _part(whole, steps) is ABSENT:
            return
        self._require_trust((_REGISTER, held))
        live, rest = held.live(), _with_parts(whole, steps[:-1], {steps[-1]: ABSENT})
        if len(held.supersede(live)) < len(live):
            return
        if self._view.is_like(live):
            _REGISTER.set(held, rest)
        else:
            self._view.put_like(live, rest, held.supersede(held.slot()), member_field(path, _PLAIN))

    def apply(self, kind: DataType, path: Path, operation: str, arguments: tuple[Any, ...]) -> Any:
        """Carry out an operation of a typed member, and return its result.

        Raises ``InvalidValue`` if it would create the member in the place of a value.
        """
        own = MemberView(self._view, path, kind.code)
        others = [*self._above(path[:-1]), *self._rivals(path, kind.code)]
        beside = [(_REGISTER, held) for held, _ in self._dicts_beside_members(path[:-1])]
        if not (others or beside) or self._is_shown((kind, own)):
            return kind.apply(own, operation, arguments)
        result = kind.apply(own, operation, arguments)
        if not self._is_shown((kind, own)):
            return result
        for other, held in (*beside, *others):
            steps = path[len(held.path) :]
            value = self._value_of(held) if other.code == _PLAIN else ABSENT
            if len(held.path) > len(path) or not _has_room(value, steps):
                raise InvalidValue(
                    f"{own.key!r:.80} cannot become a {kind.name}, because {held.key!r:.80} holds "
                    + ("a plain value" if other.code == _PLAIN else f"a {other.name}"),
                    hint="remove that member first, or use another name",
                )
            if (other, held) in beside:
                self._make_room(path)
                continue
            self._require_trust((other, held))
            whole = value if steps and type(value) is dict else {}
            self._split(_Unobserved(self._view, held.path, _PLAIN), whole, steps[:-1], steps[-1:])
        return result

    def entries_in_place_of(self, path: Path) -> list[Entry]:
        """Return the entries that show another form at or below a path."""
        rivals = self._rivals(path, _PLAIN) if self._view.holds_paths else ()
        return [entry for kind, held in rivals for entry in kind.touches(held, "delete", ())]

    def entries_above(self, path: Path) -> list[Entry]:
        """Return the entries of dicts that hold a path, and observed ones that may have held it."""
        observed = self._view.observed or ()
        return [
            entry
            for size in range(1, len(path))
            for entry in self._view.slot(member_field(path[:size], _PLAIN))
            if entry[0] in observed or _part(entry[1], path[size:]) is not ABSENT
        ]

    def _above(self, above: Path) -> Iterator[_Member]:
        """Yield the members that readers see along a path, unless there are members below them."""
        for size in range(1, len(above) + 1):
            path = above[:size]
            found = self._shown(prefixes_at(path), path)
            if found and not self._shown(prefixes_inside(path)):
                yield from found

    def _rivals(self, path: Path, datatype: int) -> list[_Member]:
        """Return the members below a path, and those of other datatypes at it, that readers see."""
        prefixes = rival_prefixes(path, datatype, tuple(self._kinds))
        return self._shown(prefixes, None if datatype == _PLAIN else path)

    def _shown(self, prefixes: tuple[bytes, ...], plain: Path | None = None) -> list[_Member]:
        """Return the visible members whose fields have a prefix, and the plain one at a path."""
        view = self._view
        fields = (
            [field for field, _ in view.fields(prefixes)] if prefixes and view.holds_paths else []
        )
        if plain is not None and view.slot(field := member_field(plain, _PLAIN)):
            fields.append(field)
        if not fields:
            return []
        members: list[_Member] = [
            (self._kinds[code], _Lasting(view, path, code, inner))
            for (path, code), inner in group_fields(fields)
            if code in self._kinds
        ]
        return [member for member in members if self._is_shown(member)]

    def _is_shown(self, member: _Member) -> bool:
        place = _place_of(member)
        return bool(place) and member[0].exists(place, self._view.reader())

    def _value_of(self, held: MemberView) -> Any:
        """Return the frozen value of a plain member.

        If the resolver shows no dict, for example because it lists all values, the latest dict.
        """
        live = held.live()
        if len(live) < 2:
            return live[0][1] if live else None
        shown = held.reader().resolve(live)
        dicts = [entry for entry in live if type(entry[1]) is dict]
        if type(shown) is dict or not dicts:
            return shown
        return max(dicts, key=lambda entry: (entry[2].order, entry[0]))[1]

    def _dict_of(self, member: _Member) -> dict[str, Any] | None:
        value = self._value_of(member[1]) if member[0].code == _PLAIN else None
        return value if type(value) is dict else None

    def _replace(self, member: _Member) -> None:
        self._require_trust(member)
        member[0].apply(member[1], "delete", ())

    def _require_trust(self, member: _Member) -> None:
        """Raise ``Forbidden`` for a member that stays, and would hide the write or be hidden."""
        (kind, held), view = member, self._view
        if not view.trust_ordered:
            return
        fields = [field for field, _ in held.fields()] if kind.nested else [None]
        noticed = [entry for field in fields for entry in kind.noticed(held.live(field), None)]
        require_trust_for(held.key, view.trust, [entry for entry in noticed if entry[1] != {}])

    def _split(
        self, held: MemberView, whole: dict[str, Any], steps: Path, names: Collection[str]
    ) -> None:
        """Replace a dict by members for all its parts, except some names below ``steps``."""
        view, live = self._view, held.live()
        parts = [
            (check_path((*held.path, *path)), part) for path, part in _others(whole, steps, names)
        ]
        if parts and len(held.supersede(live)) < len(live):
            # The writer has not seen this dict, so both forms stay, as after concurrent writes.
            return
        for path, part in parts:
            field = member_field(path, _PLAIN)
            part_of = partial(_part, steps=path[len(held.path) :])
            view.put_like(live, part, view.supersede_all(view.slot(field)), field, part_of)
        held.remove(held.supersede(held.slot()))


@lru_cache(maxsize=256)
def rival_prefixes(path: Path, datatype: int, codes: tuple[int, ...]) -> tuple[bytes, ...]:
    """Return the prefixes of the fields below a path, and of other typed members at it."""
    if datatype == _PLAIN:
        return prefixes_inside(path) + prefixes_at(path)
    others = [prefixes_at(path, code) for code in codes if code not in (datatype, _PLAIN)]
    return sum(others, prefixes_inside(path))


def _place_of(member: _Member) -> Any:
    """Return the slot of a member, or its slots by field."""
    kind, held = member
    if kind.nested:
        return {field: as_slot(list(entries)) for field, entries in held.fields()}
    return as_slot(list(held.slot()))


def _fits_members(path: Path, value: Any, held: Collection[str]) -> bool:
    """Return whether a value is a dict whose names can be members below a path."""
    if type(value) is not dict or not 0 < len(value) <= len(held) + _MOST_NEW_NAMES:
        return False
    try:
        return all(check_path((*path, name)) for name in value)
    except InvalidValue, LimitExceeded:
        # The names of a dict are free: for example, one may be empty.
        return False


def _name_in(whole: dict[str, Any], name: str) -> str:
    return held_form(name, whole.__contains__)


def _part(value: Any, steps: Path) -> Any:
    """Return the part of a value at a path, or ``ABSENT``."""
    for name in steps:
        value = value.get(_name_in(value, name), ABSENT) if type(value) is dict else ABSENT
    return value


def _has_room(value: Any, steps: Path) -> bool:
    """Return whether a typed member at a path within a plain value would replace no content."""
    for name in steps:
        if type(value) is not dict:
            break
        value = value.get(_name_in(value, name))
    return value is None or value == {}


def _with_parts(value: Any, steps: Path, parts: Mapping[str, Any]) -> dict[str, Any]:
    """Return a frozen dict with other parts below a path; ``ABSENT`` removes a name."""
    whole = dict(value) if type(value) is dict else {}
    if steps:
        name = _name_in(whole, steps[0])
        parts = {name: _with_parts(whole.get(name), steps[1:], parts)}
    whole.update({_name_in(whole, name): part for name, part in parts.items()})
    return {name: whole[name] for name in sorted(whole) if whole[name] is not ABSENT}


def _others(value: Any, steps: Path, names: Collection[str]) -> Iterator[tuple[Path, Any]]:
    """Yield the largest parts of a dict that lie beside some names below ``steps``, by path."""
    if type(value) is not dict:
        return
    left_out = {_name_in(value, name) for name in steps[:1] or names}
    for name, part in value.items():
        if name not in left_out:
            yield (name,), part
        elif steps:
            yield from (((steps[0], *path), one) for path, one in _others(part, steps[1:], names))
