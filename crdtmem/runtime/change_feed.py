"""Change feeds: delivers every change after a cursor once, first from the log and then live.

A feed is *live* when it reads from a bounded queue of published batches, or *replayed* when it
reads slices of the log, which is in causal order. Its version vector decides about each batch: a
covered batch is skipped, the next one is delivered, and any other shows that changes in between are
missing. So queue and log may overlap, and the switch need not be exact:

    replayed ──end of the log, and the queue has everything since──▶ live
    live ──queue full: it is emptied, and the reader gets ``Lagging``──▶ replayed

Missing changes raise ``HistoryGap``: they were cut off the log, or arrived within a snapshot, which
does not show single changes. ``details["resume"]`` is the smallest context from which a feed can
continue; ``details["missing"]`` lists ``[replica, first, last]``, and ``history.gaps`` adds the
cause.

When this replica retires its id, a feed continues unless it has delivered changes that are now
quarantined. Then it ends with a ``HistoryGap``, as does opening a feed at a cursor beyond a final
cut.

A feed holds at most a queue, a slice and a batch. Its vector advances by whole batches, and only
published batches are delivered. The store is read on its own thread, in slices that hardly delay a
commit.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import cached_property, partial
from typing import Final, NamedTuple

from crdtmem.crdt.batch import Batch, SpaceName
from crdtmem.crdt.facts.user_groups import names_with_groups
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import Closed, HistoryGap, LimitExceeded, WrongShard
from crdtmem.replica.changes import ChangeReader, Lagging, Part
from crdtmem.replica.shard import Shard
from crdtmem.replica.wait_queue import lost_in
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.history_expiry import hashed_name, read_space_beginnings
from crdtmem.runtime.shared_changes import FeedPiece, SharedPart
from crdtmem.store import LogRecord, Store
from crdtmem.store.base import KIND_BATCH
from crdtmem.store.log_slice import LogSlice

CHANGES_PER_PART: Final = 1_000
"""Most changes that one part of a feed holds."""

QUEUE_BYTES: Final = 8 * 1024 * 1024
"""Most bytes of batches in one feed's queue; a single batch may be larger."""

_QUIET_BATCHES: Final = 1_000
"""After this many batches without a change for the reader, a part with only a cursor is sent."""

_SLICE_RECORDS: Final = 100
_SLICE_BYTES: Final = 256 * 1024
_PROBES: Final = 64
_CURSOR_REPLICAS: Final = 10_000
_HINT: Final = "read the state again, then open a feed after details['resume']"
_ERASED_MESSAGE: Final = (
    "data of a person was erased after this cursor, and no feed can name it any more"
)
_ERASED_HINT: Final = (
    "read the state again, delete what it lacks from your copy, then open a feed after "
    "details['resume']"
)


class _Queue:
    """Batches published since ``arm``. A full queue is emptied and takes no more until ``arm``."""

    def __init__(self, limit_batches: int) -> None:
        self.armed = False
        self.closed = False
        self.missed = 0
        self._limit = limit_batches
        self._batches: deque[Batch] = deque()
        self._bytes = 0
        self._news = asyncio.Event()

    def arm(self) -> None:
        """Start to queue published batches."""
        self.armed = True
        self.missed = 0

    def push(self, batches: Iterable[Batch]) -> None:
        """Add published batches; an empty iterable wakes the feed after an installation."""
        for batch in batches:
            size = len(batch.data)
            full = len(self._batches) >= self._limit or self._bytes + size > QUEUE_BYTES
            if self._batches and full and self.armed:
                self.missed = sum(waiting.header.count for waiting in self._batches)
                self._drop()
            if self.armed:
                self._batches.append(batch)
                self._bytes += size
            else:
                self.missed += batch.header.count
        self._news.set()

    def _drop(self) -> None:
        self.armed = False
        self._batches.clear()
        self._bytes = 0

    def take(self) -> Batch | None:
        """Remove and return the next batch, ``None`` if the queue is empty."""
        if not self._batches:
            return None
        batch = self._batches.popleft()
        self._bytes -= len(batch.data)
        return batch

    def close(self) -> None:
        """End the queue, and wake the feed."""
        self.closed = True
        self._news.set()

    async def wait(self) -> None:
        """Wait until ``push`` or ``close`` was called since the last ``wait``."""
        await self._news.wait()
        self._news.clear()


