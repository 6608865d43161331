"""Keeps the contested parts of a losing sibling in a *stub*, until a write rewrites them.

A stub's value has the shape of the loser's, without all other parts. Its marks are
``(created_us, FORMAT, (written_us, order, replica), paths)``, and each path leads to one part.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import groupby
from typing import Any, Final, NamedTuple

from crdtmem.crdt.codec import MAX_DEPTH, pack
from crdtmem.crdt.edits.lines import Style
from crdtmem.crdt.edits.nodes import Key, Node, long
from crdtmem.crdt.edits.records import Naming, declared_naming, naming_of
from crdtmem.crdt.edits.stored import (
    COMPLAINT,
    FORMAT,
    LAST_ORDER,
    MALFORMED,
    MARKS,
    STUB_ITEMS,
    are_ints,
)
from crdtmem.crdt.edits.values import ABSENT, is_edit, is_same, label_of, members
from crdtmem.crdt.edits.versions import (
    REPLICA_BITS,
    REPLICA_MASK,
    Contest,
    Member,
    Path,
    Version,
    write_name,
)
from crdtmem.crdt.entries import Entry
from crdtmem.crdt.schemas.declared import Declared

MOST_STUBS: Final = 8
"""The most stubs that a write leaves at a key; those of the oldest losers go first."""

MOST_PATH_BYTES: Final = 32 * 1024
"""The limit of the encoded paths of a stub."""

_RANK_ITEMS: Final = 3
_FIELDS_OF_NEW_RECORD: Final = 3
"""A write that replaces fewer fields does not end a loss with names that its writer never saw."""

_NOWHERE: Final = -1
"""The place of a member that the loser has removed."""


class Piece(NamedTuple):
    """A loser's value for one contested part; ``ABSENT`` if it has removed the part."""

    path: Path
    value: Any


class Loss(NamedTuple):
    """The pieces of one loser. ``rank`` is its time, order and replica.

    A ``complaint`` says why the schema has refused to merge one of them.
    """

    rank: tuple[int, ...]
    pieces: Sequence[Piece]
    complaint: str = ""


def pieces_of(contests: Sequence[Contest], loser: Version) -> list[Piece]:
    """Return the pieces of the contests that one version has lost."""
    return [Piece(path, value) for version, path, value, _ in contests if version is loser]


def complaint_against(contests: Sequence[Contest], loser: Version) -> str:
    """Return the schema's first complaint among a version's contests, with the part's names."""
    for version, path, _, complaint in contests:
        if complaint and version is loser:
            names = ".".join([step for step in path if type(step) is str])
            return f"{names:.100}: {complaint}" if names else complaint
    return ""


def is_stub(entry: Entry) -> bool:
    """Return whether an entry holds only the parts on which a sibling has lost."""
    return loss_of(entry) is not None


def loss_of(entry: Entry) -> Loss | None:
    """Return what a stub holds; ``None`` for any other entry."""
    marks = entry[2].metadata.get(MARKS)
    if type(marks) is not tuple or len(marks) != STUB_ITEMS:
        return None
    created_us, form, rank, paths = marks
    if not (are_ints((created_us, form)) and form == FORMAT and are_ints(rank) and paths):
        return None
    if len(rank) != _RANK_ITEMS or len(pack(paths)) > MOST_PATH_BYTES:
        return None
    try:
        lines: dict[int, Sequence[Any]] = {}
        pieces = [_piece(entry[1], path, lines) for path in paths]
    except MALFORMED:
        return None
    places = [
        tuple([step if type(step) is str else step[-1] for step in path])
        for path, piece in zip(paths, pieces, strict=True)
        if piece.value is not ABSENT
    ]
    complaint = entry[2].metadata.get(COMPLAINT)
    loss = Loss(rank, pieces, complaint if type(complaint) is str else "")
    return loss if len(set(places)) == len(places) else None


