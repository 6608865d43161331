"""Stores the values of a channel as a *chain*: a whole value, then the difference of each next one.

Each member of a chain is a *piece* under a key of its own. A checkpoint's record has a ``Tip`` for
each value, from which all keys follow, so that one request reads them. A chain ends once it would
cost more than twice its value to read. Pruning may replace a difference by the whole value that it
stands for; a reader begins at the last whole piece.

A chain also ends where a value loses text, such as a removed message. An erasure by words takes
each piece that has the words, and would otherwise take the later values too, which lack them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple
from zlib import crc32

from crdtmem.api.langgraph.differences import (
    Difference,
    Spend,
    Step,
    difference,
    keeps_text,
    restored,
)
from crdtmem.api.langgraph.keys import plain_key
from crdtmem.api.langgraph.old_forms import listed_tips
from crdtmem.crdt.codec import pack, unpack

SHARED_BYTES: Final = 1_024
"""A value that is shorter is always stored whole."""

_DIFFERENCE: Final = b"\0"
"""The first byte of a difference. A whole value begins with the name of its format."""

_PIECE_BYTES: Final = 256
"""What reading a piece is taken to cost, beyond its bytes."""


class Tip(NamedTuple):
    """The place of a value: the key ``first``, and ``length`` differences with keys in ``chain``.

    ``weight`` is the cost of reading all pieces, and ``checksum`` is that of the value. Both are 0
    without differences.
    """

    first: str
    chain: str = ""
    length: int = 0
    weight: int = 0
    checksum: int = 0

    @property
    def key(self) -> str:
        """The key of the last piece."""
        return f"{self.chain}/{self.length:06}" if self.length else self.first

    def pieces(self) -> list[str]:
        """Return the keys of all pieces, oldest first."""
        return [self.first, *[f"{self.chain}/{n:06}" for n in range(1, self.length + 1)]]


def tips_of(record: Mapping[str, Any]) -> dict[str, Tip]:
    """Return the places of a checkpoint's values by channel."""
    versions = record["versions"]
    return {
        name: Tip(*tip) if tip else Tip(plain_key(name, versions[name]))
        for name, tip in listed_tips(record).items()
    }


def extended(tip: Tip, old: bytes, new: bytes, chain: str) -> tuple[Tip, bytes] | None:
    """Return the tip and piece of ``new`` after ``old``; ``None`` if it is better stored whole.

    ``chain`` is an unused prefix of keys, for the first difference after a whole value.
    """
    if len(new) < SHARED_BYTES:
        return None
    found = difference(old, new)
    if not keeps_text(old, new, found.steps):
        return None
    piece = _DIFFERENCE + pack(tuple(found))
    weight = (tip.weight or len(old)) + len(piece) + _PIECE_BYTES
    if len(piece) + _PIECE_BYTES > len(new) or weight > 2 * len(new):
        return None
    return Tip(tip.first, tip.chain or chain, tip.length + 1, weight, crc32(new)), piece


def is_difference(piece: bytes) -> bool:
    """Return whether a piece holds a difference, and not a whole value."""
    return piece.startswith(_DIFFERENCE)


def difference_in(piece: bytes) -> Difference | None:
    """Return the difference that a piece holds, or ``None`` if it is a whole value."""
    return Difference(*unpack(piece[1:])) if is_difference(piece) else None


def value_of(tip: Tip, pieces: Sequence[bytes | None], spend: Spend | None = None) -> bytes | None:
    """Return the value that the pieces of a tip make, or ``None`` if one that it needs is gone."""
    later: list[Sequence[Step]] = []
    for piece in reversed(pieces):
        if piece is None:
            break
        if (found := difference_in(piece)) is None:
            value = restored(piece, later[::-1], spend) if later else piece
            return value if not tip.length or crc32(value) == tip.checksum else None
        later.append(found.steps)
    return None
