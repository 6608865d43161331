"""Checker of erased subjects: what has to be gone, what has to stay, and what disks still hold."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from crdtmem.crdt.batch import REMOVED, Segment
from crdtmem.crdt.datatypes.document import DocumentType
from crdtmem.crdt.datatypes.fact import CLAIM, FactType
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import (
    ERASES,
    SEQUENCE_BITS,
    SEQUENCE_MASK,
    SUBJECTS,
    Stamp,
    parse_dot,
    unpack_dot,
)
from crdtmem.crdt.policy import ERASURES_SPACE, HIDDEN_SPACES
from crdtmem.crdt.subjects import ERASURE, erasure_of
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.runtime.subjects.receipts import erasures_of
from crdtmem.store.base import KIND_BATCH
from simulations.checkers.base import Checker, NewItems, may_be_rotten
from simulations.checkers.operations import covers
from simulations.ground_truth import Call, History
from simulations.node import Machine
from simulations.world import World

_PRIVATE: Final = re.compile(rb"private\d{6};")
"""The form of the unique texts that the workload ``erasure`` writes."""

_SUBJECT: Final = "subject"


@dataclass(slots=True)
class _Erased:
    """One erasure: its subject, and the dots of its record, which a rescue may repeat."""

    subject: str
    dots: list[int] = field(default_factory=list)

    def is_in(self, vector: Mapping[int, int]) -> bool:
        """Return whether a vector covers the record."""
        return any(covers(vector, dot) for dot in self.dots)


class _ShownErasures(NamedTuple):
    """The erasures that a machine had joined at the time ``at_us``."""

    at_us: int
    replica: int
    erasures: frozenset[str]


class ErasureChecker(Checker):
    """Checks that an erasure takes all that was written before it, and nothing else.

    Data of an erased subject may come back with a member that was away, an old store, a snapshot or
    a rescue. And the subject may return, so an erasure must not take what was written after it.
    At the end of a run:

    * No node holds an entry about the subject, or under an erased author's name, whose writer had
      not joined the erasure.
    * No erasure has removed an entry that was requested from a node that showed the erasure, or by
      a client that had seen it. Documents, events and labels of facts are exempt: they are
      removed together with other entries.
    * No disk holds a text that only such erased entries contained: neither its log nor its
      checkpoints, quarantine, events and shelf.

    The disks are also searched when a node first calls an erasure complete, as long as no disk was
    harmed: those of the members that it has waited for, and for the texts that these have written.

    A client's removal may name a private text as its field. A log that begins with a snapshot lacks
    the removed entry, and so cannot tell whose text that is: such texts are not searched for there.

    What a node writes while the erasure arrives may go or stay. Forked replica ids are not checked,
    nor disks with damaged records: a pass over these fails, with an alarm, until they are replaced.
    """

    name = "erasure"
    about = "an erasure takes all that was written before it, from every disk, and nothing else"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._new_batches = NewItems(history.log)
        self._new_calls = NewItems(history.calls)
        self._calls: dict[bytes, list[Call]] = {}
        self._erased: dict[str, _Erased] = {}
        self._known: dict[str, list[_ShownErasures]] = {}
        self._completed: set[str] = set()

    def started(self, machine: Machine) -> None:
        """Note which erasures the node shows."""
        self._note(machine)

    def published(self, machine: Machine) -> None:
        """Note which erasures the node shows, and check those that it calls complete."""
        self._note(machine)
        erased, members = machine.engine.replica.erased, machine.engine.epoch.present
        unchecked = () if self.history.harms else erased.done.keys() - self._completed
        if any(all(erased.is_done(name, member) for member in members) for name in unchecked):
            for listed in erasures_of(machine.engine):
                if listed["complete"] and listed["id"] not in self._completed:
                    self._completed.add(listed["id"])
                    self._check_completed(machine, self._erased[ERASURE + listed["id"]])

    def _check_completed(self, issuer: Machine, erased: _Erased) -> None:
        members = issuer.engine.epoch.present
        gone, kept = self._private_texts(issuer.engine.state.vector, erased, members)
        for machine in self.world.up():
            if machine.engine.replica_id in members:
                self._check_disk(machine, gone - kept)

    def _note(self, machine: Machine) -> None:
        self._update()
        if not self._erased:
            return
        vector, replica = machine.engine.state.vector, machine.engine.replica_id
        shown = frozenset(name for name, one in self._erased.items() if one.is_in(vector))
        known = self._known.setdefault(machine.name, [])
        if not known or known[-1][1:] != (replica, shown):
            known.append(_ShownErasures(self.world.kernel.now_us, replica, shown))

    def _update(self) -> None:
        for call in self._new_calls:
            if call.operation_id is not None:
                self._calls.setdefault(call.operation_id, []).append(call)
        for batch in self._new_batches:
            for segment in batch.segments:
                if segment.space != ERASURES_SPACE or segment.values is None:
                    continue
                for dot, key, _, value, _ in segment.deltas():
                    if erasure_of(key, dot, value) is not None:
                        subject = self._subject_of(segment.stamp)
                        self._erased.setdefault(key, _Erased(subject)).dots.append(dot)

    def _subject_of(self, stamp: Stamp) -> str:
        """Return the subject that a client named: the record has only its hash."""
        calls = self._calls[stamp.metadata["i"]]
        return str(calls[0].step.arguments[_SUBJECT])

    # ------------------------------------------------------------------ judging

    def finished(self) -> None:
        """Check every running node and its disk."""
        self._update()
        machine = next(self.world.up(), None)
        if machine is None or not self._erased:
            return
        self._check_removals(machine.engine.state.vector)
        gone, kept = self._private_texts(machine.engine.state.vector)
        for machine in self.world.up():
            self._check_state(machine)
            self._check_disk(machine, gone - kept)

    def _erasures_affecting(
        self, stamp: Stamp, vector: Mapping[int, int], *, author: bool = False
    ) -> list[_Erased]:
        """Return the erasures covered by ``vector`` whose subject the stamped entry is about.

        With ``author``, return those whose subject is the entry's author instead.
        """
        subjects = [stamp.author] if author else stamp.metadata.get(SUBJECTS, ())
        return [e for e in self._erased.values() if e.subject in subjects and e.is_in(vector)]

    def _is_gone(
        self, dot: int, stamp: Stamp, vector: Mapping[int, int], *, author: bool = False
    ) -> bool:
        """Return whether the writer of an entry had not joined an erasure that concerns it."""
        return self._precedes(dot, stamp, self._erasures_affecting(stamp, vector, author=author))

    def _precedes(self, dot: int, stamp: Stamp, concerning: list[_Erased]) -> bool:
        if not concerning:
            return False
        origin = parse_dot(stamp.metadata.get("o")) or dot
        batch = self.history.batch_of(origin)
        if batch is None or origin >> SEQUENCE_BITS in self.history.forked:
            return False
        joined = VersionVector(self.history.context(batch))
        joined[batch.header.replica] = (origin & SEQUENCE_MASK) - 1
        return not all(erased.is_in(joined) for erased in concerning)

    def _check_state(self, machine: Machine) -> None:
        state = machine.engine.state
        for table, key, _, (dot, value, stamp) in state.entries():
            if stamp.metadata and self._is_gone(dot, stamp, state.vector):
                message = f"{unpack_dot(dot)} at {table.space} {key!r} is still {value!r:.80}"
                raise self.fail(f"{message}, though its subject was erased", machine)
            if stamp.author and self._is_gone(dot, stamp, state.vector, author=True):
                message = f"{unpack_dot(dot)} at {table.space} {key!r} still names {stamp.author}"
                raise self.fail(f"{message}, who was erased", machine)

    # ------------------------------------------------------------------ what has to stay

    def _check_removals(self, vector: Mapping[int, int]) -> None:
        for batch in self.history.between({}, vector):
            for segment in batch.segments:
                if ERASES in segment.stamp.metadata and segment.space not in HIDDEN_SPACES:
                    for dot, key, _, _, superseded in segment.deltas():
                        for gone in superseded:
                            self._check_removal(dot, key, gone, vector)

    def _check_removal(self, dot: int, key: str, gone: int, vector: Mapping[int, int]) -> None:
        """Fail if a removal took an entry that was written after all erasures of its subjects."""
        found = self.history.delta(gone)
        if found is None or gone >> SEQUENCE_BITS in self.history.forked:
            return
        segment, at = found
        goes_with_others = segment.datatype in (DocumentType.code, StreamType.code) or (
            segment.datatype == FactType.code and segment.fields[at] != CLAIM
        )
        concerning = self._erasures_affecting(segment.stamp, vector)
        if not goes_with_others and all(
            self._was_written_after(gone, segment, e) for e in concerning
        ):
            message = f"{unpack_dot(dot)} removed {unpack_dot(gone)} at {key!r}"
            raise self.fail(f"{message}, which was written after the erasure")

    def _was_written_after(self, dot: int, segment: Segment, erased: _Erased) -> bool:
        """Return whether an entry was written after an erasure, and so must survive it.

        That is so if the node had joined the erasure before the client's call, or the call's
        context included it.
        """
        replica = dot >> SEQUENCE_BITS
        calls = self._calls.get(segment.stamp.metadata.get("i", b""), ())
        call = next((call for call in calls if call.replica == replica), None)
        if call is None:
            return False
        names = {name for name, one in self._erased.items() if one is erased}
        shown = frozenset[str]()
        for known in self._known.get(call.machine, ()):
            if known.at_us >= call.at_us:
                break
            shown = known.erasures if known.replica == replica else frozenset()
        return names <= shown or erased.is_in(call.demanded)

    # ------------------------------------------------------------------ disks

    def _private_texts(
        self, vector: Mapping[int, int], only: _Erased | None = None, writers: Container[int] = ()
    ) -> tuple[set[bytes], set[bytes]]:
        """Return the private marker texts in the log: those that must be erased, and the others.

        With ``only``, just the texts of ``writers`` that this erasure takes must be erased.
        """
        gone: set[bytes] = set()
        kept: set[bytes] = set()
        for batch in self.history.log:
            for segment in batch.segments:
                if segment.space in HIDDEN_SPACES:
                    continue
                for dot, _, name, value, _ in segment.deltas():
                    if value is not REMOVED:
                        texts = _PRIVATE.findall(repr((name, value)).encode())
                        concerning = self._erasures_affecting(segment.stamp, vector)
                        if only is not None:
                            is_due = only in concerning and batch.header.replica in writers
                            concerning = [only] if is_due else []
                        is_gone = self._precedes(dot, segment.stamp, concerning)
                        (gone if is_gone else kept).update(texts)
        return gone, kept

    def _texts_in_removals(self) -> set[bytes]:
        """Return the private marker texts that occur in the fields of clients' removals."""
        return {
            text
            for batch in self.history.log
            for segment in batch.segments
            if segment.values is None and ERASES not in segment.stamp.metadata
            for text in _PRIVATE.findall(repr(segment.fields).encode())
        }

    def _check_disk(self, machine: Machine, gone: set[bytes]) -> None:
        if may_be_rotten(self.history, machine):
            return
        gone = gone - self._texts_in_removals() if _has_snapshot(machine) else gone
        for what, data in content_of(machine):
            left = sorted(set(_PRIVATE.findall(data)) & gone)
            if left:
                named = b" ".join(left[:3]).decode()
                raise self.fail(f"{what} still holds {named} of an erased subject", machine)


def _has_snapshot(machine: Machine) -> bool:
    return any(record.kind != KIND_BATCH for record in machine.device.disk.records)


def content_of(machine: Machine) -> Iterator[tuple[str, bytes]]:
    """Yield all that a disk holds, each part with its name."""
    disk = machine.device.disk
    for record in disk.records:
        yield f"record {record.ordinal} of the log", record.data
    for number, saved in enumerate(disk.checkpoints):
        for chunk in saved.chunks:
            yield f"checkpoint {number}", chunk
    for data in sorted(chunk.data for chunk in machine.packing.shelf.chunks):
        yield "the shelf", data
    for record in disk.quarantine:
        yield "the quarantine", record.data
    for name, value in disk.metadata.items():
        yield f"the metadata {name!r}", value
    if disk.events.exists:
        rows = disk.events.connection.execute("SELECT data, coalesce(key, '') FROM event")
        for data, key in rows.fetchall():
            yield "the table of events", data + key.encode()
