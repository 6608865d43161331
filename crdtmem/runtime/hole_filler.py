"""Stores fetched batches in a hole of the log, so that the log stays one that could have been.

A batch is stored only if it continues the hole causally, and with its time of arrival at the
source. So it expires when it does there, however often nodes are replaced.

The source may have redacted batches. Its beginnings of the spaces then become this replica's, and
an entry whose removal has lost its place is redacted here too: a read of the past would show it for
ever. The same holds for a fetched entry whose removal has expired here, after the hole.

Each slice is one transaction with the new state of the hole, so a crash loses no consistency.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from crdtmem.crdt.batch import Batch, Segment, SpaceName, decode_batch, superseded_dots
from crdtmem.crdt.codec import unpack
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.datatypes.codes import DOCUMENT, FACT
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.redaction import SurvivingDots, is_redacted, redact_batch
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.snapshot import decode_header
from crdtmem.crdt.version_vector import Beginning, VersionVector
from crdtmem.errors import InvalidValue, MalformedFrame
from crdtmem.replica.install_snapshot import Assembler, Installation, Kind
from crdtmem.replica.subjects.eraser import LATE
from crdtmem.replication.messages import HistoryPart
from crdtmem.runtime.checkpoints import Checkpointer
from crdtmem.runtime.compaction import (
    Compacted,
    discard_batches,
    holders_of,
    note_compacted,
    read_compacted,
    read_slice,
)
from crdtmem.runtime.executor import Executor, InStore, Procedure, Rewritten
from crdtmem.runtime.history_expiry import (
    ExpiryPoint,
    SpaceBeginnings,
    beginning_of,
    expire_again,
    hashed_name,
    note_ends,
    order_at,
    read_space_beginnings,
    redacted_through,
)
from crdtmem.runtime.holes import Hole, note_hole, read_holes
from crdtmem.store import LogRecord, Store
from crdtmem.store.base import KIND_BATCH, KIND_MARKER, content_digest

Redactions = Sequence[tuple[SpaceName, VersionVector]]
"""The beginnings of a source's spaces: see ``history_expiry.SpaceBeginnings``."""

Timed = Sequence[tuple[int, bytes]]
"""Encoded batches, each with its time of arrival at the source."""

_SLICE_BATCHES: Final = 200
_START: Final = Beginning(VersionVector(), 0, 0)


