"""Erases the bytes of erased subjects from the store: log, checkpoints, events and free pages.

A *pass* begins once the entries have left the state (``replica.subjects.eraser``). It reads the
log, finds every erased entry, overwritten versions included, and redacts them by the steps of
``history_expiry``. The deltas that removed these entries are redacted too, since they name the key.
Then the replica writes a signed *report* into the space of the erasures. Data of the subject that
arrives later, from a member that was offline, leads to another pass.

One pass serves all erasures that the replica knows. It reads each record once, and decodes only
removals and the segments that name an erased subject or author. An erasure names places by hashes
only, so the first pass for such an erasure hashes every key and field of the log.

Unmarked labels and claims that follow an erased claim of a fact are erased with it, up to the next
claim that is about other persons and not of the erased user. If the fact still has a claim in the
state, its live entries stay: the log has to replay to the state. The labels of a deleted fact do
not stay, so if a concurrent claim later revives the fact, only the state and checkpoints have them.
A pass reads the log a second time if it would have taken a live entry, or if an erasure has removed
a fact or document with parts that the first reading kept.

An erased overwrite stays as a plain removal if the log holds the overwritten entry. If that entry
lies in an open gap and the snapshot lacks it, because a concurrent write replaced it too, the
overwrite is emptied instead, so that no erased key name can stay. Once the gap is filled, this
replica shows the old entry at vectors that cover only the erased overwrite, and new members have to
fetch that part of the history from another member.

After a crash at any step the pass starts again. Its end is durable before it is reported.

An erasure removes the bytes from each location as follows:

- The state, the log, checkpoints, and PostgreSQL's tables and statistics are rewritten.
- Packed tables are replaced, and the old chunks' encryption keys are dropped.
- Late writes, snapshots and the quarantine get another pass.
- SQLite's free space and WAL are overwritten with zeros.
- Indexes and views are purged or rebuilt. A failed purge leaves the erasure pending.
- Every file of the archive is checked. A missing file leaves the erasure pending.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence, Set
from copy import copy
from functools import partial
from itertools import chain, takewhile
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import Batch, Segment, SpaceName, decode_batch
from crdtmem.crdt.chosen_segments import chosen_segments
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.columns import unpack_keys
from crdtmem.crdt.datatypes import NESTED, SHAPES, is_of_counter
from crdtmem.crdt.datatypes.codes import DOCUMENT, FACT
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.entries import (
    ERASES,
    SEQUENCE_BITS,
    SEQUENCE_MASK,
    SUBJECTS,
    Entry,
    Field,
    Metadata,
    Stamp,
    as_siblings,
)
from crdtmem.crdt.policy import ERASURES_SPACE, HIDDEN_SPACES
from crdtmem.crdt.redaction import AuthorOf, SurvivingDots, is_redacted, redact_batch
from crdtmem.crdt.snapshot import load_chunk
from crdtmem.crdt.streams.event import EventRow
from crdtmem.crdt.streams.topic import notes_of_erased
from crdtmem.crdt.subjects import DONE, Erasure, hashed_operation_id, is_by_erasure
from crdtmem.crdt.table import State
from crdtmem.crdt.table_walks import TableViews
from crdtmem.crdt.user_spaces import main_space_of
from crdtmem.crdt.version_vector import Beginning, VersionVector
from crdtmem.engine import Engine
from crdtmem.errors import MalformedFrame
from crdtmem.replica.install_snapshot import redacted_marker
from crdtmem.replica.subjects.erased import ErasedSubjects, drop_operation_ids
from crdtmem.replica.subjects.eraser import LATE
from crdtmem.replica.transaction import Operation, Transaction
from crdtmem.runtime.executor import Executor, InStore, Pause, Procedure, Quiet
from crdtmem.runtime.history_expiry import (
    ExpiryPoint,
    HistoryExpiry,
    forget_ends,
    read_space_beginnings,
)
from crdtmem.runtime.subjects.dropped_names import NAMING_SPACES, is_dropped, superseded_names
from crdtmem.runtime.subjects.receipts import acknowledgement
from crdtmem.runtime.subjects.waits import STORE, note_wait
from crdtmem.store import LogRecord, Store
from crdtmem.store.base import KIND_BATCH, content_digest
from crdtmem.store.streams.table import EventTable

_REPORT_POLLS: Final = 200
_POLL_US: Final = 50_000
_SOON_US: Final = 1_000_000
_REST: Final = 9
"""After a pass, a replica with writes waits this many times its duration before the next one."""
_SLICE_RECORDS: Final = 200
_SLICE_BYTES: Final = 1 << 20
_MARKS: Final = (pack(SUBJECTS), pack(ERASES))
"""What a batch contains if it may hold entries with subjects, or their removals."""

_Place = tuple[SpaceName, int, str]


class _LogRange(NamedTuple):
    """A range of log records: those after the ordinal ``after``, up to and including ``through``.

    ``dots`` holds the dots of its batches by replica, and ``markers`` the ordinals of the records
    that are not batches.
    """

    after: int
    through: int
    dots: dict[int, range]
    markers: list[int]


class _Survey:
    """Reads the log in order, and collects the dots that the erasures remove or rename."""

    def __init__(
        self,
        erased: ErasedSubjects,
        joined: VersionVector,
        searched: int = 0,
        *,
        live: Set[int] = frozenset(),
        removed: Set[int] = frozenset(),
    ) -> None:
        """``searched`` is the ordinal up to which an earlier pass has erased all named places.

        A second reading gets the first one's ``live_parts`` and ``removed_parts``.
        """
        self._live, self._removed = live, removed
        self._searched_through = searched
        self._erased = erased
        self._joined = joined
        self._by_place = erased.has_places
        self._decodes = self._by_place or erased.has_authors or bool(removed)
        self.found: set[str] = set()
        """The erasures for which the log held entries."""
        self.gone = DotBitmap()
        # The dots in the log, and the deltas that keep their places even if they are erased.
        self._held = DotBitmap()
        self._superseding_kept = DotBitmap()
        self.spaces: set[SpaceName] = set()
        self.removals: dict[SpaceName, VersionVector] = {}
        """By space as callers name it, a vector that covers the removals that will be redacted."""
        # The first dots of transactions whose author gets a pseudonym.
        self._renamed = DotBitmap()
        # By main space and key: each fact with an erased claim, and the erasure that takes its next
        # entries, if any. A fact with such next entries also has the spaces in which they lie.
        self._erased_facts: dict[tuple[SpaceName, str], Erasure | None] = {}
        self._spaces_of_parts: dict[tuple[SpaceName, str], set[SpaceName]] = {}
        self.removed_parts: set[int] = set()
        """Unmarked parts of facts and documents, which only a later removal showed to be erased."""
        self._position = 0
        self.stretches: list[_LogRange] = []
        """What each slice of the log held, so that few records are read again."""

    def read(self, store: Store, through: int) -> Procedure[None]:
        """Read the log up to an ordinal, a slice at a time."""
        while not (yield InStore(partial(self.step, store, through))):
            continue

    def step(self, store: Store, through: int) -> bool:
        """Read a slice of the log up to an ordinal; return whether it was the last one."""
        after, dots, markers = self._position, dict[int, range](), list[int]()
        examined = size = 0
        is_last = True
        for record in store.replay(after_ordinal=after):
            if record.ordinal > through:
                break
            self._feed(record)
            if record.kind == KIND_BATCH:
                own = _dots_of(record)
                held = dots.get(record.replica, own)
                dots[record.replica] = range(min(held.start, own.start), max(held.stop, own.stop))
            else:
                markers.append(record.ordinal)
            self._position = record.ordinal
            examined, size = examined + 1, size + len(record.data)
            if examined >= _SLICE_RECORDS or size >= _SLICE_BYTES:
                is_last = False
                break
        self.stretches.append(_LogRange(after, self._position, dots, markers))
        return is_last

    def _feed(self, record: LogRecord) -> None:
        is_batch = record.kind == KIND_BATCH
        # Once anything is found, any later batch may remove it, and name its place.
        if not self._decodes:
            is_marked = any(mark in record.data for mark in _MARKS)
            self._decodes = is_marked or (is_batch and is_redacted(record.data))
        self._by_place = self._erased.has_places and record.ordinal > self._searched_through
        if is_batch:
            dots = _dots_of(record)
            self._held.add_run(dots.start, dots.stop - dots.start)
        if not self._decodes and (is_batch or not self._erased.erasures):
            return
        if is_batch:
            self._feed_segments(chosen_segments(record.data, self._needs_decoding))
            return
        _, name, *rest = unpack(record.data)
        if name == "batch":
            self._feed_segments(chosen_segments(rest[0], self._needs_decoding))
        elif name == "chunk":
            state = State(SHAPES)
            load_chunk(state, rest[0])
            for table, key, field, (dot, value, stamp) in state.entries():
                self._held.update((dot,))
                if dot in self.gone or dot in self._removed:
                    # It is in ``gone`` if its fetched batch, earlier in the log, is redacted.
                    self._add(table.space, (dot,))
                if not (stamp.metadata or self._by_place or self._erased_facts):
                    continue
                if self._is_erased((table.space, table.datatype, key), field, (dot, value, stamp)):
                    self._add(table.space, (dot,))

    def _needs_decoding(self, space: SpaceName, shared: Metadata | None, part: Any) -> bool:
        """Return whether an encoded segment has to be decoded: see ``chosen_segments``."""
        _, datatype, keys, _, values, _, own = part
        if values is None or ((self._by_place or self._removed) and NESTED[datatype]):
            return True
        if self._by_place and self._erased.drops and space in NAMING_SPACES:
            return True
        if (shared and self._erased.names_erased_person(shared)) or (
            own and self._erased.names_erased_person(own)
        ):
            return True
        if not self._by_place and (datatype != FACT or not self._erased_facts):
            return False
        names = (keys,) if type(keys) is str else unpack_keys(keys)
        if self._by_place:
            return any(self._erased.names_key(space, datatype, key) for key in names)
        return any((main_space_of(space), key) in self._erased_facts for key in names)

    def _feed_segments(self, segments: Iterable[Segment]) -> None:
        for segment in segments:
            self._note_author(segment.first, segment.stamp)
            if not segment.space:
                # It was redacted before, and its removals may have arrived since.
                self.gone.add_run(segment.first, segment.count)
            if self._by_place and segment.space in NAMING_SPACES:
                if named := [*superseded_names(self._erased, segment)]:
                    self._add(segment.space, named)
            if segment.space in HIDDEN_SPACES or not segment.space:
                continue
            space = main_space_of(segment.space)
            erases = is_by_erasure(segment.stamp, is_removal=segment.values is None)
            for dot, key, field, value, superseded in segment.deltas():
                place = segment.space, segment.datatype, key
                if segment.values is not None:
                    entry = dot, value, segment.stamp
                    if self._is_erased(place, field, entry) or dot in self._removed:
                        self._add(segment.space, (dot,))
                        self._keep_place_if_needed(segment, dot, superseded)
                elif erases or self._removes_erased(place, field, dot, superseded):
                    if segment.datatype in (DOCUMENT, FACT):
                        self.removed_parts.update(filter(self._stays_in_log, superseded))
                    # The removal names the place too.
                    self._add(segment.space, (dot, *superseded))
                    # No feed shows a space that has gone to another shard, so none misses this.
                    if self._erased.drop_of(space) is None:
                        covered = self.removals.setdefault(space, VersionVector())
                        covered.join({dot >> SEQUENCE_BITS: dot & SEQUENCE_MASK})
                elif found := self._erased.erasure_by_subject(dot, segment.stamp, self._joined):
                    # The removed entry is not erased, but the removal's metadata names the person.
                    self.found.add(found.id)
                    self._add(segment.space, (dot,))
                    self._superseding_kept.update((dot,))
                else:
                    # An earlier pass may have made this removal from an erased entry. A late
                    # member's removal of that entry then adds it to ``gone`` again.
                    self._keep_place_if_needed(segment, dot, superseded)

    def _removes_erased(
        self, place: _Place, field: Field | None, dot: int, superseded: Sequence[int]
    ) -> bool:
        """Return whether a removal supersedes only erased entries, which the log need not hold."""
        if all(map(self.gone.__contains__, superseded)):
            return True
        if not self._by_place or any(map(self._stays_in_log, superseded)):
            return False
        return self._erased.erasure_by_place(*place, field, dot) is not None

    def _keep_place_if_needed(self, segment: Segment, dot: int, superseded: Iterable[int]) -> None:
        """Keep a delta's place if reads of the past would else show a superseded entry again."""
        # Events are read from a table of their own, never as the past of a key.
        if segment.datatype != StreamType.code and any(map(self._stays_in_log, superseded)):
            self._superseding_kept.update((dot,))

    def _stays_in_log(self, dot: int) -> bool:
        """Return whether an entry survives redaction, so that the log still shows its key."""
        return dot in self._held and dot not in self.gone

    def _note_author(self, dot: int, stamp: Stamp) -> None:
        if self._erased.author_of(stamp.author, dot) == stamp.author:
            return
        self._renamed.update((dot,))
        erasure = self._erased.erasure_by_author(stamp.author, dot)
        self.found |= set() if erasure is None else {erasure.id}

    def _is_erased(self, place: _Place, field: Field | None, entry: Entry) -> bool:
        """Return whether an erasure removes an entry, and add that erasure to ``found``."""
        (space, datatype, key), (dot, value, stamp), erased = place, entry, self._erased
        main = main_space_of(space)
        found = erased.erasure_by_place(main, datatype, key, field, dot) if self._by_place else None
        if found is None and not is_of_counter(datatype, field):
            found = erased.erasure_by_subject(dot, stamp, self._joined)
            if found is not None and datatype == FACT and field == CLAIM:
                self._erased_facts[main, key] = found
        if found is not None:
            self.found.add(found.id)
            return True
        if datatype != FACT or (main, key) not in self._erased_facts:
            return False
        self._spaces_of_parts.setdefault((main, key), set()).add(space)
        found = self._erased_facts[main, key]
        if found is None or not erased.is_written_before(found, dot):
            return False
        is_marked_claim = field == CLAIM and stamp.metadata.get(SUBJECTS)
        if is_marked_claim and not found.names(value.get("user", "")):
            self._erased_facts[main, key] = None
            return False
        return dot not in self._live

    def live_parts(self, state: State) -> Procedure[set[int]]:
        """Return the dots in ``gone`` that are live entries of facts which still have a claim."""
        views, live = TableViews(state, 0), set[int]()
        facts = [(sorted(spaces), key) for (_, key), spaces in self._spaces_of_parts.items()]
        # In the order of their spaces, so that a packed table is decoded once.
        for spaces, key in sorted(facts):
            for space in spaces:
                if (table := state.tables.get((space, FACT))) is not None:
                    yield from (Pause(0) for _ in views.load(table))
            places = [views.slot(space, FACT, key) or {} for space in spaces]
            if any(CLAIM in fields for fields in places):
                slots = [slot for fields in places for slot in fields.values()]
                live |= self.gone.intersection([e[0] for one in slots for e in as_siblings(one)])
            yield Pause(0)
        return live

    def _add(self, space: SpaceName, dots: Iterable[int]) -> None:
        self.gone.update(dots)
        self.spaces.add(space)

    @property
    def _author_of(self) -> AuthorOf | None:
        return self._erased.author_of if self._erased.has_authors else None

    def _hide_id(self, identity: bytes) -> bytes:
        # Each installation is followed by a pass, also where no person was ever erased.
        secrets = self._erased.secrets
        return hashed_operation_id(secrets[0], identity) if secrets else identity

    def redacted(self, store: Store, ordinals: Sequence[int]) -> dict[int, bytes]:
        """Return the redacted data of some records by ordinal, without those that stay the same."""
        live = dict.fromkeys(self.spaces, SurvivingDots(self.gone, self._superseding_kept))
        changed: dict[int, bytes] = {}
        for record in store.read_ordinals(ordinals):
            redact = redact_batch if record.kind == KIND_BATCH else redacted_marker
            data = redact(record.data, live, self._author_of, self._hide_id)
            if data is not None:
                changed[record.ordinal] = data
        return changed

    def feed_quarantine(self, store: Store) -> None:
        """Collect the erased dots in the quarantined records."""
        batches: list[Batch] = []
        for record in store.quarantined():
            batch = _quarantined_batch(record)
            if batch is not None:
                batches.append(batch)
        for batch in batches:
            # A quarantined batch may hold the only record that its writer had joined an erasure.
            for segment in batch.segments:
                if segment.space == ERASURES_SPACE:
                    self._erased.note(segment)
        for batch in batches:
            self._feed_segments(batch.segments)

    def redact_quarantined_record(self, record: LogRecord) -> bytes | None:
        """Return the new data of a quarantined record, ``None`` if it stays the same.

        Snapshots and damaged records cannot be rescued, so they are emptied. An intact batch that
        does not decode is kept unless it names subjects: a later version may be able to read it.
        """
        if _quarantined_batch(record) is None:
            is_sound = record.kind == KIND_BATCH and content_digest(record.data) == record.digest
            is_kept = is_sound and not any(mark in record.data for mark in _MARKS)
            return None if is_kept or not record.data else b""
        live = dict.fromkeys(self.spaces, SurvivingDots(self.gone))
        return redact_batch(record.data, live, self._author_of, self._hide_id)

    def changes(self, dots: range) -> bool:
        """Return whether any of some dots is erased, or gets another author."""
        run = dots.start, dots.stop - dots.start
        return self.gone.has_any(*run) or self._renamed.has_any(*run)

    def ordinals_to_redact(self, store: Store, stretch: _LogRange) -> list[int]:
        """Return the ordinals of the batches of a stretch that hold erased entries."""
        records = store.replay(after_ordinal=stretch.after)
        return [
            record.ordinal
            for record in takewhile(lambda one: one.ordinal <= stretch.through, records)
            if record.kind == KIND_BATCH and self.changes(_dots_of(record))
        ]


