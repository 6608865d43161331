"""Group commit: a ``Flight`` is all that one durable commit carries, local and remote.

A flight holds decoded batches, their overlay, and the version vector and tips after publication.
Everything in it becomes durable and visible together or not at all. The local batch is built in
memory and in bytes at the same time, so closing it costs one header and one hash.

The dependencies of a flight's batches are in the flight or in the published state. Only ``Replica``
changes a flight, and only before its ``Persist``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final

from crdtmem.crdt.batch import (
    Batch,
    BatchHeader,
    ReplicaTable,
    Segment,
    SpaceName,
    encode_batch,
    hash_of,
)
from crdtmem.crdt.entries import SEQUENCE_BITS, Metadata
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.policy import ERASURES_SPACE, SYSTEM_SPACE
from crdtmem.crdt.streams.event import EventGap
from crdtmem.crdt.table import Overlay, State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import CrdtmemError
from crdtmem.replica.known_operations import Known
from crdtmem.replica.transaction import Operation, Transaction

_space_of: Final = attrgetter("space")
_NO_DOTS: Final = frozenset[int]()

FLIGHT_DELTAS = 20_000
"""About the most deltas in one flight: it bounds the time of staging and publishing."""


@dataclass(slots=True)
class Pending:
    """A transaction from its submission to its answer.

    ``needs`` and ``after`` are dots and a vector to be joined before it is staged. If it has to
    wait for them, ``erasures`` is how many this replica had joined by then. Staging sets the
    ``results`` of its operations, and its ``count`` dots from ``first`` on. ``made_from`` is the
    context at which its data was read, if it names one.
    """

    ticket: Any
    transaction: Transaction
    deadline_us: int = 0
    after: Mapping[int, int] = field(default_factory=dict)
    needs: frozenset[int] = frozenset()
    results: Any = None
    first: int = 0
    count: int = 0
    erasures: int = 0
    made_from: VersionVector | None = None
    # The last dot of an earlier attempt, which may be the record of its id.
    last: int = 0

    def note_repeated(self, earlier: Known) -> None:
        """Take the outcome of an earlier attempt."""
        self.first, self.last = earlier.first, earlier.first + earlier.deltas - 1
        self.count = earlier.deltas - bool(earlier.mark)

    def gather_needs(self) -> None:
        """Add the dots that the transaction's operations observed to ``needs``."""
        observed = observed_dots(self.transaction)
        if observed:
            self.needs |= observed

    def covered(self, vector: VersionVector) -> bool:
        """Return whether a version vector covers everything that must be joined first."""
        return not (self.needs or self.after) or (
            vector.covers_all(self.needs) and vector.dominates(self.after)
        )


def observed_dots(transaction: Transaction) -> frozenset[int]:
    """Return the dots that the operations of a transaction observed."""
    steps = transaction.steps
    if len(steps) == 1:
        # The usual transaction, without the cost of a list.
        options = steps[0].options if type(steps[0]) is Operation else None
        return _NO_DOTS if options is None else options.observed or _NO_DOTS
    observed = [
        step.options.observed
        for step in steps
        if type(step) is Operation and step.options and step.options.observed
    ]
    if len(observed) < 2:
        return observed[0] if observed else _NO_DOTS
    return frozenset().union(*observed)


@dataclass(slots=True)
class Flight:
    """All that one durable commit carries, in publication order."""

    overlay: Overlay
    vector: VersionVector
    batches: list[Batch] = field(default_factory=list)
    local: list[Pending] = field(default_factory=list)
    repeated: list[Pending] = field(default_factory=list)
    refused: list[tuple[Any, CrdtmemError]] = field(default_factory=list)
    metadata: dict[str, bytes | None] = field(default_factory=dict)
    # A flag to be stored beside the log: see ``note_clustered``.
    clustered: bool | None = None
    # Whether the cluster is upgraded once it is stored, so that the store takes the new format.
    is_upgraded: bool = False
    # A generator, read once when the flight is written: encoding a whole state takes a while.
    markers: Iterable[bytes] = ()
    installation: Any = None
    tips: dict[int, tuple[int, bytes]] = field(default_factory=dict)
    # Whether it changes the system space: members, evictions or policies.
    touches_system: bool = False
    weight: int = 0
    # The bytes of its batches.
    size: int = 0
    # Additions staged in spaces with a quota: see ``quotas.Ledger``.
    ledger: Any = None
    # The log's last ordinal and the time after the commit; 0 until the flight is durable.
    last_ordinal: int = 0
    arrived_at_us: int = 0
    # The date to which a correction of the clock has set arrivals back before this flight, or 0.
    stepped_back_us: int = 0
    # The dots of transactions that differ from an earlier one with their id, with their variants.
    variants: list[tuple[range, int]] = field(default_factory=list)
    # The gaps in streams, once an installation is durable.
    event_gaps: list[EventGap] = field(default_factory=list)


class LocalBatch:
    """The local batch under construction: segments in memory and in bytes, side by side."""

    __slots__ = (
        "bodies",
        "first",
        "next",
        "order_base",
        "physical_base",
        "region",
        "replica",
        "segments",
        "size",
        "spaces",
        "table",
        "transactions",
    )

    def __init__(self, replica: int, region: str, first: int, stamps: tuple[int, int]) -> None:
        self.replica = replica
        self.region = region
        self.first = first
        self.next = first
        self.order_base, self.physical_base = stamps
        self.table = ReplicaTable(replica)
        self.spaces: dict[SpaceName, int] = {}
        self.segments: list[Segment] = []
        self.transactions: list[tuple[int, int, Metadata, int]] = []
        self.bodies: list[bytes] = []
        self.size = 0

    @property
    def dot(self) -> int:
        """The dot that the next delta will carry."""
        return self.replica << SEQUENCE_BITS | self.next

    def space_index(self, space: SpaceName) -> int:
        """Return the index of a space in this batch's table."""
        return self.spaces.setdefault(space, len(self.spaces))

    def has_room(self, deltas: int, size_bytes: int, limits: Limits) -> bool:
        """Return whether so much more fits into the limits; an empty batch always has room."""
        return self.next == self.first or (
            self.next - self.first + deltas <= limits.batch_deltas
            and self.size + size_bytes <= limits.batch_bytes
        )

    def close(self, previous_hash: bytes, dependencies: dict[int, int], *, is_start: bool) -> Batch:
        """Return the finished batch."""
        header = BatchHeader(
            self.replica,
            self.first,
            self.next - self.first,
            previous_hash,
            self.region,
            dependencies,
            is_start,
        )
        bases = (self.order_base, self.physical_base)
        data = encode_batch(header, self.table, self.spaces, bases, self.bodies)
        return Batch(header, self.transactions, self.segments, data, hash_of(data))


def idle_flight(state: State, tips: dict[int, tuple[int, bytes]]) -> Flight:
    """Return a flight without batches, to carry metadata."""
    return Flight(Overlay(state), state.vector.copy(), tips=dict(tips))


def brings_erasure(batches: Iterable[Batch]) -> bool:
    """Return whether any batch records an erasure of a person."""
    return any(ERASURES_SPACE in map(_space_of, batch.segments) for batch in batches)


def touches_system(batch: Batch) -> bool:
    """Return whether a batch changes the system space: members, evictions or policies."""
    return SYSTEM_SPACE in map(_space_of, batch.segments)