class HoleFiller:
    """Stores pages in the holes of one executor's store, within ``Checkpointer.alone``.

    Each method that stores a page returns the new state of the hole, or ``None`` if the page cannot
    be stored now. All raise ``StoreError``s, and ``MalformedFrame`` for a batch that is none.
    """

    def __init__(self, executor: Executor, checkpointer: Checkpointer) -> None:
        self._executor, self._checkpointer = executor, checkpointer
        self._cuts = checkpointer.cuts
        # The dots that are redacted as they arrive, and the hole and log that they are valid for.
        self._expired = DotBitmap()
        self._expired_for: tuple[int, Rewritten] | None = None

    def may_clear(self, hole: Hole) -> Procedure[bool]:
        """Return whether the log has nothing before a hole that is still within the retention."""
        at_us = yield InStore(partial(_last_arrival, self._executor.store, hole))
        return hole.is_cleared or not at_us or self._cuts.has_expired(at_us)

    def add_history(
        self, hole: Hole, page: Timed, redactions: Redactions
    ) -> Procedure[Hole | None]:
        """Store the batches of a page, as far as they continue a hole."""
        store = self._executor.store
        if (own := (yield from self._prepare(hole, redactions))) is None:
            return None
        if hole.is_cleared:
            hole = yield from self._clear(hole, VersionVector())
        for some in sliced(page, _SLICE_BATCHES):
            redaction = yield from self._redaction(hole, own, redactions)
            add = partial(_add, store, hole, some, redaction, self._cuts.spacing_us)
            try:
                added = yield InStore(add)
            finally:
                self._note_redaction(hole, redaction)
            if added is None:
                return None
            hole, points = added
            # A feed now passes the hole, so the index must not go on reporting it.
            for notify in () if hole.lacking else self._executor.on_history_changed:
                notify()
            for point in points:
                yield from self._cuts.add_point(point)
        return hole

    def add_kept(
        self, hole: Hole, part: HistoryPart, redactions: Redactions, *, is_first: bool
    ) -> Procedure[Hole | None]:
        """Store batches from before the source's beginning, which becomes that of this history."""
        assert part.begins is not None
        store, begins = self._executor.store, Beginning(*part.begins)
        is_later = begins.vector.dominates(hole.filled) and begins.vector != hole.filled
        if not hole.through.dominates(begins.vector):
            raise MalformedFrame("a member's history begins beyond what it was asked for")
        if not is_later or (own := (yield from self._prepare(hole, redactions))) is None:
            return None
        if is_first:
            yield from self._cuts.begin_at(begins)
            hole = yield from self._clear(hole, begins.vector)
        for some in sliced(part.batches, _SLICE_BATCHES):
            redaction = yield from self._redaction(hole, own, redactions)
            add = partial(_add_kept, store, hole, some, redaction, begins.vector)
            added: Hole | None = yield InStore(add)
            if added is None:
                return None
            hole = added
        if not part.position:
            hole = hole._replace(filled=begins.vector.meet(hole.through), is_cleared=False)
            yield InStore(partial(note_hole, store, hole))
        return hole

    def add_markers(
        self, hole: Hole, page: Timed, redactions: Redactions, copy: MarkerCopy
    ) -> Procedure[Hole | None]:
        """Store markers of a source's own gap; after the last, the hole goes on beyond that gap."""
        if hole.is_cleared or (own := (yield from self._prepare(hole, redactions))) is None:
            return None
        if (yield from self._redaction(hole, own, redactions)).has_expired:
            # The chunks may have these values.
            return None
        added: Hole | None = yield InStore(partial(copy.add, self._executor.store, hole, page))
        return added

    def _prepare(self, hole: Hole, redactions: Redactions) -> Procedure[SpaceBeginnings | None]:
        """Take over the redactions of a source, and return all; ``None`` if that has to wait."""
        executor, theirs = self._executor, dict(redactions)
        store = executor.store
        if not all(map(executor.engine.state.vector.dominates, theirs.values())):
            return None
        own: SpaceBeginnings = yield InStore(partial(read_space_beginnings, store))
        yield from self._checkpointer.renew(hole.marker)
        if (yield InStore(store.checkpoint)) is None:
            return None
        new = [one for one in redactions if not beginning_of(own, one[0]).dominates(one[1])]
        if new:
            last = yield InStore(store.last_ordinal)
            ends = {space: ExpiryPoint(last, vector) for space, vector in new}
            own = executor.space_beginnings = yield InStore(partial(note_ends, store, ends))
        return own

    def _redaction(
        self, hole: Hole, own: SpaceBeginnings, redactions: Redactions
    ) -> Procedure[_Redaction]:
        """Return the redaction for the next slice from a source."""
        executor, theirs = self._executor, {hashed_name(name): at for name, at in redactions}
        # Only where this replica has expired more can the source send values that are gone here.
        if not any(
            vector.dominates(hole.through)
            and not _is_of_erasure(space)
            and not beginning_of(theirs, space).dominates(vector)
            for space, vector in own.items()
        ):
            return _Redaction(own, DotBitmap())
        if self._expired_for != (hole.marker, executor.rewritten):
            expired = DotBitmap()
            steps = _collect_expired(executor.store, hole, expired)
            while not (yield InStore(partial(next, steps, True))):
                continue
            self._expired, self._expired_for = expired, (hole.marker, executor.rewritten)
        return _Redaction(own, self._expired)

    def _clear(self, hole: Hole, begins: VersionVector) -> Procedure[Hole]:
        """Delete all records before a hole, for a history that has the beginning ``begins``."""
        executor, store = self._executor, self._executor.store
        hole = hole._replace(filled=VersionVector(), is_begun=True, is_cleared=True)
        yield InStore(partial(note_hole, store, hole))
        steps, is_done = _clearing(store, hole, begins), False
        while not is_done:
            executor.compaction_steps += 1
            is_done = yield InStore(partial(next, steps, True))
        if not begins:
            hole = hole._replace(is_cleared=False)
            yield InStore(partial(note_hole, store, hole))
        return hole

    def _note_redaction(self, hole: Hole, redaction: _Redaction) -> None:
        """Tell readers, indexes and erasure passes if records before a hole were redacted."""
        executor = self._executor
        if not redaction.has_rewritten:
            return
        before = executor.rewritten
        executor.rewritten = Rewritten(before.round + 1, hole.free)
        if self._expired_for == (hole.marker, before):
            self._expired_for = hole.marker, executor.rewritten
        for notify in executor.on_redacted:
            notify(hole.free)
        if redaction.has_erased:
            # The pass overwrites the remains in the store's files.
            executor.engine.replica.erased.late_arrivals += 1
            self._checkpointer.note_written()