class _Slice(NamedTuple):
    """Log records beyond a vector, the last ordinal read, and whether the log's end was reached."""

    records: list[LogRecord]
    position: int
    ended: bool


def _owned_pieces(pieces: Sequence[FeedPiece], shard: Shard) -> Sequence[FeedPiece]:
    """Return pieces without the changes of the tenants that a split has given to another shard."""
    if all(shard.owns(change.space) for piece in pieces for change in piece.changes):
        return pieces
    kept = [[one for one in piece.changes if shard.owns(one.space)] for piece in pieces]
    return [FeedPiece(changes) for changes in kept if changes]


class Feed(ChangeReader):
    """A feed of the changes of one space or of all; call ``begin`` before reading."""

    def __init__(
        self,
        runtime: Runtime,
        space: SpaceName | None,
        after: Context | None,
        limit_batches: int,
        prolonged: bool = False,
        redacted: bool = False,
        explain: Callable[[HistoryGap], Awaitable[None]] | None = None,
        *,
        groups: bool = False,
    ) -> None:
        """``explain`` adds to a ``HistoryGap`` its cause and the members that hold the changes.

        With ``groups``, the feed of a space also has the changes of its groups.
        """
        published = runtime.engine.replica.state.vector
        super().__init__(Context(published) if after is None else after)
        self._runtime = runtime
        self._space = space
        self._groups = names_with_groups(space) if space and groups else frozenset[SpaceName]()
        self._limit = limit_batches
        self._prolonged = prolonged
        self._redacted = redacted
        self._explain = explain
        self._queue = _Queue(limit_batches)
        self._closed = False
        # Covers everything delivered, and everything before the feed's first cursor.
        self._vector = self.cursor.vector.copy()
        self._live = after is None
        # While replayed: the last ordinal read, and the records to deliver.
        self._position: int | None = None
        self._records: deque[LogRecord] = deque()
        # Whether the log was read up to the point at which the queue was armed.
        self._ended = False
        # Whether the last batch did not continue the vector, so that the log is read again.
        self._reread = False
        # The batch that is being delivered, and its remaining changes.
        self._batch: Batch | None = None
        self._pieces: Sequence[FeedPiece] = ()
        # Batches since the last cursor was delivered, and whether a cursor is due without changes.
        self._since_cursor = 0
        self._cursor_due = False
        self._fatal_gap: HistoryGap | None = None
        self._moved: WrongShard | None = None
        # The beginnings of the spaces' histories that this feed was last checked against.
        self._checked_beginnings: object = None
        if self._live:
            self._queue.arm()
        runtime.subscriptions.append(self._queue)

    async def begin(self) -> None:
        """Find the cursor's position in the log.

        Raises ``HistoryGap`` if changes after the cursor are missing, and ``LimitExceeded`` for a
        cursor that is larger than any node creates.
        """
        if self._live:
            return
        if len(self._vector) > _CURSOR_REPLICAS:
            raise LimitExceeded(
                f"a cursor of {len(self._vector)} replicas, the limit is {_CURSOR_REPLICAS}",
                hint="pass a cursor as a feed gave it out",
            )
        cut = lost_in(self._vector, self._runtime.engine.replica.inbox.ends)
        if cut:
            raise _invalid_cursor_error(
                self._vector, cut, "was cut off when its replica was evicted"
            )
        await self._explained(self._find_position)

    async def _explained[T](self, step: Callable[[], Awaitable[T]]) -> T:
        """Run a step of the feed, and add the cause to its ``HistoryGap``.

        A gap that was filled just after the step met it looks like one of the retention. So that
        cause is reported only if the step fails in the same way again.
        """
        missing = None
        while True:
            try:
                return await step()
            except HistoryGap as gap:
                if self._explain is None or gap is self._fatal_gap or "cause" in gap.details:
                    raise
                await self._explain(gap)
                if gap.details["cause"] != "retention" or gap.details["missing"] == missing:
                    raise
                missing, self._reread = gap.details["missing"], False
                self._replay_again()

    async def close(self) -> None:
        """Close the feed. Idempotent."""
        self._closed = True
        self._queue.close()
        if self._queue in self._runtime.subscriptions:
            self._runtime.subscriptions.remove(self._queue)

    def note_split(self, shard: Shard) -> None:
        """End the feed with ``WrongShard`` if a split has taken any of its spaces away."""
        if self._space is None:
            self._moved = shard.outdated_map()
        elif not shard.owns(self._space):
            self._moved = shard.wrong_shard(self._space)
        elif not all(map(shard.owns, self._groups)):
            self._moved = shard.outdated_map()
        self._queue.push(())

    def engine_replaced(self, before: VersionVector, now: VersionVector) -> None:
        """Continue with a new engine, or end with ``HistoryGap`` if delivered changes are gone.

        Called after the engines were exchanged and before the new one joins anything. ``before`` is
        the published version vector of the old engine, ``now`` that of the new one.
        """
        if self._closed:
            return
        through = self._vector.copy()
        if self._batch is not None:
            through[self._batch.header.replica] = self._batch.header.last
        gone = {
            replica: now.get(replica, 0)
            for replica, last in through.items()
            if min(last, before.get(replica, 0)) > now.get(replica, 0)
        }
        if gone and self._fatal_gap is None:
            self._fatal_gap = _invalid_cursor_error(
                through, gone, "was set aside: this replica continues under a new id"
            )
        self._queue = _Queue(self._limit)
        self._runtime.subscriptions.append(self._queue)
        self._replay_again()

    # ------------------------------------------------------------------ handing over

    async def following(self) -> Part | Lagging:
        """Wait for the next part or ``Lagging`` report.

        Raises the errors of ``following_shared``.
        """
        part = await self.following_shared()
        return part if isinstance(part, Lagging) else part.part()

    async def following_shared(self) -> SharedPart | Lagging:
        """Like ``following``, but return a part that shares its encoding with other feeds.

        Raises ``HistoryGap`` if the next changes are missing, ``Closed`` after the end, and
        ``StoreError``s if the log cannot be read; after these, the call may be repeated.
        """
        return await self._explained(self._next_part)

    async def _next_part(self) -> SharedPart | Lagging:
        while True:
            if self._fatal_gap is not None:
                raise self._fatal_gap
            if self._moved is not None:
                raise self._moved
            if self._live:
                if not self._queue.armed:
                    missed = self._queue.missed
                    self._replay_again()
                    return Lagging(missed)
                part = self._gather()
                if part is None:
                    await self._advance()
            else:
                async with self._runtime.aside():
                    part = self._gather() if self._moved is None else None
                    if part is None and not self._live:
                        await self._advance()
            if part is not None:
                return part

    def _gather(self) -> SharedPart | None:
        """Return a part from the batches in memory, ``None`` if nothing is due."""
        pieces: list[FeedPiece] = []
        count = 0
        while count < CHANGES_PER_PART and self._take_batch():
            assert self._batch is not None
            if len(self._pieces) > 1:
                if count:
                    break
                first, *self._pieces = self._pieces
                return SharedPart(None, [first])
            left = sum(len(piece.changes) for piece in self._pieces)
            if count and count + left > CHANGES_PER_PART:
                break
            pieces += self._pieces
            count += left
            header = self._batch.header
            self._vector[header.replica] = header.last
            self._batch = None
            self._since_cursor += 1
        due = self._since_cursor and (self._cursor_due or self._since_cursor >= _QUIET_BATCHES)
        self._cursor_due = False
        if not count and not due:
            return None
        self._since_cursor = 0
        return SharedPart(Context(self._vector), pieces)

    def _take_batch(self) -> bool:
        """Set ``_batch`` to the next batch to deliver; return whether there is one."""
        while self._batch is None:
            batch = self._next_batch()
            if batch is None:
                return False
            header = batch.header
            joined = self._vector.get(header.replica, 0)
            if header.last <= joined:
                continue
            before = VersionVector(header.dependencies)
            before[header.replica] = header.first - 1
            if not self._vector.dominates(before):
                # Batches before it are missing here; reading the log shows whether they exist.
                self._reread_log(before)
                return False
            self._reread = False
            self._batch = batch
            self._pieces = self._runtime.shared_changes.pieces(
                batch,
                self._space,
                after=joined,
                size=CHANGES_PER_PART,
                prolonged=self._prolonged,
                groups=bool(self._groups),
            )
            shard = self._runtime.engine.replica.shard
            if shard is not None and shard.handover is not None and self._space is None:
                self._pieces = _owned_pieces(self._pieces, shard)
        return True

    def _reread_log(self, needed: VersionVector) -> None:
        """Continue from the log; raises ``HistoryGap`` if the log has just led to the same gap."""
        if self._reread:
            raise _gap(self._vector, _spans(needed, self._vector))
        self._reread = True
        self._replay_again()

    def _next_batch(self) -> Batch | None:
        """Return the next batch from the log, or from the queue once the log has been read."""
        if not self._live:
            batch = self._next_stored()
            if batch is not None or not (self._ended and self._queue.armed):
                return batch
            self._live = self._cursor_due = True
        return self._queue.take()

    def _next_stored(self) -> Batch | None:
        """Return the next batch of the last slice, ``None`` if there is no published one."""
        if not self._records:
            return None
        record = self._records[0]
        published = self._runtime.engine.replica.state.vector
        if record.last_sequence > published.get(record.replica, 0):
            # Durable, but not visible yet: read again after its publication.
            self._records.clear()
            self._position = None
            return None
        batch = self._runtime.shared_changes.batch(record)
        self._records.popleft()
        return batch

    # ------------------------------------------------------------------ getting more

    def _replay_again(self) -> None:
        """Continue from the log, at the position of the vector."""
        self._live = self._ended = False
        self._position = None
        self._records.clear()

    async def _advance(self) -> None:
        """Wait for published batches, or read more of the log, with the errors of ``following``."""
        queue = self._queue
        if self._closed or queue.closed:
            raise Closed("this feed has ended", hint="open another after its cursor")
        if not self._live:
            await self._read_next_slice()
        elif self._vector.dominates(self._runtime.engine.replica.state.vector):
            await queue.wait()
        else:
            # A snapshot was published, which does not come as batches.
            self._replay_again()

    async def _read_next_slice(self) -> None:
        """Read the next slice of the log."""
        runtime, queue = self._runtime, self._queue
        if not queue.armed and (self._ended or self._position is None):
            self._arm()
        if self._position is None:
            await self._find_position()
            if queue is not self._queue or self._live:
                return
        await self._require_not_redacted()
        assert self._position is not None
        read = partial(_read_slice, runtime.store, self._position, self._vector.copy())
        found: _Slice = await runtime.in_store(read)
        if queue is not self._queue:
            # A new engine has taken over, and may have quarantined these records.
            return
        self._records.extend(found.records)
        self._position, self._ended = found.position, found.ended

    async def _require_not_redacted(self) -> None:
        """Raise ``HistoryGap`` if history expiry or an erasure removed changes that are still due.

        A feed that was opened with ``redacted`` tolerates such changes. It raises only if it reads
        a single space, and history expiry removed changes of that space.
        """
        if self._redacted and self._space is None:
            return
        runtime = self._runtime
        if runtime.space_beginnings is None:
            read = partial(read_space_beginnings, runtime.store)
            runtime.space_beginnings = await runtime.in_store(read)
        if runtime.space_beginnings is self._checked_beginnings:
            return
        erased, depth = VersionVector(), len(ERASURES_SPACE)
        for space, begins in runtime.space_beginnings.items():
            if space[:depth] == ERASURES_SPACE:
                if space[depth:] and self._follows(space[depth:]):
                    erased.join(begins)
            elif self._follows(space) and not self._vector.dominates(begins):
                raise _gap(self._vector, _spans(begins, self._vector))
        if not self._redacted and not self._vector.dominates(erased):
            # Nothing is left that could name the removed keys.
            missing = _spans(erased, self._vector)
            gap = _gap(self._vector, missing, _ERASED_MESSAGE, hint=_ERASED_HINT)
            gap.details["cause"] = "erasure"
            raise gap
        self._checked_beginnings = runtime.space_beginnings

    @cached_property
    def _hashed_spaces(self) -> set[SpaceName]:
        return {hashed_name(space) for space in (self._space or (), *self._groups)}

    def _follows(self, space: SpaceName) -> bool:
        return self._space is None or hashed_name(space) in self._hashed_spaces

    def _arm(self) -> None:
        """Queue batches from now on; everything before is in the log."""
        self._queue.arm()
        # The slices read so far may end before this point.
        self._ended = False

    async def _find_position(self) -> None:
        """Find the position in the log to continue from, or go live if the vector covers it all.

        Raises ``HistoryGap``.
        """
        runtime, queue = self._runtime, self._queue
        self._arm()
        lacking = sorted(runtime.engine.replica.state.vector.beyond(self._vector).items())
        if not lacking:
            self._live = self._cursor_due = True
            return
        await self._require_not_redacted()
        begin: int | None = None
        missing: list[tuple[int, int, int]] = []
        for at in range(0, len(lacking), _PROBES):
            probes = [(replica, *span) for replica, span in lacking[at : at + _PROBES]]
            found, gaps = await runtime.in_store(partial(_locate, runtime.store, probes))
            if queue is not self._queue:
                return
            missing += gaps
            begin = min(begin or found, found) if found else begin
        if missing:
            raise _gap(self._vector, missing)
        assert begin is not None
        self._position = begin - 1


