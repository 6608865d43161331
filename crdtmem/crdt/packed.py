"""Defines the content of a packed table: its chunks on a shelf, and a summary in memory.

A ``Packed`` never changes. It can be read for as long as it is referred to, also after its table
was unpacked, and on any thread. Its place on the shelf is freed with it.

The summary lets a walk through all tables skip most of them without reading a chunk. Its size does
not depend on the number of entries.
"""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple, Protocol

from crdtmem.crdt.chunks import Columns, columns_of
from crdtmem.crdt.entries import pack_dot, unpack_dot
from crdtmem.crdt.text.spelling import composed
from crdtmem.crdt.version_vector import VersionVector

NAMES_LISTED: Final = 16
"""The most subjects, and the most authors, that a summary lists."""

_FILTER_BITS: Final = 2_048
_FILTER_STEP: Final = 11
_MASK: Final = (1 << 64) - 1


class Blob(Protocol):
    """One chunk on a shelf."""

    def read(self) -> bytes:
        """Return the chunk; raises ``StoreCorrupt`` if the shelf has lost it."""


class _Compressed(bytes):
    """A chunk in memory."""

    __slots__ = ()

    def read(self) -> bytes:
        """Return the chunk."""
        import zstandard

        return zstandard.decompress(self)


class Shelf:
    """Keeps the chunks of packed tables: compressed in memory, or on disk in ``runtime.shelf``."""

    def put(self, chunk: bytes) -> Blob:
        """Keep a chunk for as long as the result is referred to. Any thread may call it."""
        # Imported on first use, since clients load this module too.
        import zstandard

        return _Compressed(zstandard.compress(chunk, 1))


