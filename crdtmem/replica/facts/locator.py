"""Finds the users' spaces that may hold a fact, given only its id.

An id is a hash that does not show the user, and most users' spaces are packed. So the locator keeps
six bytes for each fact: 18 bits of a CRC-32 of the id, in the bucket that the other 14 bits name,
and the number of the space. It never misses a space. Among ten million facts it names a wrong one
for one id in 400, so the caller checks the table.

After a start there are millions of ids to add. ``queue`` and ``add_queued`` sort them with numpy,
which is much quicker than ``add``, and need eight bytes for each until then. The caller compares
the tables of two spaces whose ids have equal checksums, so a queued id has a further byte of
checksum: among ten million ids, that leaves about 50 such pairs instead of 12,000.

A node rebuilds the locator at startup and after receiving a peer's snapshot. During the rebuild,
``add``, reads by id and filters on users wait. Listing and recall for one user do not.
"""

from __future__ import annotations

import struct
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import repeat
from typing import Any, Final
from zlib import adler32, crc32

from crdtmem.crdt.batch import SpaceName

_ENTRY_BYTES: Final = 6
_CRC_BYTES: Final = 4
_CHECKSUM_BYTES: Final = _CRC_BYTES + 1
_MARK_BYTES: Final = 3
_NUMBER_AT: Final = 8 * _MARK_BYTES
_MARK_BITS: Final = 18
"""The other bits name a bucket. Each takes 140 bytes, so more would cost a small memory much."""

_MARK: Final = (1 << _MARK_BITS) - 1
_NUMBER_BITS: Final = 8 * (_ENTRY_BYTES - _MARK_BYTES)
_CRC_AT: Final = _NUMBER_BITS + 8
"""A queued id is a number of 64 bits: its CRC, its further byte, and the number of its space."""

_SHARD_BITS: Final = 8
_SORTED_AT_ONCE: Final = 30_000
"""So many ids are sorted in about two milliseconds."""


@lru_cache(maxsize=1_024)
def _seed(main_space: SpaceName) -> int:
    return crc32(_encoded("\0".join(main_space)))


def _encoded(text: str) -> bytes:
    # A caller may ask for any text, although only valid Unicode is stored.
    return text.encode("utf-8", "surrogatepass")


def _checksums(main_space: SpaceName, keys: Iterable[str]) -> Iterator[int]:
    return map(crc32, map(str.encode, keys), repeat(_seed(main_space)))


def checksums_of(main_space: SpaceName, keys: Sequence[str]) -> bytes:
    """Return the checksums of some ids as ``Locator.queue`` takes them, and checkpoints do."""
    further = bytes([checksum & 0xFF for checksum in map(adler32, map(str.encode, keys))])
    return struct.pack(f"<{len(keys)}I", *_checksums(main_space, keys)) + further


def _entry(checksum: int, number: int) -> bytes:
    return (checksum & _MARK | number << _NUMBER_AT).to_bytes(_ENTRY_BYTES, "little")


def _offsets(bucket: bytes | bytearray, start: bytes) -> Iterator[int]:
    """Yield the offsets of the entries that begin with some bytes."""
    at = bucket.find(start)
    while at >= 0:
        if not at % _ENTRY_BYTES:
            yield at
        at = bucket.find(start, at + 1)


def _runs(values: Any) -> Iterator[tuple[int, int, int]]:
    """Yield each value of a sorted array, with the start and the end of its run."""
    firsts = [0, *((values[1:] != values[:-1]).nonzero()[0] + 1).tolist()] if len(values) else []
    return zip(values[firsts].tolist(), firsts, [*firsts[1:], len(values)], strict=False)