def _piece(value: Any, steps: Any, split: dict[int, Sequence[Any]]) -> Piece:
    """Return the piece that a stored path leads to; ``split`` keeps the lines of texts by id."""
    if type(steps) is not tuple or len(steps) > MAX_DEPTH + 1:
        raise ValueError("malformed path")
    path: list[str | Member] = []
    for step in steps:
        if type(step) is str:
            path.append(step)
            value = value.get(step, ABSENT)
            continue
        replica, order, number, place = step
        is_line = type(value) is str
        if not (are_ints(step) and replica >= 0 and 0 <= order <= LAST_ORDER):
            raise ValueError("malformed step")
        if not (type(value) is tuple or (is_line and len(path) == len(steps) - 1)):
            raise ValueError("the step leads into no sequence")
        if id(value) not in split:
            split[id(value)] = members(value)
        value = ABSENT if place < 0 else split[id(value)][place]
        path.append(Member((write_name(replica, order), number), is_line, label_of(value)))
    return Piece(tuple(path), value)


def stub_of(loss: Loss, created_us: int) -> tuple[Any, tuple[Any, ...]]:
    """Return the value and the marks of the stub that holds a loss."""
    value, paths = gathered(loss.pieces)
    return value, (created_us, FORMAT, loss.rank, tuple(paths))


def gathered(pieces: Sequence[Piece]) -> tuple[Any, list[tuple[Any, ...]]]:
    """Return the smallest value that holds some pieces, and the stored paths into it."""
    whole = next((piece for piece in pieces if not piece.path), None)
    if whole is not None:
        return whole.value, [()]
    paths: list[tuple[Any, ...]] = []
    first = pieces[0].path[0]
    if not isinstance(first, Member):
        by_name: dict[Any, list[Piece]] = {}
        for path, value in pieces:
            by_name.setdefault(path[0], []).append(Piece(path[1:], value))
        record = {}
        for name in sorted(by_name):
            part, below = gathered(by_name[name])
            paths += [(name, *path) for path in below]
            if part is not ABSENT:
                record[name] = part
        return record, paths
    items: list[Any] = []
    for step, inner in by_member(pieces):
        item, below = gathered(inner)
        if step.label and below != [()] and type(item) is dict:
            item = dict(sorted({**step.label, **item}.items()))
        (born, number), place = step.key, _NOWHERE if item is ABSENT else len(items)
        paths += [((born & REPLICA_MASK, born >> REPLICA_BITS, number, place), *p) for p in below]
        items += [] if item is ABSENT else [item]
    return "\n".join(items) if first.is_line else tuple(items), paths


def by_member(pieces: Sequence[Piece]) -> list[tuple[Any, list[Piece]]]:
    """Return pieces by the member that holds them; several whole ones may contest one member."""
    found: list[tuple[Any, list[Piece]]] = []
    for (step, is_whole), group in groupby(pieces, lambda one: (one.path[0], len(one.path) == 1)):
        inner = [Piece(path[1:], value) for path, value in group]
        found += [(step, [piece]) for piece in inner] if is_whole else [(step, inner)]
    return found


