"""Follows the copies of some retried operations through batches, and finds the outdated ones.

A client that retries at another node can leave two *copies* of one operation, with one operation
id. A later write that has seen only one copy supersedes only that, although it has replaced the
operation. So the copies' entries in one place form one ``Write``, and a write is *outdated* once a
delta of another operation has superseded any of its entries.

Concurrent operations can be applied in one order at one node and in the opposite order at another.
Each has then replaced the other, and to remove both would lose both. Of such a *cycle* the write
whose first copy is the latest stays, unless a removal or another value has replaced the cycle too.
For the same reason, a retried removal does not remove a write whose first copy came after its own.

Counters are compensated for instead (see ``membership.deduplication``), and the readers of a stream
skip copies. The removal of a copy, of an expired entry or of a moved one replaces nothing.
An entry that ``repeated_pops`` puts back replaces the write of its original.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import REMOVED, Batch, Segment, SpaceName
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes import is_of_counter
from crdtmem.crdt.datatypes.document import DocumentType
from crdtmem.crdt.datatypes.log import LogType
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import parse_field
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.edits import MARKS, is_stub
from crdtmem.crdt.entries import OPERATION_ID, Field, Stamp, dot_text, is_moved
from crdtmem.crdt.name_changes import CHANGES
from crdtmem.crdt.policy import HIDDEN_SPACES
from crdtmem.crdt.prolonging import PROLONGS

RETRY_PREFIX: Final = b"retry/"
"""The prefix of the operation ids of compensations and removals of copies; not for clients."""

MOST_ENTRIES: Final = 100_000
"""How many entries of copies are followed, at about 700 bytes each."""


def compensation_id(identity: bytes) -> bytes:
    """Return the operation id of the compensation for a copy of an operation."""
    return RETRY_PREFIX + hashlib.blake2b(identity, digest_size=16).digest()


def return_id(dot: int) -> bytes:
    """Return the operation id under which ``repeated_pops`` puts an entry back."""
    return compensation_id(dot_text(dot).encode())


class Key(NamedTuple):
    """A key of a table."""

    space: SpaceName
    datatype: int
    name: str


class Copy(NamedTuple):
    """One entry of a copy. ``merged`` are the dots whose changes it has merged into its value."""

    field: Field | None
    expires_at_us: int | None
    merged: frozenset[int]


@dataclass(slots=True)
class Retried:
    """The first dot of each copy of an operation, and order and dot of its earliest copy."""

    firsts: set[int] = field(default_factory=set)
    order: int = 0
    earliest: int = 0


@dataclass(slots=True, eq=False)
class Write:
    """What all copies of one operation have put into one place, and what has replaced that.

    ``later`` are the retried writes that have replaced it, directly or through other values, and
    ``successors`` the dots of the other values that stand in its place now. If it ``is_partial``,
    the log lacks its first copy; for that and its ``void`` entries see ``unlogged_copies``.
    """

    identity: bytes
    key: Key
    order: int
    copies: dict[int, Copy] = field(default_factory=dict)
    live: set[int] = field(default_factory=set)
    earlier: set[Write] = field(default_factory=set)
    later: set[Write] = field(default_factory=set)
    successors: set[int] = field(default_factory=set)
    removals: list[Retried] = field(default_factory=list)
    is_partial: bool = False
    void: set[int] = field(default_factory=set)

    @property
    def is_removed(self) -> bool:
        """Whether a removal has replaced it."""
        return any(len(one.firsts) < 2 or one.order > self.order for one in self.removals)

    @property
    def has_ended(self) -> bool:
        """Whether a removal has replaced it, or a value that is not retried."""
        return bool(self.is_removed or self.successors)

    def cycle(self) -> set[Write]:
        """Return the writes that compete with this one, itself included; none if it is outdated."""
        reached = _reached(self, lambda write: write.later)
        if any(write.has_ended for write in reached):
            return set()
        return reached if reached <= _reached(self, lambda write: write.earlier) else set()

    def outdated_dots(self) -> list[int]:
        """Return the dots of the live entries that have to go.

        An entry stays if it alone has merged another version, whose changes it now holds.
        """
        reached = _reached(self, lambda write: write.later)
        if any(one.is_partial for one in reached) and not any(one.has_ended for one in reached):
            # The copy that the log lacks may close a cycle.
            return [*self.live & self.void]
        rivals = [write for write in self.cycle() if write.live]
        if not self.live or (rivals and max(rivals, key=rank_of) is self):
            return [*self.live & self.void]
        merged = Counter(dot for copy in self.copies.values() for dot in copy.merged)
        return [
            dot
            for dot in self.live
            if dot in self.void or all(merged[one] > 1 for one in self.copies[dot].merged)
        ]


def rank_of(write: Write) -> tuple[int, bytes]:
    """Return the sort key by which the latest write of a cycle stays."""
    return write.order, write.identity


def _reached(start: Write, neighbours: Callable[[Write], set[Write]]) -> set[Write]:
    reached, waiting = {start}, [start]
    while waiting:
        found = neighbours(waiting.pop()) - reached
        reached |= found
        waiting += found
    return reached


def merges(stamp: Stamp) -> bool:
    """Return whether an entry holds the changes of the entries that it has superseded."""
    return not stamp.metadata.keys().isdisjoint((CHANGES, MARKS))


def is_followed(segment: Segment) -> bool:
    """Return whether a second copy of a segment's deltas could outlast the first, or undo more."""
    return is_followed_entry(Key(segment.space, segment.datatype, ""), None, segment.stamp)


