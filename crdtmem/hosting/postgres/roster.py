"""The table ``attached`` in a store's schema: a row with a public key and a lease for each process.

Only a role that may write the table can publish a key, so the server's grants decide which
processes get in. The table holds no secret and no content, and is not in the write-ahead log. A row
may have a ``testimony``.

Each session of a process holds a shared advisory lock on the id of its row, its *mark*. The host is
the process whose mark is on the session with the store's lock. A process whose lease has run out
is *evicted*: another process clears the lease, which cannot be renewed then, and ends the marked
sessions. A frozen host thus loses the only session in which it could write, and a frozen guest no
longer holds back the server's queue of notifications. Sessions without a mark, such as those of a
node, are never ended.

Each transaction is one message to the server, so a process cannot freeze inside it.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterable
from typing import Final, NamedTuple

from psycopg.types.numeric import Int8

from crdtmem.errors import ProtocolMismatch, StoreReadOnly
from crdtmem.store.error_translation import ServerError
from crdtmem.store.migrations import migrate_roster
from crdtmem.store.postgres.connection import PostgresConnection
from crdtmem.store.postgres.database import STORE_LOCK, quoted

LEASE_S: Final = 4.0
"""How long after its last renewal a process may be evicted, by the server's clock."""

VERSION: Final = 1
"""The version of the messages in ``link``."""

_TABLE: Final = """CREATE UNLOGGED TABLE IF NOT EXISTS {}.attached(
    id bigint PRIMARY KEY,
    version bigint NOT NULL,
    public_key bytea NOT NULL,
    lease_until timestamptz,
    testimony bytea)"""
_HAS_TABLE: Final = "SELECT 1 FROM pg_tables WHERE schemaname = ? AND tablename = ?"
_LEASE_END: Final = "clock_timestamp() + make_interval(secs => ?)"
_LOCKS: Final = """WITH locks AS MATERIALIZED (
    SELECT pid, classid::bigint << 32 | objid::bigint AS key FROM pg_locks
    WHERE locktype = 'advisory' AND granted AND objsubid = 1
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))"""
_PROCESSES: Final = f"""{_LOCKS} SELECT id, version, public_key,
    id IN (SELECT key FROM locks WHERE pid IN (SELECT pid FROM locks WHERE key = {STORE_LOCK})),
    coalesce(lease_until < clock_timestamp(), true) FROM attached"""
_TESTIMONIES: Final = "SELECT testimony FROM attached WHERE id = ANY(?) AND testimony IS NOT NULL"
_RENEW: Final = (
    f"UPDATE attached SET lease_until = {_LEASE_END} WHERE id = ? AND lease_until IS NOT NULL"
)
_CLEAR_LEASE: Final = """UPDATE attached SET lease_until = NULL
    WHERE id = ? AND coalesce(lease_until < clock_timestamp(), true)"""
_END_SESSIONS: Final = f"{_LOCKS} SELECT pg_terminate_backend(pid) FROM locks WHERE key = ?"

_log = logging.getLogger("crdtmem.host")


class Process(NamedTuple):
    """A row of the table."""

    id: int
    version: int
    public_key: bytes
    is_host: bool
    is_overdue: bool


class Roster:
    """The table, as one process uses it in one session. Raises ``ServerError``."""

    def __init__(self, session: PostgresConnection, schema: str) -> None:
        self.id = secrets.randbits(63)
        self._session = session
        self._schema = schema
        self._warned = False
        self._has_column = False

    def enter(self, public_key: bytes, testimony: bytes | None = None) -> None:
        """Add the row of this process; create schema and table if they are missing."""
        session, name = self._session, quoted(self._schema)
        # NOTIFY holds a server-wide lock during its commit, which must not wait for the disk.
        session.command(
            f"SET search_path TO {name}; SET synchronous_commit = off; "
            "SET default_transaction_isolation = 'read committed'"
        )
        if not session.run(_HAS_TABLE, (self._schema, "attached")).rowcount:
            found = session.run("SELECT 1 FROM pg_namespace WHERE nspname = ?", (self._schema,))
            # Even with IF NOT EXISTS, creating a schema needs a right on the database.
            schema = "" if found.rowcount else f"CREATE SCHEMA IF NOT EXISTS {name};"
            lock = "SELECT pg_advisory_xact_lock(hashtextextended('crdtmem attached', 0));"
            session.command(lock + schema + _TABLE.format(name))
        # The search path skips a schema that the role may not use; this raises the true error.
        session.command(f"SELECT FROM {name}.attached LIMIT 0")
        self._has_column = self._migrate()
        self.mark(session)
        row = {"id": self.id, "version": VERSION, "public_key": public_key}
        if self._has_column and testimony is not None:
            row["testimony"] = testimony
        session.run(
            f"INSERT INTO attached({', '.join(row)}, lease_until) "
            f"VALUES ({'?, ' * len(row)}{_LEASE_END})",
            (*row.values(), LEASE_S),
        )

    def _migrate(self) -> bool:
        """Return whether the table has ``testimony``; a role may not be allowed to add it."""
        try:
            migrate_roster(self._session)
        except ServerError as error:
            if self._session.is_lost:
                raise
            _log.warning("a failover may strand the budgets of %s: %s", self._schema, error)
            return False
        return True

    def testimonies(self, processes: Iterable[int]) -> list[bytes]:
        """Return the testimonies of those of some processes that have one."""
        if not (self._has_column and (ids := [Int8(one) for one in processes])):
            return []
        return [row[0] for row in self._session.run(_TESTIMONIES, (ids,))]

    def mark(self, session: PostgresConnection) -> None:
        """Make a session end with the eviction of this process."""
        session.run("SELECT pg_advisory_lock_shared(?)", (self.id,))

    def renew(self) -> bool:
        """Renew the lease of this process; return ``False`` if it was evicted."""
        return bool(self._session.run(_RENEW, (LEASE_S, self.id)).rowcount)

    def live_processes(self) -> dict[int, Process]:
        """Evict the other processes whose lease has run out, and return the rest by id.

        Raises ``ProtocolMismatch`` if the host's messages have another version.
        """
        rows = self._session.run(_PROCESSES, (self._schema,)).fetchall()
        live = {}
        for process in map(Process._make, rows):
            if process.is_overdue and process.id != self.id and self._evict(process):
                continue
            if process.is_host and process.version != VERSION:
                raise ProtocolMismatch(
                    f"the host of the store relays in version {process.version}, not {VERSION}",
                    hint="run the same release of crdtmem in all processes",
                )
            live[process.id] = process
        return live

    def _evict(self, process: Process) -> bool:
        """End the sessions of a process; return ``False`` if it has renewed its lease meanwhile."""
        if not self._session.run(_CLEAR_LEASE, (process.id,)).rowcount:
            return False
        try:
            if not self._session.run(_END_SESSIONS, (process.id,)).rowcount:
                self._session.run("DELETE FROM attached WHERE id = ?", (process.id,))
        except ServerError as error:
            if error.kind is not StoreReadOnly:
                raise
            words = f"the sessions of a frozen process cannot be ended: {error}"
            hint = "end that process; give all processes one role, or grant pg_signal_backend"
            if process.is_host:
                raise ServerError(words, error.kind, hint) from error
            if not self._warned:
                self._warned = True
                _log.warning("%s; %s", words, hint)
        return True

    def leave(self) -> None:
        """Give up the lease; the next process that reads the table removes the row."""
        self._session.run("UPDATE attached SET lease_until = NULL WHERE id = ?", (self.id,))
