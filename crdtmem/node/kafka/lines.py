"""Numbers the writers, and lets a new writer continue the partitions of an evicted one.

A *line* is the succession of writers behind ``STRIPES`` partitions. The offset of an event is its
sequence plus the *base* of its writer, which is 0 for the first of a line. So a replaced node adds
no partitions, and changes no offset that a client holds.

All of it follows from replicated records, without a vote. Nodes may learn of a writer at different
times, and never differ about its line or its base.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from crdtmem.crdt.version_vector import VersionVector

LAST_OFFSET: Final = 1 << 62
"""Beyond every offset, and within the signed numbers of stores."""

_MARGIN: Final = 1 << 32
"""Offsets that stay free after an evicted writer: a client may have read writes that were lost."""


class Registration(NamedTuple):
    """A record that names a writer; records sort in canonical order.

    ``follows`` is an evicted writer and its last sequence, or empty.
    """

    order: int
    dot: int
    writer: int
    follows: tuple[int, ...] = ()


class Link(NamedTuple):
    """One writer of a line. ``last`` is its final sequence, once another follows it."""

    writer: int
    base: int = 0
    last: int = LAST_OFFSET


class Line(tuple[Link, ...]):
    """The writers behind some partitions, the oldest first."""

    __slots__ = ()

    @classmethod
    def of(cls, writer: int) -> Line:
        """Return the line of a single writer."""
        return cls([Link(writer)])

    @property
    def name(self) -> int:
        """The first writer, under which the offsets of groups are stored."""
        return self[0].writer

    def then(self, writer: int, last: int) -> Line:
        """Return the line with a further writer; ``last`` is the final sequence of the former."""
        base = ((self[-1].base + last) // _MARGIN + 2) * _MARGIN
        return Line([*self[:-1], self[-1]._replace(last=last), Link(writer, base)])

    def offset(self, sequences: Mapping[int, int]) -> int:
        """Return the highest offset of the sequences that some writers have; 0 if none has any."""
        for writer, base, _ in reversed(self):
            if sequence := sequences.get(writer):
                return base + sequence
        return 0

    def vector(self, offset: int) -> VersionVector:
        """Return the cursor that covers the events up to an offset."""
        links = [one for one in self if one.base < offset]
        cursor = VersionVector({one.writer: one.last for one in links[:-1] if one.last})
        cursor.update({one.writer: offset - one.base for one in links[-1:]})
        return cursor

    def reached(self, cursor: Mapping[int, int], lasts: Mapping[int, int]) -> int:
        """Return the offset up to which a cursor covers all events; ``lasts`` are the last ones."""
        offset = 0
        for writer, base, _ in self:
            sequence = cursor.get(writer, 0)
            offset = base + sequence if sequence else offset
            if sequence < lasts.get(writer, 0):
                break
        return offset


def numbered(
    records: Iterable[Registration], is_stable: Callable[[int], bool]
) -> list[Registration]:
    """Return the first record of each writer whose number is final, in their order.

    Once a record is stable, all records before it in canonical order are here, and whatever is
    written later comes after it. So the writers up to it are the same at every node.
    """
    ranked = sorted(records)
    while ranked and not is_stable(ranked[-1].dot):
        ranked.pop()
    firsts: dict[int, Registration] = {}
    for one in ranked:
        firsts.setdefault(one.writer, one)
    return list(firsts.values())


def lines_of(firsts: Iterable[Registration]) -> list[Line]:
    """Return the lines of numbered writers. A second follower of a writer begins anew."""
    lines: list[Line] = []
    at_writer: dict[int, int] = {}
    for _, _, writer, follows in firsts:
        if follows and follows[0] in at_writer:
            at = at_writer[writer] = at_writer.pop(follows[0])
            lines[at] = lines[at].then(writer, follows[1])
        else:
            at_writer[writer] = len(lines)
            lines.append(Line.of(writer))
    return lines
