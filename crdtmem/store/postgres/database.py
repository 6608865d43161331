"""The tables of a store in one schema of a PostgreSQL server, and the lock on them.

The tables and statements are those of the SQLite store. One session does all the work and holds an
advisory lock, so the server itself keeps other writers out, and admits the next writer once the
session ends. A process that lost its session can commit nothing more.

The table ``place`` detects a restored or copied store. Its row holds the id of the transaction that
wrote it: after a dump and restore, that id differs from the row's ``xmin``. It also holds the
server's system identifier and timeline, and a failover or point-in-time recovery starts a new
timeline. Only a roll-back of the disk below the server goes unnoticed.

Managed servers may refuse the functions that show identifier and timeline. The OID of the table
then replaces the identifier, and the time of the server's start replaces the timeline. Each
failover and restore changes that time, but so does a plain restart, which then counts as a
failover.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from copy import copy
from dataclasses import dataclass
from typing import Final

from psycopg.types.numeric import Int8

from crdtmem.crdt.streams.event import EventRow
from crdtmem.errors import StoreFailed, StoreLocked
from crdtmem.store.base import LogRecord
from crdtmem.store.error_translation import ServerError, translated
from crdtmem.store.postgres.address import StoreAddress, parse_store
from crdtmem.store.postgres.connection import PostgresConnection
from crdtmem.store.sql.database import INSERT, RECORD_COLUMNS, SqlDatabase
from crdtmem.store.streams.table import EventTable

"""The two values of ``place.version``, which ``store.migrations`` explains."""

UNSAMPLED: Final = (
    ("log", "data"), ("chunk", "data"), ("quarantine", "data"), ("event", "data"), ("event", "key"),
    ("checkpoint", "header"), ("metadata", "value"),
)  # fmt: skip
"""The columns with contents, which ``ANALYZE`` must not copy into the server's statistics."""

_TABLES: Final = """
CREATE TABLE place(
    version bigint PRIMARY KEY,
    server text NOT NULL,
    timeline text NOT NULL,
    written_by xid8 NOT NULL,
    token bytea NOT NULL,
    secret bytea NOT NULL);
CREATE TABLE log(
    ordinal bigint PRIMARY KEY,
    replica bigint NOT NULL,
    first_sequence bigint NOT NULL,
    last_sequence bigint NOT NULL,
    arrived_at_us bigint NOT NULL,
    kind bigint NOT NULL,
    seal bigint NOT NULL,
    digest bytea NOT NULL,
    data bytea NOT NULL);
CREATE INDEX log_by_sequence ON log(replica, last_sequence, first_sequence) WHERE kind = 0;
CREATE TABLE metadata(name text PRIMARY KEY, value bytea NOT NULL, seal bigint NOT NULL);
CREATE TABLE floor(
    replica bigint PRIMARY KEY,
    sync_floor bigint NOT NULL,
    history_floor bigint NOT NULL);
CREATE TABLE checkpoint(
    id bigint PRIMARY KEY,
    state bigint NOT NULL,
    after_ordinal bigint NOT NULL,
    chunk_count bigint NOT NULL,
    header bytea NOT NULL,
    seal bytea NOT NULL);
CREATE TABLE chunk(
    position bigint PRIMARY KEY,
    digest bytea NOT NULL,
    data bytea NOT NULL);
CREATE TABLE quarantine(
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    reason text NOT NULL,
    ordinal bigint, replica bigint, first_sequence bigint, last_sequence bigint,
    arrived_at_us bigint, kind bigint, seal bigint, digest bytea, data bytea);
CREATE TABLE stream(
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    space bytea NOT NULL,
    name text NOT NULL);
CREATE INDEX stream_by_name ON stream USING hash (name);
CREATE TABLE event(
    position bigint PRIMARY KEY,
    stream bigint NOT NULL,
    replica bigint NOT NULL,
    sequence bigint NOT NULL,
    seal bigint NOT NULL,
    data bytea NOT NULL,
    key text);
CREATE UNIQUE INDEX event_by_dot ON event(stream, replica, sequence);
CREATE INDEX event_by_key ON event(key, stream, replica, sequence) WHERE key IS NOT NULL;
CREATE TABLE event_gap(
    position bigint PRIMARY KEY,
    stream bigint NOT NULL,
    filled bigint NOT NULL,
    after bytea NOT NULL,
    through bytea NOT NULL);
CREATE TABLE event_answer(
    stream bigint NOT NULL,
    answered text NOT NULL,
    replica bigint NOT NULL,
    sequence bigint NOT NULL,
    PRIMARY KEY (stream, answered, replica, sequence));
ALTER TABLE log ALTER data SET STORAGE EXTERNAL;
ALTER TABLE chunk ALTER data SET STORAGE EXTERNAL;
ALTER TABLE quarantine ALTER data SET STORAGE EXTERNAL;
ALTER TABLE event ALTER data SET STORAGE EXTERNAL;
"""
# Names have a hash index because a b-tree refuses long values. ``EXTERNAL`` means that the
# server spends no time on compressing.

