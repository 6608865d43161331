"""Writes checkpoints during writes, and schedules the other work that changes the log.

The capture is fuzzy: the store notes its position while no flight is out, then the state is
encoded in chunks with the event loop running in between. Replaying the log from that position is
exact, because joining a delta twice changes nothing. The records written during the capture follow
the chunks, as ``[1, "log", [[kind, data], …]]``, so that a checkpoint needs no log below its
position.

Only complete checkpoints are used. After each one the log is cut (``history_cuts``). History that a
space's policy does not keep expires then too, and about once a day without any checkpoint: see
``history_expiry``.

The checkpointer also schedules the other background work on the store, since most of it needs new
checkpoints: the erasure of subjects (``subjects.scrub``) and the retention of events
(``streams.retention``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from crdtmem.crdt.batch import Batch
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.snapshot import CHUNK_BYTES, encode_header
from crdtmem.crdt.table import State, Table
from crdtmem.errors import Closed, CrdtmemError, MalformedFrame
from crdtmem.replica.effects import Alarm
from crdtmem.runtime.checkpoint_due import LOG_BYTES, CheckpointDue
from crdtmem.runtime.checkpoint_parts import copy_some, parts_of, with_summaries
from crdtmem.runtime.executor import Executor, InStore, Pause, Procedure, Quiet, Timer
from crdtmem.runtime.history_cuts import RETENTION_US, SYNC_LOG_BYTES, HistoryCuts, read_beginning
from crdtmem.runtime.history_expiry import HistoryExpiry
from crdtmem.runtime.shelf import DiskShelf
from crdtmem.runtime.streams.retention import Retention
from crdtmem.runtime.subjects.scrub import SubjectScrub
from crdtmem.runtime.subjects.waits import STORE, note_wait, recorded_erasure_blocker
from crdtmem.store import Store
from crdtmem.store.base import CheckpointWriter

_VERSION: Final = 1
_NAME: Final = "log"
_BEGINNING: Final = pack((_VERSION, _NAME, ()))[:-1]

Carried = tuple[int, bytes]


def encode_carried(records: Iterable[Carried]) -> bytes:
    """Encode records, each a pair of kind and data, as a part of a checkpoint."""
    return pack((_VERSION, _NAME, list(records)))


def decode_carried(part: bytes) -> list[Carried] | None:
    """Return the records in a part of a checkpoint; ``None`` for a chunk of entries.

    Raises ``MalformedFrame``.
    """
    if not part.startswith(_BEGINNING):
        return None
    _, _, records = unpack(part)
    if type(records) is not tuple:
        raise MalformedFrame("a checkpoint carries something else than records")
    for record in records:
        if type(record) is not tuple or list(map(type, record)) != [int, bytes]:
            raise MalformedFrame("a checkpoint carries a record with the wrong shape")
    return list(records)


_BEGUN: Final = "checkpoints begun"
"""The metadata with the ordinals at which the last two checkpoints began."""

_FIRST_LOOK_US: Final = 5 * 1_000_000
_LONGEST_RETRY_US: Final = 60_000_000
"""A failed erasure pass is repeated after nine times its duration, but at most after this time."""

_REST: Final = 4
"""The pause before a checkpoint that is only wanted, as a multiple of the last one's duration."""

_LEAST_REST_US: Final = 1_000_000
_BUSY_PAUSE_US: Final = 20_000
_LOOK_EVERY_US: Final = 3_600 * 1_000_000


