"""Addresses the members of a map, and lets any datatype live inside a map.

All members share the map's one level of fields. A field is the canonical MessagePack of its
address::

    [name, …]                                     a plain value at that path
    [[name, …], datatype]                         a flat member of that datatype
    [[name, …], datatype, field]                  one field of a nested member
    [[name, …], datatype, [replica, sequence]]    the same, where fields are dots

``MemberView`` gives a member's operations a ``WriteView`` that maps fields in this way, so that a
datatype works in a map as it does under a key.

Each place has exactly one field. Fields that this program cannot read are ignored.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from functools import cache, lru_cache
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import array_header
from crdtmem.crdt.codec import MAX_DEPTH, check_label, pack, unpack
from crdtmem.crdt.datatypes.base import OWN_DOT, Reader, WriteView
from crdtmem.crdt.datatypes.register import RegisterType
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, Entry, Field, FieldEntries
from crdtmem.crdt.field_order import begins_with
from crdtmem.crdt.folds import Folds
from crdtmem.errors import InvalidValue, LimitExceeded, MalformedFrame

Path = tuple[str, ...]

_NAME_LIMIT_BYTES: Final = 1024
_TYPED: Final = (b"\x92", b"\x93")
"""The first byte of typed members' fields: arrays of two and of three elements."""

ARRAY_OF_ONE: Final = 0x91
"""The first byte of the field of a plain value at the top of a map."""

_NO_TEXT: Final = 0xA0
_LONGEST_TEXT: Final = 0xBF
_SHORT_TEXT: Final = 2
"""The number of bytes before a short text that is the only element of an array."""


class MapMember(NamedTuple):
    """The decoded form of a map's field: the path and the datatype of a member.

    If the member's datatype has fields of its own, as a set does, ``field`` is one of them.
    """

    path: Path
    datatype: int
    field: Field | None


def check_path(path: object) -> Path:
    """Return a path given as a name or a list of names.

    Raises ``InvalidValue`` or ``LimitExceeded`` for anything that is not a path.
    """
    names = (path,) if type(path) is str else path
    if type(names) is tuple and len(names) == 1:
        # Nearly always, and asked several times for each write: one short name in ASCII.
        (name,) = names
        if type(name) is str and name.isascii() and 0 < len(name) <= _NAME_LIMIT_BYTES:
            return names
    if not isinstance(names, (list, tuple)) or not names:
        raise InvalidValue(
            f"expected a path in a map, got {path!r:.60}", hint="pass a name, or a list of names"
        )
    if len(names) > MAX_DEPTH:
        raise LimitExceeded(f"a path over {MAX_DEPTH} names long", hint="flatten the map")
    return tuple([check_label(name, "name in a map", _NAME_LIMIT_BYTES) for name in names])


def member_field(path: Path, datatype: int, field: Field | None = None) -> bytes:
    """Return the map's field for a place: the inverse of ``parse_field``."""
    if datatype == RegisterType.code:
        return pack(path)
    if field is None:
        return pack((path, datatype))
    if type(field) is int:
        return pack((path, datatype, (field >> SEQUENCE_BITS, field & SEQUENCE_MASK)))
    return pack((path, datatype, field))


def prefixes_below(path: Path) -> tuple[bytes, ...]:
    """Return the prefixes of all fields at or below a path, except the plain value's own field."""
    return prefixes_inside(path) + prefixes_at(path)


def prefixes_inside(path: Path) -> tuple[bytes, ...]:
    """Return the prefixes of the fields of all members with a longer path that begins with this."""
    names = b"".join(map(pack, path))
    return tuple([head + names for head in _heads_of_longer(len(path))])


@cache
def _heads_of_longer(size: int) -> list[bytes]:
    headers = map(array_header, range(size + 1, MAX_DEPTH + 1))
    return [tag + header for header in headers for tag in (b"", *_TYPED)]


def prefixes_at(path: Path, datatype: int | None = None) -> tuple[bytes, ...]:
    """Return the prefixes of the fields of the typed members at a path, or of one of them."""
    body = pack(path) if datatype is None else pack(path) + pack(datatype)
    return _TYPED[0] + body, _TYPED[1] + body