# A server takes a moment to notice the end of a process that was killed.
_PAUSES_S: Final = (0.02, 0.05, 0.1, 0.2, 0)
STORE_LOCK: Final = "hashtextextended('crdtmem store ' || ?, 0)"
_LOCK_HOLDER: Final = f"""SELECT application_name FROM pg_stat_activity JOIN pg_locks USING (pid)
    WHERE locktype = 'advisory' AND granted AND objsubid = 1
    AND (classid::bigint << 32 | objid::bigint) = {STORE_LOCK}"""
_INSERT_ALL: Final = (
    f"INSERT INTO log({RECORD_COLUMNS}) SELECT * FROM unnest(?::bigint[], ?::bigint[], "
    "?::bigint[], ?::bigint[], ?::bigint[], ?::bigint[], ?::bigint[], ?::bytea[], ?::bytea[])"
)
_LACKS_IDENTITY: Final = (
    "SELECT relreplident <> 'f' FROM pg_class WHERE oid = 'event_indexed'::regclass"
)
_SERVER: Final = "SELECT system_identifier::text FROM pg_control_system()"
_TIMELINE: Final = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)"
_HAS_TARGET: Final = """SELECT concat(current_setting('recovery_target'),
    current_setting('recovery_target_lsn'), current_setting('recovery_target_name'),
    current_setting('recovery_target_time'), current_setting('recovery_target_xid')) <> ''"""
_MOST_VARIANTS: Final = 1_000
_FORMAT: Final = "SELECT max(version) FROM place"

_FALLBACK_IDENTITY: Final = """SELECT 'table ' || 'place'::regclass::oid,
    'started ' || extract(epoch FROM pg_postmaster_start_time()), pg_is_in_recovery()"""

_log = logging.getLogger("crdtmem.store")


def quoted(name: str) -> str:
    """Return a name as an identifier of SQL."""
    return '"' + name.replace('"', '""') + '"'


@dataclass(slots=True, unsafe_hash=True)
class StorePlace:
    """Whether a store is still where it was last opened, according to its table ``place``.

    ``is_same`` is false if the store was copied or restored. ``same_timeline`` is false after a
    failover.
    """

    token: bytes = b""
    secret: bytes = b""
    is_same: bool = True
    same_timeline: bool = True
    has_timeline: bool = True
    """Whether real timelines were compared, and not the times at which the server started."""


class PostgresEvents(EventTable):
    """The table of events on PostgreSQL, which is created with the store and not on demand."""

    _INDEX_TABLE_OPTIONS = ""

    def __init__(self, connection: PostgresConnection) -> None:
        super().__init__(connection)
        self.variants: deque[tuple[int, int, int]] = deque(maxlen=_MOST_VARIANTS)
        """Replica, sequence and variant of the last events with one; the log has no variants."""

    def insert(self, rows: Iterable[EventRow]) -> None:
        """Add events behind all others, inside a transaction."""
        rows = list(rows)
        super().insert(rows)
        self.variants += [(one.replica, one.sequence, one.variant) for one in rows if one.variant]

    def _has_table(self, name: str) -> bool:
        # Only the derived tables of copies are created later, by ``index_operations``.
        return name != "event_copy" or self._value("SELECT to_regclass('event_copy')") is not None

    def create_derived_tables(self) -> None:
        """Create the tables of copies unless they exist, inside a transaction."""
        self._copies.create(self._INDEX_TABLE_OPTIONS)

    def verify(self) -> None:
        """Check every event, some at a time."""
        after: int | None = 0
        while after is not None:
            _, after = self.walk(after)


