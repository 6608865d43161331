"""Keeps the index of the log up to date, on its own thread, and reads the records that it names.

The index follows while nothing is written, or once it is far behind, a slice at a time, and catches
up before every read of the past. For frequently written keys it stores *anchors*, their contents at
some vector, so that their past is read as quickly as that of other keys. A damaged index is deleted
and rebuilt from the log, so a failure costs time only. The index goes back when the log has got
fetched history, and is trimmed after the log was compacted.

Invariants: the store is read on its own thread, between commits, in slices of at most about 1 MiB.
When ``catch_up`` returns, everything that was published at its call is in the index. An anchor's
vector covers everything in the log up to the anchor's ordinal.
"""

from __future__ import annotations

import asyncio
from array import array
from collections import deque
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
    Sequence,
    Set,
)
from concurrent.futures import Executor
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any, Concatenate, Final, NamedTuple

from crdtmem.crdt.batch import Batch, SpaceKey, SpaceName
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_keys
from crdtmem.crdt.snapshot import encode_places
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.version_vector import Beginning, VersionVector
from crdtmem.errors import Closed, CrdtmemError, HistoryGap, StoreCorrupt
from crdtmem.history.batch_excerpt import places_hashed
from crdtmem.history.log_index import LogIndex
from crdtmem.history.shared_slices import SLICE_BYTES, SLICE_RECORDS, SharedSlices
from crdtmem.history.timeline import Excerpt, excerpt_of
from crdtmem.replica.effects import Alarm
from crdtmem.replica.group_commit import Flight
from crdtmem.replica.reader import REGISTER
from crdtmem.runtime.asyncio_runtime import Runtime
from crdtmem.runtime.change_feed import batch_holding
from crdtmem.runtime.compaction import read_compacted, read_slice
from crdtmem.runtime.history_cuts import read_beginning
from crdtmem.runtime.history_expiry import beginning_of, read_space_beginnings, redacted_through
from crdtmem.store import LogRecord, Store
from crdtmem.store.base import KIND_BATCH

SUFFIX: Final = "-index"
_UNREAD_DELTAS: Final = 4_096
"""An idle memory indexes its log once this many deltas are unread."""

_BEHIND_DELTAS: Final = 1 << 16
_BEHIND_BYTES: Final = 2 << 20
"""A busy memory does so at either of these limits; catching up then takes a tenth of a second."""

_REBUILD_RECORDS: Final = 2_000
"""The most records in a slice of a catch-up from the log, as when the index is rebuilt.

Every read of the past waits for the catch-up, and a busy node runs only some ten slices a second.
"""

_READ_AT_ONCE: Final = 16
_RECENT_BYTES: Final = 16 << 20
_SLICE_DELTAS: Final = 10_000
_BATCH_BYTES: Final = 1_300
_TRANSACTION_BYTES: Final = 700
_ANCHORED_FIELDS: Final = 256
_ANCHORED_KEYS: Final = 256
_ATTEMPTS: Final = 3
_START: Final = VersionVector()


def delete_index(path: Path) -> None:
    """Delete the files of a closed index."""
    for suffix in ("", "-wal", "-shm"):
        path.with_name(path.name + suffix).unlink(missing_ok=True)


class _Commit(NamedTuple):
    """The batches of a group commit, with the ordinal of the last one.

    ``size`` is about the bytes of memory that they take.
    """

    last_ordinal: int
    batches: list[Batch]
    arrived_at_us: int
    size: int