def group_fields(fields: Iterable[Field]) -> list[tuple[tuple[Path, int], list[Field]]]:
    """Return the path and datatype of the members of some fields, sorted, with their own fields."""
    found: dict[tuple[Path, int], list[Field]] = {}
    for field in fields:
        if (member := parse_field(field)) is not None:
            inner = found.setdefault((member.path, member.datatype), [])
            if member.field is not None:
                inner.append(member.field)
    return sorted(found.items())


def lone_name(field: Field) -> str | None:
    """Return the name of a plain value at the top of a map, without decoding the field.

    Returns ``None`` for any other field, and for names of unusual length.
    """
    if type(field) is not bytes or field[0] != ARRAY_OF_ONE or len(field) < _SHORT_TEXT:
        return None
    # A text of up to 31 bytes, whose length is in its first byte.
    if field[1] - _NO_TEXT != len(field) - _SHORT_TEXT or field[1] > _LONGEST_TEXT:
        return None
    try:
        return field[_SHORT_TEXT:].decode()
    except UnicodeDecodeError:
        return None


@lru_cache(maxsize=16_384)
def parse_field(field: Field) -> MapMember | None:
    """Return the address that a map's field stands for, ``None`` if its form is unknown."""
    if type(field) is not bytes:
        return None
    try:
        body = unpack(field)
    except MalformedFrame:
        return None
    if _is_path(body):
        return MapMember(body, RegisterType.code, None)
    if type(body) is not tuple or not 2 <= len(body) <= 3:
        return None
    path, datatype = body[:2]
    if not _is_path(path) or type(datatype) is not int:
        return None
    if len(body) == 2:
        return MapMember(path, datatype, None)
    inner = body[2]
    if type(inner) is tuple:
        if len(inner) != 2 or {type(number) for number in inner} != {int}:
            return None
        inner = inner[0] << SEQUENCE_BITS | inner[1]
    return MapMember(path, datatype, inner)


def _is_path(body: object) -> bool:
    return (
        type(body) is tuple
        and 0 < len(body) <= MAX_DEPTH
        and all(type(name) is str for name in body)
    )


