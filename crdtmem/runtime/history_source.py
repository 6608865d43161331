"""Answers a member's requests for history: see ``history_fetch``.

An answer is a page of the log, in its order, so the batches are in causal order. They are sent as
they are stored, also the redacted ones. The source keeps no state for a request, and reads in
slices between commits. It answers ``BUSY`` until it has finished every erasure that either side
knows, so an erased byte is never sent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Final

from crdtmem.crdt.batch import decode_batch
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.snapshot import decode_header
from crdtmem.crdt.version_vector import Beginning, VersionVector
from crdtmem.engine import Engine
from crdtmem.errors import CrdtmemError, LimitExceeded
from crdtmem.replica.effects import Alarm, ReadHistory
from crdtmem.replica.install_snapshot import Kind
from crdtmem.replication.messages import HistoryAnswer, HistoryPart, HistoryRequest
from crdtmem.runtime.compaction import read_compacted, read_slice
from crdtmem.runtime.executor import Executor, InStore, Procedure
from crdtmem.runtime.history_cuts import read_beginning
from crdtmem.runtime.history_expiry import SpaceBeginnings, read_space_beginnings
from crdtmem.store import LogRecord, Store
from crdtmem.store.base import KIND_BATCH, content_digest

PAGE_BYTES: Final = 512 << 10
_PAGE_SLICES: Final = 20
_BATCHES_BACK: Final = 1_000
"""The most batches between an installation and the first one after it that a member lacks."""

_RECORD_BYTES: Final = 16
"""What a batch takes in a message beside its data."""


def redactions_hash(part: HistoryPart) -> bytes:
    """Return the hash by which a request names the redactions of an earlier answer."""
    return content_digest(pack(part.body()[-1])) if part.redactions else b""


def _telling(serial: int, redacted: SpaceBeginnings) -> HistoryPart:
    return HistoryPart(serial, HistoryAnswer.REDACTIONS, redactions=(*redacted.items(),))


def has_erasure_due(executor: Executor) -> bool:
    """Return whether the log of an executor may hold the bytes of an erased subject."""
    checkpointer = executor.checkpointer
    return executor.engine.eraser.has_work or checkpointer is None or checkpointer.has_to_scrub


class HistorySource:
    """Reads the history of one executor's store for its peers, one page for each at a time."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._serving: set[Any] = set()
        # The beginning for which checkpoints were written, so that the compaction can reach it.
        self._hastened: VersionVector | None = None
        self._is_hastening = False
        # The beginnings of the spaces that were hashed last, and their hash.
        self._hashed: tuple[object, bytes] = None, b""

    def requested(self, effect: ReadHistory) -> None:
        """Begin to answer a request, unless one of this peer is being answered."""
        if effect.peer not in self._serving:
            self._serving.add(effect.peer)
            self._executor.start(self._serve(effect.peer, effect.request))

    def _serve(self, peer: Any, request: HistoryRequest) -> Procedure[None]:
        executor, engine = self._executor, self._executor.engine
        try:
            part = yield from self._answer(engine, request)
        except CrdtmemError as error:
            words = f"the history for a member cannot be read: {error}"
            executor.alarm(Alarm("history", words, {"code": error.code}))
            part = HistoryPart(request.serial, HistoryAnswer.BATCHES)
        finally:
            self._serving.discard(peer)
        session = engine.sync.sessions.get(peer)
        if session is not None and engine is executor.engine and not executor.closed:
            executor.attempt(lambda: [session.send(part)])

    def _answer(self, engine: Engine, request: HistoryRequest) -> Procedure[HistoryPart]:
        """Return the answer to a request; ``BUSY`` if the log was rewritten during the read."""
        executor, joined = self._executor, engine.state.vector
        busy, edition = HistoryPart(request.serial, HistoryAnswer.BUSY), self._edition
        if not joined.dominates(request.through):
            return HistoryPart(request.serial, HistoryAnswer.BATCHES)
        if has_erasure_due(executor) or not joined.dominates(request.erasures):
            return busy
        rewritten = executor.rewritten
        limit_bytes = min(request.limit_bytes, engine.replica.limits.batch_bytes, PAGE_BYTES)
        part = yield from self._read(request, limit_bytes)
        if executor.space_beginnings is None:
            read = partial(read_space_beginnings, executor.store)
            executor.space_beginnings = yield InStore(read)
        redacted = executor.space_beginnings
        if has_erasure_due(executor) or (edition, rewritten) != (self._edition, executor.rewritten):
            return busy
        if self._hashed[0] is not redacted:
            self._hashed = redacted, redactions_hash(_telling(0, redacted))
        if not part.batches or self._hashed[1] == request.redactions:
            return replace(part, edition=edition)
        told = _telling(request.serial, redacted)
        if (size := len(pack(told.body()))) > engine.replica.limits.batch_bytes:
            raise LimitExceeded(
                f"the beginnings of {len(redacted)} spaces take {size} bytes, more than a batch",
                hint="raise limits.batch_bytes and limits.frame_bytes at all members",
            )
        return told

    @property
    def _edition(self) -> bytes:
        """A value that changes with each step of a compaction, also across a restart."""
        return pack((self._executor.store.boot.boot, self._executor.compaction_steps))

    def _read(self, request: HistoryRequest, limit_bytes: int) -> Procedure[HistoryPart]:
        store, through = self._executor.store, request.through
        part, page = partial(HistoryPart, request.serial), _Page(limit_bytes)
        if request.skips:
            return (yield from self._read_markers(request, page))
        begins: Beginning = yield InStore(partial(read_beginning, store))
        cut = begins.vector.meet(through)
        if request.after.dominates(cut) and not request.kept_from:
            starts = yield InStore(partial(_starts, store, request.after, through))
            if any(starts):
                choose = partial(_take_next, request.after.copy(), through)
                yield from page.read(store, min(filter(None, starts)), choose)
            return part(HistoryAnswer.BATCHES, (*page.batches,))
        starts = yield InStore(partial(_starts, store, cut, through))
        if not any(starts):
            return part(HistoryAnswer.BATCHES)
        if not (yield InStore(partial(read_compacted, store))).vector.dominates(begins.vector):
            return part(HistoryAnswer.BUSY if self._hasten(begins) else HistoryAnswer.BATCHES)
        point = cut, begins.order, begins.at_us
        if not request.kept_from:
            return part(HistoryAnswer.BEGINS_LATER, begins=point)
        yield from page.read(store, request.kept_from, partial(_take_kept, begins.vector, through))
        return part(HistoryAnswer.KEPT, (*page.batches,), point, page.next_ordinal)

    def _read_markers(self, request: HistoryRequest, page: _Page) -> Procedure[HistoryPart]:
        """Return the next markers of the installation that has left the gap after a vector."""
        store, first = self._executor.store, request.kept_from
        if first == 1:
            steps = _installations_before_next(store, request.after, request.through)
            first = 0
            while (found := (yield InStore(partial(next, steps, None)))) is not None:
                first = found or first
        if not first:
            return HistoryPart(request.serial, HistoryAnswer.BATCHES)

        def take(record: LogRecord) -> bool | None:
            is_next = record.kind != KIND_BATCH and not _is_install(record)
            return is_next or (record.ordinal == first and request.kept_from == 1) or None

        yield from page.read(store, first, take)
        markers = (*page.batches,)
        return HistoryPart(request.serial, HistoryAnswer.MARKERS, markers, None, page.next_ordinal)

    def _hasten(self, begins: Beginning) -> bool:
        """Write the checkpoints that the compaction waits for, once; return whether they run."""
        if self._hastened != begins.vector and not self._is_hastening:
            self._hastened, self._is_hastening = begins.vector, True
            self._executor.start(self._write_checkpoints())
        return self._is_hastening

    def _write_checkpoints(self) -> Procedure[None]:
        checkpointer = self._executor.checkpointer
        assert checkpointer is not None
        try:
            for _ in range(2):
                yield from checkpointer.checkpoint_when_free()
        except CrdtmemError as error:
            self._hastened = None
            words = f"a checkpoint failed and will be repeated: {error}"
            self._executor.alarm(Alarm("checkpoint", words, {"code": error.code}))
        finally:
            self._is_hastening = False


