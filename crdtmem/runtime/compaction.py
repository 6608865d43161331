"""Compacts the log before the beginning of the history: only the entries that were live there stay.

A fact that was written a year ago and corrected yesterday has to be readable as of last week, and
an undo has to find it. So a cut does not delete every older batch. It redacts the entries that were
superseded before the beginning, and deletes the batches without any entry left. The *kept* batches
lie below both floors: feeds and the sync log do not serve them, and reads of the past find them by
their places (``history.timeline``).

A round surveys a stretch of the log, and looks up the earlier batches that it supersedes. So its
cost follows what was written, not what is kept. An entry is removed before the batch that
supersedes it, so a round can be repeated after a crash.

An installation that has left a gap does not say which entries it removed. Everything before it is
then deleted, and a read that needs such an entry raises ``HistoryGap``.

Source: Kafka's log compaction, with dots in place of keys.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby, takewhile
from typing import Final, NamedTuple

from crdtmem.crdt.batch import decode_batch, superseded_dots
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK
from crdtmem.crdt.redaction import SurvivingDots, redact_batch
from crdtmem.crdt.snapshot import decode_header
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.install_snapshot import Kind
from crdtmem.runtime.executor import Executor, InStore, Procedure
from crdtmem.store import LogRecord, Store
from crdtmem.store.base import KIND_BATCH
from crdtmem.store.log_slice import LogSlice

COMPACTED: Final = "compacted"
"""The metadata with the position up to which the log is compacted."""

SLICE_RECORDS: Final = 200
SLICE_BYTES: Final = 1 << 20
"""The most that background work reads of the log between two commits: see ``read_slice``."""

_ROUND_DELTAS: Final = 1 << 20
"""A round ends after so many deltas, which bounds the memory for its dead dots."""

_NEAR_BITS: Final = 6
"""Dots that differ only in so many low bits are looked up by one read."""


class Compacted(NamedTuple):
    """The last record that a compaction has passed, and the vector that was joined there."""

    ordinal: int
    vector: VersionVector
    surveyed: VersionVector = VersionVector()
    """The vector at the end of an unfinished round, whose batches may be deleted already."""


def read_compacted(store: Store) -> Compacted:
    """Return how far the log of a store is compacted."""
    ordinal, *flats = unpack(store.metadata().get(COMPACTED) or pack((0, ())))
    return Compacted(ordinal, *map(VersionVector.from_flat, flats))


def note_compacted(store: Store, position: Compacted) -> None:
    """Record durably how far the log is compacted."""
    ordinal, vector, surveyed = position
    store.put_metadata({COMPACTED: pack((ordinal, vector.flat(), surveyed.flat()))})
    store.sync()


def read_slice(store: Store, after: int, most_records: int | None = None) -> list[LogRecord]:
    """Return the next records after an ordinal, up to the limits of a slice.

    ``most_records`` replaces the limit on records; the limit on bytes always holds.
    """
    return [*LogSlice(store, after, most_records or SLICE_RECORDS, SLICE_BYTES)]


def compact(executor: Executor, begins: VersionVector) -> Procedure[None]:
    """Compact the log up to the beginning of its history, as far as checkpoints cover it."""
    store = executor.store
    start: Compacted = yield InStore(partial(read_compacted, store))
    if start.vector.dominates(begins):
        return
    floors = VersionVector()
    for origin, last in begins.items():
        cuts = store.cut_sync_log, store.cut_history
        floors[origin] = yield InStore(partial(_raise_floors, cuts, origin, last + 1))
    while True:
        survey = _Survey(start, begins, floors)
        while not (yield InStore(partial(survey.step, store))):
            continue
        steps = survey.removal(store)
        is_done = False
        while not is_done:
            executor.compaction_steps += 1
            is_done = yield InStore(partial(next, steps, True))
        start = survey.end
        yield InStore(partial(note_compacted, store, start))
        if survey.is_last:
            break
    for notify in executor.on_history_changed:
        notify()


def _raise_floors(cuts: Iterable[Callable[..., int]], origin: int, below: int) -> int:
    return min([cut(origin, below, deletes=False) for cut in cuts])


class _Survey:
    """Reads a stretch of the log, and collects the dots that are dead at its ``end``."""

    def __init__(self, start: Compacted, begins: VersionVector, floors: VersionVector) -> None:
        self._begins, self._floors = begins, floors
        self._start = start
        self._position = self._ordinal = start.ordinal
        self._vector = start.vector.copy()
        self._vector.join(start.surveyed)
        # Covers the batches before the stretch.
        self._earlier = start.vector.copy()
        self._dead = DotBitmap()
        self._deltas = 0
        # The markers since the last batch, and what they install if that leaves a gap.
        self._unpassed: list[int] = []
        self._skipped: VersionVector | None = None
        self._markers: list[int] = []
        self._last_gap = 0
        self.is_last = True
        """Whether the stretch reaches as far as the log can be compacted now."""

    @property
    def end(self) -> Compacted:
        """The position after the last batch of the stretch."""
        return Compacted(self._ordinal, self._vector)

    def step(self, store: Store) -> bool:
        """Survey a slice of the log; return whether it was the last one."""
        records = read_slice(store, self._position)
        for record in records:
            if not self._is_before_beginning(record):
                break
            if record.kind != KIND_BATCH:
                self._unpassed.append(record.ordinal)
            elif record.last_sequence >= self._floors[record.replica]:
                # The older checkpoint still needs it.
                return True
            else:
                self._add(record)
            self._position = record.ordinal
        else:
            if records:
                self.is_last = self._deltas < _ROUND_DELTAS
                return not self.is_last
        if not self._unpassed:
            # Of some replicas, no batch may have been left.
            self._vector.join(self._begins)
        return True

    def _is_before_beginning(self, record: LogRecord) -> bool:
        if record.kind == KIND_BATCH:
            return record.last_sequence <= self._begins.get(record.replica, 0)
        _, name, *rest = unpack(record.data)
        if name != "install":
            return True
        vector = decode_header(rest[2]).vector
        if not self._begins.dominates(vector):
            return False
        if rest[0] == Kind.CORRECTION or not self._vector.dominates(vector):
            self._skipped = self._skipped or VersionVector()
            self._skipped.join(vector)
        return True

    def _add(self, record: LogRecord) -> None:
        """Add a batch. Markers count only now: until a later write is cut, reads begin at them."""
        if self._unpassed:
            if self._skipped is not None:
                self._vector.join(self._skipped)
                self._last_gap = self._unpassed[-1]
            self._markers += self._unpassed
            self._unpassed, self._skipped = [], None
        replica = record.replica
        self._earlier[replica] = min(self._earlier.get(replica, 0), record.first_sequence - 1)
        self._vector.join({replica: record.last_sequence})
        self._ordinal = record.ordinal
        self._deltas += record.last_sequence - record.first_sequence + 1
        for segment in decode_batch(record.data, known_fields=NESTED, from_log=True).segments:
            if segment.values is None:
                self._dead.add_run(segment.first, segment.count)
            for dot, superseded in enumerate(segment.superseded or (), segment.first):
                self._dead.update(superseded_dots(superseded, dot))

    def removal(self, store: Store) -> Iterator[bool]:
        """Remove the dead entries, the oldest first; yield ``False`` after each slice."""
        yield from discard_batches(store, self._last_gap)
        # A repeated round would take the batches that this one deletes for a gap.
        note_compacted(store, self._start._replace(surveyed=self._vector))
        for records in holders_of(store, self._dead.within(self._earlier)):
            _remove(store, records, self._dead)
            yield False
        position = self._start.ordinal
        while records := [*takewhile(self._has, read_slice(store, position))]:
            _remove(store, [one for one in records if one.kind == KIND_BATCH], self._dead)
            position = records[-1].ordinal
            yield False
        # All at once: a part of an installation cannot be read.
        store.discard(self._markers)

    def _has(self, record: LogRecord) -> bool:
        return record.ordinal <= self._ordinal


def discard_batches(store: Store, before: int, markers: list[int] | None = None) -> Iterator[bool]:
    """Delete all batches before an ordinal, a slice at a time; add the other records to a list."""
    position = 0
    while records := [one for one in read_slice(store, position) if one.ordinal < before]:
        store.discard([one.ordinal for one in records if one.kind == KIND_BATCH])
        if markers is not None:
            markers += [one.ordinal for one in records if one.kind != KIND_BATCH]
        position = records[-1].ordinal
        yield False


def holders_of(store: Store, dots: DotBitmap) -> Iterator[list[LogRecord]]:
    """Yield the batches that hold any of some dots, each once, a slice at a time."""
    found: list[LogRecord] = []
    reached = reads = size = 0
    for _, group in groupby(dots, lambda dot: dot >> _NEAR_BITS):
        near = [*group]
        while near := [dot for dot in near if dot > reached]:
            replica, span = near[0] >> SEQUENCE_BITS, [near[0], near[-1]]
            first, last = [dot & SEQUENCE_MASK for dot in span]
            records = store.read_held(replica, first, last, limit_bytes=SLICE_BYTES)
            reached = _dots_of(records[-1])[-1] if records else near[-1]
            found += [one for one in records if dots.has_any(*_run_of(one))]
            reads, size = reads + 1 + len(records), size + sum([len(one.data) for one in records])
            if reads >= SLICE_RECORDS or size >= SLICE_BYTES:
                yield found
                found, reads, size = [], 0, 0
    yield found


def _remove(store: Store, records: Sequence[LogRecord], dead: DotBitmap) -> None:
    """Redact the dead entries of some batches, and delete the batches without any other."""
    changed: dict[int, bytes] = {}
    emptied: list[int] = []
    for record in [one for one in records if dead.has_any(*_run_of(one))]:
        is_dead = all(map(dead.__contains__, _dots_of(record)))
        batch = None if is_dead else decode_batch(record.data, known_fields=NESTED, from_log=True)
        segments = [] if batch is None else batch.segments
        runs = [
            range(one.first, one.first + one.count) for one in segments if one.values is not None
        ]
        if all(dot in dead for run in runs for dot in run):
            emptied.append(record.ordinal)
            continue
        live = dict.fromkeys([one.space for one in segments if one.space], SurvivingDots(dead))
        if (data := redact_batch(record.data, live)) is not None:
            changed[record.ordinal] = data
    if changed:
        store.rewrite(changed)
    if emptied:
        store.discard(emptied)


def _run_of(record: LogRecord) -> tuple[int, int]:
    """Return the first dot of a batch, and the number of its dots."""
    first = record.replica << SEQUENCE_BITS | record.first_sequence
    return first, record.last_sequence - record.first_sequence + 1


def _dots_of(record: LogRecord) -> range:
    first, count = _run_of(record)
    return range(first, first + count)
