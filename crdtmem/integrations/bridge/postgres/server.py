"""A PostgreSQL server as bridges use it: transactions, tables with versions, and clear errors.

Nothing depends on a session of the server, so a pool, or PgBouncer, may give each transaction
another one. ``MIGRATIONS`` has the tables. Each of them runs once for a schema; a program refuses
tables that are newer than it knows.

A server that takes no writes is waited for. Its connection is closed, since a name or a list of
hosts may lead to the new primary the next time.

PostgreSQL stores neither U+0000 nor halves of surrogate pairs: both become U+FFFD. A name with such
characters, or one that is too long for an index, ends with a hash, so that it stays unique.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, Protocol

from crdtmem.api.transfer.export import to_json
from crdtmem.errors import ConfigError, Unreachable
from crdtmem.integrations.bridge.postgres.tables import MIGRATIONS

if TYPE_CHECKING:
    from psycopg import AsyncConnection, AsyncCursor

_UNSTORABLE: Final = re.compile("[\x00\ud800-\udfff]")
_ESCAPED_NUL: Final = re.compile(r"(?<!\\)((?:\\\\)*)\\u0000")
_NAME: Final = re.compile(r"[a-z_][a-z0-9_]{0,40}")
_NAME_BYTES: Final = 1_100
"""The longest name in an index, whose rows have 2,704 bytes at most."""

LOCK_TABLES: Final = f"SELECT pg_advisory_xact_lock({int.from_bytes(b'crdmem')})"
"""Keeps other bridges from creating or dropping tables until the transaction ends."""


class Pool(Protocol):
    """The part of ``psycopg_pool.AsyncConnectionPool`` that a bridge uses."""

    def connection(self) -> AbstractAsyncContextManager[AsyncConnection[Any]]:
        """Return a context manager that borrows a connection from the pool."""


class Server:
    """Runs a bridge's transactions in one schema of a PostgreSQL database.

    It opens its own connection, or borrows connections from the application's pool.
    """

    def __init__(self, given: str | Pool, schema: str) -> None:
        """``given`` is a URL or connection string, or a pool of psycopg that is open."""
        from crdtmem.store.postgres.address import parse_database

        if not _NAME.fullmatch(schema):
            raise ConfigError(
                f"{schema!r:.60} cannot name a schema", hint="use small letters, digits and _"
            )
        self.schema = schema
        self._password = ""
        self._options: dict[str, Any] = {}
        if isinstance(given, str):
            self._options = dict(parse_database(given).parameters)
            self._password = str(self._options.get("password") or "")
        self._given = given
        self._connection: AsyncConnection[Any] | None = None
        self._is_migrated = False

    @asynccontextmanager
    async def transaction(self, *, migrate: bool = True) -> AsyncIterator[AsyncCursor[Any]]:
        """Run a block in a transaction, with current tables; without ``migrate`` it creates none.

        Raises ``Unreachable`` for transient failures, such as a lost connection, and
        ``ConfigError`` for what the server refuses.
        """
        import psycopg
        from psycopg.rows import tuple_row

        from crdtmem.store.postgres.connection import connection_hint

        try:
            async with self._connected() as connection:
                try:
                    if migrate and not self._is_migrated:
                        await self._migrate(connection)
                    # The block may drop the tables.
                    self._is_migrated = migrate
                    async with (
                        connection.transaction(),
                        connection.cursor(row_factory=tuple_row) as cursor,
                    ):
                        yield cursor
                except psycopg.errors.ReadOnlySqlTransaction:
                    # A pool, too, then opens another one.
                    await connection.close()
                    raise
        except (psycopg.errors.ReadOnlySqlTransaction, psycopg.errors.DiskFull) as error:
            raise self._not_writable_error(error) from None
        except psycopg.errors.ProgramLimitExceeded as error:
            raise self._refused(error) from None
        except psycopg.errors.LockNotAvailable:
            raise Unreachable(
                "another transaction keeps a table locked",
                hint="the bridge tries again; pg_stat_activity shows long transactions",
                answered=True,
            ) from None
        except (
            psycopg.OperationalError,
            psycopg.InterfaceError,
            psycopg.errors.IdleInTransactionSessionTimeout,
        ) as error:
            raise Unreachable(
                f"the PostgreSQL server fails: {self._redacted_message(error)}",
                hint=connection_hint(error),
                # A deadlock is transient, so it is retried even at the bridge's start.
                answered=(error.sqlstate or "").startswith("40"),
            ) from None
        except psycopg.errors.InsufficientPrivilege as error:
            cause = self._redacted_message(error)
            hint = (
                f"grant the user the tables of the schema {self.schema}, or have it own that "
                f"schema: CREATE SCHEMA {self.schema} AUTHORIZATION …"
            )
            if not re.search(rf"crdtmem_|database|schema {self.schema}\b", cause):
                hint = "grant the user what the message names; a take needs SELECT on its table"
            raise ConfigError(f"PostgreSQL refuses: {cause}", hint=hint) from None
        except psycopg.Error as error:
            raise self._refused(error) from None

    def _not_writable_error(self, error: Exception) -> Unreachable:
        return Unreachable(
            f"the PostgreSQL server takes no writes: {self._redacted_message(error)}",
            hint="the bridge waits; to follow a failover, name all servers: postgresql://one,two/…",
            answered=True,
        )

    def _refused(self, error: Exception) -> ConfigError:
        return ConfigError(
            f"PostgreSQL refuses: {self._redacted_message(error)}",
            hint=f"check the tables of the schema {self.schema}",
        )

    def _redacted_message(self, error: Exception) -> str:
        """Return the first line of an error, without the password."""
        cause = str(error).strip().partition("\n")[0]
        return cause.replace(self._password, "***") if self._password else cause

    @asynccontextmanager
    async def _own(self) -> AsyncIterator[AsyncConnection[Any]]:
        if self._connection is None or self._connection.closed:
            # Another server may answer now.
            self._is_migrated = False
            self._connection = await self._connect()
        yield self._connection

    async def _connect(self) -> AsyncConnection[Any]:
        """Connect to the host that takes writes. Raises ``Unreachable`` if all only read."""
        import psycopg

        from crdtmem.store.postgres.connection import CONNECTION_TIMEOUTS, writer_attempts

        options = {**CONNECTION_TIMEOUTS, **self._options, "client_encoding": "UTF8"}
        failure: Exception | None = None
        for attempt in await asyncio.to_thread(writer_attempts, options):
            try:
                async with AsyncExitStack() as closing:
                    # Prepared statements belong to a session, which PgBouncer may exchange.
                    connection = await psycopg.AsyncConnection.connect(
                        prepare_threshold=None, autocommit=True, **attempt
                    )
                    closing.push_async_callback(connection.close)
                    # A pooler whose server is gone accepts the connection, and then stays silent.
                    async with asyncio.timeout(max(float(options["connect_timeout"]), 0) or None):
                        shown = await connection.execute("SHOW transaction_read_only")
                    if await shown.fetchone() == ("off",):
                        closing.pop_all()
                        return connection
                failure = self._not_writable_error(Exception("its sessions are read-only"))
            except TimeoutError:
                failure = failure or psycopg.OperationalError("a proxy gives no session")
            except psycopg.OperationalError as error:
                # An answer of a standby tells a failover from a wrong address or password.
                failure = failure or error
        assert failure is not None
        raise failure

    def _connected(self) -> AbstractAsyncContextManager[AsyncConnection[Any]]:
        return self._own() if isinstance(self._given, str) else self._given.connection()

    async def close(self) -> None:
        """Close the connection, unless it is of a pool. Idempotent."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()

    async def execute(
        self, cursor: AsyncCursor[Any], sql: str, values: Sequence[Any] = ()
    ) -> AsyncCursor[Any]:
        """Run a statement, in which ``{schema}`` is the name of the schema."""
        statement: Any = sql.replace("{schema}", self.schema)
        return await cursor.execute(statement, values or None)

    async def row(self, cursor: AsyncCursor[Any], sql: str, values: Sequence[Any] = ()) -> Any:
        """Return the first row of a query; ``None`` without any."""
        await self.execute(cursor, sql, values)
        return await cursor.fetchone()

    async def _migrate(self, connection: AsyncConnection[Any]) -> None:
        """Bring the tables to the version of this program.

        A user who may only use the tables needs no more than that, once they are current.
        """
        from psycopg.rows import tuple_row

        encoding = connection.info.parameter_status("server_encoding")
        if encoding != "UTF8":
            raise ConfigError(
                f"this database stores text as {encoding}", hint="create one with ENCODING 'UTF8'"
            )
        cursor = connection.cursor(row_factory=tuple_row)
        async with connection.transaction():
            if await self._version(cursor) == len(MIGRATIONS):
                return
        # Two bridges may begin at the same time. The one that waits holds no lock on a table.
        async with connection.transaction():
            await cursor.execute(LOCK_TABLES)
            version = await self._version(cursor)
            if version > len(MIGRATIONS):
                raise ConfigError(
                    f"the tables in {self.schema} have version {version}, and this program knows "
                    f"{len(MIGRATIONS)}",
                    hint="upgrade this program, or name another schema",
                )
            if version < 0:
                # Even IF NOT EXISTS needs the right to create schemas.
                await self.execute(cursor, "CREATE SCHEMA {schema}")
            if version < 1:
                await self.execute(
                    cursor,
                    "CREATE TABLE {schema}.crdtmem_versions("
                    "version int PRIMARY KEY, made_at timestamptz NOT NULL DEFAULT now())",
                )
            for number, sql in enumerate(MIGRATIONS[max(0, version) :], max(0, version) + 1):
                await self.execute(cursor, sql)
                insert = "INSERT INTO {schema}.crdtmem_versions VALUES (%s)"
                await self.execute(cursor, insert, (number,))

    async def _version(self, cursor: AsyncCursor[Any]) -> int:
        """Return the version of the tables; 0 without tables, and -1 without the schema."""
        # to_regclass answers from a cache, which is stale after the wait for an advisory lock.
        table = await self.row(
            cursor,
            "SELECT relname FROM pg_namespace LEFT JOIN pg_class "
            "ON relnamespace = pg_namespace.oid AND relname = 'crdtmem_versions' "
            "WHERE nspname = %s",
            (self.schema,),
        )
        if table is None or table[0] is None:
            return -1 if table is None else 0
        found = await self.row(cursor, "SELECT max(version) FROM {schema}.crdtmem_versions")
        return int(found[0] or 0)


