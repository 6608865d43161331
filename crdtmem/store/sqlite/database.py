"""One SQLite connection, configured for an append-only log, and the schema.

One process owns the file, commits thousands of times a second, and must learn of every error. WAL
with ``synchronous=FULL`` makes a commit one sequential write and one fsync.
``locking_mode=EXCLUSIVE`` keeps the WAL index in private memory: no shared memory file, no lock
system call per commit. SQLite's automatic WAL checkpoint is off, because it hides its errors;
``settle`` replaces it and raises them. Memory mapping is off, because a failing disk would then
raise SIGBUS instead of an error.

Work that a power failure may undo (checkpoint chunks, deletions) commits with ``durable=False``:
without an fsync, but in order in the WAL, so that a later durable commit covers it.

``user_version`` holds the format; ``store.migrations`` explains its two numbers.

Sources: sqlite.org/wal.html, sqlite.org/howtocorrupt.html.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from crdtmem.errors import StoreCorrupt, StoreFailed
from crdtmem.store.base import LogRecord
from crdtmem.store.files import file_uri
from crdtmem.store.sql.database import INSERT, SqlDatabase
from crdtmem.store.sqlite.connection import SqliteConnection
from crdtmem.store.sqlite.remains import empty_wal, overwrite_gaps, pages_in
from crdtmem.store.streams.table import EventTable
from crdtmem.system.files import keep_wal_private

APPLICATION_ID = 0x6372646D  # "crdm", so that `file` and other programs recognise a store

# `STRICT` refuses to store a value of the wrong type. The index is partial and
# covering: heads, floors and gaps are found without reading a batch.
_CREATE = (
    """CREATE TABLE log(
        ordinal INTEGER PRIMARY KEY,
        replica INTEGER NOT NULL,
        first_sequence INTEGER NOT NULL,
        last_sequence INTEGER NOT NULL,
        arrived_at_us INTEGER NOT NULL,
        kind INTEGER NOT NULL,
        seal INTEGER NOT NULL,
        digest BLOB NOT NULL,
        data BLOB NOT NULL) STRICT""",
    """CREATE INDEX log_by_sequence ON log(replica, last_sequence, first_sequence)
        WHERE kind = 0""",
    """CREATE TABLE metadata(
        name TEXT PRIMARY KEY,
        value BLOB NOT NULL,
        seal INTEGER NOT NULL) STRICT, WITHOUT ROWID""",
    """CREATE TABLE floor(
        replica INTEGER PRIMARY KEY,
        sync_floor INTEGER NOT NULL,
        history_floor INTEGER NOT NULL) STRICT""",
    """CREATE TABLE checkpoint(
        id INTEGER PRIMARY KEY,
        state INTEGER NOT NULL,
        after_ordinal INTEGER NOT NULL,
        chunk_count INTEGER NOT NULL,
        header BLOB NOT NULL,
        seal BLOB NOT NULL) STRICT""",
    """CREATE TABLE chunk(
        position INTEGER PRIMARY KEY,
        digest BLOB NOT NULL,
        data BLOB NOT NULL) STRICT""",
    """CREATE TABLE quarantine(
        id INTEGER PRIMARY KEY,
        reason TEXT NOT NULL,
        ordinal ANY, replica ANY, first_sequence ANY, last_sequence ANY,
        arrived_at_us ANY, kind ANY, seal ANY, digest ANY, data ANY) STRICT""",
)

# The sizes of the WAL from which it is moved into the main file: by ``tidy``, and by any commit.
# The latter limits the WAL that an open after a crash has to read.
_SETTLE_IDLE_BYTES = 1 << 20
_SETTLE_AFTER_BYTES = 8 << 20
_WAL_LIMIT_BYTES = 64 << 20  # the largest WAL file that stays after a burst
_CACHE_KIB = 8 << 10
_SWEPT_PER_SLICE = 2_048  # pages
_COMMIT_OVERHEAD_BYTES = 12 << 10  # three pages: the leaf, the index leaf, a page partly filled


def format_in(path: Path) -> int:
    """Return the format in a store's main file, without locking or changing it.

    Returns 0 for a file that is absent or unreadable, so that its opening names the problem.
    """
    uri = f"{file_uri(path.resolve())}?mode=ro&immutable=1"
    try:
        with contextlib.closing(sqlite3.connect(uri, uri=True)) as file:
            return int(file.execute("PRAGMA user_version").fetchone()[0])
    except sqlite3.Error:
        return 0


def wal_path(database: Path) -> Path:
    """Return the path of SQLite's write-ahead log of ``database``."""
    return database.with_name(database.name + "-wal")


