"""Keeps each name of a map in one form, so that a write that was accepted is read.

A name holds a plain value, or a typed member, or the members below it. A plain write replaces the
other forms at and below its path, and those above it that are no dicts. A path that leads into a
dict changes that dict. An operation of a typed member replaces no value: it is refused instead.

One entry has one expiry and one list of subjects, and holds no typed member. Where a write into a
dict would break that, the dict is *split*: each of its other parts becomes a member of its own,
with the expiry and the subjects of the dict.

Only the writer applies these rules. Concurrent writes, and writes that an undo, a rescue or an
import repeats, can still leave several forms, all of which a reading shows: see ``map``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import lru_cache, partial
from typing import Any, Final

from crdtmem.crdt.datatypes.base import DataType, MapView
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
from crdtmem.crdt.edits import ABSENT
from crdtmem.crdt.entries import Entry, Field, as_slot
from crdtmem.crdt.text.spelling import held_form
from crdtmem.errors import Forbidden, InvalidValue

_REGISTER: Final = RegisterType()
_PLAIN: Final = RegisterType.code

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

    def put_each(self, held: Mapping[Field, Any]) -> None:
        """Stage an entry without an expiry in each field."""
        for field, value in held.items():
            self.put(value, self.supersede(self.slot(field)), field)


class _Unobserved(MemberView):
    """A dict that lacks the written names, so that the writer's ``Observed`` is not about it."""

    __slots__ = ()

    @property
    def observed(self) -> None:
        """Nothing, as for a blind write."""

    def supersede(self, entries: Iterable[Entry]) -> tuple[int, ...]:
        """Return the dots of the entries that the author's trust may displace."""
        return self.supersede_all(entries)


def put_plain(view: MapView, path: Path, frozen: Any) -> int:
    """Write a plain member over its observed entries, as a register does; return its dot."""
    field = member_field(path, _PLAIN)
    return view.put(frozen, view.supersede(view.slot(field)), field)


class Forms:
    """The forms in which one map holds its names, as one operation finds them."""

    __slots__ = ("_kinds", "_view")

    def __init__(self, view: MapView, kinds: Mapping[int, DataType]) -> None:
        self._view = view
        self._kinds = kinds

    def write_into_dict(self, above: Path, values: Mapping[str, Any]) -> int | None:
        """Write frozen values below a path that leads into a dict; return the dot of that dict.

        Returns ``None`` if the caller has to write them as members. Nothing hides them then.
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
        if self._view.holds_paths:
            for name in values:
                for member in self._rivals((*above, name), _PLAIN):
                    self._replace(member)
        return None

    def remove_from_dicts(self, path: Path) -> None:
        """Remove a path from the dicts that hold it, if the writer has observed them."""
        for size in range(1, len(path)):
            held = MemberView(self._view, path[:size], _PLAIN)
            whole, steps = self._dict_of((_REGISTER, held)), path[size:]
            if whole is None or _part(whole, steps) is ABSENT:
                continue
            self._require_trust((_REGISTER, held))
            live, rest = held.live(), _with_parts(whole, steps[:-1], {steps[-1]: ABSENT})
            if len(held.supersede(live)) < len(live):
                continue
            if self._view.is_like(live):
                _REGISTER.set(held, rest)
            else:
                field = member_field(held.path, _PLAIN)
                self._view.put_like(live, rest, held.supersede(held.slot()), field)

    def apply(self, kind: DataType, path: Path, operation: str, arguments: tuple[Any, ...]) -> Any:
        """Carry out an operation of a typed member, and return its result.

        Raises ``InvalidValue`` if it would create the member in the place of a value.
        """
        own = MemberView(self._view, path, kind.code)
        others = [*self._above(path[:-1]), *self._rivals(path, kind.code)]
        if not others or self._is_shown((kind, own)):
            return kind.apply(own, operation, arguments)
        result = kind.apply(own, operation, arguments)
        if not self._is_shown((kind, own)):
            return result
        for other, held in others:
            steps = path[len(held.path) :]
            value = self._value_of(held) if other.code == _PLAIN else ABSENT
            if len(held.path) > len(path) or not _has_room(value, steps):
                raise InvalidValue(
                    f"{own.key!r:.80} cannot become a {kind.name}, because {held.key!r:.80} holds "
                    + ("a plain value" if other.code == _PLAIN else f"a {other.name}"),
                    hint="remove that member first, or use another name",
                )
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
        """Yield the members that readers see along a path, unless members below them hide them."""
        for size in range(1, len(above) + 1):
            path = above[:size]
            found = self._shown(prefixes_at(path), path)
            if found and not self._shown(prefixes_inside(path)):
                yield from found

    def _rivals(self, path: Path, datatype: int) -> list[_Member]:
        """Return the members below a path, and those of other datatypes at it, that readers see."""
        prefixes = _rival_prefixes(path, datatype, tuple(self._kinds))
        return self._shown(prefixes, None if datatype == _PLAIN else path)

    def _shown(self, prefixes: tuple[bytes, ...], plain: Path | None = None) -> list[_Member]:
        """Return the visible members whose fields have a prefix, and the plain one at a path."""
        view = self._view
        fields = [field for field, _ in view.fields(prefixes)] if view.holds_paths else []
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
        kind, held = member
        place: Any = as_slot(list(held.slot())) if not kind.nested else None
        if kind.nested:
            place = {field: as_slot(list(entries)) for field, entries in held.fields()}
        return bool(place) and kind.exists(place, self._view.reader())

    def _value_of(self, held: MemberView) -> Any:
        """Return the frozen value of a plain member.

        If the resolver shows no dict, for example because it lists all values, the latest dict.
        """
        live = held.live()
        if len(live) < 2:
            return live[0][1] if live else None
        shown = self._view.reader().resolve(live)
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
        trusts = [
            stamp.trust
            for field in fields
            for _, value, stamp in kind.noticed(held.live(field), None)
            if value != {}
        ]
        if (needed := max(trusts, default=view.trust)) > view.trust:
            raise Forbidden(
                f"{held.key!r:.80} holds data of trust {needed}, which a write of trust "
                f"{view.trust} may not change or hide",
                hint=f"write with a trust of at least {needed}, or under another name",
                trust=needed,
            )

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
def _rival_prefixes(path: Path, datatype: int, codes: tuple[int, ...]) -> tuple[bytes, ...]:
    """Return the prefixes of the fields below a path, and of other typed members at it."""
    if datatype == _PLAIN:
        return prefixes_inside(path) + prefixes_at(path)
    others = [prefixes_at(path, code) for code in codes if code not in (datatype, _PLAIN)]
    return sum(others, prefixes_inside(path))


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