class Checkpointer:
    """Writes a checkpoint whenever one is due: see ``checkpoint_due``."""

    def __init__(
        self,
        executor: Executor,
        *,
        log_bytes: int = LOG_BYTES,
        sync_log_bytes: int = SYNC_LOG_BYTES,
        retention_us: int = RETENTION_US,
        is_deadline: bool = False,
    ) -> None:
        """With ``is_deadline``, history ends at its retention in a small or idle store too."""
        self._executor = executor
        self.cuts = HistoryCuts(executor, sync_log_bytes, retention_us, is_deadline)
        self._deadline_timer: Timer | None = None
        self.due = CheckpointDue(executor.engine, log_bytes)
        self._running = self._is_redacting = False
        self._expiry = HistoryExpiry(executor, self.renew, self.cuts.cut_sync_log, read_beginning)
        self._scrub = SubjectScrub(executor, self._expiry)
        self._expiry_timer: Timer | None = None
        self._scrub_timer: Timer | None = None
        self._rest_timer: Timer | None = None
        self._shelving_timer: Timer | None = None
        self._rests_until_us = 0
        self._retry_scrub_at_us = 0
        self._retention = Retention(executor)
        self.written = 0
        self.written_at_us: int | None = None

    @property
    def busy(self) -> bool:
        """Whether a checkpoint is being written, or a running expiry or erasure may write one."""
        return self._running or (self._is_redacting and not self._expiry.is_waiting)

    @property
    def has_to_scrub(self) -> bool:
        """Whether the store may still hold the bytes of erased subjects."""
        return self._scrub.is_wanted

    def note_written(self, batches: Iterable[Batch] = ()) -> None:
        """Note that the log grew, and start or schedule the background work that is due.

        Called once without batches after a store is opened, for the work that recovery found.
        """
        state = self._executor.engine.state
        self.due.note_written(batches, state)
        self._retention.note_written(batches)
        self._start_if_due()
        if self._shelving_timer is None and _shelver(state):
            # The first calls after a start go first.
            self._shelving_timer = self._executor.after(_FIRST_LOOK_US, self._start_shelving)
        if self._expiry_timer is None and self._expiry.is_wanted:
            self._expiry_timer = self._executor.after(_FIRST_LOOK_US, self._start_expiry)
        if self._deadline_timer is None and self.cuts.is_deadline:
            self._deadline_timer = self._executor.after(_FIRST_LOOK_US, self._start_deadline)
        if self._scrub_timer is None and self._has_erasure_work:
            self._scrub_timer = self._executor.after(self._scrub.delay_us, self._start_scrub)

    def note_idle(self, tables: Iterable[Table]) -> None:
        """Note tables that were packed as idle; start a checkpoint if a start would unpack many."""
        self.due.note_idle(tables, self._executor.engine.state)
        if self._executor.broken is None:
            self._start_if_due()

    def _start_if_due(self) -> None:
        """Start a checkpoint that is due; one that only shortens a start waits for the rest."""
        executor = self._executor
        is_wanted = self._rest_timer is None and self.due.is_wanted(executor.engine.state)
        rest_us = self._rests_until_us - executor.elapsed_us() if is_wanted else 0
        if (self.due or (is_wanted and rest_us <= 0)) and not self.busy:
            executor.start(self.checkpoint(), partial(self._ended, "a checkpoint"))
        elif is_wanted:
            self._rest_timer = executor.after(max(rest_us, _LEAST_REST_US), self._end_rest)

    def _start_shelving(self) -> None:
        executor = self._executor
        if not executor.closed and executor.defect is None:
            executor.start(shelve_all(executor.engine.state), partial(self._ended, "shelving"))

    def _end_rest(self) -> None:
        executor, self._rest_timer = self._executor, None
        if not executor.closed and executor.defect is None and executor.broken is None:
            self._start_if_due()

    @property
    def _has_erasure_work(self) -> bool:
        """Return whether an erasure pass is due, or a recorded blocker has to be cleared.

        A blocker that was recorded before a crash may no longer apply.
        """
        engine = self._executor.engine
        if (is_wanted := self._scrub.is_wanted) or not engine.replica.erased.erasures:
            return is_wanted
        return bool(recorded_erasure_blocker(engine, STORE, engine.replica_id).reason)

    def close(self) -> None:
        """Cancel the timers of checkpoints, history expiry, erasure and retention."""
        self._retention.close()
        for timer in (
            self._expiry_timer,
            self._scrub_timer,
            self._rest_timer,
            self._shelving_timer,
            self._deadline_timer,
        ):
            if timer is not None:
                timer.cancel()

    def _start_expiry(self) -> None:
        """Start history expiry on nodes without writes, where no checkpoint would start it."""
        executor, self._expiry_timer = self._executor, None
        if executor.closed or executor.defect is not None or not self._expiry.is_wanted:
            return
        self._expiry_timer = executor.after(_LOOK_EVERY_US, self._start_expiry)
        self._redact_unless_busy()

    def _start_deadline(self) -> None:
        """Look every hour whether the deadline of the history needs a checkpoint."""
        executor, self._deadline_timer = self._executor, None
        if executor.closed or executor.defect is not None:
            return
        self._deadline_timer = executor.after(_LOOK_EVERY_US, self._start_deadline)
        if executor.broken is None:
            executor.start(self.meet_deadline(), partial(self._ended, "a checkpoint"))

    def meet_deadline(self) -> Procedure[None]:
        """Write a checkpoint if history is due to be cut, or new writes need a point for that."""
        if (yield from self.cuts.needs_checkpoint()):
            yield from self.checkpoint_when_free()

    def _start_scrub(self) -> None:
        """Start an erasure pass if one is due, and schedule the next check."""
        executor, self._scrub_timer = self._executor, None
        if executor.closed or executor.defect is not None or not self._has_erasure_work:
            return
        self._scrub_timer = executor.after(self._scrub.delay_us, self._start_scrub)
        self._redact_unless_busy()

    def scrub_now(self) -> None:
        """Start erasing the store, or else the archive, without the usual delay and rest."""
        if self._scrub.is_wanted:
            self._scrub.end_rest()
            self._redact_unless_busy()
        else:
            self._retention.run_now()

    def _redact_unless_busy(self) -> None:
        if not (self._running or self._is_redacting) and self._executor.broken is None:
            self._executor.start(self._redact(), partial(self._ended, "an erasure"))

    def _redact(self) -> Procedure[None]:
        """Erase subjects, then expire history, as far as each is due."""
        self._is_redacting = True
        try:
            yield from self._erase_subjects()
            if not self._running:
                yield from self._expiry.run()
        finally:
            self._is_redacting = False

    def _erase_subjects(self) -> Procedure[None]:
        """Run an erasure pass if one is due; if it fails, record the reason for all members."""
        executor = self._executor
        if executor.engine.eraser.has_work or (self._scrub.is_wanted and self._scrub.is_resting()):
            return
        began_us = executor.elapsed_us()
        if began_us < self._retry_scrub_at_us:
            return
        try:
            if not (yield from self._scrub.run()):
                return
        except CrdtmemError as error:
            ended_us = executor.elapsed_us()
            self._retry_scrub_at_us = ended_us + min(9 * (ended_us - began_us), _LONGEST_RETRY_US)
            note_wait(executor, STORE, error.message)
            raise
        note_wait(executor, STORE, "")

    def _ended(self, what: str, _: Any, error: BaseException | None) -> None:
        if isinstance(error, Closed):
            return  # The next start goes on with it.
        if isinstance(error, CrdtmemError):
            # Nothing is lost: the log still holds everything, and there will be another attempt.
            words = f"{what} failed and will be repeated: {error}"
            self._executor.alarm(Alarm("checkpoint", words, {"code": error.code}))
        elif error is not None:
            self._executor.stop_for(error)

    def checkpoint_when_free(self) -> Procedure[None]:
        """Wait for the end of a running checkpoint or erasure, and then write a checkpoint."""
        while self.busy:
            yield Pause(_BUSY_PAUSE_US)
        yield from self.checkpoint()

    def alone[T](self, procedure: Procedure[T]) -> Procedure[T]:
        """Run a procedure that changes the log, while no checkpoint, expiry or erasure does."""
        while self._running or self._is_redacting:
            yield Pause(_BUSY_PAUSE_US)
        self._running = True
        try:
            return (yield from procedure)
        finally:
            self._running = False

    def checkpoint(self) -> Procedure[None]:
        """Write one checkpoint now, then cut the logs, and expire history if that is due.

        Raises ``StoreError``s; the previous checkpoint is kept.
        """
        self._running = True
        began_us = self._executor.elapsed_us()
        try:
            try:
                yield from self._write()
            finally:
                ended_us = self._executor.elapsed_us()
                self._rests_until_us = ended_us + _REST * (ended_us - began_us)
            yield from self.cuts.after_checkpoint()
            yield from self._expiry.run()
        finally:
            self._running = False

    def _write(self) -> Procedure[int]:
        """Write a checkpoint of the state; return the ordinal at which it began."""
        executor = self._executor
        store = executor.store
        yield from shelve_all(executor.engine.state)
        hold = yield Quiet()
        try:
            engine = executor.engine
            header = engine.checkpoint_header()
            parts = self.due.begin(parts_of(engine.state), engine.state)
            writer = yield InStore(lambda: store.begin_checkpoint(encode_header(header)))
            begun: int = writer.after_ordinal
        finally:
            executor.release(hold)

        def write_all() -> Procedure[None]:
            for part in parts:
                yield InStore(partial(part.write, writer))

        yield from self._fill(writer, write_all(), begun, begun)
        return begun

    def _copy(self, begun: int) -> Procedure[None]:
        """Copy the newest checkpoint, to replace the older one: that is faster than encoding."""
        executor = self._executor
        store = executor.store
        hold = yield Quiet()
        try:
            newest = yield InStore(store.checkpoint)
            writer = yield InStore(partial(store.begin_checkpoint, newest.header))
        finally:
            executor.release(hold)
        rest = with_summaries(newest)

        def copy_all() -> Procedure[None]:
            while (yield InStore(partial(copy_some, rest, writer))):
                continue

        yield from self._fill(writer, copy_all(), newest.after_ordinal, begun)

    def _fill(
        self, writer: CheckpointWriter, writes: Procedure[None], after: int, begun: int
    ) -> Procedure[None]:
        """Write the chunks of a checkpoint and the log beyond ``after``, and commit it."""
        executor = self._executor
        store = executor.store
        try:
            yield from writes
            # The chunks show only published deltas, so the log holds all of them by now.
            through = yield InStore(store.last_ordinal)
            while after < through:
                after = yield InStore(partial(_carry, store, writer, after, through))
            yield InStore(partial(writer.commit, after))
        except BaseException:
            executor.run_in_store(writer.abort, _ignore)
            raise
        self.written += 1
        self.written_at_us = executor.date_us()
        if executor.on_checkpoint is not None:
            executor.on_checkpoint()
        yield InStore(partial(_note_begun, store, begun))

    def renew(self, ordinal: int) -> Procedure[None]:
        """Write checkpoints until all stored ones began at or after an ordinal of the log.

        Those that may hold what ``Engine.forget_traces`` has removed are replaced in any case.
        """
        read_begun = InStore(partial(_begun, self._executor.store))
        if self._executor.engine.may_have_stored_traces:
            yield from self._copy((yield from self._write()))
        while min((yield read_begun)) < ordinal:
            begun = yield from self._write()
            if min((yield read_begun)) < ordinal <= begun:
                yield from self._copy(begun)


