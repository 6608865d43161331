"""Holds a record of bytes for each of the latest operation ids, in a third of a dictionary's room.

An ordered dictionary with a tuple for each id takes over 300 bytes per id once its keys turn over.
Here the records lie in a ring, numbered in their order. Arrays link each number to the previous one
with the same bits of its hash, as in zlib's window, so dropping the oldest record costs nothing: a
search ends at the first number that has left the ring.

Only a hash of each id is kept. A record has to show which id it belongs to.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable
from typing import Final

_LEAST_CHAINS: Final = 16
_NO_NUMBER: Final = -1
_PLACE_BYTES: Final = 64
"""The memory of a record without its content: the object, and its places in the arrays."""


class IdWindow:
    """The last ``most`` records that were added. ``belongs`` tests a record against an id."""

    def __init__(self, most: int, belongs: Callable[[bytes, bytes], bool]) -> None:
        self._most = most
        self._belongs = belongs
        # By number modulo ``most``. A record that was removed is empty.
        self._records: list[bytes] = []
        self._hashes = array("q")
        self._previous = array("q")
        # By the low bits of a hash: the latest number.
        self._latest = array("q", [_NO_NUMBER]) * _LEAST_CHAINS
        self._mask = _LEAST_CHAINS - 1
        self._first = self._end = 0
        self._record_bytes = 0

    def __len__(self) -> int:
        """Return the number of records, with removed ones that newer ones follow."""
        return self._end - self._first

    @property
    def size_bytes(self) -> int:
        """The approximate memory of the window."""
        return self._record_bytes + _PLACE_BYTES * len(self._records) + 8 * len(self._latest)

    def numbers(self) -> range:
        """Return the numbers of the records, oldest first."""
        return range(self._first, self._end)

    def find(self, identity: bytes) -> int | None:
        """Return the number of the latest record of an id."""
        hashed = hash(identity)
        number = self._latest[hashed & self._mask]
        while number >= self._first:
            at = number % self._most
            if self._hashes[at] == hashed:
                record = self._records[at]
                if record and self._belongs(record, identity):
                    return number
            number = self._previous[at]
        return None

    def record(self, number: int) -> bytes:
        """Return a record; it is empty if it was removed, or has left the window."""
        return self._records[number % self._most] if self._first <= number < self._end else b""

    def records(self) -> list[bytes]:
        """Return all records, oldest first."""
        at = self._first % self._most
        return list(filter(None, self._records[at:] + self._records[:at]))

    def add(self, identity: bytes, record: bytes) -> None:
        """Add a record that is not empty; it takes the place of the oldest in a full window."""
        number, hashed = self._end, hash(identity)
        at, chain = number % self._most, hashed & self._mask
        self._end = number + 1
        previous, self._latest[chain] = self._latest[chain], number
        if at < len(self._records):
            self._record_bytes += len(record) - len(self._records[at])
            self._records[at], self._hashes[at], self._previous[at] = record, hashed, previous
            if number - self._first == self._most:
                self._first += 1
            return
        self._record_bytes += len(record)
        self._records.append(record)
        self._hashes.append(hashed)
        self._previous.append(previous)
        if at > self._mask:
            self._double_chains()

    def _double_chains(self) -> None:
        """Link the records anew. The ring has not turned yet, so a number is also its place."""
        latest = self._latest = array("q", [_NO_NUMBER]) * (2 * len(self._latest))
        mask, previous = len(latest) - 1, self._previous
        self._mask = mask
        for number, hashed in enumerate(self._hashes):
            previous[number], latest[hashed & mask] = latest[hashed & mask], number

    def replace(self, number: int, record: bytes) -> None:
        """Replace the record with a number of the window."""
        at = number % self._most
        self._record_bytes += len(record) - len(self._records[at])
        self._records[at] = record

    def remove(self, number: int) -> None:
        """Remove a record. The places of the newest are used again, so they push no record out."""
        self.replace(number, b"")
        while self._end > self._first and not self._records[at := (self._end - 1) % self._most]:
            self._latest[self._hashes[at] & self._mask] = self._previous[at]
            self._end -= 1
