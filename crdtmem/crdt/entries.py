"""Defines the parts of the state: dots, stamps, entries, siblings and slots.

A replica holds millions of entries, so an entry is the flat tuple ``(dot, value, stamp)``. The dot
is one integer, ``replica << 64 | sequence``, so that a set of dots is a set of integers. The shared
properties of a transaction's deltas (replica, order, physical time, author, trust, expiry,
metadata) are in one ``Stamp``. A *slot* is the content of a place: an entry, or a ``Siblings``
tuple of several, or nothing.

Entries and stamps are never changed, but for the name of an erased author. A ``Siblings`` is sorted
by dot, has no dot twice, and never has length one.

Dots name deltas as in Almeida, Shoker and Baquero, "Delta State Replicated Data Types"; one entry
per dot is the decomposition of Enes et al., "Efficient Synchronization of State-based CRDTs".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

SHARD_BITS: Final = 12
SEQUENCE_BITS: Final = 64
SEQUENCE_MASK: Final = (1 << SEQUENCE_BITS) - 1

type Metadata = dict[str, Any]
NO_METADATA: Final[Metadata] = {}

# Names in the metadata of a write. They are stored and replicated, so they never change. ``Stamp``
# has the first three as attributes, and the others in its ``metadata``.
AUTHOR: Final = "a"
TRUST: Final = "t"
EXPIRY: Final = "e"

OPERATION_ID: Final = "i"
"""The metadata with the bytes by which a replica recognises a retried transaction."""

CONFIDENCE: Final = "c"
"""The metadata with the writer's confidence in a value."""

EVIDENCE: Final = "v"
"""The metadata with the references that support a claim."""

SUBJECTS: Final = "s"
"""The metadata with the subjects of an entry: the persons whose data it is."""

BASIS: Final = "$settles"
"""The metadata name of a settlement's basis: see ``api.settling``."""

ERASES: Final = "x"
"""Marks an erasure's removals. Programs may use it too: see ``subjects.is_by_erasure``."""

ORIGIN: Final = "o"
"""The metadata of an operation that was exported or rescued: the dot that it had."""

RESCUE: Final = "r"
"""The metadata of a rescued transaction: the first dot that its operations had."""

UNDOES: Final = "undoes"
"""Metadata of an undo's transaction: it names the writes that the undo takes back."""

AUTHOR_KIND: Final = "author_kind"
"""The metadata of a transaction that was written with an API key: the kind of its author."""

VECTOR: Final = "$v"
"""The metadata name of an entry's embedding: ``(model, scale, components)``."""


WRITTEN: Final = "written_us"
"""The metadata of an entry that was written elsewhere before: the writer's time there."""

RESCUED: Final = "$rescued_us"
"""The metadata of an entry that was rescued automatically: the time of the lost write."""

MOVED: Final = "$moved"
"""The metadata of each delta that moves a fact to its user's space: see ``crdt.facts.moves``.

Programs may use the name too. A move's value is a map with the key ``MARK``.
"""

MARK: Final = b"move"
"""A key of bytes: every version stores and replicates such a map, and refuses it from a caller."""

_ORIGINAL: Final = (int, int, int, int, str)


def move_mark(metadata: Metadata) -> Any:
    """Return what a move has noted in metadata; ``None`` if no move has written it."""
    held = metadata.get(MOVED)
    return held.get(MARK) if type(held) is dict else None


def is_moved(metadata: Metadata) -> bool:
    """Return whether metadata is that of a copy, or of another delta that serves a move."""
    return MOVED in metadata and move_mark(metadata) is not None


def original_of(metadata: Metadata) -> tuple[int, int, int, int, str] | None:
    """Return what a copy of a move records of its original; ``None`` for any other entry.

    These are its replica, the distance of the two sequences, its order, its time and its region.
    """
    original = move_mark(metadata)
    is_copy = type(original) is tuple and tuple(map(type, original)) == _ORIGINAL
    return original if is_copy else None


def ascending(metadata: Metadata) -> Metadata:
    """Return metadata sorted by name, as all stored maps are.

    Readers see this order, and it must be the same on every replica.
    """
    return metadata if len(metadata) < 2 else dict(sorted(metadata.items()))


type Field = str | bytes | int
"""A field's name: text, canonical bytes, or the dot of the delta that created the field."""


class Dot(NamedTuple):
    """The permanent name of one delta: a replica id and its sequence number."""

    replica: int
    sequence: int

    def __str__(self) -> str:
        return f"{self.replica:016x}:{self.sequence}"


def shard_of_replica(replica: int) -> int:
    """Return the shard of a replica. Ids without a shard are odd, and count as shard 0."""
    return 0 if replica & 1 else replica >> 1 & (1 << SHARD_BITS) - 1


def pack_dot(replica: int, sequence: int) -> int:
    """Return a dot as the integer that the state and the wire use."""
    return replica << SEQUENCE_BITS | sequence


def unpack_dot(dot: int) -> Dot:
    """Return the replica and sequence of an integer dot."""
    return Dot(dot >> SEQUENCE_BITS, dot & SEQUENCE_MASK)


def dot_text(dot: int) -> str:
    """Return the text of an integer dot, as ``str`` does that of a ``Dot``."""
    return f"{dot >> SEQUENCE_BITS:016x}:{dot & SEQUENCE_MASK}"


def split_dot(text: str) -> tuple[int, int]:
    """Return the replica and the sequence in the text of a dot; raises ``ValueError``."""
    replica, _, sequence = text.partition(":")
    return int(replica, 16), int(sequence)