class _Page:
    """The batches of an answer. A single batch may be larger than the limit."""

    def __init__(self, limit_bytes: int) -> None:
        self._left_bytes = limit_bytes
        self.batches: list[tuple[int, bytes]] = []
        self.next_ordinal = 0
        """Where the next page begins; 0 after the last one."""

    def read(
        self, store: Store, first: int, choose: Callable[[LogRecord], bool | None]
    ) -> Procedure[None]:
        """Add the batches from an ordinal on that ``choose`` accepts, until it returns ``None``."""
        self.next_ordinal = first
        for _ in range(_PAGE_SLICES):
            records = yield InStore(partial(read_slice, store, self.next_ordinal - 1))
            for record in records or (None,):
                if record is None or (takes := choose(record)) is None:
                    self.next_ordinal = 0
                    return
                if takes:
                    self._left_bytes -= len(record.data) + _RECORD_BYTES
                    if self._left_bytes < 0 and self.batches:
                        return
                    self.batches.append((record.arrived_at_us, record.data))
                self.next_ordinal = record.ordinal + 1


def _take_next(reached: VersionVector, through: VersionVector, record: LogRecord) -> bool | None:
    """Return whether a batch continues a vector within ``through``, and add it to the vector."""
    if record.kind != KIND_BATCH:
        return None
    replica = record.replica
    is_next = record.first_sequence == reached.get(replica, 0) + 1
    if is_next and record.last_sequence <= through.get(replica, 0):
        reached[replica] = record.last_sequence
        return True
    return False


