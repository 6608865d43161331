"""Finds the spaces in which two replicas may differ, so that a comparison reads no others.

The dots of a packed table are in its chunks, and reading all chunks of a large memory takes long.
The digest of each space is in RAM, but a list of them would have no bound. So spaces are hashed
into *buckets*, and the requester of a comparison sends the sum of the digests in each. Where the
sums of both replicas are equal, they hold the same dots, and both leave these spaces out.
"""

from __future__ import annotations

from struct import Struct
from typing import Final
from zlib import crc32

from crdtmem.crdt.codec import pack
from crdtmem.crdt.entries import SEQUENCE_MASK
from crdtmem.crdt.table import State
from crdtmem.replication.messages import BUCKET_BYTES, MOST_BUCKETS

_BUCKETS_PER_SPACE: Final = 8


class DifferingSpaces:
    """The spaces of the buckets that differ; ``flags`` has one byte for each bucket."""

    __slots__ = ("flags",)

    def __init__(self, flags: bytes) -> None:
        self.flags = flags

    def __contains__(self, space: object) -> bool:
        return bool(self.flags[_hashed(space) % len(self.flags)])


ALL_SPACES: Final = DifferingSpaces(b"\1")


def bucket_sums(state: State, frame_bytes: int) -> bytes:
    """Return the sums of a state's buckets, which fill at most half of a frame."""
    wanted = _BUCKETS_PER_SPACE * max(1, len(state.digests))
    count = min(wanted, MOST_BUCKETS, frame_bytes // 2 // BUCKET_BYTES)
    return Struct(f">{count}Q").pack(*_sums(state, count))


def differing_spaces(state: State, their_sums: bytes) -> DifferingSpaces:
    """Return the spaces in which a state may differ from one with these ``bucket_sums``."""
    count = len(their_sums) // BUCKET_BYTES
    pairs = zip(_sums(state, count), Struct(f">{count}Q").unpack(their_sums), strict=True)
    return DifferingSpaces(bytes([ours != theirs for ours, theirs in pairs]))


def _sums(state: State, count: int) -> list[int]:
    sums = [0] * count
    for space, digest in state.digests.items():
        sums[_hashed(space) % count] += digest.value()[0]
    return [total & SEQUENCE_MASK for total in sums]


def _hashed(space: object) -> int:
    return crc32(pack(space))