class LogIndexer:
    """Follows the log of one memory with its index. Belongs to the event loop."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._thread: Executor | None = None
        self._index: LogIndex | None = None
        # The index's thread keeps the file that it has opened, since the caller may be cancelled
        # before it gets the index. A file that is left open stays locked.
        self._open_on_thread: LogIndex | None = None
        self._owner = 0
        self._reading = asyncio.Lock()
        self._slices = SharedSlices(self.in_store)
        # The number of passes over the log that have begun, and that of the last complete one.
        self._passes = self._complete_pass = 0
        self._unread = 0
        self._published_ordinal = 0
        # The latest group commits, so that their records need not be read from the store.
        self._recent: deque[_Commit] = deque()
        self._recent_bytes = 0
        self._keeping_up = False
        self._closed = False
        self.installed = asyncio.Event()
        """Set by each installation, and whenever the history was cut or fetched."""
        self.generation = 0
        """Counts the times that the index went back; a read during that has to start again."""
        # Whether the log may have got records before the index's position, or was compacted.
        self._may_lack = self._may_trim = False
        runtime.on_history_changed.append(self._history_changed)
        runtime.on_landed = self._committed
        runtime.on_idle = self._idle
        runtime.before_close.append(self.close)
        runtime.on_redacted.append(self._schedule_forget)
        if runtime.engine.copied_from and self._has_file():
            # Only this opening may take a prepared index over.
            runtime.after(0, self._follow)

    def _has_file(self) -> bool:
        path = self._runtime.store.beside(SUFFIX)
        return path is not None and path.exists()

    async def close(self) -> None:
        """Save and close the index. Idempotent."""
        self._closed = True
        thread, self._thread = self._thread, None
        if thread is None:
            return
        self._index = None
        try:
            await asyncio.get_running_loop().run_in_executor(thread, self._close_file)
        except StoreCorrupt as error:
            self._warn(error)
        thread.shutdown()

    def _warn(self, error: CrdtmemError) -> None:
        words = (
            f"the index of the log is behind, and catches up at the next read of the past: {error}"
        )
        self._runtime.alarm(Alarm("index", words, {"code": error.code}))

    # ------------------------------------------------------------------ keeping up

    def _committed(self, flight: Flight) -> None:
        """Note a published group commit, and start the index when it is far behind."""
        self._unread += flight.weight
        self._published_ordinal = flight.last_ordinal or self._published_ordinal
        if flight.installation is not None:
            self.installed.set()
        if flight.last_ordinal and flight.installation is None:
            size = flight.size + _BATCH_BYTES * len(flight.batches)
            size += _TRANSACTION_BYTES * sum([len(one.transactions) for one in flight.batches])
            self._recent.append(
                _Commit(flight.last_ordinal, flight.batches, flight.arrived_at_us, size)
            )
            self._recent_bytes += size
            if self._recent_bytes > _RECENT_BYTES:
                # The index is too far behind, and reads the records from the log.
                self._recent.clear()
                self._recent_bytes = 0
        if self._unread >= _BEHIND_DELTAS or self._recent_bytes >= _BEHIND_BYTES:
            self._follow()

    def _history_changed(self) -> None:
        self._may_lack = self._may_trim = True
        self.installed.set()
        self._follow()

    def _idle(self) -> None:
        if self._unread >= _UNREAD_DELTAS:
            self._follow()

    def _follow(self) -> None:
        if not (self._keeping_up or self._runtime.closed):
            self._keeping_up = True
            self._runtime.spawn(self._keep_up())

    async def _keep_up(self) -> None:
        try:
            await self.tidy()
        except CrdtmemError as error:
            self._warn(error)
        else:
            if self._unread >= _BEHIND_DELTAS or self._may_trim:
                # Much was written during the catch-up, and no later write may come to start
                # another.
                self._runtime.after(0, self._follow)
        finally:
            self._keeping_up = False

    async def tidy(self) -> None:
        """Catch up, and trim the index if the log was compacted. Raises ``StoreError``."""
        await self.catch_up()
        if self._may_trim:
            self._may_trim = False
            await self.attempt(self._trim)

    async def _trim(self) -> None:
        """Remove from the index what the compaction has removed from the log."""
        end = (await self.in_store(read_compacted)).ordinal
        if not end:
            return
        await self.catch_up()
        await self.with_index(LogIndex.forget, end, erases=False)
        if await self.with_index(LogIndex.is_worth_trimming, end):
            kept = array("Q")
            async with aclosing(self.following(0)) as slices:
                async for records in slices:
                    kept.extend([record.ordinal for record in records])
                    if kept[-1] >= end:
                        break
            async with self._reading:
                await self.with_index(LogIndex.trim, end, kept)

    @property
    def backlog(self) -> int:
        """The number of deltas written since the index last caught up."""
        return self._unread

    async def catch_up(self) -> None:
        """Index everything that the log holds now. Raises ``StoreError``."""
        await self.attempt(self._catch_up)

    async def with_current_index[T](self, work: Callable[[LogIndex], T]) -> T:
        """Do ``catch_up`` and ``with_index``; in one job, if only recent commits are unread."""
        published = self._published_ordinal
        async with self._reading:
            index, owner = self._index, self._runtime.engine.identity.replica
            if published and index is not None and self._owner == owner and not self._may_lack:
                commits = self._next_recent(index.position)
                if commits and not self._recent:
                    self._unread = 0
                result = await self.with_index(_after_commits, commits, work)
                if index.position >= published and not index.hot:
                    return result
        await self.catch_up()
        return await self.with_index(work)

    async def attempt[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run ``work``, which uses the index, and repeat it if the index was deleted or went back.

        Raises ``StoreCorrupt`` if the store itself is damaged, or after the last attempt.
        """
        failures = 0
        while True:
            generation = self.generation
            try:
                result = await work()
            except HistoryGap:
                if generation == self.generation:
                    raise
            except StoreCorrupt:
                failures += 1
                # If the index is intact, the store is damaged.
                if self._index is not None or failures == _ATTEMPTS:
                    raise
            else:
                if generation == self.generation:
                    return result

    async def _catch_up(self) -> None:
        runtime, earlier_passes = self._runtime, self._passes
        async with self._reading:
            if self._complete_pass > earlier_passes and self._index is not None:
                # Callers that have waited for the lock share the pass that began after their calls.
                return
            self._passes += 1
            index = await self._open_index()
            if self._may_lack:
                self._may_lack = False
                await self._rewind(index)
            self._unread = 0
            end = await runtime.in_store(runtime.store.last_ordinal)
            while index.position < end:
                commits = self._next_recent(index.position)
                if commits:
                    await self.with_index(_add_commits, commits)
                    continue
                read = partial(read_slice, after=index.position, most_records=_REBUILD_RECORDS)
                records = await self.in_store(read)
                if not records:
                    # The last ordinals may have no record.
                    break
                await self.with_index(LogIndex.add, records)
            if index.hot:
                await self._anchor(index)
            self._complete_pass = self._passes

    async def _rewind(self, index: LogIndex) -> None:
        """Go back to before the first installation of which the log has got skipped batches."""
        for state in list(index.joined):
            if await self.in_store(partial(_holds_any, state.brought(_START))):
                self.generation += 1
                await self.with_index(LogIndex.rewind, state.first)
                return

    def _next_recent(self, position: int) -> list[_Commit]:
        """Return a slice of the group commits that follow an ordinal, if they are in memory."""
        commits: list[_Commit] = []
        deltas = 0
        while self._recent and len(commits) < SLICE_RECORDS and deltas < _SLICE_DELTAS:
            commit = self._recent[0]
            before = commit.last_ordinal - len(commit.batches)
            if before > position:
                break
            self._recent.popleft()
            self._recent_bytes -= commit.size
            if before == position:
                commits.append(commit)
                position = commit.last_ordinal
                deltas += sum([batch.header.count for batch in commit.batches])
        return commits

    async def _open_index(self) -> LogIndex:
        """Return the index for this replica's log, opened and checked against the log."""
        runtime, owner = self._runtime, self._runtime.engine.identity.replica
        if self._index is not None and self._owner == owner:
            return self._index
        # A replica with a new id may have another history.
        self._index = None
        path = runtime.store.beside(SUFFIX)
        opening = partial(self._open_file, path, owner, runtime.engine.copied_from)
        try:
            index = await self.on_thread(opening)
        except StoreCorrupt:
            await self.on_thread(self._discard)
            raise
        self._index, self._owner, self._may_lack = index, owner, True
        erased = await runtime.in_store(partial(redacted_through, runtime.store))
        if erased:
            await self.with_index(LogIndex.forget, erased)
        last = await runtime.in_store(partial(runtime.store.read_ordinals, [index.position]))
        if index.position and [record.digest for record in last] != [index.digest]:
            # The store was set back, or the end of its log was cut, since the index was written.
            await self.with_index(LogIndex.restart)
        return index

    def _schedule_forget(self, ordinal: int) -> None:
        """Delete the anchors before an ordinal, because they may hold erased data."""
        if self._index is not None or self._has_file():
            self._runtime.purge(partial(self._forget, ordinal))

    async def _forget(self, ordinal: int) -> None:
        async def forget() -> None:
            async with self._reading:
                await self._open_index()
                await self.with_index(LogIndex.forget, ordinal)

        await self.attempt(forget)

    def _open_file(self, path: Path | None, owner: int, copied_from: int) -> LogIndex:
        """Open the index in the place of any earlier one, on the index's thread."""
        self._close_file()
        self._open_on_thread = LogIndex(path, owner, copied_from)
        return self._open_on_thread

    def _close_file(self) -> None:
        """Save and close the index if it is open, on the index's thread."""
        index, self._open_on_thread = self._open_on_thread, None
        if index is not None:
            index.close()

    def _discard(self) -> None:
        """Close a damaged index and delete its files, on the index's thread."""
        index, self._open_on_thread = self._open_on_thread, None
        if index is not None:
            index.abandon()
        path = self._runtime.store.beside(SUFFIX)
        if path is not None:
            delete_index(path)

    async def on_thread[T](self, work: Callable[[], T]) -> T:
        """Run a function on the index's thread."""
        if self._closed:
            raise Closed("this memory is closed", hint="open it again")
        if self._thread is None:
            self._thread = self._runtime.new_thread("crdtmem-index")
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    async def with_index[**P, T](
        self, work: Callable[Concatenate[LogIndex, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run a method of the index on its thread.

        If the index is damaged, its files are deleted and ``StoreCorrupt`` is raised: see
        ``attempt``.
        """
        index = self._index
        if index is None:
            raise StoreCorrupt(
                "the index of the log was deleted", hint="it is rebuilt from the log"
            )
        try:
            return await self.on_thread(partial(work, index, *args, **kwargs))
        except StoreCorrupt:
            if self._index is index:
                self._index = None
                await self.on_thread(self._discard)
            raise

    # ------------------------------------------------------------------ reading

    async def beginning(self) -> Beginning:
        """Return where the history held here begins, after the index has caught up."""
        runtime = self._runtime
        if runtime.history_begins is None:
            runtime.history_begins = await runtime.in_store(partial(read_beginning, runtime.store))
        await self.catch_up()
        noted = runtime.history_begins
        found = noted if self._index is None else self._index.begins
        if noted.vector.dominates(found.vector):
            return noted
        # The log begins later than its recorded cuts say.
        vector = noted.vector.copy()
        vector.join(found.vector)
        return Beginning(vector, max(noted.order, found.order), max(noted.at_us, found.at_us))

    async def space_beginning(self, space: SpaceName) -> VersionVector:
        """Return where a space's history begins if its policy shortened it, else the start."""
        runtime = self._runtime
        if runtime.space_beginnings is None:
            read = partial(read_space_beginnings, runtime.store)
            runtime.space_beginnings = await runtime.in_store(read)
        return beginning_of(runtime.space_beginnings, space)

    async def excerpts(
        self, ordinals: Sequence[int], places: Sequence[SpaceKey]
    ) -> AsyncGenerator[list[Excerpt]]:
        """Read records of the log, and yield their excerpts for some places, in order."""
        async for records in self.records(ordinals):
            yield await self.on_thread(partial(_excerpts_of, records, places))

    async def in_store[T](self, work: Callable[[Store], T]) -> T:
        """Run a short read on the store, between commits."""
        async with self._runtime.aside():
            return await self._runtime.in_store(partial(work, self._runtime.store))

    async def batch_at(self, replica: int, sequence: int) -> LogRecord | None:
        """Return the batch that contains a sequence of a replica, or ``None``."""

        def read(store: Store) -> list[LogRecord]:
            record, _ = batch_holding(store, replica, sequence)
            return [] if record is None else [record]

        return next(iter(await self._slices.read(read)), None)

    async def following(self, ordinal: int) -> AsyncGenerator[list[LogRecord]]:
        """Yield the records after an ordinal, a slice at a time."""
        while records := await self.in_store(partial(read_slice, after=ordinal)):
            yield records
            ordinal = records[-1].ordinal

    async def records(self, ordinals: Sequence[int]) -> AsyncIterator[list[LogRecord]]:
        """Yield the records with some ordinals, a slice at a time."""
        at = 0

        def read(store: Store) -> list[LogRecord]:
            nonlocal at
            records, at = _read_some(ordinals, at, store)
            return records

        while at < len(ordinals):
            yield await self._slices.read(read)

    # ------------------------------------------------------------------ anchors

    async def _anchor(self, index: LogIndex) -> None:
        """Store anchors for the keys in ``index.hot``."""
        runtime, wanted = self._runtime, dict(index.hot)
        index.hot.clear()
        places: list[SpaceKey] = []
        async for records in self.records(sorted(set(wanted.values()))):
            batches = [record.data for record in records if record.kind == KIND_BATCH]
            places += await self.on_thread(partial(_places_of, batches, frozenset(wanted)))
        end = await runtime.in_store(runtime.store.last_ordinal)
        if runtime.mender.trouble is not None:
            # The log may hold more than was published.
            return
        # Everything up to ``end`` was published before the store answered.
        replica = runtime.engine.replica
        # An anchor holds one table; the first long read of a user's fact stores a united one.
        in_main = [place for place in places if not replica.facts.users.may_hold(*place)]
        await self.add_anchors(end, replica.state, in_main)

    async def add_anchors(self, ordinal: int, state: State, places: Iterable[SpaceKey]) -> None:
        """Store the contents of some keys in ``state``, which covers the log up to ``ordinal``."""
        chunks, anchors = _chunks_of(state, places)
        await self.with_index(LogIndex.add_anchors, ordinal, state.vector, chunks, anchors)


def _chunks_of(
    state: State, places: Iterable[SpaceKey]
) -> tuple[list[bytes], dict[SpaceKey, list[int]]]:
    """Return the contents of some keys as chunks, and the numbers of each key's chunks.

    The policies for their spaces are included. Keys with many fields are left out: each anchor
    would be as large as the key.
    """
    chunks: list[bytes] = []
    anchors: dict[SpaceKey, list[int]] = {}
    spaces: dict[SpaceName, list[str]] = {}
    for space, key in places:
        spaces.setdefault(space, []).append(key)
    for space, keys in spaces.items():
        tables = [table.view() for _, table in sorted(state.in_space.get(space, {}).items())]
        small = [key for key in keys if all(_fields(table, key) for table in tables)]
        anchors.update({(space, key): [] for key in small})
        for start in range(0, len(small), _ANCHORED_KEYS):
            part = small[start : start + _ANCHORED_KEYS]
            for table in tables:
                held = [key for key in part if key in table.slots]
                fields = [(key, field) for key in held for field in _fields(table, key)]
                found = list(encode_places(table, fields))
                for key in held:
                    anchors[space, key] += range(len(chunks), len(chunks) + len(found))
                chunks += found
        system = state.find(SYSTEM_SPACE, REGISTER)
        policies = [] if system is None else [k for k in policy_keys(space) if k in system.slots]
        if system is not None and policies:
            for key in small:
                anchors[space, key].append(len(chunks))
            chunks += encode_places(system, [(key, None) for key in policies])
    return chunks, anchors


def _fields(table: Table, key: str) -> tuple[Any, ...]:
    """Return the fields of a key: ``(None,)`` for a flat one, nothing if there are too many."""
    if not table.nested or key not in table.slots:
        return (None,)
    fields = table.slots[key]
    return tuple(fields) if len(fields) <= _ANCHORED_FIELDS else ()


# ------------------------------------------------------------------ on other threads


def _add_commits(index: LogIndex, commits: Iterable[_Commit]) -> None:
    for commit in commits:
        first = commit.last_ordinal - len(commit.batches) + 1
        index.add_decoded(first, commit.batches, commit.arrived_at_us)


def _after_commits[T](
    index: LogIndex, commits: Iterable[_Commit], work: Callable[[LogIndex], T]
) -> T:
    _add_commits(index, commits)
    return work(index)


def _holds_any(spans: Mapping[int, tuple[int, int]], store: Store) -> bool:
    return any(store.read_held(replica, *span, limit_bytes=1) for replica, span in spans.items())


def _read_some(ordinals: Sequence[int], at: int, store: Store) -> tuple[list[LogRecord], int]:
    """Read records by their ordinals from index ``at`` on; return them and the next index."""
    records: list[LogRecord] = []
    size, end = 0, min(len(ordinals), at + SLICE_RECORDS)
    while at < end and size < SLICE_BYTES:
        page = store.read_ordinals(ordinals[at : min(end, at + _READ_AT_ONCE)])
        records += page
        size += sum(len(record.data) for record in page)
        at = min(end, at + _READ_AT_ONCE)
    return records, at


def _excerpts_of(records: Sequence[LogRecord], places: Sequence[SpaceKey]) -> list[Excerpt]:
    return [
        excerpt_of(record.ordinal, record.data, places, marker=record.kind != KIND_BATCH)
        for record in records
    ]


def _places_of(batches: Sequence[bytes], wanted: Set[int]) -> list[SpaceKey]:
    """Return the distinct places in some batches that have the wanted hashes."""
    found: dict[SpaceKey, None] = {}
    for data in batches:
        for places in places_hashed(data, wanted).values():
            found.update(dict.fromkeys(places))
    return list(found)