def require_unambiguous_table(url: str, table: str) -> None:
    """Raise ``ConfigError`` if the URL's own client would seek a table elsewhere than libpq."""
    from crdtmem.store.postgres.address import parse_database

    address = parse_database(url)
    named = address.application_schema if address.schema or address.search_path else ""
    if named and "." not in table:
        raise ConfigError(
            f"{address.shown} is for the schema {named}, but the bridge would seek {table:.80} in "
            "the role's search_path",
            hint=f"name the table with its schema, such as {named}.{table:.80}",
        )


def text_of(text: str) -> str:
    """Return a text as PostgreSQL stores it."""
    return _UNSTORABLE.sub("\ufffd", text)


def name_of(name: str) -> str:
    """Return a name as PostgreSQL stores and indexes it; different names stay different."""
    stored = text_of(name)
    if stored == name and len(name) * 4 <= _NAME_BYTES:
        return name
    encoded = stored.encode()
    if stored == name and len(encoded) <= _NAME_BYTES:
        return name
    digest = hashlib.blake2b(name.encode("utf-8", "surrogatepass"), digest_size=8).hexdigest()
    return f"{encoded[: _NAME_BYTES - 20].decode(errors='ignore')}#{digest}"


def json_of(value: Any) -> str:
    """Encode a value as JSON, replacing characters that PostgreSQL cannot store with U+FFFD."""
    written = json.dumps(to_json(value), ensure_ascii=False, default=str)
    if "\\u0000" in written:
        # JSON writes U+0000 as an escape, also after an escaped backslash.
        written = _ESCAPED_NUL.sub("\\1\ufffd", written)
    return text_of(written)
