"""``SqlStore``: the methods of a store that are the same for SQLite and PostgreSQL.

A subclass opens the database and checks the identity of the store. ``_guard`` holds the rule for
failures: a failure that leaves the outcome of a commit unknown breaks the store, and a broken store
can only be closed or reopened.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

from crdtmem.errors import InvalidValue, StoreError, StoreFull, StoreReadOnly
from crdtmem.store.base import (
    RESERVED_PREFIX,
    BootReport,
    Checkpoint,
    LogRecord,
    Progress,
    VerifyReport,
)
from crdtmem.store.engine import StoreEngine
from crdtmem.store.error_translation import IO_ERRORS, is_doubtful, store_error
from crdtmem.store.identity_check import BootState, StorePosition
from crdtmem.store.open_transaction import PendingWrites, corrupt_record, require_covered
from crdtmem.store.sql.checkpoint import SqlCheckpoints, SqlCheckpointWriter
from crdtmem.store.sql.database import BOOT, REVISION, SqlDatabase
from crdtmem.store.sql.log import SqlLog
from crdtmem.store.streams.table import EventTable
from crdtmem.store.verify import RecordCheck, no_progress


class SqlStore(StoreEngine):
    """A ``Store`` in a database; see there for the meaning of every method.

    ``where`` names the database in errors.
    """

    where: str
    boot: BootReport
    _database: SqlDatabase
    _log: SqlLog
    _checkpoints: SqlCheckpoints
    _state: BootState
    _position: StorePosition

    # -- writing ---------------------------------------------------------------

    def sync(self) -> None:
        """Make the open transaction durable."""
        self._require_writable()
        pending = self._pending
        try:
            if pending.is_one_record:
                self._database.commit_record(pending.records[0])
                self._position = StorePosition(pending.last_ordinal, self._position.revision)
            elif pending:
                self._commit(pending)
            else:
                return
        except (*IO_ERRORS, StoreError) as error:
            self._break(store_error(error, "committing", self.where))
        pending.committed()
        self._committed()

    def _commit(self, pending: PendingWrites) -> None:
        """Write all of an open transaction. Raises the errors of I/O untranslated."""
        state = self._state
        metadata = dict(pending.metadata)
        if pending.claims_identity:
            state = replace(state, owed="")
            metadata[BOOT] = state.encode()
        database = self._database
        revision = self._position.revision + bool(metadata)
        if metadata:
            metadata[REVISION] = b"%d" % revision
        records = pending.inserted + pending.records
        payload_bytes = sum(len(record.data) for record in records)
        # A group commit may keep its statements in memory until its end.
        begin = database.transaction if pending.markers else database.group_commit
        with begin(payload_bytes=payload_bytes):
            database.insert_records(records)
            for replica, floors in pending.floors.items():
                self._log.put_floors(replica, floors)
            for page in pending.marker_pages():
                database.insert_records(page)
                database.note_payload(sum(len(record.data) for record in page))
            database.put_metadata(metadata.items())
            for change in pending.events:
                change(database.events)
            if pending.upgrades:
                database.put_format(database.FORMAT + 1)
        self._position = StorePosition(pending.last_ordinal, revision)
        self._state = state
        if pending.upgrades:
            database.format = database.FORMAT + 1
        if pending.floors:
            self._log.load_floors()

    @property
    def is_upgraded(self) -> bool:
        """Whether the store durably has the upgraded format."""
        return self._database.is_upgraded

    @abstractmethod
    def _committed(self) -> None:
        """Do the engine's work after a commit; if that fails, the next call raises the error."""

    # -- reading ---------------------------------------------------------------

    def read_events[T](self, work: Callable[[EventTable], T]) -> T:
        """Read the table of events."""
        with self._guard("reading events"):
            return work(self._database.events)

    def metadata(self) -> dict[str, bytes]:
        """Return all durable metadata of the caller."""
        with self._guard("reading metadata"):
            found = self._database.get_metadata()
        return {
            name: value for name, value in found.items() if not name.startswith(RESERVED_PREFIX)
        }

    def last_ordinal(self) -> int:
        """Return the highest durable ordinal ever assigned."""
        self._require_usable()
        return self._position.ordinal

    def heads(self) -> dict[int, int]:
        """Return, by replica, the highest sequence held or cut."""
        with self._guard("reading the log"):
            return self._log.heads()

    def _floors(self, which: int) -> dict[int, int]:
        with self._guard("reading the log"):
            return self._log.floors(which)

    def _read(
        self, which: int, replica: int, from_sequence: int, limit_bytes: int, through: int | None
    ) -> list[LogRecord]:
        with self._guard("reading the log"):
            return self._log.read(
                replica, from_sequence, which=which, limit_bytes=limit_bytes, through=through
            )

    def read_held(
        self, replica: int, first: int, last: int, *, limit_bytes: int
    ) -> list[LogRecord]:
        """Return the verified batches with any of some sequences, whatever the floors."""
        with self._guard("reading the log"):
            return self._log.held(replica, first, last, limit_bytes)

    def ordinal_before(self, ordinal: int) -> int:
        """Return the ordinal of the last record before an ordinal."""
        with self._guard("reading the log"):
            return self._log.ordinal_before(ordinal)

    def replay(self, *, after_ordinal: int) -> Iterator[LogRecord]:
        """Yield every record after an ordinal, verified."""
        with self._guard("replaying the log"):
            for record, sound in self._log.walk(after_ordinal):
                if not sound:
                    raise corrupt_record(record, self.where)
                yield record

    def read_ordinals(self, ordinals: Sequence[int]) -> list[LogRecord]:
        """Return the records with these ordinals that the log still holds."""
        with self._guard("reading the log"):
            return self._log.at(ordinals, self.where)

    # -- keeping in shape ------------------------------------------------------

    def quarantine_after(self, ordinal: int, reason: str) -> int:
        """Quarantine the records after an ordinal; the replica then needs a new id."""
        self._require_writable()
        if ordinal < self._checkpoints.covered_ordinal:
            raise InvalidValue(
                f"a whole checkpoint covers the log up to {self._checkpoints.covered_ordinal}",
                hint="recover from that checkpoint; only the log after it can be cut",
            )
        self._require_synced()
        state = replace(self._state, owed=reason)
        with self._guard("quarantining records"), self._database.transaction():
            moved = self._log.set_aside(ordinal, reason)
            self._database.put_metadata([(BOOT, state.encode())])
        self._state = state
        self.boot = replace(self.boot, continuous=False, reason=reason)
        self._pending = PendingWrites(self._log.heads(), self._position.ordinal)
        return moved

    def divert(self, replica: int, above_sequence: int) -> int:
        """Quarantine one replica's batches beyond a sequence."""
        self._require_writable()
        self._require_no_checkpoint()
        self._require_synced()
        with self._guard("quarantining batches"):
            moved = self._log.divert(replica, above_sequence)
            self._pending = PendingWrites(self._log.heads(), self._position.ordinal)
        return moved

    def drop_checkpoints(self) -> None:
        """Discard all checkpoints."""
        self._require_writable()
        self._require_no_checkpoint()
        with self._guard("dropping the checkpoints"):
            self._checkpoints.drop_all()

    def quarantined(self) -> Iterator[LogRecord]:
        """Yield the quarantined records, unverified."""
        with self._guard("reading the quarantine"):
            yield from self._log.quarantined()

    def rewrite_quarantined(self, changed: Callable[[LogRecord], bytes | None]) -> Iterator[None]:
        """Replace the data of some quarantined records."""
        steps = self._log.rewrite_quarantined(changed)
        while True:
            self._require_writable()
            with self._guard("rewriting the quarantine"):
                if next(steps, True):
                    return
            yield

    def begin_checkpoint(self, header: bytes) -> SqlCheckpointWriter:
        """Begin a checkpoint of the state as of ``last_ordinal()``."""
        self._require_writable()
        self._require_no_checkpoint()
        with self._guard("beginning a checkpoint"):
            self._writer = writer = self._checkpoints.begin(header, self._position.ordinal)
        return writer

    def checkpoint(self) -> Checkpoint | None:
        """Return the newest whole checkpoint in which no damage was found."""
        self._require_usable()
        if self._checkpoints.is_doubted and not (self._writer is not None and self._writer.open):
            with self._guard("verifying the checkpoints"):
                self._checkpoints.load()
                if not self.read_only:
                    self._checkpoints.discard_leftovers()
        return self._checkpoints.current

    @property
    def _covered_ordinal(self) -> int:
        return self._checkpoints.covered_ordinal

    def _cut(self, which: int, replica: int, below: int, deletes: bool) -> int:
        self._require_writable()
        with self._guard("cutting the log"):
            floor = self._log.cut(replica, below, which=which, covered=self._covered_ordinal)
            if deletes:
                self._log.delete_below_floors(replica, self._covered_ordinal, self._settle)
            return floor

    def discard(self, ordinals: Sequence[int]) -> None:
        """Delete some records."""
        self._require_writable()
        require_covered(ordinals, self._covered_ordinal)
        with self._guard("cutting the log"):
            self._log.discard(ordinals)

    def rewrite(self, contents: Mapping[int, bytes]) -> None:
        """Replace the data of some records, with new checksums."""
        self._require_writable()
        require_covered(contents, self._checkpoints.covered_ordinal)
        with self._guard("rewriting the log"):
            self._log.rewrite(contents, self.where)

    def verify(
        self,
        *,
        previous_of: Callable[[bytes], bytes | None] | None = None,
        progress: Progress | None = None,
    ) -> VerifyReport:
        """Read and check everything. Raises ``StoreLocked`` if a writer came meanwhile."""
        self._require_usable()
        check, report_progress = RecordCheck(previous_of), progress or no_progress
        chunks = quarantined = 0

        # Each part is checked even if another one failed.
        with self._reporting(check, "verifying the log"):
            total, quarantined, _ = self._log.counts()
            check.floors = self._lower_floors()
            check.feed(self._log.walk(0), report_progress, total)
            report_progress(total, total)
        with self._reporting(check, "verifying checkpoints"):
            chunks = self._checkpoints.chunk_count()
            for problem in self._checkpoints.inspect():
                check.report(problem)
        with self._reporting(check, "verifying metadata"):
            self._database.get_metadata()
        with self._reporting(check, "verifying events"):
            self._database.events.verify()
        self._verify_engine(check)
        return check.outcome(chunks=chunks, quarantined=quarantined)

    @abstractmethod
    def _verify_engine(self, check: RecordCheck) -> None:
        """Check the engine's own structures. Raises ``StoreLocked`` if a writer came meanwhile."""

    @contextmanager
    def _reporting(self, check: RecordCheck, doing: str) -> Iterator[None]:
        """Report an error of a verification as a problem."""
        try:
            yield
        except (*IO_ERRORS, StoreError) as error:
            check.report(store_error(error, doing, self.where).message)

    # -- the rule of failure ---------------------------------------------------

    @contextmanager
    def _guard(self, doing: str) -> Iterator[None]:
        """Refuse work on a broken store; translate errors, and break the store on a doubtful one.

        Outside ``sync`` a full disk is not doubtful: it was rolled back, nothing was acknowledged,
        and the log can still be served.
        """
        self._require_usable()
        try:
            yield
        except IO_ERRORS as error:
            failure = store_error(error, doing, self.where)
            if isinstance(failure, StoreFull | StoreReadOnly) and not is_doubtful(error):
                raise failure from error
            self._break(failure)
        self._settle()

    def _settle(self) -> None:
        if not self.read_only and self._database.needs_settling:
            self._committed()

    def _break(self, failure: StoreError) -> None:
        self.broken = failure
        raise failure