class SubjectScrub:
    """Runs the passes of one executor: see the module."""

    def __init__(self, executor: Executor, expiry: HistoryExpiry) -> None:
        self._executor = executor
        self._expiry = expiry
        self._rests_until_us = 0
        self._seen = VersionVector()
        # The dots of the erasures that the last pass served, its end in the log, and its replica.
        self._last_pass: tuple[frozenset[int], int, int] = frozenset(), 0, 0

    @property
    def delay_us(self) -> int:
        """The time between two checks for a due pass; erasures within it share one pass."""
        return _SOON_US

    def is_resting(self) -> bool:
        """Return whether to postpone the next pass, so that passes use at most a tenth of the time.

        A replica that has joined nothing since the last call is idle, and never postpones a pass.
        """
        seen, self._seen = self._seen, self._executor.engine.state.vector.copy()
        return seen != self._seen and self._executor.elapsed_us() < self._rests_until_us

    def _searched_through(self, erased: ErasedSubjects, replica: int) -> int:
        """Return the ordinal up to which the log need not be searched again for erased places.

        That is where the last pass ended, or 0 if an erasure of places has arrived since or the
        replica id has changed.
        """
        served, through, owner = self._last_pass
        of_places = [one for one in erased.erasures.values() if one.places or one.keeps]
        is_served = all(one.dot in served for one in of_places)
        return through if is_served and owner == replica else 0

    @property
    def is_wanted(self) -> bool:
        """Whether erased entries may still be on the disk."""
        replica = self._executor.engine.replica
        erased = replica.erased
        return erased.late_arrivals > erased.scrubbed_arrivals or erased.has_unreported(
            replica.identity.replica
        )

    def run(self) -> Procedure[None]:
        """Make a pass if one is wanted, once the entries have left the state.

        Raises ``StoreError``s.
        """
        executor = self._executor
        if not self.is_wanted or executor.engine.eraser.has_work:
            return
        store, began_us = executor.store, executor.elapsed_us()
        hold = yield Quiet()
        try:
            engine = executor.engine
            held, late = engine.replica.erased, engine.replica.erased.late_arrivals
            erased, joined = copy(engine.replica.erased), engine.state.vector.copy()
            order = engine.replica.latest_order
            through = yield InStore(store.last_ordinal)
        finally:
            executor.release(hold)
        yield from self._erase_events(erased)
        searched = self._searched_through(erased, engine.replica_id)
        survey = _Survey(erased, joined, searched)
        yield from survey.read(store, through)
        live = yield from survey.live_parts(engine.state)
        if live or survey.removed_parts:
            survey = _Survey(erased, joined, searched, live=live, removed=survey.removed_parts)
            yield from survey.read(store, through)
        ordinals: list[int] = []
        for stretch in survey.stretches:
            ordinals += stretch.markers
            if any(map(survey.changes, stretch.dots.values())):
                ordinals += yield InStore(partial(survey.ordinals_to_redact, store, stretch))
        ordinals.sort()
        if erased.secrets:
            for _ in chain(engine.replica.operations.hide(), drop_operation_ids(engine.state)):
                yield Pause(0)
        engine.replica.views.forget()
        yield from self._expiry.renew_checkpoints(through)
        ends = {
            (*ERASURES_SPACE, *space): ExpiryPoint(through, covered)
            for space, covered in survey.removals.items()
        }
        ends[ERASURES_SPACE] = ExpiryPoint(through, joined)
        point = Beginning(joined, order, executor.now_us())
        yield from self._expiry.redact(ordinals, survey.redacted, ends, point)
        if erased.drops:
            yield InStore(partial(forget_ends, store, partial(is_dropped, erased), ERASURES_SPACE))
            executor.space_beginnings = yield InStore(partial(read_space_beginnings, store))
        kept = _Survey(copy(erased), joined)
        yield InStore(partial(kept.feed_quarantine, store))
        steps = store.rewrite_quarantined(kept.redact_quarantined_record)
        while not (yield InStore(partial(_step_and_check_done, steps))):
            continue
        on_wait = partial(note_wait, executor, STORE, again=survey.found)
        began_us += yield from self._expiry.scrub(through, on_wait)
        ended_us = executor.elapsed_us()
        self._rests_until_us = ended_us + _REST * (ended_us - began_us)
        held.scrubbed_arrivals = late
        served = frozenset([one.dot for one in erased.erasures.values()])
        self._last_pass = served, through, engine.replica_id
        if held.late_arrivals == late:
            yield InStore(partial(_clear_late_flag, store))
        own = engine.replica_id
        new = {one for one in erased.erasures if not held.is_done(one, own)}
        for report in (yield from signed_reports(executor, engine, sorted(new | survey.found))):
            executor.attempt(partial(engine.submit, None, report, executor.now_us()))
        for _ in range(_REPORT_POLLS):
            # Until its report is published, the replica would want the same pass again.
            if all(own in held.done.get(one, ()) for one in new):
                break
            yield Pause(_POLL_US)

    def _erase_events(self, erased: ErasedSubjects) -> Procedure[None]:
        """Delete the events of the subjects, and the names of erased authors, in slices."""
        store, position = self._executor.store, 0
        while position is not None:
            every = erased.has_places or erased.has_authors
            walk = partial(EventTable.walk, after=position, every=every)
            rows, position = yield InStore(partial(store.read_events, walk))
            shown = [(row, erased.shown_event(row)) for row in rows]
            gone = [row for row, left in shown if left is None]
            changed = [left for row, left in shown if left is not None and left is not row]
            self._keep_ends(gone)
            if gone or changed:
                yield InStore(partial(_change_rows, store, gone, changed))

    def _keep_ends(self, rows: Iterable[EventRow]) -> None:
        """Note the places of events that go, so that the ends of Kafka's partitions stay."""
        executor, engine = self._executor, self._executor.engine
        for (space, stream), gone in list(notes_of_erased(engine.state, rows)):
            name, *given = gone.as_step()
            note = Transaction()
            note.add(Operation(space, StreamType.code, stream, name, tuple(given)))
            note.finalize(engine.limits)
            executor.attempt(partial(engine.submit, None, note, executor.now_us()))