def dots_of_pairs(numbers: Sequence[int]) -> frozenset[int]:
    """Return the dots of checked numbers, in which replicas and sequences alternate."""
    pairs = zip(numbers[::2], numbers[1::2], strict=True)
    return frozenset(replica << SEQUENCE_BITS | sequence for replica, sequence in pairs)


def parse_dot(text: object) -> int | None:
    """Return the dot that a text names, or ``None`` for any other text or type."""
    if type(text) is not str:
        return None
    try:
        replica, sequence = split_dot(text)
    except ValueError:
        return None
    return pack_dot(replica, sequence) if 0 < replica < 1 << 64 and 0 < sequence < 1 << 64 else None


class Stamp:
    """The properties that all deltas of one transaction (with the same metadata) share.

    ``order`` is the order of the hybrid clock (microseconds, extends causality), ``physical_us``
    the writer's physical time, ``trust`` an integer, higher for more trust, and ``expires_at_us``
    the physical time after which readers no longer see the entry. ``metadata`` holds confidence,
    subject tags, evidence, operation id and original dot, if given. Never changed.

    The stamp of an entry that was moved has the time and the region of its original.
    """

    __slots__ = (
        "author",
        "expires_at_us",
        "metadata",
        "order",
        "physical_us",
        "region",
        "replica",
        "trust",
    )

    def __init__(
        self,
        replica: int,
        order: int,
        physical_us: int,
        author: str = "",
        region: str = "",
        trust: int = 0,
        expires_at_us: int | None = None,
        metadata: Metadata = NO_METADATA,
    ) -> None:
        if MOVED in metadata and (original := original_of(metadata)) is not None:
            physical_us, region = original[3:]
        self.replica = replica
        self.order = order
        self.physical_us = physical_us
        self.author = author
        self.region = region
        self.trust = trust
        self.expires_at_us = expires_at_us
        self.metadata = metadata

    @property
    def recorded_us(self) -> int:
        """The time by which values and claims compete; a rescue does not make them newer."""
        lost_us = self.metadata.get(RESCUED)
        if type(lost_us) is int and 0 <= lost_us < self.physical_us:
            return lost_us
        return self.physical_us

    def identity(self) -> tuple[Any, ...]:
        """Return all fields as one tuple, for comparison and for snapshots."""
        return (
            self.replica,
            self.order,
            self.physical_us,
            self.author,
            self.region,
            self.trust,
            self.expires_at_us,
            self.metadata,
        )

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Stamp) and self.identity() == other.identity()

    def __hash__(self) -> int:
        return hash(self.identity()[:7])

    def __repr__(self) -> str:
        return f"Stamp({self.replica:016x} order={self.order} author={self.author!r})"


def written_us(metadata: Metadata, physical_us: int) -> int:
    """Return when an entry was written first, given its metadata and its own time."""
    earlier = metadata.get(WRITTEN)
    return earlier if type(earlier) is int and 0 <= earlier < physical_us else physical_us


type Entry = tuple[int, Any, Stamp]

type FirstTransactions = dict[bytes, tuple[int, int]]
"""By operation id, the order and replica of the first transaction that carried it out."""


class Siblings(tuple[Entry, ...]):
    """Several concurrent entries of one place, in dot order."""

    __slots__ = ()


EMPTY: Final = Siblings()
"""An empty slot; in an overlay it marks a removed place."""

type Slot = Entry | Siblings
type FieldSlots = Mapping[Field, Slot]
"""The slots of one key of a nested datatype, by field."""
type FieldEntries = tuple[Field, tuple[Entry, ...]]
"""A field of a key, and the entries in its slot."""
type SlotEntries = tuple[Field | None, tuple[Entry, ...]]
"""The same for any datatype: the field is ``None`` where a key has only one slot."""


def as_siblings(slot: Slot | None) -> tuple[Entry, ...]:
    """Return the entries of a slot as a tuple, in dot order."""
    if type(slot) is tuple:
        return (slot,)  # type: ignore[return-value]
    if slot is None:
        return EMPTY
    # Any other slot is an entry on the shelf: see ``shelved_entries``.
    return slot if type(slot) is Siblings else (tuple(slot),)  # type: ignore[return-value]


def as_slot(entries: list[Entry]) -> Slot:
    """Return the slot for a list of entries with different dots; the list is sorted in place."""
    if len(entries) == 1:
        return entries[0]
    entries.sort(key=_dot_of)
    return Siblings(entries)


def _dot_of(entry: Entry) -> int:
    return entry[0]


def without_copies(entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    """Return entries without the copies that retries of an operation wrote at other nodes.

    Of several transactions with one operation id, the first in canonical order counts, with
    everything that it wrote. A transaction is identified by its order and replica.
    """
    if len(entries) < 2:
        return entries
    first: FirstTransactions = {}
    note_transactions(first, entries)
    return tuple(originals(first, entries)) if first else entries


def note_transactions(first: FirstTransactions, entries: Iterable[Entry]) -> None:
    """Note the first transaction of each operation id that entries carry."""
    for _, _, stamp in entries:
        identity = stamp.metadata.get(OPERATION_ID)
        if identity is not None:
            transaction = (stamp.order, stamp.replica)
            first[identity] = min(first.get(identity, transaction), transaction)


def originals(first: FirstTransactions, entries: Iterable[Entry]) -> list[Entry]:
    """Return the entries that were written by the first transaction of their operation."""
    return [
        entry
        for entry in entries
        if (identity := entry[2].metadata.get(OPERATION_ID)) is None
        or first[identity] == (entry[2].order, entry[2].replica)
    ]
