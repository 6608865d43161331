"""Effects: the actions that the pure state machines request, and the order of their execution.

Durability rests on this order:

1. ``Persist(flight)`` comes alone. Before ``persisted(flight)`` is called, nothing of the flight
   is visible to a reader, sent to a peer, notified or acknowledged.
2. The effects that ``persisted`` returns are carried out in list order: ``Notify`` before the
   ``Send``s, ``Reply`` last. A crash between two of them is harmless: the flight is durable, and
   peers request the batches that they lack.
3. After ``persist_failed`` the flight is discarded as if it had never been staged, and its
   transactions are answered with the error. The store is reopened and read back before another
   sequence is allocated.

The simulator may crash between any two effects. The form follows etcd/raft's ``Ready`` and foca's
runtime.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from crdtmem.errors import CrdtmemError

if TYPE_CHECKING:
    from crdtmem.crdt.batch import Batch
    from crdtmem.crdt.streams.event import EventGap, EventRow
    from crdtmem.replica.group_commit import Flight


@dataclass(slots=True, unsafe_hash=True)
class Persist:
    """Write the flight's batches and metadata in one durable commit.

    Answer with ``persisted`` or ``persist_failed``.
    """

    flight: Flight


@dataclass(slots=True, unsafe_hash=True)
class Notify:
    """Deliver published batches to subscribers, in order; an installation has none."""

    batches: list[Batch]


@dataclass(slots=True, unsafe_hash=True)
class Reply:
    """Answer a command with its ``result``, or with the ``error`` that refused it."""

    ticket: Any
    result: Any = None
    error: CrdtmemError | None = None


@dataclass(slots=True, unsafe_hash=True)
class Send:
    """Send one frame to a peer's connection.

    Frames that are ``is_bulk`` keep their order, but others may overtake them. The peer holds the
    first ``skipped`` bytes of the frame already. Both only allow something: see
    ``replication.lanes``.
    """

    peer: Any
    frame: bytes
    is_bulk: bool = False
    skipped: int = 0


@dataclass(slots=True, unsafe_hash=True)
class Disconnect:
    """Close a peer's connection, for the reason given."""

    peer: Any
    error: CrdtmemError


@dataclass(slots=True, unsafe_hash=True)
class ReadLog:
    """Read stored batches for a peer's request; answer with ``log_read``.

    ``request`` is opaque; ``replica``, ``first`` and ``last`` name sequences.
    """

    request: Any
    replica: int
    first: int
    last: int
    limit_bytes: int


@dataclass(slots=True, unsafe_hash=True)
class Rederive:
    """Rebuild the state from the store and compare; answer with ``rederived``.

    Where the published state was wrong, it is replaced before the answer.
    """

    request: Any


@dataclass(slots=True, unsafe_hash=True)
class FindEvidence:
    """Find the stored batches that supersede any of these dots; answer ``evidence_found``."""

    request: Any
    dots: frozenset[int]


@dataclass(slots=True, unsafe_hash=True)
class FindCopies:
    """Follow the operations that begin at these dots through the log; answer ``copies_found``."""

    dots: tuple[int, ...]


@dataclass(slots=True, unsafe_hash=True)
class ReadEvents:
    """Read the events that a peer lacks; answer with ``events_read``. ``request`` is opaque."""

    request: Any
    gap: EventGap
    limit_bytes: int


@dataclass(slots=True, unsafe_hash=True)
class FillGap:
    """Store events that a peer sent; answer with ``gap_filled``. ``ended`` if it was all."""

    gap: EventGap
    rows: list[EventRow]
    ended: bool


@dataclass(slots=True, unsafe_hash=True)
class ReadHistory:
    """Read the history that a peer lacks, and send it: ``request`` is its ``HistoryRequest``."""

    peer: Any
    request: Any


@dataclass(slots=True, unsafe_hash=True)
class FillHistory:
    """Store the history that a peer sent, if it was asked for: ``part`` is its ``HistoryPart``."""

    peer: Any
    part: Any


@dataclass(slots=True, unsafe_hash=True)
class SetTimer:
    """Call ``handle_timeout`` at ``at_us`` (microseconds) or earlier."""

    at_us: int


@dataclass(slots=True, unsafe_hash=True)
class Alarm:
    """Report a problem to the operator, under a stable name."""

    name: str
    message: str
    details: dict[str, Any]
    at_us: int = field(default=0, compare=False)
    """When the alarm was raised; set by the executor."""


@dataclass(slots=True, unsafe_hash=True)
class Retire:
    """Mark the store durably so that its replica id is never used again.

    The next start draws a new id, and quarantines the records beyond ``cuts`` (replica to last
    valid sequence), which can be listed and rescued. ``is_whole`` says that the store holds all
    that was ever written under the id.
    """

    reason: str
    cuts: dict[int, int]
    is_whole: bool = False


Effect = (
    Persist
    | Notify
    | Reply
    | Send
    | Disconnect
    | ReadLog
    | ReadEvents
    | FillGap
    | ReadHistory
    | FillHistory
    | SetTimer
    | Alarm
    | Retire
    | Rederive
    | FindEvidence
    | FindCopies
)
