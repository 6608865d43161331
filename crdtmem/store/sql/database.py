"""``SqlDatabase``: the connection, rows and statements that SQLite and PostgreSQL share.

Both engines run the statements of this package unchanged, with ``?`` for a parameter. Each engine
creates the tables itself, because their column types differ.
"""

from __future__ import annotations

import zlib
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, ClassVar

from crdtmem.errors import StoreCorrupt, StoreVersion
from crdtmem.store.base import LogRecord
from crdtmem.store.columns import signed, unsigned
from crdtmem.store.open_transaction import seal_of
from crdtmem.store.packed_ids import packed, unpacked
from crdtmem.store.streams.table import EventTable

BOOT = "store.boot"
"""The metadata with the ``BootState``."""
REVISION = "store.revision"
"""The metadata that counts the changes of the caller's metadata: see ``docs/formats/store.md``."""

RECORD_COLUMNS = (
    "ordinal, replica, first_sequence, last_sequence, arrived_at_us, kind, seal, digest, data"
)
INSERT = f"INSERT INTO log({RECORD_COLUMNS}) VALUES (?,?,?,?,?,?,?,?,?)"

_PAGE_BYTES = 1 << 20


def typed(row: Sequence[Any], types: tuple[type, ...], what: str) -> Sequence[Any]:
    """Return ``row`` if its values have these types. Raises ``StoreCorrupt``.

    A damaged page can hold any values, and SQLite checks types only when writing.
    """
    if not all(map(isinstance, row, types, strict=False)):
        raise StoreCorrupt(
            f"a row of {what} is damaged",
            hint="keep the files; restore a backup, or start on an empty path and refetch",
        )
    return row


def record_of(row: Sequence[Any]) -> tuple[LogRecord, int]:
    """Return the record in a row of ``RECORD_COLUMNS``, and the seal to verify it with."""
    ordinal, replica, first, last, arrived_at_us, kind, seal, digest, data = row
    if not (isinstance(replica, int) and isinstance(data, bytes) and isinstance(seal, int)):
        # This record fails every verification, and so reports the damage at its ordinal.
        return LogRecord(0, 0, 0, b"", b"", ordinal, 0, kind), -1
    data = unpacked(data)
    record = LogRecord(unsigned(replica), first, last, digest, data, ordinal, arrived_at_us, kind)
    return record, seal


def metadata_seal(name: str, value: bytes) -> int:
    """Return the CRC-32 over a metadata name, a zero byte and the value."""
    return zlib.crc32(value, zlib.crc32(name.encode() + b"\0"))