class MarkerCopy:
    """Copies an installation of a source into a hole, which that parts in two.

    The first part is the source's gap, and another member may still fill it. Until the last marker
    is there, no reader counts the installation.
    """

    def __init__(self, hole: Hole) -> None:
        self._before = hole
        self._assembler = Assembler(None)
        self.ordinals: list[int] = []
        """The markers that are stored of an installation that is not complete."""

    def add(self, store: Store, hole: Hole, page: Timed) -> Hole | None:
        """Store the next markers. Raises ``MalformedFrame`` unless they fit the hole."""
        before, room = self._before, sum(hole.through.values()) - sum(hole.filled.values())
        first = hole.free + (0 if self.ordinals else _skipped_deltas(page[0][1], hole))
        if hole not in read_holes(store) or first + len(page) + room > hole.marker:
            return None
        at_us = max(_last_arrival(store, hole), min(page[0][0], hole.until_us))
        *unfinished, installation = [self._assembler.feed(data) for _, data in page]
        if any(unfinished) or not (installation is None or _fits(installation, hole)):
            raise MalformedFrame("a member has sent a snapshot that does not fit the gap")
        records = [
            LogRecord(0, 0, 0, content_digest(data), data, ordinal, at_us, KIND_MARKER)
            for ordinal, (_, data) in enumerate(page, first)
        ]
        store.insert(records, is_history=True)
        ordinals = [*self.ordinals, *[record.ordinal for record in records]]
        hole = hole._replace(free=ordinals[-1] + 1, is_begun=True)
        if installation is None:
            note_hole(store, hole)
        else:
            hole = hole._replace(filled=installation.vector(hole.filled))
            gap = before._replace(marker=ordinals[0], through=hole.filled, until_us=at_us)
            expire_again(store)
            note_hole(store, hole, gap)
        self.ordinals = ordinals if installation is None else []
        return hole


def _skipped_deltas(install: bytes, hole: Hole) -> int:
    """Return the deltas of a hole that the first marker of an installation covers."""
    try:
        spans = decode_header(unpack(install)[4]).vector.beyond(hole.filled).values()
    except (TypeError, ValueError, IndexError, KeyError) as error:
        raise MalformedFrame(f"a snapshot marker with the wrong shape: {error}") from error
    return sum([last - first + 1 for first, last in spans])


def _fits(installation: Installation, hole: Hole) -> bool:
    vector = installation.header.vector
    is_new = hole.through.dominates(vector) and not hole.filled.dominates(vector)
    is_based = installation.kind is Kind.WHOLE or hole.filled.dominates(installation.base)
    return is_new and is_based and installation.kind is not Kind.CORRECTION