# ------------------------------------------------------------------ on the store's thread


def _read_slice(store: Store, position: int, covered: VersionVector) -> _Slice:
    """Read some records after an ordinal; keep the batches that a vector does not cover."""
    log = LogSlice(store, position, _SLICE_RECORDS, _SLICE_BYTES)
    records = [
        record
        for record in log
        if record.kind == KIND_BATCH and record.last_sequence > covered.get(record.replica, 0)
    ]
    return _Slice(records, log.position, ended=not log.is_full)


def _locate(
    store: Store, wanted: Sequence[tuple[int, int, int]]
) -> tuple[int, list[tuple[int, int, int]]]:
    """Find the start of each range of sequences, ``(replica, first, last)``, in the log.

    Returns the lowest ordinal of the starts that were found, 0 for none, and the missing part of
    each other range.
    """
    lowest = 0
    missing: list[tuple[int, int, int]] = []
    for replica, first, last in wanted:
        record, resume = batch_holding(store, replica, first)
        if record is not None:
            lowest = min(lowest or record.ordinal, record.ordinal)
        else:
            missing.append((replica, first, min(last, (resume or last + 1) - 1)))
    return lowest, missing


def batch_holding(store: Store, replica: int, sequence: int) -> tuple[LogRecord | None, int]:
    """Return the batch with a sequence, from the history or the sync log.

    If neither has it, returns ``None`` and the next sequence that can be read, or 0. Raises
    ``StoreError``s.
    """
    resumes: list[int] = []
    for read in (store.read_history, store.read):
        try:
            run = read(replica, sequence, limit_bytes=1)
        except HistoryGap as gap:
            resumes.append(gap.details["resume"])
        else:
            return (run[0] if run else None), 0
    return None, min(resumes)