class Locator:
    """The ids of facts, each with the number of a space that holds it.

    Ids of one space that have the same checksum have an entry each, so removing one keeps the
    other.
    """

    def __init__(self) -> None:
        self._buckets: defaultdict[int, bytearray] = defaultdict(bytearray)
        # Queued ids: first as checksums by space, then as checksum and number, by their top bits.
        self._queued: list[tuple[int, bytes]] = []
        self._queued_count = 0
        self._shards: defaultdict[int, bytearray] = defaultdict(bytearray)

    @property
    def has_queued(self) -> bool:
        """Whether there are queued ids, which ``find`` does not know yet."""
        return bool(self._queued or self._shards)

    def queue(self, checksums: bytes, number: int) -> None:
        """Queue all ids of a space. One that is removed while it is queued keeps its entry."""
        self._queued.append((number, checksums))
        self._queued_count += len(checksums) // _CHECKSUM_BYTES
        if self._queued_count >= _SORTED_AT_ONCE:
            self._divide_queued()

    def _divide_queued(self) -> None:
        """Move the queued checksums to their shards."""
        import numpy as np

        numbers, columns = zip(*self._queued, strict=True)
        self._queued, self._queued_count = [], 0
        counts = [len(column) // _CHECKSUM_BYTES for column in columns]
        ends = [_CRC_BYTES * count for count in counts]
        crcs = b"".join([column[:end] for column, end in zip(columns, ends, strict=True)])
        further = b"".join([column[end:] for column, end in zip(columns, ends, strict=True)])
        pairs = np.frombuffer(crcs, "<u4").astype(np.uint64) << _CRC_AT
        pairs |= np.frombuffer(further, np.uint8).astype(np.uint64) << _NUMBER_BITS
        pairs |= np.repeat(np.array(numbers, np.uint64), counts)
        # A stable sort of single bytes is a radix sort.
        shards = (pairs >> 64 - _SHARD_BITS).astype(np.uint8)
        order = shards.argsort(kind="stable")
        divided = pairs[order].tobytes()
        for shard, first, end in _runs(shards[order]):
            self._shards[shard] += divided[first * pairs.itemsize : end * pairs.itemsize]

    def add_queued(self) -> list[tuple[int, int]]:
        """Add a shard of the queued ids; return the pairs of spaces that may share an id."""
        import numpy as np

        if self._queued:
            self._divide_queued()
            return []
        pairs = np.sort(np.frombuffer(self._shards.popitem()[1], np.uint64))
        checksums, numbers = pairs >> _CRC_AT, pairs & (1 << _NUMBER_BITS) - 1
        wide = (checksums & _MARK | numbers << _NUMBER_AT).astype("<u8")
        entries = wide.view(np.uint8).reshape(-1, 8)[:, :_ENTRY_BYTES].tobytes()
        for bucket, first, end in _runs(checksums >> _MARK_BITS):
            self._buckets[bucket] += entries[first * _ENTRY_BYTES : end * _ENTRY_BYTES]
        equal = np.flatnonzero(pairs[1:] >> _NUMBER_BITS == pairs[:-1] >> _NUMBER_BITS)
        return list(zip(numbers[equal].tolist(), numbers[equal + 1].tolist(), strict=True))

    def add(self, main_space: SpaceName, keys: Sequence[str], number: int) -> list[str]:
        """Add ids that are new in a space; return those that another space may hold too."""
        buckets, tail, known = self._buckets, _entry(0, number)[_MARK_BYTES:], []
        for key, checksum in zip(keys, _checksums(main_space, keys), strict=True):
            bucket = buckets[checksum >> _MARK_BITS]
            mark = (checksum & _MARK).to_bytes(_MARK_BYTES, "little")
            if bucket.find(mark) >= 0:
                known.append(key)
            bucket += mark + tail
        return known

    def complete(self, main_space: SpaceName, keys: Sequence[str], number: int) -> list[str]:
        """Add those of a space's ids that are missing; return those that another may hold too."""
        for checksum, count in Counter(_checksums(main_space, keys)).items():
            bucket, entry = self._buckets[checksum >> _MARK_BITS], _entry(checksum, number)
            bucket += entry * (count - len(list(_offsets(bucket, entry))))
        return [key for key in keys if len(self.find(main_space, key)) > 1]

    def remove(self, main_space: SpaceName, key: str, number: int) -> None:
        """Remove an id that has left a space."""
        checksum = crc32(key.encode(), _seed(main_space))
        bucket = self._buckets[checksum >> _MARK_BITS]
        at = next(_offsets(bucket, _entry(checksum, number)), None)
        if at is not None:
            del bucket[at : at + _ENTRY_BYTES]
        if not bucket:
            # Facts that come and go would leave all 16,384 buckets behind, which take 2 MiB.
            del self._buckets[checksum >> _MARK_BITS]

    def find(self, main_space: SpaceName, key: str) -> list[int]:
        """Return the numbers of the spaces that may hold an id."""
        checksum = crc32(_encoded(key), _seed(main_space))
        bucket = self._buckets.get(checksum >> _MARK_BITS, b"")
        return [
            int.from_bytes(bucket[at + _MARK_BYTES : at + _ENTRY_BYTES], "little")
            for at in _offsets(bucket, (checksum & _MARK).to_bytes(_MARK_BYTES, "little"))
        ]