def format_at(url: str) -> int:
    """Return the format of a store without locking it; 0 if the schema holds no store."""
    address = parse_store(url)
    with (
        translated("opening", address.shown),
        closing(PostgresConnection(address, read_only=True)) as session,
    ):
        session.command(f"SET search_path TO {quoted(address.schema)}")
        if session.run("SELECT to_regclass('place') IS NULL", ()).fetchall()[0][0]:
            return 0
        return int(session.run(_FORMAT, ()).fetchall()[0][0] or 0)


class PostgresDatabase(SqlDatabase):
    """The locked tables of one schema. Raises ``ServerError`` and ``StoreError``s."""

    FORMAT = 3
    needs_settling = False
    events: PostgresEvents

    def __init__(
        self,
        address: StoreAddress,
        *,
        read_only: bool,
        before_lock: Callable[[PostgresConnection], None] | None = None,
    ) -> None:
        self.where = address.shown
        self.schema = address.schema
        self.read_only = read_only
        self._address = address
        self.connection = PostgresConnection(address, read_only=read_only)
        try:
            # Commits must be durable. ``remote_apply`` is stricter than ``on``, and stays.
            self.connection.execute(
                "SELECT set_config('synchronous_commit', 'on', false) "
                "WHERE current_setting('synchronous_commit') <> 'remote_apply'"
            )
            if before_lock is not None:
                before_lock(self.connection)
            self._lock()
            self._prepare_tables()
            self._table_id, self._server_start, self._is_standby = self.rows(_FALLBACK_IDENTITY)[0]
            self._server = self._value_if_permitted(_SERVER)
            self._timeline = None if self._is_standby else self._value_if_permitted(_TIMELINE)
            self.events = PostgresEvents(self.connection)
            if not read_only:
                with self.transaction():
                    self.events.create_derived_tables()
                self._set_replica_identity()
                with self.transaction():
                    self.events.index_operations()
        except BaseException:
            self.connection.close()
            raise

    def _set_replica_identity(self) -> None:
        """Let PostgreSQL update the one table without a key, even if a publication covers it."""
        if not self.value(_LACKS_IDENTITY):
            return
        try:
            self.connection.command(
                "SET LOCAL lock_timeout = 500; ALTER TABLE event_indexed REPLICA IDENTITY FULL"
            )
        except ServerError as error:
            if self.connection.is_lost:
                raise
            # A dump is running, or another role owns the table. The next opening tries again.
            _log.warning("a publication of all tables would stop %s: %s", self.where, error)

    def _value_if_permitted(self, query: str) -> str | None:
        """Return the text that a query finds; ``None`` if the server refuses it."""
        try:
            return str(self.value(query))
        except ServerError:
            if self.connection.is_lost:
                raise
            return None

    def _lock(self) -> None:
        """Take the lock, which readers share. Raises ``StoreLocked``."""
        shared = "_shared" if self.read_only else ""
        take = f"SELECT pg_try_advisory_lock{shared}({STORE_LOCK})"
        for pause_s in _PAUSES_S:
            if self.value(take, (self.schema,)):
                return
            time.sleep(pause_s)
        holder = self.value(_LOCK_HOLDER, (self.schema,))
        raise StoreLocked(
            f"{self.where} is held by another process: {holder or 'unknown'}",
            hint="a node waits until that process ends; each region needs a schema of its own",
            may_wait=True,
            holder=holder,
        )

    def _prepare_tables(self) -> None:
        """Create the tables, or check their version."""
        name = self._set_search_path()
        if self.value("SELECT to_regclass('place') IS NULL"):
            if self.read_only:
                raise StoreFailed(f"there is no store at {self.where}", hint="check the URL")
            exists = self.value("SELECT 1 FROM pg_namespace WHERE nspname = ?", (self.schema,))
            with self.transaction():
                if not exists:
                    self.connection.command(f"CREATE SCHEMA {name}")
                self.connection.command(_TABLES)
                for table, column in UNSAMPLED:
                    self.connection.command(f"ALTER TABLE {table} ALTER {column} SET STATISTICS 0")
        self.format = self.value(_FORMAT) or 0
        self._require_known_format()
        if self.read_only:
            self.connection.command("SET default_transaction_read_only = on")

    def _set_search_path(self) -> str:
        """Set the session's ``search_path`` to the store's schema; return its quoted name."""
        name = quoted(self.schema)
        self.connection.command(f"SET search_path TO {name}")
        return name

    @contextmanager
    def snapshot(self) -> Iterator[PostgresDatabase]:
        """Yield these tables as they are now, in a session of its own that only reads."""
        held = copy(self)
        held.connection = PostgresConnection(self._address, read_only=self.read_only)
        try:
            held._set_search_path()
            held.connection.command("BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY")
            held.format = held.value(_FORMAT)
            yield held
        finally:
            held.connection.close()

    def place(self) -> StorePlace:
        """Return the place of the store; without a token if it was never opened."""
        rows = self.rows(
            "SELECT token, secret, server, timeline, "
            "mod(written_by::text::numeric, 4294967296) = xmin::text::numeric FROM place"
        )
        if not rows:
            return StorePlace()
        token, secret, server, timeline, is_own_row = rows[0]
        # If the server has hidden its identifier since, the store counts as the same, but on
        # another timeline.
        is_hidden = self._server is None and server.isdecimal()
        return StorePlace(
            token,
            secret,
            is_same=is_own_row and (is_hidden or server in (self._server, self._table_id)),
            same_timeline=self._is_standby
            or timeline in (self._server_start, self._timeline_or_start()),
            has_timeline=self._timeline_or_start() != self._server_start
            and not timeline.startswith("started"),
        )

    def has_recovery_target(self) -> bool:
        """Return whether the server was started to restore a point in time, as no standby is."""
        return self._value_if_permitted(_HAS_TARGET) == "True"

    def _timeline_or_start(self) -> str:
        """Return the server's timeline, or its start time if timeline or system id is unknown."""
        return self._timeline if self._timeline and self._server else str(self._server_start)

    def record_place(self, token: bytes, secret: bytes) -> None:
        """Record the present server and timeline with the writer's token, inside a transaction."""
        version = max(self.format, self.FORMAT)
        self.connection.command("DELETE FROM place")
        self.connection.execute(
            "INSERT INTO place(version, server, timeline, written_by, token, secret) "
            "VALUES (?, ?, ?, pg_current_xact_id(), ?, ?)",
            (version, self._server or self._table_id, self._timeline_or_start(), token, secret),
        )

    def put_format(self, number: int) -> None:
        """Set the version in ``place``, inside a transaction."""
        # With an outdated ``written_by``, the row would look like one from a dump.
        self.connection.execute(
            "UPDATE place SET version = ?, written_by = pg_current_xact_id()", (number,)
        )

    @contextmanager
    def transaction(self, *, durable: bool = True, payload_bytes: int = 0) -> Iterator[None]:
        """Run a block in one transaction, which any exception rolls back."""
        relaxed = "" if durable else "; SET LOCAL synchronous_commit = off"
        self.connection.command(f"BEGIN{relaxed}")
        try:
            yield
            self.connection.command("COMMIT")
        except BaseException:
            # Without a session there is nothing to roll back.
            with suppress(ServerError):
                self.connection.command("ROLLBACK")
            raise

    @contextmanager
    def group_commit(self, payload_bytes: int) -> Iterator[None]:
        """Run a block in one durable transaction, in one round trip if it reads nothing."""
        with self.connection.pipeline(), self.transaction():
            yield

    def insert_records(self, records: Iterable[LogRecord]) -> None:
        """Insert records into the log, inside a transaction, by one statement."""
        if columns := list(zip(*map(self.row_of, records), strict=True)):
            *numbers, digests, datas = columns
            # Lists of plain numbers get the type of the smallest one.
            lists = [[Int8(number) for number in column] for column in numbers]
            self.connection.execute(_INSERT_ALL, (*lists, list(digests), list(datas)))

    def commit_record(self, record: LogRecord) -> None:
        """Insert one record into the log, durably: the statement is a transaction by itself."""
        self.connection.execute(INSERT, self.row_of(record))

    def sizes(self) -> dict[str, int]:
        """Return the bytes of the tables and their indexes, by kind."""
        sizes = {"history": 0, "checkpoints": 0, "events": 0}
        for table, size in self.rows(
            "SELECT relname, pg_total_relation_size(pg_class.oid) FROM pg_class "
            "JOIN pg_namespace ON pg_namespace.oid = relnamespace "
            "WHERE nspname = ? AND relkind = 'r'",
            (self.schema,),
        ):
            if table.startswith(("event", "stream")):
                sizes["events"] += size or 0
            else:
                sizes["checkpoints" if table in ("checkpoint", "chunk") else "history"] += size or 0
        return sizes

    def close(self) -> None:
        """End the session, which releases the lock."""
        self.connection.close()