def signed_reports(
    executor: Executor, engine: Engine, identities: Sequence[str]
) -> Procedure[list[Transaction]]:
    """Return the writes of a signed report for each erasure, that the store lacks its bytes."""
    erased, own, present = engine.replica.erased, engine.replica_id, sorted(engine.epoch.members)
    now_us, reports = executor.now_us(), dict[str, Any]()
    outside = [
        *(yield InStore(executor.store.unscrubbed_locations)),
        *executor.archive.unerasable_locations(),
    ]
    for identity in identities:
        # A receipt needs the signature of each member that a report names.
        members = [
            one for one in present if one == own or not erased.exemptions.covers(identity, one)
        ]
        said = acknowledgement(engine.cluster_id, erased.erasures[identity], own, now_us, members)
        key, signature = yield InStore(partial(executor.sign, said))
        reports[identity] = {
            "at_us": now_us,
            "key": key,
            "members": [f"{member:016x}" for member in members],
            "signature": signature,
            "archive": executor.archive.storage is not None,
            "outside": outside,
        }
    return erased.record_transactions(DONE, reports) if engine is executor.engine else []


def _dots_of(record: LogRecord) -> range:
    floor = record.replica << SEQUENCE_BITS
    return range(floor | record.first_sequence, (floor | record.last_sequence) + 1)


def _quarantined_batch(record: LogRecord) -> Batch | None:
    """Return a quarantined batch, ``None`` for a damaged one and for other records."""
    if record.kind != KIND_BATCH or content_digest(record.data) != record.digest:
        return None
    try:
        return decode_batch(record.data, known_fields=NESTED, from_log=True)
    except (MalformedFrame, TypeError):
        return None


def _step_and_check_done(steps: Iterator[None]) -> bool:
    return next(steps, True) is True


def _clear_late_flag(store: Store) -> None:
    store.put_metadata({LATE: None})
    store.sync()


def _change_rows(store: Store, gone: Sequence[EventRow], changed: Sequence[EventRow]) -> None:
    # Two transactions: in one, a changed event could reuse a page of an erased event, and leave
    # some of the erased bytes in it.
    for change in (partial(EventTable.erase, rows=gone), partial(EventTable.rewrite, rows=changed)):
        store.change_events(change)
        store.sync()
