"""Records which events a transaction has imported, in one register for all: its *note*.

A repeated import reads the notes to skip what it has written before. The key of a note ends with
the transaction's operation id. A note of exported records holds the dots under which they were
first written, and their dots in the file if these differ. A note of other events holds, for each
event, the first half of its identity and the digest of its content.

A note of records is the first entry of its transaction, and the plain values follow in the same
order, one entry each. So an export finds the origin of a value by its distance from the note, and
the value needs no metadata of its own. Other entries name their origin in their metadata.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.columns import as_distances, distance_bytes, distances_of
from crdtmem.crdt.entries import (
    SEQUENCE_MASK,
    as_siblings,
    pack_dot,
    unpack_dot,
)
from crdtmem.crdt.table import Table

NOTE: Final = "rows:"
"""The prefix of the key with a note of exported records."""

NOTE_OF_STREAM: Final = NOTE + "stream:"
"""The prefix of such a key if all records publish an event, which keeps no metadata."""

NOTE_OF_OTHERS: Final = "others:"
"""The prefix of the key with a note of other events."""

BEFORE_NOTES: Final = "g"
"""Keys that sort before this are markers of single events, which are hexadecimal digits."""

_ID_BYTES: Final = 16
_HALF: Final = 16
_DIGEST_BYTES: Final = 8


class Note(NamedTuple):
    """Lists the exported records that one transaction has imported, in the order of writing.

    ``origins`` are the dots under which they were first written, and ``dots`` their dots in the
    file. ``space`` is the space to which they were moved, ``None`` if they kept theirs.
    """

    space: tuple[str, ...] | None
    origins: list[int]
    dots: list[int]

    def packed(self) -> bytes:
        """Return the value of the note's register."""
        columns = [self.origins] if self.dots == self.origins else [self.origins, self.dots]
        return pack([self.space, len(self.dots), *map(_packed_column, columns)])


def operation_id_of_note(value: bytes) -> bytes:
    """Return the operation id for the transaction that writes a note.

    It is a hash of the note, so regions that import the same records use the same id.
    """
    return hashlib.blake2b(value, digest_size=_ID_BYTES).digest()


@lru_cache(maxsize=256)
def unpack_note(value: bytes) -> Note:
    """Return the note that a register holds."""
    space, count, *columns = unpack(value)
    dots = [_column(count, *column) for column in columns]
    return Note(space, dots[0], dots[-1])


class ContentDigests:
    """A compact map from an imported event's identity to its content digest, filled from notes.

    An event takes 16 bytes. The pairs of identity and digest are concatenated in 4,096 buckets,
    which are searched as bytes.
    """

    def __init__(self) -> None:
        self._buckets: dict[bytes, bytearray] = {}

    def update(self, pairs: bytes) -> None:
        """Add the pairs of a note."""
        for at in range(0, len(pairs), 2 * _DIGEST_BYTES):
            # Half of the second byte is enough: a bucket for every 4,096th event.
            bucket = bytes((pairs[at], pairs[at + 1] >> 4))
            self._buckets.setdefault(bucket, bytearray()).extend(pairs[at : at + 2 * _DIGEST_BYTES])

    def get(self, key: str) -> str | None:
        """Return the digest of the content that was noted for an event, by its register's key."""
        identity = bytes.fromhex(key[:_HALF])
        pairs = self._buckets.get(bytes((identity[0], identity[1] >> 4)), b"")
        at = pairs.find(identity)
        while at % (2 * _DIGEST_BYTES) and at >= 0:
            at = pairs.find(identity, at + 1)
        return None if at < 0 else pairs[at + _DIGEST_BYTES : at + 2 * _DIGEST_BYTES].hex()


def pack_event_digests(contents: Iterable[tuple[str, str]]) -> bytes:
    """Pack pairs of marker key and content digest into the value of a note, 16 bytes each."""
    return b"".join([bytes.fromhex(key[:_HALF] + content) for key, content in contents])


def origin_of(notes: Table | None, dot: int, identity: Any, prefix: str = NOTE) -> str | None:
    """Return the dot, as text, that an imported entry had in the memory which first wrote it.

    The dot is looked up in the note of the entry's transaction, whose operation id is ``identity``.
    Returns ``None`` if no note covers the entry.
    """
    if notes is None or type(identity) is not bytes or len(identity) != _ID_BYTES:
        return None
    # Two regions may have imported the same records.
    for first, value, _ in as_siblings(notes.slots.get(prefix + identity.hex())):
        origins = unpack_note(value).origins
        if 0 < dot - first <= len(origins):
            return str(unpack_dot(origins[dot - first - 1]))
    return None


def _packed_column(dots: Sequence[int]) -> tuple[Any, ...]:
    """Return a column of dots: the replicas, which of them each dot has, and its sequence."""
    named = [dot >> 64 for dot in dots]
    replicas = sorted(set(named))
    which = bytes(map(replicas.index, named)) if len(replicas) > 1 else b""
    sequences = [dot & SEQUENCE_MASK for dot in dots]
    first = min(sequences)
    after = as_distances([sequence - first for sequence in sequences], max(sequences) - first)
    return replicas, which, first, distance_bytes(after)


def _column(
    count: int, replicas: Sequence[int], which: bytes, first: int, after: bytes
) -> list[int]:
    return [
        pack_dot(replicas[number], first + distance)
        for number, distance in zip(which or bytes(count), distances_of(after, count), strict=True)
    ]