class SqlDatabase(ABC):
    """One connection to the tables of a store. Methods raise the errors of its library.

    ``where`` names the database in errors.
    """

    connection: Any
    events: EventTable
    FORMAT: ClassVar[int]
    """The format that a store has until its cluster is upgraded; afterwards it has the next."""
    format: int
    """The format as of the last commit; 0 for a store that was never opened."""
    read_only: bool
    where: str

    @property
    def is_upgraded(self) -> bool:
        """Whether the database has the format that the previous release refuses."""
        return self.format > self.FORMAT

    @property
    def needs_migration(self) -> bool:
        """Whether the format is older than both that this version writes: see ``migrations``."""
        return self.format < self.FORMAT

    def _require_known_format(self) -> None:
        """Raise ``StoreVersion`` if a later release has written the store."""
        newest = self.FORMAT + 1
        if self.format > newest:
            raise StoreVersion(
                f"{self.where} has store format {self.format}; this program reads up to {newest}",
                hint="run the newer crdtmem that wrote it; formats do not go back",
                found=self.format,
                supported=newest,
            )

    @property
    @abstractmethod
    def needs_settling(self) -> bool:
        """Whether the next commit should be followed by maintenance."""

    @abstractmethod
    def transaction(
        self, *, durable: bool = True, payload_bytes: int = 0
    ) -> AbstractContextManager[None]:
        """Run a block in one transaction, which any exception rolls back.

        Unless ``durable``, a crash may undo it; a later durable commit makes it durable too.
        ``payload_bytes`` is the approximate size of what it writes.
        """

    def note_payload(self, size_bytes: int) -> None:  # noqa: B027 - only SQLite counts them
        """Note bytes that a transaction writes beyond its ``payload_bytes``."""

    def group_commit(self, payload_bytes: int) -> AbstractContextManager[None]:
        """Run a block that commits an open transaction of the store, durably."""
        return self.transaction(payload_bytes=payload_bytes)

    @abstractmethod
    def commit_record(self, record: LogRecord) -> None:
        """Insert one record into the log, durably."""

    @abstractmethod
    def put_format(self, number: int) -> None:
        """Store the number of a format, inside a transaction: see ``migrations``.

        The caller sets the attribute ``format`` after the commit.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the connection."""

    def rows(self, sql: str, parameters: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        """Return all rows of a query."""
        found: list[tuple[Any, ...]] = self.connection.execute(sql, parameters).fetchall()
        return found

    def value(self, sql: str, parameters: Sequence[Any] = ()) -> Any:
        """Return the first column of the first row, or ``None`` without a row."""
        row = self.connection.execute(sql, parameters).fetchone()
        return None if row is None else row[0]

    def pages(
        self, columns: str, table: str, key: str, after: int, size: int
    ) -> Iterator[list[tuple[Any, ...]]]:
        """Yield rows of ``table`` with ``key`` above ``after``, ascending, in lists.

        A list has at most ``size`` rows, and ends with the row that makes it ``_PAGE_BYTES`` long:
        a row may take megabytes. ``key`` is the first of ``columns``. No cursor stays open between
        pages, so the table may change meanwhile.
        """
        sql = f"SELECT {columns} FROM {table} WHERE {key} > ? ORDER BY {key} LIMIT {size}"
        while page := self._page(sql, after):
            yield page
            after = page[-1][0]

    def _page(self, sql: str, after: int) -> list[tuple[Any, ...]]:
        page: list[tuple[Any, ...]] = []
        left_bytes = _PAGE_BYTES
        cursor = self.connection.execute(sql, (after,))
        try:
            for row in cursor:
                page.append(row)
                left_bytes -= sum([len(value) for value in row if type(value) is bytes])
                if left_bytes <= 0:
                    break
        finally:
            # An open cursor keeps a read transaction open, which blocks ``settle``.
            cursor.close()
        return page

    def row_of(self, record: LogRecord) -> tuple[Any, ...]:
        """Return the values of ``RECORD_COLUMNS`` for a record, with its seal."""
        return (
            record.ordinal,
            signed(record.replica),
            record.first_sequence,
            record.last_sequence,
            record.arrived_at_us,
            record.kind,
            seal_of(record),
            record.digest,
            packed(record.data),
        )

    def insert_records(self, records: Iterable[LogRecord]) -> None:
        """Insert records into the log, inside a transaction."""
        self.connection.executemany(INSERT, map(self.row_of, records))

    def put_metadata(self, items: Iterable[tuple[str, bytes | None]]) -> None:
        """Set or delete rows of the metadata table, inside a transaction."""
        for name, value in items:
            if value is None:
                self.connection.execute("DELETE FROM metadata WHERE name = ?", (name,))
            else:
                self.connection.execute(
                    "INSERT INTO metadata(name, value, seal) VALUES (?, ?, ?) ON CONFLICT(name) "
                    "DO UPDATE SET value = excluded.value, seal = excluded.seal",
                    (name, value, metadata_seal(name, value)),
                )

    def get_metadata(self) -> dict[str, bytes]:
        """Return the whole metadata table, verified. Raises ``StoreCorrupt``."""
        found: dict[str, bytes] = {}
        for row in self.rows("SELECT name, value, seal FROM metadata"):
            name, value, seal = typed(row, (str, bytes, int), "metadata")
            if metadata_seal(name, value) != seal:
                raise StoreCorrupt(
                    f"metadata {name!r} of {self.where} fails its checksum",
                    hint="restore a backup, or start on an empty path and refetch from peers",
                )
            found[name] = value
        return found
