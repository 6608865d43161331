"""Writes backups: single files of SQLite, which any node can start from under a new replica id."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from crdtmem.errors import InvalidValue
from crdtmem.store.error_translation import IO_ERRORS, store_error
from crdtmem.store.files import replacing
from crdtmem.store.identity_check import BootState
from crdtmem.store.sql.database import BOOT, metadata_seal

_PARTIAL = ".partial"


def write_backup(
    target: Path, fill: Callable[[Path], None], needed_bytes: Callable[[], int]
) -> None:
    """Let ``fill`` write a store into a new file, mark it as a backup, and name it ``target``.

    Raises ``InvalidValue`` if ``target`` exists, and ``StoreError`` with its path. ``needed_bytes``
    is the size of the whole copy.
    """
    if target.exists():
        raise InvalidValue(f"{target} exists", hint="give a new path for the backup")
    try:
        with replacing(target, suffix=_PARTIAL) as file:
            fill(Path(file.name))
            with closing(sqlite3.connect(file.name, isolation_level=None)) as copy:
                _mark_as_backup(copy)
    except IO_ERRORS as error:
        # SQLite has removed what it wrote, so the error needs the size of the whole copy.
        failure = store_error(error, "writing a backup", f"{target}{_PARTIAL}", needed_bytes())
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
