"""Verifies the copy of a store, and makes a new store of a backup."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

from crdtmem.common.store_urls import is_postgres
from crdtmem.errors import InvalidValue, StoreCorrupt
from crdtmem.store.backup_file import mark_as_restored
from crdtmem.store.error_translation import translated
from crdtmem.store.files import StoreLock
from crdtmem.store.new_store import apply_journals, beside, journals_of, new_store, require_own_wal
from crdtmem.store.sqlite.store import SqliteStore


def verify_copy(path: Path, name: str, remedy: str) -> int:
    """Check every page and record of a copy, without changing it; return its number of records.

    Raises ``StoreCorrupt``, which calls the copy ``name`` and has ``remedy`` as its hint.
    """
    try:
        with closing(SqliteStore(f"sqlite:///{path}", path, read_only=True)) as copy:
            report = copy.verify()
    except StoreCorrupt as error:
        raise StoreCorrupt(f"{name} is damaged: {error.message}", hint=remedy) from error
    if not report.sound:
        raise StoreCorrupt(f"{name} is damaged: {report.problems[0]}", hint=remedy)
    return report.records


def restore(backup: Path, store: Path) -> int:
    """Create ``store`` from a backup, or from a stopped node's store; return its number of records.

    Raises as ``new_store`` and ``verify_copy`` do, and ``StoreLocked`` while ``backup`` is written.
    """
    if is_postgres(str(store)):
        raise InvalidValue(
            "a backup is restored to a SQLite file, not to PostgreSQL",
            hint="name a new file, or restore the store's schema from a dump of pg_dump",
        )
    with translated("restoring", str(store)), new_store(store) as draft:
        copy_with_journals(backup.resolve(), draft)
        records = verify_copy(draft, "the backup", "use another backup")
        mark_as_restored(draft)
        return records


def copy_with_journals(source: Path, draft: Path) -> None:
    """Copy a store into one file, with the writes that a killed process has left in its WAL."""
    lock = StoreLock(beside(source, "-lock"), shared=True)
    try:
        require_own_wal(source)
        for file in (source, *journals_of(source)):
            shutil.copyfile(file, beside(draft, file.name.removeprefix(source.name)))
        lock.require_no_writer()
    finally:
        lock.release()
    apply_journals(draft)
