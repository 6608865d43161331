"""A store whose log was edited by another program says so, and serves nothing from there on."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.node.handlers.store import verify_closed
from crdtmem.store import LogRecord
from crdtmem.store.open_transaction import seal_of
from crdtmem.store.sqlite.store import SqliteStore
from crdtmem.store.verify import no_progress


def _replace(database: sqlite3.Connection, rows: list[Any]) -> None:
    """Change a text, and renew the checksums of its record."""
    ordinal, replica, first, last, arrived_us, data = rows[2]
    record = LogRecord.of(replica, first, last, data.replace(b"text 2", b"TEXT 2"))
    record = replace(record, ordinal=ordinal, arrived_at_us=arrived_us)
    changed = record.digest, seal_of(record), record.data, ordinal
    database.execute("UPDATE log SET digest = ?, seal = ?, data = ? WHERE ordinal = ?", changed)


def _delete(database: sqlite3.Connection, rows: list[Any]) -> None:
    database.execute("DELETE FROM log WHERE ordinal = ?", (rows[2][0],))


def _truncate(database: sqlite3.Connection, rows: list[Any]) -> None:
    database.execute("DELETE FROM log WHERE ordinal >= ?", (rows[2][0],))


@pytest.mark.parametrize(
    ("edit", "reason"),
    [
        (_replace, "the next batch is not chained"),
        (_delete, "a batch that is missing"),
        (_truncate, "acknowledged writes at the end of the log are gone"),
    ],
)
def test_edit_of_a_closed_log_is_found_by_open_and_verify(
    edit: Any, reason: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "agents.db"

    async def write() -> None:
        async with await Memory.open(path) as memory:
            for number in range(5):
                await memory.space("notes").put(f"{number}", f"text {number}")

    async def read() -> list[str]:
        async with await Memory.open(path) as memory:
            return await memory.space("notes").keys()

    asyncio.run(write())
    assert asyncio.run(read()) == ["0", "1", "2", "3", "4"]
    columns = "ordinal, replica, first_sequence, last_sequence, arrived_at_us, data"
    with sqlite3.connect(path) as database:
        rows = database.execute(f"SELECT {columns} FROM log ORDER BY ordinal").fetchall()
        edit(database, [row for row in rows if b"text" in row[-1]])
    database.close()
    store = SqliteStore("sqlite:", path, read_only=True)
    answer = verify_closed(store, deep=True, progress=no_progress)
    store.close()
    assert reason in " ".join(answer["problems"])
    with caplog.at_level(logging.WARNING):
        assert asyncio.run(read()) == ["0", "1"]
    assert reason in caplog.text