def _shelver(state: State) -> Callable[[], None] | None:
    shelf = state.packing.shelf
    return shelf.shelve_deferred if isinstance(shelf, DiskShelf) else None


def shelve_all(state: State) -> Procedure[None]:
    """Copy the ``deferred_chunks`` to the shelf, between commits. Several callers share the work.

    Long work with the store waits for this, because a table that is used would wait for that work.
    """
    while (shelve_some := _shelver(state)) is not None:
        yield InStore(shelve_some)


def _ignore(_: Any, __: BaseException | None) -> None:
    """Ignore the result of ``abort``; a broken store reports itself at its next use."""


def _carry(store: Store, writer: CheckpointWriter, after: int, through: int) -> int:
    """Add the next records of the log to a checkpoint; return the position reached."""
    records: list[tuple[int, bytes]] = []
    size = 0
    for record in store.replay(after_ordinal=after):
        if record.ordinal > through:
            after = through
            break
        records.append((record.kind, record.data))
        after, size = record.ordinal, size + len(record.data)
        if size >= CHUNK_BYTES:
            break
    else:
        # Some ordinals may have no record.
        after = through
    if records:
        writer.write(encode_carried(records))
    return after


def _begun(store: Store) -> tuple[int, int]:
    """Return the ordinals at which the last two checkpoints began, 0 if unknown."""
    packed = store.metadata().get(_BEGUN)
    if packed is None:
        return 0, 0
    before, last = unpack(packed)
    return before, last


def _note_begun(store: Store, ordinal: int) -> None:
    store.put_metadata({_BEGUN: pack((_begun(store)[1], ordinal))})
    store.sync()