class _Redaction:
    """Redacts the entries whose removals have lost their places, for one slice of batches.

    These are entries before the beginning of their space, and the parts of a document or fact that
    an erasure has removed with it, although they name no subject.
    """

    def __init__(self, beginnings: SpaceBeginnings, expired: DotBitmap) -> None:
        """``expired`` are the dots that emptied deltas after the hole supersede."""
        self._beginnings, self._expired = beginnings, expired
        self.has_rewritten = self.has_erased = False
        self._staying: set[int] = set()

    @property
    def has_expired(self) -> bool:
        """Whether the source may have values that have expired here."""
        return bool(self._expired)

    def orphans_entry(self, batch: Batch) -> bool:
        """Return whether an emptied delta supersedes an entry that ``redact_log`` had to leave.

        The source no longer held that entry at an erasure, or it would have kept the delta's place.
        """
        return bool(self._staying) and not self._staying.isdisjoint(_superseded_by_emptied(batch))

    def decode(self, page: Timed) -> list[tuple[int, Batch]]:
        """Return fetched batches without the expired entries, and those that these supersede."""
        batches: list[tuple[int, Batch]] = []
        earlier = DotBitmap()
        for at_us, data in reversed(page):
            batch = _decoded(data)
            if self._expired and (redacted := self._without(batch, self._expired, earlier)):
                batch = _decoded(redacted)
            batches.append((at_us, batch))
        return batches[::-1]

    def redact_log(self, store: Store, batches: Sequence[Batch]) -> None:
        """Redact the stored entries that emptied deltas supersede, and so on backwards."""
        dots = DotBitmap()
        for batch in batches if self._beginnings else ():
            dots.update(_superseded_by_emptied(batch))
        while dots:
            earlier = DotBitmap()
            for record in [one for records in holders_of(store, dots) for one in records]:
                if data := self._without(_decoded(record.data), dots, earlier):
                    if self.has_erased and LATE not in store.metadata():
                        store.put_metadata({LATE: b""})
                        store.sync()
                    # No peer accepts a redacted batch from the sync log.
                    store.cut_sync_log(record.replica, record.last_sequence + 1, deletes=False)
                    store.rewrite({record.ordinal: data})
                    self.has_rewritten = True
            dots = earlier

    def _without(self, batch: Batch, removed: DotBitmap, earlier: DotBitmap) -> bytes | None:
        """Return a batch without some entries, if it changes; add what they supersede to a set."""
        gone, spaces = DotBitmap(), set[SpaceName]()
        for segment in reversed([one for one in batch.segments if one.space]):
            for dot, *_, superseded in reversed([*segment.deltas()]):
                if dot not in removed and dot not in earlier:
                    continue
                if self._may_go(segment, dot):
                    gone.update((dot,))
                    spaces.add(segment.space)
                    earlier.update(superseded)
                elif segment.values is not None and segment.datatype != StreamType.code:
                    # Events are never read as the past of a key.
                    self._staying.add(dot)
        live = dict.fromkeys(spaces, SurvivingDots(gone))
        return redact_batch(batch.data, live) if gone else None

    def _may_go(self, segment: Segment, dot: int) -> bool:
        space = main_space_of(segment.space)
        if beginning_of(self._beginnings, space).covers(dot):
            return True
        is_part = segment.values is not None and segment.datatype in (DOCUMENT, FACT)
        is_erased = is_part and bool(beginning_of(self._beginnings, (*ERASURES_SPACE, *space)))
        self.has_erased |= is_erased
        return is_erased


def _decoded(data: bytes) -> Batch:
    return decode_batch(data, known_fields=NESTED, from_log=True)


def _superseded_by_emptied(batch: Batch) -> Iterator[int]:
    for segment in [one for one in batch.segments if not one.space]:
        for dot, superseded in enumerate(segment.superseded or (), segment.first):
            yield from superseded_dots(superseded, dot)


def _collect_expired(store: Store, hole: Hole, expired: DotBitmap) -> Iterator[bool]:
    """Add the dots of a hole that emptied deltas after it supersede to a set, a slice at a time."""
    position, end = hole.marker, redacted_through(store)
    while position < end and (records := read_slice(store, position)):
        for record in records:
            if record.kind == KIND_BATCH and is_redacted(record.data):
                dots = _superseded_by_emptied(_decoded(record.data))
                expired.update(filter(hole.through.covers, dots))
        position = records[-1].ordinal
        yield False


def _is_of_erasure(space: SpaceName) -> bool:
    return space[: len(ERASURES_SPACE)] == ERASURES_SPACE


