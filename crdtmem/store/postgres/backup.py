"""Copies the tables of a store on PostgreSQL into a new file of SQLite."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from crdtmem.store.base import Progress
from crdtmem.store.postgres.database import PostgresDatabase
from crdtmem.store.sql.database import RECORD_COLUMNS
from crdtmem.store.sqlite.database import SqliteDatabase

_TABLES: Final[Mapping[str, str]] = {
    "metadata": "name, value, seal",
    "floor": "replica, sync_floor, history_floor",
    "checkpoint": "id, state, after_ordinal, chunk_count, header, seal",
    "chunk": "position, digest, data",
    "log": RECORD_COLUMNS,
    "quarantine": f"id, reason, {RECORD_COLUMNS}",
}
_EVENT_TABLES: Final[Mapping[str, str]] = {
    "stream": "id, space, name",
    "event_gap": "position, stream, filled, after, through",
    "event": "position, stream, replica, sequence, seal, data, key",
    "event_answer": "stream, answered, replica, sequence",
}
_LONG: Final = {"chunk", "log", "quarantine", "event"}
"""The tables that are read in pages, by their first column."""

_PAGE_ROWS: Final = 64


def copy_tables(source: PostgresDatabase, path: Path, progress: Progress) -> None:
    """Copy all rows, as of now, into the empty file ``path``.

    The formats of both engines have risen together, so the copy gets that of the same release.
    """
    with source.snapshot() as held, closing(SqliteDatabase(path, read_only=False)) as copy:
        tables = dict(_TABLES)
        if held.value("SELECT 1 FROM stream LIMIT 1"):
            with copy.transaction(durable=False):
                copy.events.create()
                copy.events.create_answers()
            tables |= _EVENT_TABLES
        total = sum(held.value(f"SELECT count(*) FROM {table}") for table in tables)
        done = 0
        for table, columns in tables.items():
            marks = ",".join("?" * (columns.count(",") + 1))
            insert = f"INSERT INTO {table}({columns}) VALUES ({marks})"
            for page in _pages(held, table, columns):
                with copy.transaction(durable=False):
                    copy.connection.executemany(insert, page)
                if copy.needs_settling:
                    copy.settle()
                done += len(page)
                progress(done, total)
        with copy.transaction(durable=False):
            copy.put_format(held.format + copy.FORMAT - held.FORMAT)
        progress(total, total)


def _pages(held: PostgresDatabase, table: str, columns: str) -> Iterator[list[tuple[Any, ...]]]:
    if table in _LONG:
        yield from held.pages(columns, table, columns.partition(",")[0], 0, _PAGE_ROWS)
    else:
        yield held.rows(f"SELECT {columns} FROM {table}")