class Rewrite:
    """What a write does to one part of the value, which says whether a contest there ends."""

    def __init__(self, old: Any, node: Node, new: Any, declared: Declared) -> None:
        self._old, self._node, self._new = old, long(node), new
        self._declared = declared.narrowed([old]) or declared
        self._is_same = is_same(old, new)
        self._below: dict[Any, Rewrite] = {}
        self._is_mostly_new = self._is_new_record = False
        self._keyed: dict[Key, tuple[Any, Node]] = {}
        self._counts = Counter[bytes](), Counter[bytes]()
        self._records: dict[bytes | None, Any] = {}
        self._naming = Naming()
        if self._is_same or not is_edit(old, new):
            return
        if type(old) is dict:
            parts = [(old[name], new[name]) for name in old.keys() & new.keys()]
            kept, size = sum([is_same(*two) or is_edit(*two) for two in parts]), len(old)
        else:
            before, after = (
                map(Style.of(new, old).lines, (old, new)) if type(old) is str else (old, new)
            )
            if type(old) is not str:
                named = declared_naming(self._declared, (old, new))
                self._naming = named or naming_of((old, new), is_text=False)
            pairs = zip(self._node.keyed(len(before)), before, strict=True)
            self._keyed = {key: (value, own) for (key, own), value in pairs}
            self._counts = Counter(map(self._name, before)), Counter(map(self._name, after))
            self._records = {self._naming.name_of(item): item for item in after}
            kept, size = (self._counts[0] & self._counts[1]).total(), len(before)
        self._is_mostly_new = 2 * kept < size
        self._is_new_record = self._is_mostly_new and size - kept >= _FIELDS_OF_NEW_RECORD

    def ends(self, piece: Piece) -> bool:
        """Return whether the write rewrites the part that a piece contests, or adopts the piece."""
        if self._is_same:
            return False
        if not is_edit(self._old, self._new):
            return True
        if not piece.path:
            if type(piece.value) is type(self._old) is dict:
                if not piece.value.keys() <= {*self._old, *self._new}:
                    return self._is_new_record
            return self._is_mostly_new or is_same(self._new, piece.value)
        step, rest = piece.path[0], Piece(piece.path[1:], piece.value)
        if isinstance(step, Member) == (type(self._old) is dict):
            return self._is_mostly_new
        if isinstance(step, Member):
            return self._ends_at_member(step.key, rest)
        old, new = self._old.get(step, ABSENT), self._new.get(step, ABSENT)
        if old is ABSENT and new is ABSENT:
            return self._is_mostly_new if piece.value is ABSENT else self._is_new_record
        return self._part(step, old, self._node.child(step), new).ends(rest)

    def _ends_at_member(self, key: Key, piece: Piece) -> bool:
        before, after = self._counts
        if not piece.path and piece.value is not ABSENT:
            own = self._name(piece.value)
            if after[own] < before[own] or (after[own] and not before[own]):
                return True
        if key not in self._keyed:
            return self._is_mostly_new
        old, node = self._keyed[key]
        if (identity := self._naming.name_of(old)) is None:
            return after[self._name(old)] < before[self._name(old)]
        return self._part(key, old, node, self._records.get(identity, ABSENT)).ends(piece)

    def _part(self, step: Any, old: Any, node: Node, new: Any) -> Rewrite:
        if step not in self._below:
            declared = self._declared.below(step) if type(step) is str else self._declared.items
            self._below[step] = Rewrite(old, node, new, declared)
        return self._below[step]

    def _name(self, member: Any) -> bytes:
        return self._naming.name_of(member) or pack(member)


def rekeyed(pieces: Sequence[Piece], value: Any, node: Node, other: Node) -> list[Piece]:
    """Return pieces with the keys that another node of the same value gives to their members."""
    found: list[Piece] = []
    own, theirs = long(node), long(other)
    places: dict[Key, tuple[Any, Node, tuple[Key, Node]]] = {}
    if type(value) in (str, tuple) and any(piece.path for piece in pieces):
        items = members(value)
        triples = zip(own.keyed(len(items)), items, theirs.keyed(len(items)), strict=True)
        places = {key: (item, part, new) for (key, part), item, new in triples}
    for head, group in groupby(pieces, lambda piece: piece.path[:1]):
        inner = [Piece(path[1:], part) for path, part in group]
        step = head[0] if head else None
        if isinstance(step, Member) and step.key in places:
            item, part, (key, new) = places[step.key]
            head, inner = (step._replace(key=key),), rekeyed(inner, item, part, new)
        elif isinstance(step, str):
            inner = rekeyed(inner, value[step], own.child(step), theirs.child(step))
        found += [Piece((*head, *path), part) for path, part in inner]
    return found
