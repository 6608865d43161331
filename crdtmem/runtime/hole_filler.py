"""Stores fetched batches in a hole of the log, so that the log stays one that could have been.

A batch is stored only if it continues the hole causally, and with its time of arrival at the
source. So it expires when it does there, however often nodes are replaced.

The source may have redacted batches. Its beginnings of the spaces then become this replica's, and
an entry whose removal has lost its place is redacted here too: a read of the past would show it for
ever. Each slice is one transaction with the new state of the hole, so a crash loses no consistency.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from crdtmem.crdt.batch import Batch, SpaceName, decode_batch, superseded_dots
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.features import features_in
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.redaction import SurvivingDots, redact_batch
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.user_spaces import main_space_of
from crdtmem.crdt.version_vector import Beginning, VersionVector
from crdtmem.errors import InvalidValue
from crdtmem.runtime.checkpoints import Checkpointer
from crdtmem.runtime.compaction import (
    Compacted,
    discard_batches,
    holders_of,
    note_compacted,
    read_compacted,
)
from crdtmem.runtime.executor import Executor, InStore, Procedure, Rewritten
from crdtmem.runtime.history_expiry import (
    ExpiryPoint,
    SpaceBeginnings,
    expire_again,
    note_ends,
    order_at,
    read_space_beginnings,
)
from crdtmem.runtime.holes import Hole, note_hole, read_holes
from crdtmem.store import LogRecord, Store
from crdtmem.store.base import content_digest
from crdtmem.sync.messages import HistoryPart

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

    def may_clear(self, hole: Hole) -> Procedure[bool]:
        """Return whether the log has nothing before a hole that is still within the retention."""
        at_us = yield InStore(partial(_last_arrival, self._executor.store, hole))
        return hole.is_cleared or not at_us or self._cuts.has_expired(at_us)

    def add_history(
        self, hole: Hole, page: Timed, redactions: Redactions
    ) -> Procedure[Hole | None]:
        """Store the batches of a page, as far as they continue a hole."""
        store = self._executor.store
        if not (yield from self._prepare(hole, redactions)):
            return None
        if hole.is_cleared:
            hole = yield from self._clear(hole, VersionVector())
        limited = {space: vector for space, vector in redactions if not _is_of_erasure(space)}
        for some in sliced(page, _SLICE_BATCHES):
            added = yield InStore(partial(_add, store, hole, some, limited, self._cuts.spacing_us))
            if added is None:
                return None
            hole, points, has_redacted = added
            if has_redacted:
                self._note_redaction(hole)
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
        if not is_later or not (yield from self._prepare(hole, redactions)):
            return None
        if is_first:
            yield from self._cuts.begin_at(begins)
            hole = yield from self._clear(hole, begins.vector)
        for some in sliced(part.batches, _SLICE_BATCHES):
            added: Hole | None = yield InStore(partial(_add_kept, store, hole, some, begins.vector))
            if added is None:
                return None
            hole = added
        if not part.position:
            hole = hole._replace(filled=begins.vector.meet(hole.through), is_cleared=False)
            yield InStore(partial(note_hole, store, hole))
        return hole

    def _prepare(self, hole: Hole, redactions: Redactions) -> Procedure[bool]:
        """Take over the redactions of a source; return ``False`` if they do not fit yet."""
        executor, theirs = self._executor, dict(redactions)
        store = executor.store
        if not all(map(executor.engine.state.vector.dominates, theirs.values())):
            return False
        own: SpaceBeginnings = yield InStore(partial(read_space_beginnings, store))
        for space, vector in own.items():
            # Removals after the hole have lost their places, so the source has to lack the values.
            is_beyond = vector.dominates(hole.through) and not _is_of_erasure(space)
            if is_beyond and not theirs.get(space, _START.vector).dominates(hole.through):
                return False
        yield from self._checkpointer.renew(hole.marker)
        new = [one for one in redactions if not own.get(one[0], _START.vector).dominates(one[1])]
        if new:
            last = yield InStore(store.last_ordinal)
            ends = {space: ExpiryPoint(last, vector) for space, vector in new}
            executor.space_beginnings = yield InStore(partial(note_ends, store, ends))
        return True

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

    def _note_redaction(self, hole: Hole) -> None:
        """Tell readers and indexes that records before a hole were redacted."""
        executor = self._executor
        executor.rewritten = Rewritten(executor.rewritten.round + 1, hole.free)
        for notify in executor.on_redacted:
            notify(hole.free)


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
    store: Store, hole: Hole, page: Timed, limited: SpaceBeginnings, spacing_us: int
) -> tuple[Hole, list[Beginning], bool] | None:
    """Store the batches that continue a hole; ``None`` if the hole has changed meanwhile.

    Returns the hole, new points for cutting the history, and whether earlier batches were redacted.
    """
    if hole not in read_holes(store):
        return None
    filled, last_us = hole.filled.copy(), _last_arrival(store, hole)
    batches: list[tuple[int, Batch]] = []
    ends: list[tuple[VersionVector, int]] = []
    for at_us, data in page:
        batch = decode_batch(data, known_fields=NESTED, from_log=True)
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
        return hole, [], False
    # First, so that no crash leaves an entry whose removal has no place.
    has_redacted = bool(limited) and _redact_removed(store, [one for _, one in batches], limited)
    hole = _insert(store, hole, batches, is_history=True)._replace(filled=filled)
    if not hole.lacking:
        ends.append((filled, last_us))
        expire_again(store)
    note_hole(store, hole)
    return hole, [Beginning(at, order_at(store, at, _START), us) for at, us in ends], has_redacted


def _add_kept(store: Store, hole: Hole, page: Timed, begins: VersionVector) -> Hole | None:
    """Store batches from before the beginning of the history."""
    if hole not in read_holes(store):
        return None
    batches = [(at, decode_batch(data, known_fields=NESTED, from_log=True)) for at, data in page]
    within = begins.meet(hole.through)
    kept = [
        (min(at_us, hole.until_us), batch)
        for at_us, batch in batches
        if batch.header.last <= within.get(batch.header.replica, 0)
    ]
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
    features = features_in([batch for _, batch in batches], store.features)
    if features != store.features:
        store.note_features(features)
    return hole._replace(free=hole.free + len(records), is_begun=True)


def _redact_removed(store: Store, batches: Sequence[Batch], limited: SpaceBeginnings) -> bool:
    """Redact the entries that emptied deltas supersede, and those that these have superseded.

    Only entries before the beginnings of the ``limited`` spaces count. Returns whether any was.
    """
    has_redacted, dots = False, DotBitmap()
    for segment in [one for batch in batches for one in batch.segments if not one.space]:
        for dot, superseded in enumerate(segment.superseded or (), segment.first):
            dots.update(superseded_dots(superseded, dot))
    while dots:
        earlier = DotBitmap()
        for record in [one for records in holders_of(store, dots) for one in records]:
            gone, spaces = DotBitmap(), set[SpaceName]()
            for segment in decode_batch(record.data, known_fields=NESTED, from_log=True).segments:
                begins = limited.get(main_space_of(segment.space)) if segment.space else None
                for dot, *_, superseded in segment.deltas() if begins else ():
                    if dot in dots and begins is not None and begins.covers(dot):
                        gone.update((dot,))
                        spaces.add(segment.space)
                        earlier.update(superseded)
            live = dict.fromkeys(spaces, SurvivingDots(gone))
            if gone and (data := redact_batch(record.data, live)) is not None:
                store.rewrite({record.ordinal: data})
                has_redacted = True
        dots = earlier
    return has_redacted
