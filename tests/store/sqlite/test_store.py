"""Properties of the SQLite engine alone: migrations, the WAL, backups during writes."""

from __future__ import annotations

import sqlite3
import stat
import tracemalloc
from pathlib import Path

import pytest

from crdtmem.errors import Closed, ConfigError, StoreFailed, StoreLocked
from crdtmem.recall.lexical import LexicalIndex
from crdtmem.store import LogRecord, open_store
from crdtmem.store.sqlite import database as sqlite_database
from crdtmem.store.sqlite.database import wal_path
from crdtmem.store.sqlite.store import SqliteStore
from tests.store.processes import write_and_die
from tests.store.writer import A, B
from tests.support.store_places import make_place_of_a_store


def put(store: SqliteStore, number: int, size: int = 5000) -> None:
    store.append([LogRecord.of(1, number, number, b"x" * size)], arrived_at_us=number)
    store.sync()


def test_database_is_configured_for_durable_wal(tmp_path: Path) -> None:
    path = tmp_path / "store.db"
    store = SqliteStore("sqlite:", path)

    def pragma(name: str) -> object:
        return store._database.value(f"PRAGMA {name}")

    assert pragma("journal_mode") == "wal"
    assert pragma("locking_mode") == "exclusive"
    assert pragma("application_id") == sqlite_database.APPLICATION_ID
    assert pragma("user_version") == sqlite_database.SqliteDatabase.FORMAT
    store.begin_checkpoint(b"relaxed").write(b"chunk")
    put(store, 1)
    assert pragma("synchronous") == 2, "a checkpoint's relaxed commits do not leak into a sync"
    for file in tmp_path.iterdir():
        assert stat.S_IMODE(file.stat().st_mode) == 0o600, file
    store.close()
    assert sorted(file.name for file in tmp_path.iterdir()) == [
        "store.db",
        "store.db-lock",
        "store.db-mark",
    ]


def test_growing_wal_is_moved_into_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite_database, "_SETTLE_AFTER_BYTES", 1 << 20)
    store = SqliteStore("sqlite:", tmp_path / "store.db")
    for number in range(1, 100):
        put(store, number, 20_000)
    assert wal_path(store.path).stat().st_size < 3 << 19
    assert store.path.stat().st_size > 1 << 20
    store.close()


def test_replay_holds_few_large_records_at_once(tmp_path: Path) -> None:
    store = SqliteStore("sqlite:", tmp_path / "store.db")
    for number in range(1, 13):
        put(store, number, 1 << 20)
    tracemalloc.start()
    try:
        assert [record.ordinal for record in store.replay(after_ordinal=0)] == [*range(1, 13)]
        assert tracemalloc.get_traced_memory()[1] < 5 << 20
    finally:
        tracemalloc.stop()
    store.close()


def test_tidy_moves_wal_early(tmp_path: Path) -> None:
    path = tmp_path / "store.db"
    store = SqliteStore("sqlite:", path)
    small = path.stat().st_size
    put(store, 1)
    store.tidy()
    assert path.stat().st_size == small, "so little is not worth an fsync"
    put(store, 2, 2 << 20)
    assert path.stat().st_size == small
    store.tidy()
    assert path.stat().st_size > small + (2 << 20)
    put(store, 3)
    assert [len(record.data) for record in store.replay(after_ordinal=0)] == [5000, 2 << 20, 5000]
    store.close()
    with pytest.raises(Closed):
        store.tidy()


def test_failed_tidy_breaks_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = SqliteStore("sqlite:", tmp_path / "store.db")
    put(store, 1, 2 << 20)

    def fail(_: object) -> None:
        raise sqlite3.OperationalError("disk I/O error")

    monkeypatch.setattr(sqlite_database.SqliteDatabase, "settle", fail)
    store.tidy()
    assert isinstance(store.broken, StoreFailed)
    with pytest.raises(StoreFailed):
        put(store, 2)
    monkeypatch.undo()
    store.reopen()
    put(store, 2)
    assert store.heads() == {1: 2}
    store.close()


def test_backup_includes_concurrent_writes(tmp_path: Path) -> None:
    store = SqliteStore("sqlite:", tmp_path / "store.db")
    # Over 512 pages, the size of a step.
    for number in range(1, 301):
        put(store, number, size=12_000)
    written = [300]

    def progress(done: int, total: int) -> None:
        assert 0 <= done <= total
        written[0] += 1
        put(store, written[0])

    store.backup(str(tmp_path / "copy.db"), progress=progress)
    assert written[0] > 301, "the copy took several steps"
    copy = open_store(make_place_of_a_store(tmp_path / "copy.db"))
    assert 300 <= copy.heads()[1] <= written[0]
    assert copy.verify().sound
    assert "backup" in copy.boot.reason
    copy.close()
    assert store.verify().sound
    store.close()
    assert not (tmp_path / "copy.db.unfinished").exists()


def test_read_only_open_of_killed_store_changes_nothing(tmp_path: Path) -> None:
    path = tmp_path / "store.db"
    write_and_die(f"sqlite:///{path}", 4)
    before = wal_path(path).read_bytes()
    first = open_store(f"sqlite:///{path}", read_only=True)
    second = open_store(f"sqlite:///{path}", read_only=True)
    for reader in (first, second):
        assert reader.boot.continuous, reader.boot.reason
        assert reader.heads() == {A: 4, B: 4}
        assert reader.verify().sound
    first.close()
    second.close()
    assert wal_path(path).read_bytes() == before
    store = open_store(f"sqlite:///{path}")
    assert store.boot.continuous, store.boot.reason
    assert not store.boot.clean
    store.close()


def test_reader_of_a_backup_leaves_no_file_and_notices_a_writer(tmp_path: Path) -> None:
    store = open_store(f"sqlite:///{tmp_path}/store.db")
    store.backup(str(tmp_path / "copy.db"))
    store.close()
    before = {file.name for file in tmp_path.iterdir()}
    url = f"sqlite:///{tmp_path}/copy.db"
    reader = open_store(url, read_only=True)
    assert reader.verify().sound
    assert {file.name for file in tmp_path.iterdir()} == before
    writer = open_store(make_place_of_a_store(tmp_path / "copy.db"))
    with pytest.raises(StoreLocked):
        reader.verify()
    reader.close()
    writer.close()


def test_too_old_sqlite_is_refused_before_files_are_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.34.1")
    with pytest.raises(ConfigError, match=r"SQLite 3\.34\.1, and crdtmem needs 3\.37"):
        open_store(f"sqlite:///{tmp_path}/store.db")
    assert not list(tmp_path.iterdir())
    # Recall of a store in memory has files of SQLite too.
    with pytest.raises(ConfigError):
        LexicalIndex()
