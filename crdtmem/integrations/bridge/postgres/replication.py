"""A connection for logical replication, which makes a slot and streams its messages.

The server keeps its decoder between two reads, so it decodes an open transaction once, and no
``statement_timeout`` applies. Reading the slot through an SQL function would decode all open
transactions again each time. libpq carries the stream; only its three messages are read here.
"""

from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from crdtmem.errors import Unreachable
from crdtmem.integrations.bridge.postgres.take import quote_literal

if TYPE_CHECKING:
    from psycopg import AsyncConnection

PLUGIN: Final = "test_decoding"
"""PostgreSQL's own plugin that needs no publication, and so no change to the table."""

_SILENT_S: Final = 60
"""The server ends a connection that it has not heard of for so long."""

_SETTINGS: Final = f"""
SELECT set_config(key, value, false) FROM jsonb_each_text({{}}::jsonb || jsonb_build_object(
    'wal_sender_timeout', '{_SILENT_S}s', 'lock_timeout', 0, 'statement_timeout', 0,
    'transaction_timeout', 0, 'idle_session_timeout', 0))
WHERE key IN (SELECT name FROM pg_settings)
"""

_OPTIONS: Final = "(\"skip-empty-xacts\" 'on', \"include-timestamp\" 'on')"
_DATA, _KEEPALIVE = b"wk"
_HEADER_BYTES: Final = 25
_FEW_MESSAGES: Final = 50


class ReplicationFailed(Unreachable):
    """The connection for replication was refused or has ended."""


def address_of(connection: AsyncConnection[Any]) -> dict[str, Any]:
    """Return the parameters for another connection to the same server, as the same role."""
    from crdtmem.store.postgres.connection import CONNECTION_TIMEOUTS

    info = connection.info
    return {
        **CONNECTION_TIMEOUTS, **info.get_parameters(), "client_encoding": "UTF8",
        "host": info.host, "hostaddr": info.hostaddr or None, "port": info.port,
        "password": info.password or None,
    }  # fmt: skip


class ReplicationConnection:
    """One such connection. Its methods raise ``ReplicationFailed``; it must then be closed."""

    def __init__(self, connection: AsyncConnection[Any]) -> None:
        self._connection, self._wire = connection, connection.pgconn
        self._confirmed = self._arrived = 0
        self._told_s = time.monotonic()

    @classmethod
    async def open(cls, address: dict[str, Any], settings: str) -> ReplicationConnection:
        """Connect to a server; ``settings`` of the session are an object of JSON."""
        import psycopg

        with _as_failure():
            connection = await psycopg.AsyncConnection.connect(
                replication="database", prepare_threshold=None, autocommit=True, **address
            )
            try:
                await connection.execute(_SETTINGS.format(quote_literal(settings)).encode())
            except BaseException:
                await connection.close()
                raise
        return cls(connection)

    @property
    def is_stale(self) -> bool:
        """Whether it has rested for so long that the server may end it."""
        return time.monotonic() > self._told_s + _SILENT_S / 2

    async def create_slot(self, name: str) -> str:
        """Make a slot, and return its position. This waits for the running transactions."""
        command = f"CREATE_REPLICATION_SLOT {name} LOGICAL {PLUGIN} NOEXPORT_SNAPSHOT"
        with _as_failure():
            row: Any = await (await self._connection.execute(command.encode())).fetchone()
        return str(row[1])

    async def start(self, name: str, lsn: int) -> None:
        """Begin to stream the transactions that were committed after a position."""
        from psycopg.pq import ExecStatus

        command = f"START_REPLICATION SLOT {name} LOGICAL {lsn >> 32:X}/{lsn % (1 << 32):X}"
        with _as_failure():
            self._wire.send_query(f"{command} {_OPTIONS}".encode())
            while self._wire.flush() or self._wire.is_busy():
                await self._receive(1)
            result = self._wire.get_result()
            if result is None or result.status != ExecStatus.COPY_BOTH:
                raise self._ended(result)
        self.confirm(lsn)

    async def read(self, wait_s: float) -> list[tuple[int, bytes]]:
        """Return the messages that have arrived, each with its position; wait at most so long."""
        found = []
        with _as_failure():
            if self._arrived:
                # The server sends each message by itself, and waking for each costs more than it.
                await asyncio.sleep(0.001 if self._arrived < _FEW_MESSAGES else 0)
                self._wire.consume_input()
            else:
                await self._receive(wait_s)
            while (copied := self._wire.get_copy_data(1))[0] > 0:
                data = copied[1]
                if data[0] == _DATA:
                    found.append((int.from_bytes(data[1:9]), bytes(data[_HEADER_BYTES:])))
                elif data[0] == _KEEPALIVE and data[-1]:
                    self.confirm(self._confirmed)
            if copied[0] < 0:
                raise self._ended(None if self._wire.is_busy() else self._wire.get_result())
        self._arrived = len(found)
        if time.monotonic() > self._told_s + 1:
            self.confirm(self._confirmed)
        return found

    def confirm(self, lsn: int) -> None:
        """Let the server forget the transactions up to a position."""
        self._confirmed, self._told_s = lsn, time.monotonic()
        with _as_failure():
            self._wire.put_copy_data(struct.pack("!cQQQq?", b"r", lsn, lsn, lsn, 0, False))
            self._wire.flush()

    async def finish(self) -> None:
        """End the stream, and wait until the server has read all confirmations."""
        with _as_failure():
            self._wire.put_copy_end()
            self._wire.flush()
            while (size := self._wire.get_copy_data(1)[0]) >= 0:
                if not size:
                    await self._receive(1)

    async def close(self) -> None:
        """Close the connection. Idempotent."""
        await self._connection.close()

    async def _receive(self, wait_s: float) -> None:
        loop, readable, socket = asyncio.get_running_loop(), asyncio.Event(), self._wire.socket
        loop.add_reader(socket, readable.set)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await readable.wait()
        finally:
            loop.remove_reader(socket)
        self._wire.consume_input()

    def _ended(self, result: Any) -> ReplicationFailed:
        said = b"" if result is None else result.error_message
        return _failure(said.decode(errors="replace") or "the server has ended the stream")


def _failure(said: str) -> ReplicationFailed:
    return ReplicationFailed(
        f"the connection for replication fails: {said.strip().splitlines()[0]}",
        hint="the bridge tries again, and then uses triggers",
        answered=True,
    )


@contextmanager
def _as_failure() -> Iterator[None]:
    import psycopg

    try:
        yield
    except psycopg.Error as error:
        raise _failure(str(error) or type(error).__name__) from None
