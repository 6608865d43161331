"""Names the contested parts of a merged value, and puts other values in their places.

A *part path* leads through the value as it is read: by names, and by the places of items and lines,
which count from 0. A line has neither its line end nor, in JSON, its comma.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from crdtmem.crdt.edits.lines import Style
from crdtmem.crdt.edits.nodes import Key, Node, long
from crdtmem.crdt.edits.stubs import Piece, by_member, gathered
from crdtmem.crdt.edits.values import ABSENT, is_same, label_of
from crdtmem.crdt.edits.versions import Member

type PartPath = tuple[str | int, ...]

_ANY_WRITE: Final = 1


def with_pieces(value: Any, node: Node, pieces: Sequence[Piece]) -> Any:
    """Return a part with some pieces in their places; just the pieces if it has another shape."""
    if not pieces:
        return value
    if not _lead_into(value, pieces):
        return gathered(pieces)[0]
    if type(value) is dict:
        names = {piece.path[0] for piece in pieces}
        record = value | {
            name: with_pieces(value.get(name, ABSENT), long(node).child(name), _below(pieces, name))
            for name in map(str, names)
        }
        return {name: record[name] for name in sorted(record) if record[name] is not ABSENT}
    sequence = _Sequence(value, node)
    rivals, moved, strays = sequence.sorted_out(pieces)
    groups = [[member] for member in sequence.members]
    for at, own in rivals.items():
        groups[at] = sequence.replacing(at, own)
    for at, group in zip(sorted(moved), [groups[at] for at in moved], strict=True):
        groups[at] = group
    groups.append([with_pieces(step.label or ABSENT, _ANY_WRITE, own) for step, own in strays])
    members = [member for group in groups for member in group if member is not ABSENT]
    return tuple(members) if sequence.style is None else sequence.style.text(members)


def contested_parts(
    value: Any, node: Node, sides: Sequence[Sequence[Piece]]
) -> Iterator[tuple[PartPath, list[Any]]]:
    """Yield the smallest parts that hold the pieces of some sides, with each side's value.

    A list or text whose order is contested is one part.
    """
    pieces = [piece for side in sides for piece in side]
    if pieces and _lead_into(value, pieces):
        if type(value) is dict:
            for name in sorted({str(piece.path[0]) for piece in pieces}):
                part, below = value.get(name, ABSENT), [_below(side, name) for side in sides]
                for path, values in contested_parts(part, long(node).child(name), below):
                    yield (name, *path), values
            return
        sequence = _Sequence(value, node)
        rivals, moved, strays = zip(*map(sequence.sorted_out, sides), strict=True)
        is_crowded = any(len(own) > 1 for side in rivals for own in side.values())
        if not (any(moved) or any(strays) or (is_crowded and sequence.style is None)):
            for at in sorted({at for side in rivals for at in side}):
                yield from sequence.contested_at(at, [side.get(at, []) for side in rivals])
            return
    values = [with_pieces(value, node, side) for side in sides]
    if not all(is_same(own, value) for own in values):
        yield (), values


def _lead_into(value: Any, pieces: Sequence[Piece]) -> bool:
    """Return whether the paths of all pieces begin with a step that fits a value."""
    steps = [piece.path[0] if piece.path else None for piece in pieces]
    if type(value) is dict:
        return all(type(step) is str for step in steps)
    is_text = type(value) is str
    return (is_text or type(value) is tuple) and all(
        isinstance(step, Member) and step.is_line == is_text for step in steps
    )


def _below(pieces: Sequence[Piece], name: str) -> list[Piece]:
    return [Piece(path[1:], part) for path, part in pieces if path[0] == name]


type _Rivals = list[list[Piece]]
"""The members that a side has in the place of one member, each as its pieces."""


class _Sequence:
    """A merged list or text, in which pieces find their members."""

    def __init__(self, value: Any, node: Node) -> None:
        self.style = Style.of(value) if type(value) is str else None
        self.members = value if self.style is None else self.style.lines(value)
        self._keyed = long(node).keyed(len(self.members))
        self._places: dict[Key, int] = {key: at for at, (key, _) in enumerate(self._keyed)}

    def sorted_out(
        self, pieces: Sequence[Piece]
    ) -> tuple[dict[int, _Rivals], list[int], list[tuple[Member, list[Piece]]]]:
        """Return a side's rivals by place, the places that it reorders, and pieces without one."""
        rivals, moved, strays = dict[int, _Rivals](), dict[int, None](), []
        for step, own in by_member(pieces):
            if self.style and own[0].value is not ABSENT:
                own[0] = Piece((), self.style.lines(own[0].value + "\n")[0])
            if (at := self._places.get(step.key)) is None:
                strays.append((step, own))
            elif not own[0].path and self._names(own[0].value, self.members[at]):
                moved[at] = None
            else:
                rivals.setdefault(at, []).append(own)
        return rivals, [*moved], strays

    @staticmethod
    def _names(piece: Any, member: Any) -> bool:
        """Return whether a piece only names its member, as the pieces of a lost order do."""
        label = label_of(member)
        return is_same(piece, member) or (label is not None and is_same(piece, label))

    def replacing(self, at: int, rivals: _Rivals) -> list[Any]:
        """Return the members that a side has in the place of one, without those read beside it."""
        members = [with_pieces(self.members[at], self._keyed[at][1], own) for own in rivals]
        start = at
        # The lines that a merge reads in addition stand above their rival, with negative numbers.
        while start and self._keyed[start - 1][0][1] < 0:
            start -= 1
        return [m for m in members if m is not ABSENT and m not in self.members[start:at]]

    def contested_at(
        self, at: int, sides: Sequence[_Rivals]
    ) -> Iterator[tuple[PartPath, list[Any]]]:
        """Yield the contested parts of one member."""
        member = self.members[at]
        if self.style is not None:
            lines = [self.replacing(at, rivals) if rivals else [member] for rivals in sides]
            yield (at,), ["\n".join(own) if own else ABSENT for own in lines]
            return
        pieces = [rivals[0] if rivals else [] for rivals in sides]
        for path, values in contested_parts(member, self._keyed[at][1], pieces):
            yield (at, *path), values


def with_parts(value: Any, parts: Mapping[PartPath, Any]) -> Any:
    """Return a frozen value with some parts replaced or, by ``ABSENT``, removed.

    Raises ``LookupError`` for a path that does not lead into the value.
    """
    if () in parts or not parts:
        return parts.get((), value)
    below: dict[Any, dict[PartPath, Any]] = {}
    for (step, *rest), part in parts.items():
        below.setdefault(step, {})[tuple(rest)] = part
    if type(value) is dict and all(type(step) is str for step in below):
        record = value | {name: with_parts(value.get(name, ABSENT), below[name]) for name in below}
        return {name: record[name] for name in sorted(record) if record[name] is not ABSENT}
    style = Style.of(value) if type(value) is str else None
    members = style.lines(value) if style else [*value] if type(value) is tuple else []
    for at, own in below.items():
        if type(at) is not int or not 0 <= at < len(members):
            raise LookupError(f"the value has no part {at!r} there")
        members[at] = with_parts(members[at], own)
    kept = [member for member in members if member is not ABSENT]
    if style is None:
        return tuple(kept)
    if not all(type(line) is str for line in kept):
        raise LookupError("a text has no other parts than lines")
    return style.text("\n".join(kept).split("\n"))