class MemberView:
    """A ``WriteView`` of one member of a map.

    ``fields`` are all fields of the member, if the caller knows them.
    """

    __slots__ = ("_fields", "_view", "datatype", "path")

    def __init__(
        self, view: WriteView, path: Path, datatype: int, fields: Iterable[Field] | None = None
    ) -> None:
        self._view = view
        self._fields = fields
        self.path = path
        self.datatype = datatype

    @property
    def replica(self) -> int:
        """The id of the replica that writes."""
        return self._view.replica

    @property
    def folds(self) -> Folds:
        """The folds of the published state."""
        return self._view.folds

    @property
    def joined(self) -> Mapping[int, int]:
        """The version vector of the published state."""
        return self._view.joined

    @property
    def outsiders(self) -> Container[int]:
        """The replica ids that are no members: evicted for good, or never admitted."""
        return self._view.outsiders

    @property
    def author(self) -> str:
        """The author of the transaction; empty if it names none."""
        return self._view.author

    @property
    def trust(self) -> int:
        """The trust of the transaction."""
        return self._view.trust

    @property
    def trust_ordered(self) -> bool:
        """Whether entries of higher trust are protected from the operation."""
        return self._view.trust_ordered

    @property
    def restores(self) -> bool:
        """Whether the operation repeats an earlier write."""
        return self._view.restores

    @property
    def key(self) -> str:
        """The key of the map, and the path within it, for messages."""
        return "/".join((self._view.key, *self.path))

    @property
    def now_us(self) -> int:
        """The physical time of the transaction, in microseconds."""
        return self._view.now_us

    @property
    def observed(self) -> frozenset[int] | None:
        """The dots of the operation's ``Observed``, or ``None`` for a blind operation."""
        return self._view.observed

    @property
    def field_count(self) -> int:
        """The approximate number of fields of the map."""
        return self._view.field_count

    def next_dot(self) -> int:
        """Return the dot of the next delta."""
        return self._view.next_dot()

    def slot(self, field: Field | None = None) -> tuple[Entry, ...]:
        """Return the entries of one place of the member."""
        return self._view.slot(member_field(self.path, self.datatype, field))

    def live(self, field: Field | None = None) -> tuple[Entry, ...]:
        """Return the entries of one place of the member that readers see."""
        view: Any = self._view
        held: tuple[Entry, ...] = view.live(member_field(self.path, self.datatype, field))
        return held

    def reader(self) -> Reader:
        """Return the reader of the member."""
        view: Any = self._view
        reader: Reader = view.reader().of_member(member_field(self.path, self.datatype))
        return reader

    @property
    def subjects(self) -> frozenset[str]:
        """The persons whom the operation or its transaction names."""
        return self._view.subjects

    def persons_of_edit(self, edited: Sequence[Entry]) -> frozenset[str]:
        """Return the persons of edited entries. Raises ``InvalidValue`` if the write adds any."""
        view: Any = self._view
        return frozenset(view.persons_of_edit(edited))

    def put_changes(self, base: Any, value: Any, field: Field | None = None) -> int:
        """Stage the present value with the differences between two others; returns its dot."""
        view: Any = self._view
        return int(view.put_changes(base, value, member_field(self.path, self.datatype, field)))

    def retried(self, _: set[bytes]) -> list[FieldEntries]:
        """Return all fields of the member."""
        return list(self.fields())

    def last(self) -> Entry | None:
        """Return the last entry of a log that readers see."""
        live = [entry for field, _ in self.fields() for entry in self.live(field)]
        return max(live, key=lambda entry: (entry[2].order, entry[0]), default=None)

    def from_end(self) -> Iterator[Entry]:
        """Yield the entries of a log that readers see, the last one first."""
        live = [entry for field, _ in self.fields() for entry in self.live(field)]
        return iter(sorted(live, key=lambda entry: (entry[2].order, entry[0]), reverse=True))

    def offer(self, entries: Iterator[Entry], count: int, *, apart: bool) -> list[Entry]:
        """Return the entries that the map's view offers."""
        view: Any = self._view
        chosen: list[Entry] = view.offer(entries, count, apart=apart)
        return chosen

    def prolong(self, until_us: int) -> int:
        """Refuse to prolong a member alone."""
        raise InvalidValue(
            f"{self.key!r:.80} is a member of a map, which is prolonged as a whole",
            hint="prolong the map",
        )

    def fields(self, prefixes: tuple[bytes, ...] = ()) -> Iterator[FieldEntries]:
        """Yield the non-empty fields of the member."""
        fields = self._fields
        if fields is None:
            prefix = _TYPED[1] + pack(self.path) + pack(self.datatype)
            members = [parse_field(field) for field, _ in self._view.fields((prefix,))]
            fields = [m.field for m in members if m is not None and m.field is not None]
        for field in fields:
            if begins_with(field, prefixes) and (entries := self.slot(field)):
                yield field, entries

    def supersede(self, entries: Iterable[Entry]) -> tuple[int, ...]:
        """Return the dots of those entries that this operation may supersede."""
        return self._view.supersede(entries)

    def supersede_all(self, entries: Iterable[Entry]) -> tuple[int, ...]:
        """Like ``supersede``, but ignores the caller's ``Observed``."""
        return self._view.supersede_all(entries)

    def put(
        self,
        value: object,
        superseded: Iterable[int] = (),
        field: Field | None = None,
        *,
        lasting: bool = False,
        about: Collection[str] = (),
    ) -> int:
        """Stage an entry; returns its dot."""
        if type(field) is int and field == OWN_DOT:
            # Only a whole field can stand for the delta's own dot; here it is a part of one.
            field = self._view.next_dot()
        name = member_field(self.path, self.datatype, field)
        return self._view.put(value, superseded, name, lasting=lasting, about=about)

    def remove(self, superseded: Iterable[int], field: Field | None = None) -> None:
        """Stage a removal of these dots, if there are any."""
        self._view.remove(superseded, member_field(self.path, self.datatype, field))

    def put_each(self, held: Mapping[Field, Any]) -> bool:
        """Stage an entry over that of each field, in bulk; if that cannot be, return ``False``."""
        path, datatype = self.path, self.datatype
        return self._view.put_each(
            {member_field(path, datatype, field): value for field, value in held.items()}
        )

    def remove_each(self, held: Iterable[FieldEntries]) -> None:
        """Stage, for each field, the removal of the entries that the operation may supersede."""
        path, datatype = self.path, self.datatype
        self._view.remove_each(
            [(member_field(path, datatype, field), entries) for field, entries in held]
        )
