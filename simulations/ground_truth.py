"""Records everything that was ever written in a world, for the checkers to compare with.

Whether a replica holds what it should can only be decided with every delta that was ever durable,
its causal order, and every answer to a client. The history reads the disks of the machines, not
their reports. It reads new records whenever a node publishes, starts or ends, and decodes each
batch once. So it also knows batches whose writer died before it could send them, and it knows them
before any peer joins them in a snapshot. Each client request is a ``Call``. A transaction's
operation id connects it with its calls.

A batch's *context* is the vector that its writer had joined when it staged the batch: the batch's
dependencies, which are stored as differences, summed along the writer's chain.

If two replicas write under one id, after an undetected copy of a store, ``forked`` contains the id.
Hashes tell where the two histories part. The first batch seen under a dot stays in ``batches``;
later ones go to ``conflicts``.

The history never changes the world. It is the first watcher, so the checkers find it up to date.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import Batch, Segment, Tips, decode_batch, superseded_dots
from crdtmem.crdt.codec import unpack
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, Metadata
from crdtmem.crdt.folds import FOLD_PREFIX, Fold
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.redaction import is_redacted
from crdtmem.crdt.snapshot import decode_header
from crdtmem.crdt.streams.event import Event
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import CrdtmemError
from crdtmem.replica.dependencies import add_folded
from crdtmem.store.base import KIND_BATCH, LogRecord, content_digest
from crdtmem.store.identity_check import Fingerprint, judge
from simulations.client_steps import Step
from simulations.edit_steps import Revision
from simulations.node import Machine
from simulations.world import Watcher, World

_NOTHING: Final = VersionVector()


LOST_ENTRY: Final = "lost entry "
"""How the harm begins that the fault ``lost_entry`` records, before the dot."""


@dataclass(slots=True, eq=False)
class Call:
    """One request of a client to a machine, and its outcome.

    ``outcome`` is ``unknown`` until the machine answers, and for ever if it dies; then ``ok``, or
    ``refused`` with the error's ``code``. ``ended_us`` is the time of the answer or of the
    machine's death. ``given_up_us`` is the time when the client stopped waiting; an answer may
    still follow. ``dots`` (first dot, number of deltas) and ``context`` come from the machine as
    soon as the write is durable there, even if the requested durability then fails. ``observed``
    are the dots that the write is based on; ``conditional`` tells whether they were a condition.
    ``taken`` are the events that a consumer got, ``revision`` is the edit of a ``revise`` step.
    ``offered`` has the value of the entry that a ``pop`` names, or nothing if it names none.
    ``demanded`` is the vector that the client demanded. ``replica`` and ``run_number`` are those of
    the machine at the time of the request. Times are the world's, in microseconds.
    """

    number: int
    client: int
    machine: str
    step: Step
    at_us: int
    attempt: int = 0
    operation_id: bytes | None = None
    demanded: Mapping[int, int] = field(default_factory=dict)
    deadline_us: int = 0
    replica: int = 0
    run_number: int = 0
    ended_us: int | None = None
    given_up_us: int | None = None
    outcome: str = "unknown"
    result: Any = None
    dots: tuple[int, int] | None = None
    context: VersionVector | None = None
    code: str = ""
    error: CrdtmemError | None = None
    died: bool = False
    repeated: bool = False
    observed: frozenset[int] | None = None
    conditional: bool = False
    clock_us: int = 0
    taken: list[Event] = field(default_factory=list)
    revision: Revision | None = None
    offered: list[Any] | None = None
    was_durable: bool = True
    reached: frozenset[str] = frozenset()
    ended: Callable[[Call], None] | None = None

    @property
    def is_open(self) -> bool:
        """Whether an answer may still come."""
        return self.ended_us is None


@dataclass(slots=True, eq=False)
class View:
    """One node in the history: its identity, its published vector, and its durable one.

    ``news`` are the batches that the last publication added. ``durable`` is the vector of the disk,
    which may be ahead of ``vector``.
    """

    machine: str
    run_number: int
    replica: int
    vector: VersionVector
    tips: Tips
    durable: VersionVector
    news: list[Batch] = field(default_factory=list)
    up: bool = True
    continuous: bool = True
    boot: int = 0
    seen_ordinal: int = 0


class Conflict(NamedTuple):
    """Two batches with a common dot, and the machine on whose disk the second one was found."""

    first: Batch
    second: Batch
    machine: str


@dataclass(frozen=True, slots=True)
class Written:
    """One transaction in a batch."""

    batch: Batch
    order: int
    physical_us: int
    metadata: Metadata
    segments: list[Segment]

    @property
    def first(self) -> int:
        """The first dot."""
        return self.segments[0].first

    @property
    def count(self) -> int:
        """The number of deltas."""
        return sum(segment.count for segment in self.segments)

    @property
    def operation_id(self) -> bytes | None:
        """The operation id, if a client or a rescue requested the transaction."""
        return self.metadata.get("i")


class History(Watcher):
    """The complete record of one world. Registers itself as the world's first watcher."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.calls: list[Call] = []
        self.batches: dict[tuple[int, int], Batch] = {}
        self.by_hash: dict[bytes, Batch] = {}
        # By a batch's hash, the machine on whose disk it was found first, and the true time.
        self.found: dict[bytes, tuple[str, int]] = {}
        # Batches that were found elsewhere although their writer's disk never held them.
        self.unsourced: list[tuple[Batch, str]] = []
        # All batches in the order in which they were first seen.
        self.log: list[Batch] = []
        self.ended_calls: list[Call] = []
        self.conflicts: list[Conflict] = []
        self.forked: set[int] = set()
        # The subjects that clients have erased.
        self.erased: set[str] = set()
        # Ids that were used again from a copy that a node could not detect.
        self.copied: set[int] = set()
        # By machine, whether its last restored disk cannot be detected as such.
        self._hidden: dict[str, bool] = {}
        self.machines_of: dict[int, list[str]] = {}
        self.views: dict[str, View] = {}
        self.past: dict[str, View] = {}
        self.harms: dict[str, list[str]] = {}
        # By machine, what its disk held when it last gave its state up; the quarantine keeps that.
        self._quarantined: dict[str, VersionVector] = {}
        # All that the disks of lasting machines have ever held.
        self.reached_lasting = VersionVector()
        self._firsts: dict[int, list[int]] = {}
        # The last sequence of each replica, over all its histories.
        self._furthest = VersionVector()
        self._contexts: dict[bytes, VersionVector] = {}
        self._folds: list[Fold] = []
        self._effects: dict[bytes, tuple[list[int], list[int]]] = {}
        self._open: dict[str, dict[int, Call]] = {}
        self._indexes: dict[type, Any] = {}
        world.watchers.insert(0, self)

    # ------------------------------------------------------------------ watching

    def started(self, machine: Machine) -> None:
        """Read the whole disk, and record which machine uses the replica id."""
        engine, store = machine.engine, machine.store
        assert store is not None
        replica = engine.replica_id
        former = self.views.get(machine.name)
        if former is not None:
            self.past[machine.name] = former
        elif lost := {one for harms in self.harms.values() for one in harms if LOST_ENTRY in one}:
            # A new node may copy its state from the harmed one. ``repair`` demands the entry back.
            self.harms.setdefault(machine.name, []).extend(sorted(lost))
        view = View(
            machine.name,
            machine.run_number,
            replica,
            engine.state.vector.copy(),
            dict(engine.tips),
            _checkpointed(machine),
            continuous=store.boot.continuous,
            boot=store.boot.boot,
        )
        self.views[machine.name] = view
        names = self.machines_of.setdefault(replica, [])
        if names and view.continuous and self._hidden.pop(machine.name, False):
            self.copied.add(replica)
        if machine.name not in names:
            names.append(machine.name)
        self._read_disk(machine, view)

    def ended(self, machine: Machine) -> None:
        """Read the disk a last time, and close the calls that will get no answer."""
        view = self.views.get(machine.name)
        if view is not None:
            self._read_disk(machine, view)
            view.up = False
        for call in list(self._open.get(machine.name, {}).values()):
            call.died = True
            self._close(call)

    def gave_up(self, machine: Machine, cuts: Mapping[int, int]) -> None:
        """Keep the vector of a disk whose records are about to move into its quarantine."""
        self._quarantined[machine.name] = self.views[machine.name].durable

    def removed(self, machine: Machine) -> None:
        """Keep only the vectors of the machine's view."""
        if (view := self.views.get(machine.name)) is not None:
            view.tips, view.news = {}, []

    def published(self, machine: Machine) -> None:
        """Read new records, and set ``news`` to what the publication added."""
        view = self.views[machine.name]
        self._read_disk(machine, view)
        replica = machine.engine.replica
        vector, tips = replica.state.vector, replica.tips
        view.news = self.between(view.vector, vector, tips)
        view.vector, view.tips = vector, tips

    def harmed(self, machine: Machine, what: str) -> None:
        """Record a harm to a disk, and whether a node could detect it."""
        self.harms.setdefault(machine.name, []).append(what)
        if what == "restored":
            disk = (
                machine.device.disk
            )  # Judged here, since the checkers test the node's own verdict.
            here = Fingerprint("memory", inode=disk.inode, mark_inode=disk.inode)
            detected = judge(disk.state, disk.mark, here, disk.position).reason
            self._hidden[machine.name] = not detected

    # ------------------------------------------------------------------ calls

    def begin(self, call: Call) -> None:
        """Record a new call. ``call.ended`` is called when it closes."""
        self.calls.append(call)
        if call.step.kind == "erase":
            self.erased.add(call.step.arguments["subject"])
        self._open.setdefault(call.machine, {})[call.number] = call

    def noted_durable(self, call: Call, first: int, count: int, context: VersionVector) -> None:
        """Record that a machine reported a write as durable, and check its disk."""
        call.dots, call.context = (first, count), context
        view = self.views[call.machine]
        self._read_disk(self.world.machines[call.machine], view)
        replica, sequence = first >> SEQUENCE_BITS, first & SEQUENCE_MASK
        if not call.repeated:
            call.was_durable = view.durable.get(replica, 0) >= sequence + count - 1

    def regions_reached(self, vector: Mapping[int, int]) -> frozenset[str]:
        """Return the regions in which a disk holds everything that a vector covers.

        A node may acknowledge a write, and set its state aside before the writer answers.
        """
        disks = [(name, view.durable) for name, view in self.views.items()]
        return frozenset(
            self.world.machine(name).region
            for name, held in (*disks, *self._quarantined.items())
            if name in self.views and held.dominates(vector)
        )

    def answered(self, call: Call, result: Any, error: CrdtmemError | None) -> None:
        """Record the answer to a call, and close it."""
        if call.dots is not None and call.step.arguments.get("durability", "local") != "local":
            for name, view in self.views.items():
                if view.up:
                    self._read_disk(self.world.machines[name], view)
            assert call.context is not None
            call.reached = self.regions_reached(call.context)
        # A traceback would keep the whole node alive.
        call.result, call.error = result, error and error.with_traceback(None)
        call.code = "" if error is None else error.code
        call.outcome = {"": "ok", "store_undecided": "unknown"}.get(call.code, "refused")
        self._close(call)

    def _close(self, call: Call) -> None:
        self._open.get(call.machine, {}).pop(call.number, None)
        call.ended_us = self.world.kernel.now_us
        self.ended_calls.append(call)
        if call.ended is not None:
            call.ended(call)

    def waiting(self) -> list[Call]:
        """Return the open calls, in the order of their start."""
        found = (call for calls in self._open.values() for call in calls.values())
        return sorted(found, key=attrgetter("number"))

    def written_calls(self) -> Iterator[Call]:
        """Yield the calls whose write a machine has reported as durable."""
        return (call for call in self.calls if call.dots is not None)

    # ------------------------------------------------------------------ taking in

    def _read_disk(self, machine: Machine, view: View) -> None:
        records = machine.device.disk.records
        if not records or records[-1].ordinal <= view.seen_ordinal:
            return
        for record in machine.device.disk.after(view.seen_ordinal):
            if record.kind == KIND_BATCH:
                self._read_record(record, machine.name)
                added = {record.replica: record.last_sequence}
            else:
                added = _installed(record)
            view.durable.join(added)
            if not machine.is_short_lived:
                self.reached_lasting.join(added)
        view.seen_ordinal = records[-1].ordinal

    def _read_record(self, record: LogRecord, machine: str) -> None:
        if record.digest in self.by_hash:
            return
        if content_digest(record.data) != record.digest:
            # The record was damaged on the disk.
            return
        if is_redacted(record.data):
            # The history read the batch before its redaction.
            return
        self._ask_origin(record.replica, machine)
        if record.digest in self.by_hash:
            return
        batch = decode_batch(record.data, known_fields=NESTED)
        self.by_hash[batch.hash] = batch
        self.found[batch.hash] = machine, self.world.kernel.now_us
        self._folds += _folds_in(batch)
        self._furthest.join({record.replica: record.last_sequence})
        name = (record.replica, record.first_sequence)
        if machine not in self.machines_of.get(record.replica, ()):
            self.unsourced.append((batch, machine))
        other = self.batches.get(name) or self._overlapping(batch)
        if other is not None:
            self.forked.add(record.replica)
            self.conflicts.append(Conflict(other, batch, machine))
            return
        self.batches[name] = batch
        self.log.append(batch)
        insort(self._firsts.setdefault(record.replica, []), record.first_sequence)

    def _ask_origin(self, replica: int, machine: str) -> None:
        """Read the disks of a replica id's own machines before records from others."""
        for name in self.machines_of.get(replica, ()):
            view = self.views[name]
            if name != machine and view.up:
                self._read_disk(self.world.machines[name], view)

    def _overlapping(self, batch: Batch) -> Batch | None:
        header = batch.header
        firsts = self._firsts.get(header.replica, [])
        at = bisect_right(firsts, header.first)
        for index in (at - 1, at):
            if 0 <= index < len(firsts):
                other = self.batches[header.replica, firsts[index]]
                if other.header.first <= header.last and header.first <= other.header.last:
                    return other
        return None

    # ------------------------------------------------------------------ looking

    def index[T](self, kind: Callable[[History], T]) -> T:
        """Return the history's only instance of an index class, created on first use."""
        assert isinstance(kind, type)
        found = self._indexes.get(kind)
        if found is None:
            found = self._indexes[kind] = kind(self)
        made: T = found
        return made

    def durable_us(self, batch: Batch) -> int:
        """Return the true time by which a batch was durable at its writer."""
        return self.found[batch.hash][1]

    def chain(self, replica: int) -> list[Batch]:
        """Return the batches of one replica by sequence, without conflicting ones."""
        return [self.batches[replica, first] for first in self._firsts.get(replica, [])]

    def replicas(self) -> list[int]:
        """Return the ids of all replicas that ever wrote a durable batch, sorted."""
        return sorted(self._firsts)

    def last(self, replica: int) -> int:
        """Return the last sequence of a replica that was ever durable, 0 for none."""
        firsts = self._firsts.get(replica)
        return self.batches[replica, firsts[-1]].header.last if firsts else 0

    def batch_of(self, dot: int) -> Batch | None:
        """Return the batch that holds a dot, ``None`` if it was never written."""
        replica, sequence = dot >> SEQUENCE_BITS, dot & SEQUENCE_MASK
        firsts = self._firsts.get(replica, [])
        at = bisect_right(firsts, sequence) - 1
        batch = self.batches[replica, firsts[at]] if at >= 0 else None
        return batch if batch is not None and batch.header.last >= sequence else None

    def between(
        self,
        known: Mapping[int, int],
        through: Mapping[int, int],
        tips: Tips | None = None,
    ) -> list[Batch]:
        """Return the batches beyond ``known`` up to ``through``, by replica, in sequence.

        ``tips`` choose the history of a forked id. Sequences that were never written are left out:
        see ``unknown``.
        """
        found: list[Batch] = []
        for replica, last in through.items():
            after = known.get(replica, 0)
            if last <= after:
                continue
            if replica in self.forked and tips is not None and replica in tips:
                found += self._branch(tips[replica][1], after)
                continue
            firsts = self._firsts.get(replica, [])
            begin, end = bisect_right(firsts, after), bisect_right(firsts, last)
            found += [self.batches[replica, first] for first in firsts[begin:end]]
        return found

    def _branch(self, tip: bytes, after: int) -> list[Batch]:
        """Return the batches after a sequence that lead to a tip, following their hashes."""
        found: list[Batch] = []
        batch = self.by_hash.get(tip)
        while batch is not None and batch.header.last > after:
            found.append(batch)
            batch = self.by_hash.get(batch.header.previous_hash)
        return found[::-1]

    def unknown(self, vector: Mapping[int, int]) -> dict[int, int]:
        """Return the sequences in a vector that were never durable, by replica."""
        known = self._furthest.get
        return {
            replica: last for replica, last in sorted(vector.items()) if last > known(replica, 0)
        }

    def context(self, batch: Batch) -> VersionVector:
        """Return the vector that a batch's writer had joined when it staged the batch."""
        found = self._contexts.get(batch.hash)
        if found is not None:
            return found
        # A loop back to the last known context: recursion would be too deep for long chains.
        pending = [batch]
        while (before := self.by_hash.get(pending[-1].header.previous_hash)) is not None:
            if before.hash in self._contexts:
                break
            pending.append(before)
        base = _NOTHING if before is None else self._contexts[before.hash]
        is_whole = before is not None or pending[-1].header.first == 1
        for item in reversed(pending):
            header = item.header
            unfollowed = [fold for fold in self._folds if not base.covers(fold.dot)]
            base = base.copy()
            base.join(header.dependencies)
            if header.first > 1:
                base[header.replica] = header.first - 1
            add_folded(base, unfollowed)
            if is_whole:
                self._contexts[item.hash] = base
        return base

    def effects(self, batch: Batch) -> tuple[list[int], list[int]]:
        """Return the dots of the entries that a batch adds, and the dots that it supersedes."""
        found = self._effects.get(batch.hash)
        if found is None:
            added: list[int] = []
            dropped: list[int] = []
            for segment in batch.segments:
                if segment.values is not None:
                    added += range(segment.first, segment.first + segment.count)
                if segment.superseded is not None:
                    for dot, item in enumerate(segment.superseded, segment.first):
                        if item:
                            dropped += superseded_dots(item, dot)
            found = self._effects[batch.hash] = (added, dropped)
        return found

    def delta(self, dot: int) -> tuple[Segment, int] | None:
        """Return the segment that holds a dot and its index there, or ``None``."""
        batch = self.batch_of(dot)
        if batch is None:
            return None
        at = bisect_right(batch.segments, dot, key=attrgetter("first")) - 1
        return batch.segments[at], dot - batch.segments[at].first

    def ends_whole(self, replica: int, last: int, tip: bytes | None = None) -> bool:
        """Return whether a batch of the replica ends at this sequence."""
        if tip is not None and replica in self.forked:
            found = self.by_hash.get(tip)
            return found is not None and found.header.last == last
        firsts = self._firsts.get(replica, [])
        at = bisect_left(firsts, last + 1) - 1
        return at >= 0 and self.batches[replica, firsts[at]].header.last == last

    def transactions(self, batch: Batch) -> Iterator[Written]:
        """Yield the transactions of a batch."""
        ends = [*(item[3] for item in batch.transactions[1:]), len(batch.segments)]
        for item, end in zip(batch.transactions, ends, strict=True):
            yield Written(batch, *item[:3], batch.segments[item[3] : end])


def _folds_in(batch: Batch) -> list[Fold]:
    """Return the folds that a batch writes, whose cuts later batches need not name."""
    return [
        fold
        for segment in batch.segments
        if segment.space == SYSTEM_SPACE
        for dot, key, _, value, _ in segment.deltas()
        if key.startswith(FOLD_PREFIX) and (fold := Fold.from_value(dot, value))
    ]


def _installed(record: LogRecord) -> VersionVector:
    """Return the vector of an installed snapshot; empty for records of its parts."""
    body = unpack(record.data)
    return decode_header(body[4]).vector if body[1] == "install" else _NOTHING


def _checkpointed(machine: Machine) -> VersionVector:
    """Return the vector of the newest checkpoint on a disk."""
    checkpoints = machine.device.disk.checkpoints
    return decode_header(checkpoints[-1].header).vector.copy() if checkpoints else VersionVector()