class SqliteDatabase(SqlDatabase):
    """A configured connection. Methods raise ``sqlite3.Error`` untranslated."""

    FORMAT = 5

    def __init__(self, path: Path, *, read_only: bool) -> None:
        """Open the existing file ``path`` (maybe empty) and create its tables if it has none.

        Also raises ``StoreVersion`` and ``StoreCorrupt``.
        """
        self.path = path
        self.where = str(path)
        self.read_only = read_only
        self.unsettled_bytes = 0
        self._relaxed = False
        self._is_sweeping = False
        self.connection = sqlite3.connect(
            self._uri(),
            uri=True,
            timeout=0.0,
            isolation_level=None,
            check_same_thread=False,
            factory=SqliteConnection,
        )
        try:
            self._configure()
            self._read_format()
            self._page_bytes: int = self.value("PRAGMA page_size")
            if not read_only:
                self._configure_writing()
                if not self.format:
                    self._create_tables()
            self.events = EventTable(self.connection)
            if not read_only:
                with self.transaction():
                    self.events.index_operations()
        except BaseException:
            self.connection.close()
            raise

    def _uri(self) -> str:
        base = file_uri(self.path)
        if not self.read_only:
            return f"{base}?mode=rw"
        wal = wal_path(self.path)
        # Without a WAL the file is complete, and `immutable` needs no writable directory.
        in_flight = wal.exists() and wal.stat().st_size > 0
        return f"{base}?mode=ro" if in_flight else f"{base}?mode=ro&immutable=1"

    def _configure(self) -> None:
        run = self.connection.execute
        if not self.read_only:
            keep_wal_private(self.path)
            # Must come first: any earlier read would create a shared memory file.
            run("PRAGMA locking_mode = EXCLUSIVE")
        run("PRAGMA mmap_size = 0")
        run(f"PRAGMA cache_size = -{_CACHE_KIB}")
        run("PRAGMA temp_store = MEMORY")
        run("PRAGMA trusted_schema = OFF")
        if self.read_only:
            run("PRAGMA query_only = ON")

    def _configure_writing(self) -> None:
        run = self.connection.execute
        (mode,) = run("PRAGMA journal_mode = WAL").fetchone()
        if mode != "wal":
            raise StoreFailed(f"{self.path} cannot use a write-ahead log (mode {mode})")
        run("PRAGMA synchronous = FULL")
        # Only has an effect on macOS, where fsync stops at the drive's cache.
        run("PRAGMA fullfsync = ON")
        run("PRAGMA wal_autocheckpoint = 0")
        # A later row may take a free page without filling it, and no scrub could reach the rest.
        run("PRAGMA secure_delete = ON")
        run(f"PRAGMA journal_size_limit = {_WAL_LIMIT_BYTES}")

    def _read_format(self) -> None:
        """Set ``format``, 0 for an empty file; raises for a file that must not be changed."""
        (application,) = self.connection.execute("PRAGMA application_id").fetchone()
        (objects,) = self.connection.execute("SELECT count(*) FROM sqlite_schema").fetchone()
        if application != APPLICATION_ID and objects:
            raise StoreCorrupt(
                f"{self.path} is an SQLite database, but not a crdtmem store",
                hint="give another path; this file was not changed",
            )
        self.format = self.value("PRAGMA user_version")
        self._require_known_format()
        if self.read_only and not self.format:
            raise StoreFailed(
                f"{self.path} is empty: it holds no store", hint="check the path, or its copy"
            )

    def _create_tables(self) -> None:
        with self.transaction():
            for statement in _CREATE:
                self.connection.execute(statement)
            self.connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
            self.put_format(self.FORMAT)
        self.format = self.FORMAT

    def put_format(self, number: int) -> None:
        """Set ``user_version``, inside a transaction."""
        self.connection.execute(f"PRAGMA user_version = {number}")
        if number > self.FORMAT:
            # The commit is then moved into the main file, which is all that ``format_in`` reads.
            self.unsettled_bytes += _SETTLE_AFTER_BYTES

    def commit_record(self, record: LogRecord) -> None:
        """Insert one record into the log, durably: the statement is a transaction by itself."""
        if self._relaxed:
            self._set_durability(True)
        self.connection.execute(INSERT, self.row_of(record))
        self.unsettled_bytes += len(record.data) + _COMMIT_OVERHEAD_BYTES

    @contextmanager
    def transaction(self, *, durable: bool = True, payload_bytes: int = 0) -> Iterator[None]:
        """Run a block in one transaction, with an fsync at its commit if ``durable``.

        Any exception rolls it back. ``payload_bytes`` is the approximate size that it adds to the
        WAL; without it, the pages that it frees count, since they are overwritten.
        """
        if self._relaxed == durable:
            self._set_durability(durable)
        self.connection.execute("BEGIN IMMEDIATE")
        try:
            free = None if payload_bytes else self.value("PRAGMA freelist_count")
            yield
            if free is not None:
                freed = self.value("PRAGMA freelist_count") - free
                payload_bytes = max(freed, 0) * self._page_bytes
            self.connection.execute("COMMIT")
        except BaseException:
            # SQLite may have rolled back by itself. If the rollback fails, the connection is
            # unusable, and the original error already reports that.
            with contextlib.suppress(sqlite3.Error):
                if self.connection.in_transaction:
                    self.connection.execute("ROLLBACK")
            raise
        self.unsettled_bytes += payload_bytes + _COMMIT_OVERHEAD_BYTES

    def note_payload(self, size_bytes: int) -> None:
        """Note further bytes in the WAL."""
        self.unsettled_bytes += size_bytes

    def _set_durability(self, durable: bool) -> None:
        level = "FULL" if durable else "NORMAL"
        self.connection.execute(f"PRAGMA synchronous = {level}")
        self._relaxed = not durable

    @property
    def needs_settling(self) -> bool:
        """Whether the WAL is so large that it has to be moved into the main file."""
        return self.unsettled_bytes >= _SETTLE_AFTER_BYTES

    @property
    def should_settle(self) -> bool:
        """Whether the WAL has half the size at which a commit moves it into the main file."""
        return self.unsettled_bytes >= _SETTLE_AFTER_BYTES // 2

    @property
    def may_settle(self) -> bool:
        """Whether the WAL is large enough to be moved while the store is idle."""
        return self.unsettled_bytes >= _SETTLE_IDLE_BYTES

    def settle(self) -> None:
        """Move the WAL into the main file, both fsynced, so that the WAL starts over.

        The WAL file keeps its old content until that is overwritten: see ``empty_wal``. Raises
        ``StoreFailed`` if a read transaction prevents it.
        """
        busy, in_wal, moved = self.connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        if busy or in_wal != moved:
            raise StoreFailed(f"only {moved} of {in_wal} pages left the write-ahead log")
        self.unsettled_bytes = 0
        if self._is_sweeping:
            # SQLite may exchange whole pages, and so move a gap to where the sweep has been.
            self._zero_page_gaps(())

    def sweep(self) -> Iterator[None]:
        """Overwrite the gaps of all pages, in slices: see ``remains``."""
        self._is_sweeping = True
        try:
            for first in range(1, self.value("PRAGMA page_count") + 1, _SWEPT_PER_SLICE):
                self._zero_page_gaps(range(first, first + _SWEPT_PER_SLICE))
                yield
            self._zero_page_gaps(())
        finally:
            self._is_sweeping = False

    def _zero_page_gaps(self, pages: Iterable[int]) -> None:
        """Empty the WAL, then zero the unused space in the pages that it held and in ``pages``."""
        written = pages_in(wal_path(self.path), self._page_bytes)
        overwrite_gaps(self.connection, self.path, sorted(written.union(pages)))
        self.unsettled_bytes = 0

    def empty_wal(self) -> None:
        """Settle, and truncate the WAL file. Raises ``StoreFailed`` as ``settle`` does."""
        empty_wal(self.connection)
        self.unsettled_bytes = 0

    def close(self) -> None:
        """Close the connection; SQLite settles and removes the WAL if it can."""
        self.connection.close()