class Packed(NamedTuple):
    """The chunks of a table, which name each place once, and their summary."""

    keys: int
    entries: int
    encoded_bytes: int
    expires_us: int | None
    """The earliest expiry of an entry."""
    has_siblings: bool
    collectible: bool
    """Whether the garbage collector may have work; for facts, whether a key has no claim."""
    has_budgets: bool
    """Whether a map may hold a bounded counter."""
    earliest_order: int
    latest_order: int
    digest: tuple[int, int]
    """The digest of the dots: see ``dot_hashes``."""
    subjects: tuple[str, ...] | None
    """The subjects that stamps name, in form NFC; ``None`` if they are too many to list."""
    subject_filter: bytes
    """A Bloom filter of the subjects, if they are not listed."""
    authors: tuple[str, ...] | None
    """The authors of all stamps; ``None`` if they are too many to list."""
    metadata_names: frozenset[str]
    lowest: tuple[int, ...]
    """The lowest dot of each replica."""
    highest: tuple[int, ...]
    """The highest dot of each replica."""
    blobs: tuple[Blob, ...]

    def chunks(self) -> Iterator[bytes]:
        """Yield the chunks; raises ``StoreCorrupt`` if the shelf has lost one."""
        for blob in self.blobs:
            yield blob.read()

    def columns(self) -> Iterator[Columns]:
        """Yield the chunks, parsed without their values."""
        return map(columns_of, self.chunks())

    def dots(self) -> list[int]:
        """Return the dots of all entries."""
        return [dot for columns in self.columns() for dot in columns.dots()]

    def dot_columns(self) -> tuple[bytes, bytes]:
        """Return the replicas and the sequences of all entries, as arrays of 64-bit integers."""
        replicas, sequences = array("Q"), array("Q")
        for columns in self.columns():
            replicas.extend(columns.replicas())
            sequences.extend(columns.sequences)
        return replicas.tobytes(), sequences.tobytes()

    def covered_by(self, vector: VersionVector) -> bool:
        """Return whether a vector covers every entry."""
        return vector.covers_all(self.highest)

    def may_name(self, subject: str) -> bool:
        """Return whether a stamp may name a subject; exact if the subjects are listed."""
        if self.subjects is not None:
            return composed(subject) in self.subjects
        bits = _filter_bits((composed(subject),))
        return int.from_bytes(self.subject_filter) & bits == bits

    def summary(self) -> tuple[Any, ...]:
        """Return the summary as values that ``codec.pack`` encodes: see ``restored``."""
        ends = [[tuple(unpack_dot(dot)) for dot in dots] for dots in (self.lowest, self.highest)]
        return (*self[:-4], sorted(self.metadata_names), *ends)

    def joined(self, later: Packed, shared_keys: int) -> Packed:
        """Return this content followed by other places, of which some keys are here already."""
        expiries = [one.expires_us for one in (self, later) if one.expires_us is not None]
        if self.subjects is None or later.subjects is None:
            bits = self._subject_bits() | later._subject_bits()
            subjects: tuple[tuple[str, ...] | None, bytes] = None, bits.to_bytes(_FILTER_BITS // 8)
        else:
            subjects = summed_subjects({*self.subjects, *later.subjects})
        authors = None
        if self.authors is not None and later.authors is not None:
            authors = listed_names({*self.authors, *later.authors})
        return Packed(
            self.keys + later.keys - shared_keys,
            self.entries + later.entries,
            self.encoded_bytes + later.encoded_bytes,
            min(expiries, default=None),
            self.has_siblings or later.has_siblings,
            self.collectible or later.collectible,
            self.has_budgets or later.has_budgets,
            min(self.earliest_order, later.earliest_order),
            max(self.latest_order, later.latest_order),
            (self.digest[0] + later.digest[0] & _MASK, self.digest[1] + later.digest[1] & _MASK),
            *subjects,
            authors,
            shared_names(self.metadata_names | later.metadata_names),
            ends_of(self.lowest + later.lowest)[0],
            ends_of(self.highest + later.highest)[1],
            self.blobs + later.blobs,
        )

    def _subject_bits(self) -> int:
        return int.from_bytes(self.subject_filter) | _filter_bits(self.subjects or ())


def restored(summary: Sequence[Any], blobs: Iterable[Blob]) -> Packed:
    """Return packed content from its ``summary``, as ``codec.unpack`` decodes it, and its blobs."""
    *plain, names, lowest, highest = summary
    ends = [tuple([pack_dot(*dot) for dot in dots]) for dots in (lowest, highest)]
    return Packed._make((*plain, shared_names(frozenset(names)), *ends, tuple(blobs)))


def ends_of(dots: Iterable[int]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the lowest and the highest of some dots for each replica, sorted by replica."""
    ascending = sorted(dots)
    if ascending[0] >> 64 == ascending[-1] >> 64:
        return (ascending[0],), (ascending[-1],)
    lowest = {dot >> 64: dot for dot in reversed(ascending)}
    return tuple(reversed(lowest.values())), tuple({dot >> 64: dot for dot in ascending}.values())


def listed_names(names: Collection[str]) -> tuple[str, ...] | None:
    """Return names in order, or ``None`` if they are too many for a summary."""
    return tuple(sorted(names)) if len(names) <= NAMES_LISTED else None


def summed_subjects(names: Collection[str]) -> tuple[tuple[str, ...] | None, bytes]:
    """Return ``subjects`` and ``subject_filter`` of a summary."""
    listed = listed_names(names)
    return listed, _filter_bits(names).to_bytes(_FILTER_BITS // 8) if listed is None else b""


@lru_cache(maxsize=256)
def shared_names(names: frozenset[str]) -> frozenset[str]:
    """Return an equal set that other summaries share."""
    return names


def _filter_bits(names: Iterable[str]) -> int:
    """Return the Bloom filter of some names, with two bits for each."""
    bits = 0
    for name in names:
        hashed = zlib.crc32(name.encode("utf-8", "surrogatepass"))
        bits |= 1 << hashed % _FILTER_BITS | 1 << (hashed >> _FILTER_STEP) % _FILTER_BITS
    return bits