def _take_kept(begins: VersionVector, through: VersionVector, record: LogRecord) -> bool | None:
    if record.kind != KIND_BATCH or record.last_sequence > begins.get(record.replica, 0):
        return None
    return record.last_sequence <= through.get(record.replica, 0)


def _starts(store: Store, after: VersionVector, through: VersionVector) -> list[int]:
    """Return the ordinal of each replica's next batch after a vector; 0 if the log lacks it."""
    return [
        next((one.ordinal for one in store.read_held(replica, first, first, limit_bytes=1)), 0)
        for replica, (first, _) in through.beyond(after).items()
    ]


def _is_install(record: LogRecord) -> bool:
    return record.kind != KIND_BATCH and unpack(record.data)[1] == "install"


def _installations_before_next(
    store: Store, after: VersionVector, through: VersionVector
) -> Iterator[int]:
    """Walk back from the first batch that is held beyond a gap, a record at a time.

    Yields the ordinal of each installation there that a log at ``after`` can take, and else 0.
    """
    later = [
        one.ordinal
        for replica, span in through.beyond(after).items()
        for one in store.read_held(replica, *span, limit_bytes=1)
        if one.first_sequence > span[0] or _lacks_dependency(one, after)
    ]
    ordinal, batches = min(later, default=0), 0
    while batches < _BATCHES_BACK and (ordinal := store.ordinal_before(ordinal)):
        (record,) = store.read_ordinals([ordinal])
        batches += record.kind == KIND_BATCH
        if not _is_install(record):
            yield 0
            continue
        _, _, kind, _, header, base, _ = unpack(record.data)
        vector = decode_header(header).vector
        if after.dominates(vector):
            return
        is_based = kind == Kind.WHOLE or after.dominates(VersionVector.from_flat(base))
        fits = kind != Kind.CORRECTION and is_based and through.dominates(vector)
        yield ordinal if fits else 0


def _lacks_dependency(record: LogRecord, joined: VersionVector) -> bool:
    batch = decode_batch(record.data, known_fields=NESTED, from_log=True)
    return not joined.dominates(batch.header.dependencies)