def is_followed_entry(key: Key, at: Field | None, stamp: Stamp) -> bool:
    """Return ``is_followed`` for one entry."""
    return not (
        key.datatype == StreamType.code
        or key.space in HIDDEN_SPACES
        or is_of_counter(key.datatype, at)
        or PROLONGS in stamp.metadata
    )


class RetriedWrites:
    """The writes of some operations, as the batches from their first copies on show them."""

    def __init__(self, identities: Iterable[bytes] = ()) -> None:
        self.operations = {identity: Retried() for identity in identities}
        self.writes: dict[Key, dict[tuple[bytes, Any], Write]] = {}
        self.changed: dict[Key, None] = {}
        """The keys in which a write may have become outdated; for the caller to clear."""
        self.withdrawn: dict[int, Write] = {}
        """The entries that were removed as copies; for the caller to clear."""
        self._of_copy: dict[int, Write] = {}
        self._replaced_by: dict[int, set[Write]] = {}
        # The writes of the entries that were removed from logs and maps, by the id of their return.
        self._returnable: dict[bytes, Write] = {}
        self._noted: dict[int, int] = {}
        self._tables: set[tuple[SpaceName, int]] = set()

    def write_at(self, dot: int) -> Write | None:
        """Return the write to which an entry belongs, if it is followed."""
        return self._of_copy.get(dot)

    def is_void(self, dot: int) -> bool:
        """Return whether an entry is among the ``void`` ones of a write."""
        return dot in self._of_copy and dot in self._of_copy[dot].void

    def adopt(self, write: Write, dot: int, at: Field | None, stamp: Stamp) -> None:
        """Follow a live entry that no batch has shown, unless it may hold another's changes."""
        if len(self._of_copy) < MOST_ENTRIES and not merges(stamp):
            write.copies[dot] = Copy(at, stamp.expires_at_us, frozenset())
            write.order = min(write.order, stamp.order)
            write.live.add(dot)
            self._of_copy[dot] = write

    def note(self, batch: Batch) -> bool:
        """Follow a batch; return ``False`` if it was noted before. Batches come in causal order."""
        header = batch.header
        if not self.operations or header.last <= self._noted.get(header.replica, 0):
            return False
        self._noted[header.replica] = header.last
        for identity, order, _, parts in batch.operations():
            if (operation := self.operations.get(identity)) is not None:
                operation.firsts.add(parts[0].first)
                rank, held = (order, parts[0].first), (operation.order, operation.earliest)
                operation.order, operation.earliest = min(rank, held) if held[1] else rank
        appended = Counter[Any]()
        for segment in batch.segments:
            identity = segment.stamp.metadata.get(OPERATION_ID, b"")
            operation = self.operations.get(identity) if type(identity) is bytes else None
            is_copy = operation is not None and segment.values is not None and is_followed(segment)
            if (returned := self._returnable.pop(identity, None)) is not None:
                returned.removals.append(Retried())
                self.changed[returned.key] = None
            if is_copy or (segment.space, segment.datatype) in self._tables:
                self._note_segment(segment, operation or Retried(), appended if is_copy else None)
        return True

    def _note_segment(
        self, segment: Segment, operation: Retried, appended: Counter[Any] | None
    ) -> None:
        for dot, name, at, value, superseded in segment.deltas():
            write = None
            is_own = not is_stub((dot, value, segment.stamp))
            if appended is not None and is_own and len(self._of_copy) < MOST_ENTRIES:
                key = Key(segment.space, segment.datatype, name)
                write = self._write_of(key, at, value, segment.stamp, appended)
            if write is not None:
                merged = frozenset(superseded if merges(segment.stamp) else ())
                write.copies[dot] = Copy(at, segment.stamp.expires_at_us, merged)
                write.live.add(dot)
                self._of_copy[dot] = write
                self.changed[write.key] = None
            for earlier in set(self._superseded(superseded, segment.stamp, value is REMOVED)):
                self.changed[earlier.key] = None
                if write is not None:
                    earlier.later.add(write)
                    write.earlier.add(earlier)
                elif value is REMOVED:
                    earlier.removals.append(operation)
                else:
                    earlier.successors.add(dot)
                    self._replaced_by.setdefault(dot, set()).add(earlier)

    def _write_of(
        self, key: Key, at: Field | None, value: Any, stamp: Stamp, appended: Counter[Any]
    ) -> Write | None:
        """Return the write to which an entry of a copy belongs; ``None`` for a counter's entry."""
        if is_of_counter(key.datatype, at):
            return None
        member = parse_field(at) if key.datatype == MapType.code and at is not None else None
        datatype, path = (key.datatype, ()) if member is None else (member.datatype, member.path)
        place: Any = at
        # Each entry of these two has a field of its own, which differs between the copies.
        if datatype == LogType.code:
            appended[key, path, stamp.order] += 1
            place = path, appended[key, path, stamp.order]
        elif datatype == DocumentType.code:
            place = path, hash(pack(value))
        identity = stamp.metadata[OPERATION_ID]
        self._tables.add(key[:2])
        writes = self.writes.setdefault(key, {})
        write = writes.setdefault((identity, place), Write(identity, key, stamp.order))
        write.order = min(write.order, stamp.order)
        return write

    def _superseded(self, dots: Iterable[int], stamp: Stamp, removes: bool) -> Iterator[Write]:
        """Note that a delta supersedes some dots, and yield the writes that it replaces."""
        identity = stamp.metadata.get(OPERATION_ID)
        withdraws = type(identity) is bytes and identity.startswith(RETRY_PREFIX)
        replaces = not (withdraws or is_moved(stamp.metadata))
        for dot in dots:
            for earlier in self._replaced_by.pop(dot, ()):
                earlier.successors.discard(dot)
                if replaces:
                    yield earlier
            if (write := self._of_copy.get(dot)) is None:
                continue
            write.live.discard(dot)
            expires_at_us = write.copies[dot].expires_at_us
            has_expired = expires_at_us is not None and expires_at_us <= stamp.physical_us
            if withdraws:
                self.withdrawn[dot] = write
            elif replaces and identity != write.identity and not (removes and has_expired):
                if removes and write.key.datatype in (LogType.code, MapType.code):
                    self._returnable[return_id(dot)] = write
                yield write