def _last_arrival(store: Store, hole: Hole) -> int:
    """Return when the last record before the rest of a hole arrived; 0 if there is none."""
    records = store.read_ordinals([store.ordinal_before(hole.free)])
    return records[0].arrived_at_us if records else 0


def _clearing(store: Store, hole: Hole, begins: VersionVector) -> Iterator[bool]:
    markers: list[int] = []
    yield from discard_batches(store, hole.marker, markers)
    store.discard(markers)
    note_compacted(store, Compacted(read_compacted(store).ordinal, begins))


def _add(
    store: Store, hole: Hole, page: Timed, redaction: _Redaction, spacing_us: int
) -> tuple[Hole, list[Beginning]] | None:
    """Store the batches that continue a hole; ``None`` if the hole has changed meanwhile.

    Returns the hole, and new points for cutting the history.
    """
    if hole not in read_holes(store):
        return None
    filled, last_us = hole.filled.copy(), _last_arrival(store, hole)
    batches: list[tuple[int, Batch]] = []
    ends: list[tuple[VersionVector, int]] = []
    for at_us, batch in redaction.decode(page):
        header = batch.header
        is_next = header.first == filled.get(header.replica, 0) + 1
        is_wanted = header.last <= hole.through.get(header.replica, 0)
        if not (is_next and is_wanted and filled.dominates(header.dependencies)):
            break
        # Times of arrival never decrease along the log.
        arrived_us = max(last_us, min(at_us, hole.until_us))
        if last_us and arrived_us // spacing_us > last_us // spacing_us:
            ends.append((filled.copy(), last_us))
        filled[header.replica], last_us = header.last, arrived_us
        batches.append((arrived_us, batch))
    if not batches:
        return hole, []
    # First, so that no crash leaves an entry whose removal has no place.
    redaction.redact_log(store, [one for _, one in batches])
    for count, (_, batch) in enumerate(batches):
        if redaction.orphans_entry(batch):
            # The entry would be shown for ever, so the gap stays unless another member fills it.
            return _add(store, hole, page[:count], redaction, spacing_us)
    hole = _insert(store, hole, batches, is_history=True)._replace(filled=filled)
    if not hole.lacking:
        ends.append((filled, last_us))
    # Also for a part: the rest of the hole may never come.
    expire_again(store)
    note_hole(store, hole)
    return hole, [Beginning(at, order_at(store, at, _START), us) for at, us in ends]


def _add_kept(
    store: Store, hole: Hole, page: Timed, redaction: _Redaction, begins: VersionVector
) -> Hole | None:
    """Store batches from before the beginning of the history."""
    if hole not in read_holes(store):
        return None
    kept: list[tuple[int, Batch]] = []
    reached = VersionVector()
    for at_us, batch in redaction.decode(page):
        header = batch.header
        if header.first <= reached.get(header.replica, 0):
            raise MalformedFrame("a member has sent kept batches out of order")
        reached[header.replica] = header.last
        if header.last <= begins.get(header.replica, 0):
            kept.append((min(at_us, hole.until_us), batch))
    note_hole(store, hole := _insert(store, hole, kept, is_history=False))
    return hole


def _insert(
    store: Store, hole: Hole, batches: Sequence[tuple[int, Batch]], *, is_history: bool
) -> Hole:
    """Add batches to the open transaction; if they do not fit, give up the hole and raise."""
    records = [
        LogRecord(*span, content_digest(batch.data), batch.data, ordinal, at_us)
        for ordinal, (at_us, batch) in enumerate(batches, hole.free)
        for span in ((batch.header.replica, batch.header.first, batch.header.last),)
    ]
    try:
        if hole.free + len(records) > hole.marker:
            raise InvalidValue("the log has no room left for them")
        store.insert(records, is_history=is_history)
    except InvalidValue as error:
        note_hole(store, hole._replace(filled=hole.through))
        raise InvalidValue(f"a gap stays, since its batches do not fit: {error.message}") from error
    return hole._replace(free=hole.free + len(records), is_begun=True)
