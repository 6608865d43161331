"""Recognises and backs up a store that an earlier release still uses, without changing it."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from pathlib import Path

from crdtmem.common.store_urls import is_postgres
from crdtmem.store import file_of, open_store, require_psycopg
from crdtmem.store.backup_file import write_backup
from crdtmem.store.restore import copy_with_journals
from crdtmem.store.sqlite.database import SqliteDatabase, format_in


def formats_behind(url: str) -> int:
    """Return how many formats are newer than that of a store; 0 if there is no store.

    With 1 the previous release can open the store, and with more it has yet to be migrated. No lock
    is taken, so this also works while another process has the store open. The answer may be too
    high for an SQLite store whose WAL still holds an earlier release's change of the format.
    """
    if is_postgres(url):
        require_psycopg()
        from crdtmem.store.postgres.database import PostgresDatabase, format_at

        number, newest = format_at(url), PostgresDatabase.FORMAT + 1
    else:
        file = file_of(url)
        number, newest = format_in(file) if file else 0, SqliteDatabase.FORMAT + 1
    return max(newest - number, 0) if number else 0


def back_up_unchanged(url: str, target: Path) -> None:
    """Write a backup in the store's own format, so that the store's release can restore it.

    Raises ``StoreLocked`` while a process has the store open, and as ``write_backup`` does.
    """
    if (file := file_of(url)) is None:
        with closing(open_store(url, read_only=True)) as store:
            store.backup(str(target))
    else:
        # Only a writer can recover the WAL that a killed process has left, so a copy does that.
        file = file.resolve()
        write_backup(target, partial(copy_with_journals, file), lambda: file.stat().st_size)