# ------------------------------------------------------------------ missing changes


def _spans(needed: VersionVector, vector: VersionVector) -> list[tuple[int, int, int]]:
    """Return the ranges of sequences that only the first vector covers."""
    return [(replica, *span) for replica, span in sorted(needed.beyond(vector).items())]


def _gap(
    vector: VersionVector,
    missing: Collection[tuple[int, int, int]],
    why: str = "",
    *,
    hint: str = _HINT,
) -> HistoryGap:
    """Return the error for missing ranges of sequences."""
    resume = vector.copy()
    resume.join({replica: last for replica, _, last in missing})
    count = sum(last - first + 1 for _, first, last in missing)
    return HistoryGap(
        why
        or f"{count} changes after this cursor are not held one by one: they were cut off the log, "
        "or came within another replica's state",
        hint=hint,
        resume=str(Context(resume)),
        missing=[list(span) for span in missing],
    )


def resumed(vector: VersionVector, ends: Mapping[int, int]) -> VersionVector:
    """Return a vector with the sequences of ``ends`` instead of its own."""
    lowered = {**vector, **ends}
    return VersionVector({replica: last for replica, last in lowered.items() if last})


def _invalid_cursor_error(through: VersionVector, ends: dict[int, int], why: str) -> HistoryGap:
    """Return the error for a cursor that covers sequences beyond the given ends."""
    spans = [[replica, end + 1, through[replica]] for replica, end in sorted(ends.items())]
    named = ", ".join(f"{replica:016x} beyond {end}" for replica, end in sorted(ends.items())[:5])
    return HistoryGap(
        f"this feed has delivered changes that no longer count: {named} {why}",
        hint=_HINT,
        resume=str(Context(resumed(through, ends))),
        missing=spans,
    )
