"""Puts back the entries that the later copy of a pop has taken beyond those of the first.

A program that repeats a pop under its own id cannot name the entry of its first attempt. A node
that lacks that attempt takes its own last entry, which may be another one. The writer of the first
copy still holds that entry when the later copy arrives, and appends it again in the same flight. So
no value is kept aside, where an erasure would have to find it.

The new entry names the old one as its origin, and has its metadata, trust and expiry. It has no
author: an undo would take it for a new write of that author. It has an operation id of its own, so
it takes the place of the copies that a retried append has left. Nothing returns that was erased, or
that another write has removed too, as far as this replica knows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from crdtmem.crdt.batch import REMOVED, Batch, Segment
from crdtmem.crdt.datatypes.codes import LOG, MAP
from crdtmem.crdt.datatypes.log import canonical_order
from crdtmem.crdt.datatypes.member import parse_field
from crdtmem.crdt.entries import (
    OPERATION_ID,
    ORIGIN,
    SEQUENCE_BITS,
    Entry,
    Field,
    as_siblings,
    dot_text,
    without_copies,
)
from crdtmem.crdt.id_records import IS_POP, mark_in
from crdtmem.crdt.prolonging import WHOLE_KEY, prolonged, spans_of_key
from crdtmem.replica.group_commit import Flight
from crdtmem.replica.id_digests import is_other_write
from crdtmem.replica.known_operations import KnownOperations
from crdtmem.replica.place_operations import Place, operation_at
from crdtmem.replica.retried_writes import RetriedWrites, Write, return_id
from crdtmem.replica.subjects.erased import ErasedSubjects
from crdtmem.replica.transaction import Operation, Options, Transaction


class _Taken(NamedTuple):
    """The log and the field from which a pop has taken an entry."""

    place: Place
    field: Field


class RepeatedPops:
    """Finds the later copies of one replica's pops, and writes what takes them back."""

    def __init__(self, own: int, operations: KnownOperations, erased: ErasedSubjects) -> None:
        self._own = own
        self._operations = operations
        self._erased = erased

    def later_copies(self, batch: Batch, writes: RetriedWrites) -> Iterator[list[Segment]]:
        """Yield the segments of each later copy in a batch that ``writes`` has just followed."""
        for identity, _, _, parts in batch.operations():
            operation, mark = writes.operations.get(identity), mark_in(parts[-1])
            if operation is None or not (mark and mark[0] & IS_POP):
                continue
            known = self._operations.find(identity)
            if known is None or known.first >> SEQUENCE_BITS != self._own:
                continue
            # If the log lacks the own copy, both writers may put back. That loses nothing.
            is_first = known.first == operation.earliest or known.first not in operation.firsts
            is_copy = known.first != parts[0].first and not is_other_write(known.compared, parts)
            if is_first and is_copy:
                yield parts

    def returns(
        self, copy: list[Segment], flight: Flight, writes: RetriedWrites
    ) -> Iterator[Transaction]:
        """Yield the appends of the entries that only a later copy has taken, in their order."""
        taken = _taken_by(copy)
        deltas = Counter([writes.write_at(dot) for dot in taken])
        held = _held_without(copy, taken, flight)
        for dot, value, stamp in sorted(without_copies(held), key=canonical_order):
            write, (place, field) = writes.write_at(dot), taken[dot]
            if write is not None and len(write.removals) > deltas[write]:
                continue  # The first pop, or another write, has removed a copy of this entry.
            key = place.space, LOG if place.path is None else MAP, place.key
            erasure = self._erased.erasure_by_subject(dot, stamp, flight.vector)
            if erasure or self._erased.erasure_by_place(*key, field, dot):
                continue
            whole = flight.overlay.slot(flight.overlay.state.table(*key[:2]), place.key, WHOLE_KEY)
            spans = spans_of_key({WHOLE_KEY: whole}) if whole else ()
            ends_us = prolonged(((dot, value, stamp),), spans)[0][2].expires_at_us
            metadata = {ORIGIN: dot_text(dot), **stamp.metadata}
            # Under the old id, readers would hide it as a copy of the other entries of that write.
            metadata.pop(OPERATION_ID, None)
            options = Options(expires_at_us=ends_us, metadata=metadata)
            # With this id, readers see the entry once if two replicas put it back.
            transaction = Transaction(trust=stamp.trust, operation_id=return_id(dot))
            transaction.steps.append(operation_at(place, "append", value, options=options))
            if write is not None:
                transaction.steps += _withdrawals(write)
            yield transaction


def _withdrawals(write: Write) -> list[Operation]:
    """Return the removals of the live copies of a retried append, for which one entry returns.

    To rely on such a copy instead could lose the value: a peer may remove it as outdated.
    """
    dots, write.live = sorted(write.live), set()
    return [Operation(*write.key, "_erase", (write.copies[dot].field, (dot,))) for dot in dots]


def _taken_by(copy: list[Segment]) -> dict[int, _Taken]:
    """Return the entries that a transaction has removed from logs, by dot."""
    taken: dict[int, _Taken] = {}
    for segment in copy:
        if segment.values is not None or segment.datatype not in (LOG, MAP):
            continue
        for _, key, field, _, superseded in segment.deltas():
            if field is None or field == WHOLE_KEY:
                continue
            member = parse_field(field) if segment.datatype == MAP else None
            if (segment.datatype if member is None else member.datatype) == LOG:
                place = Place(segment.space, key, None if member is None else member.path, LOG)
                taken |= dict.fromkeys(superseded, _Taken(place, field))
    return taken


def _held_without(
    copy: list[Segment], taken: dict[int, _Taken], flight: Flight
) -> tuple[Entry, ...]:
    """Return those of the taken entries that a flight would leave without that transaction."""
    held: dict[int, Entry] = {}
    for dot, (place, field) in taken.items():
        table = flight.overlay.state.find(place.space, LOG if place.path is None else MAP)
        slot = None if table is None else table.view().slot(place.key, field)
        held |= {entry[0]: entry for entry in as_siblings(slot) if entry[0] == dot}
    own = {segment.first for segment in copy}
    for segment in (one for batch in flight.batches for one in batch.segments):
        if segment.datatype not in (LOG, MAP) or segment.first in own:
            continue
        for dot, _, _, value, superseded in segment.deltas():
            for gone in superseded:
                held.pop(gone, None)
            if dot in taken and value is not REMOVED:
                held[dot] = dot, value, segment.stamp
    return tuple(held.values())
