"""Records everything that happens in a run, as one hash and optionally as a list.

Equal hashes prove that two runs of a seed were equal. Each event is a tuple ``(time, kind, lane,
other, number)``. Tuples are hashed in blocks. With ``keep``, the newest ones are also kept, for
pictures and for reading.

The hash depends only on the tuples and their order, not on ``keep``.
"""

from __future__ import annotations

from collections import deque
from hashlib import blake2b
from typing import Final, NamedTuple

_BLOCK: Final = 2_048
_KEPT: Final = 1_000_000


class Record(NamedTuple):
    """One event, on the machine ``lane``, with ``other`` and ``number`` as details."""

    time_us: int
    kind: str
    lane: str
    other: str
    number: int


class Trace:
    """The hash of all events, and with ``keep`` the events themselves."""

    __slots__ = ("_block", "_hash", "kept")

    def __init__(self, *, keep: bool = False) -> None:
        self._hash = blake2b(digest_size=16)
        self._block: list[tuple[int, str, str, str, int]] = []
        self.kept: deque[tuple[int, str, str, str, int]] | None = (
            deque(maxlen=_KEPT) if keep else None
        )

    def note(self, time_us: int, kind: str, lane: str, other: str = "", number: int = 0) -> None:
        """Record an event."""
        self._block.append((time_us, kind, lane, other, number))
        if len(self._block) >= _BLOCK:
            self._hash_block()

    def _hash_block(self) -> None:
        # Each tuple's text is hashed without separators, so the size of blocks has no effect.
        self._hash.update("".join(map(repr, self._block)).encode())
        if self.kept is not None:
            self.kept.extend(self._block)
        self._block = []

    def records(self) -> list[Record]:
        """Return the kept events, oldest first."""
        self._hash_block()
        return [Record(*record) for record in self.kept or ()]

    def digest(self) -> str:
        """Return the hash of all events so far, as 32 hexadecimal digits."""
        self._hash_block()
        return self._hash.hexdigest()
