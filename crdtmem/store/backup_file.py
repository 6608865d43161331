"""Writes backups: single files of SQLite, which any node can start from under a new replica id."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from crdtmem.store.error_translation import IO_ERRORS, store_error
from crdtmem.store.identity_check import BootState
from crdtmem.store.new_store import new_store
from crdtmem.store.sql.database import BOOT, metadata_seal


def write_backup(
    target: Path, fill: Callable[[Path], None], needed_bytes: Callable[[], int]
) -> None:
    """Let ``fill`` write a store into a new file, mark it as a backup, and name it ``target``.

    Raises as ``new_store`` does, and ``StoreError`` with the path of ``target``. ``needed_bytes``
    is the size of the whole copy.
    """
    try:
        with new_store(target) as draft:
            fill(draft)
            with closing(sqlite3.connect(draft, isolation_level=None)) as copy:
                _mark_as_backup(copy)
    except IO_ERRORS as error:
        # SQLite has removed what it wrote, so the error needs the size of the whole copy.
        failure = store_error(error, "writing a backup", str(target), needed_bytes())
        raise type(failure)(
            failure.message,
            hint="name a file in an existing directory with room for it; the store goes on",
        ) from error


def _mark_as_backup(copy: sqlite3.Connection) -> None:
    """Change the boot state inside the copy, which also makes the copy durable."""
    # With a rollback journal the closed backup is a single file.
    copy.execute("PRAGMA journal_mode = DELETE")
    copy.execute("PRAGMA synchronous = FULL")
    copy.execute("PRAGMA fullfsync = ON")
    (encoded,) = copy.execute("SELECT value FROM metadata WHERE name = ?", (BOOT,)).fetchone()
    marked = replace(BootState.decode(encoded), is_backup=True).encode()
    copy.execute(
        "UPDATE metadata SET value = ?, seal = ? WHERE name = ?",
        (marked, metadata_seal(BOOT, marked), BOOT),
    )
