"""Decides which deltas of the log an erasure removes, for a pass of ``scrub``.

These are all erased entries, overwritten versions included, and the deltas that removed them, since
a removal names the key too.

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
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set
from functools import partial
from itertools import takewhile
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import Batch, KeyPlace, Segment, SpaceKey, SpaceName, decode_batch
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
from crdtmem.crdt.facts.findings import finder_in
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.id_records import UNBACKED_PREFIX, is_record, is_unbacked, mark_in
from crdtmem.crdt.policy import ERASURES_SPACE, HIDDEN_SPACES
from crdtmem.crdt.redaction import AuthorOf, Dots, SurvivingDots, is_redacted, redact_batch
from crdtmem.crdt.snapshot import load_chunk
from crdtmem.crdt.subjects import Erasure, hashed_operation_id, is_by_erasure
from crdtmem.crdt.table import State
from crdtmem.crdt.table_walks import TableViews
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame
from crdtmem.replica.install_snapshot import redacted_marker
from crdtmem.replica.known_operations import Known
from crdtmem.replica.subjects.erased import ErasedSubjects
from crdtmem.runtime.executor import InStore, Pause, Procedure
from crdtmem.runtime.subjects.dropped_names import NAMING_SPACES, superseded_names
from crdtmem.store import LogRecord, Store
from crdtmem.store.base import KIND_BATCH, content_digest
from crdtmem.store.log_slice import LogSlice

_SLICE_RECORDS: Final = 200
_SLICE_BYTES: Final = 1 << 20
_UNBACKED: Final = UNBACKED_PREFIX.encode()
_MARKS: Final = (pack(SUBJECTS), pack(ERASES))
"""What a batch contains if it may hold entries with subjects, or their removals."""


class _LogRange(NamedTuple):
    """A range of log records: those after the ordinal ``after``, up to and including ``through``.

    ``dots`` holds the dots of its batches by replica, and ``markers`` the ordinals of the records
    that are not batches.
    """

    after: int
    through: int
    dots: dict[int, range]
    markers: list[int]


class LogSurvey:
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
        self.found: dict[str, VersionVector] = {}
        """The erasures for which the log held entries, each with a vector that covers these."""
        self.touched = VersionVector()
        """Covers the deltas that this pass erases, and those that earlier ones have changed."""
        self.gone = DotBitmap()
        self._gone_from_log: Dots = frozenset()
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
        self._erased_facts: dict[SpaceKey, Erasure | None] = {}
        self._spaces_of_parts: dict[SpaceKey, set[SpaceName]] = {}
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
        log = LogSlice(store, after, _SLICE_RECORDS, _SLICE_BYTES)
        for record in log:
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
        self.stretches.append(_LogRange(after, self._position, dots, markers))
        return not log.is_full

    def _feed(self, record: LogRecord) -> None:
        is_batch = record.kind == KIND_BATCH
        # Once anything is found, any later batch may remove it, and name its place.
        if not self._decodes:
            is_marked = any(mark in record.data for mark in _MARKS)
            is_marked |= bool(self._erased.erasures) and _UNBACKED in record.data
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
                _cover(self.touched, segment.first + segment.count - 1)
            if self._by_place and segment.space in NAMING_SPACES:
                if named := [*superseded_names(self._erased, segment)]:
                    self._add(segment.space, named)
            if self._erased.erasures and is_record(segment.space, segment.keys, segment.values):
                if is_unbacked(mark_in(segment)) and self._precedes_erasure(segment.first):
                    self._add(segment.space, (segment.first,))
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
                        _cover(self.removals.setdefault(space, VersionVector()), dot)
                elif self._erased.erasure_by_subject(dot, segment.stamp, self._joined):
                    # The removal's metadata names the person. It is not added to ``found``: beside
                    # a counter's reset the name stays, and each pass would report it again.
                    self._add(segment.space, (dot,))
                    if not all(map(self._gone_from_log.__contains__, superseded)):
                        self._superseding_kept.update((dot,))
                else:
                    # An earlier pass may have made this removal from an erased entry. A late
                    # member's removal of that entry then adds it to ``gone`` again.
                    self._keep_place_if_needed(segment, dot, superseded)

    def _precedes_erasure(self, dot: int) -> bool:
        erased = self._erased
        return any(erased.is_written_before(one, dot) for one in erased.erasures.values())

    def loses_digest(self, known: Known) -> bool:
        """Return whether the digest of an id may cover an erased key; ask after ``read``.

        It does not if the log holds its whole transaction, and the erasures take nothing of that.
        """
        record = known.first + known.deltas - 1
        if not self._joined.covers(record):
            return False
        if self.gone.has_any(known.first, known.deltas):
            return True
        return record not in self._held and self._precedes_erasure(record)

    def _removes_erased(
        self, place: KeyPlace, field: Field | None, dot: int, superseded: Sequence[int]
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
        for name in (stamp.author, finder_in(stamp.metadata)):
            if self._erased.author_of(name, dot) != name:
                self._renamed.update((dot,))
                if (erasure := self._erased.erasure_by_author(name, dot)) is not None:
                    self._note_found(erasure, dot)
            elif self._erased.is_pseudonym(name):
                _cover(self.touched, dot)

    def _note_found(self, erasure: Erasure, dot: int) -> None:
        _cover(self.found.setdefault(erasure.id, VersionVector()), dot)

    def _is_erased(self, place: KeyPlace, field: Field | None, entry: Entry) -> bool:
        """Return whether an erasure removes an entry, and add that erasure to ``found``."""
        (space, datatype, key), (dot, value, stamp), erased = place, entry, self._erased
        main = main_space_of(space)
        found = erased.erasure_by_place(main, datatype, key, field, dot) if self._by_place else None
        if found is None and not is_of_counter(datatype, field):
            found = erased.erasure_by_subject(dot, stamp, self._joined)
            if found is not None and datatype == FACT and field == CLAIM:
                self._erased_facts[main, key] = found
        if found is not None:
            self._note_found(found, dot)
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
        for dot in dots:
            self.gone.update((dot,))
            _cover(self.touched, dot)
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
            given = record.data, live, self._author_of, self._hide_id
            if record.kind == KIND_BATCH:
                data = redact_batch(*given)
            else:
                data = redacted_marker(*given, self.loses_digest)
            if data is not None:
                changed[record.ordinal] = data
        return changed

    def feed_quarantine(self, store: Store, gone_from_log: Dots = frozenset()) -> None:
        """Collect the erased dots in the quarantined records, given those of the log."""
        self._gone_from_log = gone_from_log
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
        live = dict.fromkeys(self.spaces, SurvivingDots(self.gone, self._superseding_kept))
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


def _cover(vector: VersionVector, dot: int) -> None:
    if not vector.covers(dot):
        vector[dot >> SEQUENCE_BITS] = dot & SEQUENCE_MASK


def _dots_of(record: LogRecord) -> range:
    floor = record.replica << SEQUENCE_BITS
    return range(floor | record.first_sequence, (floor | record.last_sequence) + 1)


def _quarantined_batch(record: LogRecord) -> Batch | None:
    """Return a quarantined batch, ``None`` for a damaged one and for other records."""
    if record.kind != KIND_BATCH or content_digest(record.data) != record.digest:
        return None
    try:
        return decode_batch(record.data, known_fields=NESTED, from_log=True)
    except MalformedFrame, TypeError:
        return None
