"""After a scrub, no file of the store contains deleted or replaced data."""

from __future__ import annotations

import re
import sqlite3
from pathlib import Path
from random import Random

import pytest

from crdtmem.crdt.streams.event import EventRow
from crdtmem.history.checksummed_rows import ChecksummedRows
from crdtmem.store import LogRecord
from crdtmem.store.sqlite import database as sqlite_database
from crdtmem.store.sqlite.store import SqliteStore
from tests.support.store_places import A, checkpoint, put


def _places(folder: Path, text: bytes) -> int:
    return sum(path.read_bytes().count(text) for path in folder.iterdir())


def test_scrub_removes_deleted_and_replaced_data(tmp_path: Path) -> None:
    store = SqliteStore("sqlite:", tmp_path / "store.db")
    # Short ones share a page, long ones have pages of their own.
    texts = [b"secret " + b"%d " % number * size for number, size in enumerate((1, 3_000) * 8)]
    put(store, *(LogRecord.of(A, at, at, text) for at, text in enumerate(texts, 1)))
    checkpoint(store, b"header", *texts)
    checkpoint(store, b"header", b"all is well")
    checkpoint(store, b"header", b"all is well")
    for cut in (store.cut_history, store.cut_sync_log):
        cut(A, 9)
    store.rewrite(dict.fromkeys(range(9, 17), b"nothing"))
    store.tidy()
    assert _places(tmp_path, b"secret")
    for _ in store.scrub():
        continue
    assert not _places(tmp_path, b"secret")
    assert store.verify().sound
    store.close()


def test_scrub_leaves_nothing_in_free_pages(tmp_path: Path) -> None:
    store = SqliteStore("sqlite:", tmp_path / "store.db")
    put(store, LogRecord.of(A, 1, 1, b"secret " * 200_000))
    for _ in range(2):
        checkpoint(store)
    store.rewrite({1: b"nothing"})
    for _ in store.scrub():
        continue
    assert not _places(tmp_path, b"secret")
    store.close()


def test_shorter_data_leaves_nothing_of_the_longer_behind_it(tmp_path: Path) -> None:
    store = SqliteStore("sqlite:", tmp_path / "store.db")
    sizes = [700 * number for number in range(1, 40)]
    put(store, *(LogRecord.of(A, at, at, b"secret " * size) for at, size in enumerate(sizes, 1)))
    for _ in range(2):
        checkpoint(store)
    store.rewrite({at: b"nothing" * (size // 2) for at, size in enumerate(sizes, 1)})
    for _ in store.scrub():
        continue
    assert not _places(tmp_path, b"secret")
    store.close()


@pytest.mark.parametrize("repeats", [700, 1_600, 2_500])
def test_later_rows_keep_nothing_of_a_deleted_checkpoint(tmp_path: Path, repeats: int) -> None:
    store = SqliteStore("sqlite:", tmp_path / "store.db")
    checkpoint(store, b"header", b"secret " * repeats)
    for _ in range(2):
        checkpoint(store, b"header", b"all is well")
    # These take the pages of the first checkpoint, and fill none of them to its end.
    for at in range(1, 7):
        put(store, LogRecord.of(A, at, at, b"nothing" * 600))
    for _ in store.scrub():
        continue
    assert not _places(tmp_path, b"secret")
    store.close()


def test_later_rows_keep_nothing_of_a_cut_log(tmp_path: Path) -> None:
    store = SqliteStore("sqlite:", tmp_path / "store.db")
    put(store, LogRecord.of(A, 1, 1, b"secret " * 2_500))
    for _ in range(2):
        checkpoint(store)
    for cut in (store.cut_history, store.cut_sync_log):
        cut(A, 2)
    for at in range(2, 8):
        put(store, LogRecord.of(A, at, at, b"nothing" * 600))
    store.reopen()
    list(store.scrub())
    assert not _places(tmp_path, b"secret")
    assert [one.data for one in store.replay(after_ordinal=0)] == [b"nothing" * 600] * 6
    assert store.verify().sound
    store.close()


def _events(numbers: range, draw: Random) -> list[EventRow]:
    texts = {number: b"<%05d>" % number * draw.choice([2, 5, 20, 60]) for number in numbers}
    return [
        EventRow(("a",), "s", A, number, text, key=f"{draw.randrange(999)}<{number:05}>")
        for number, text in texts.items()
    ]


@pytest.mark.slow
def test_scrub_removes_the_copies_of_rows_that_sqlite_has_moved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite_database, "_SWEPT_PER_SLICE", 16)
    store, draw = SqliteStore("sqlite:", tmp_path / "store.db"), Random(4)

    def change(work: str, rows: list[EventRow]) -> None:
        store.change_events(lambda table: getattr(table, work)(rows))
        store.sync()

    def numbers_in_files() -> set[int]:
        content = b"".join(path.read_bytes() for path in tmp_path.iterdir())
        return set(map(int, re.findall(rb"<(\d{5})>", content)))

    rows = _events(range(1, 6_001), draw)
    change("insert", rows)
    gone = sorted(draw.sample(rows, 4_500), key=lambda row: row.sequence)
    change("erase", gone)
    kept = {row.sequence for row in rows} - {row.sequence for row in gone}
    store._database.empty_wal()
    assert numbers_in_files() > kept, "secure_delete has left nothing for the scrub"
    # Writes between the slices read pages into the cache, and move rows again.
    for slices, _ in enumerate(store.scrub()):
        later = _events(range(10_000 + 20 * slices, 10_020 + 20 * slices), draw)
        change("insert", later)
        kept |= {row.sequence for row in later}
    assert numbers_in_files() == kept
    assert store.verify().sound
    store.reopen()
    assert store.boot.damage == ()
    assert store.verify().sound
    store.close()


def test_index_of_the_history_keeps_no_copies_of_moved_rows(tmp_path: Path) -> None:
    rows, draw = ChecksummedRows(tmp_path / "index", 1), Random(4)
    kinds = [draw.randrange(4) for _ in range(6_000)]
    for number, kind in enumerate(kinds):
        text = b"secret " if kind else b"public "
        rows.put(min(kind, 1), 0, number, text * draw.choice([2, 5, 20, 60]))
    rows.drop_below(1, second=len(kinds))
    rows.commit(emptied=True)
    assert not _places(tmp_path, b"secret")
    assert len(rows.through(0, 0, len(kinds))) == kinds.count(0)
    rows.close()


def test_file_with_auto_vacuum_is_not_swept_and_says_so(tmp_path: Path) -> None:
    path = tmp_path / "store.db"
    store = SqliteStore("sqlite:", path)
    put(store, LogRecord.of(A, 1, 1, b"long" * 50_000))
    assert store.unscrubbed_locations() == []
    store.close()
    with sqlite3.connect(path, isolation_level=None) as database:
        database.executescript("PRAGMA auto_vacuum = FULL; VACUUM")
    database.close()
    store = SqliteStore("sqlite:", path)
    list(store.scrub())
    assert "auto_vacuum" in store.unscrubbed_locations()[0]
    assert store.verify().sound
    store.close()


def test_cut_of_a_long_log_keeps_the_write_ahead_log_short(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(sqlite_database, "_SETTLE_AFTER_BYTES", 1 << 20)
    store = SqliteStore("sqlite:", tmp_path / "store.db")
    put(store, *(LogRecord.of(A, at, at, b"x" * 5_000) for at in range(1, 2_001)))
    for _ in range(2):
        checkpoint(store)
    store._database.empty_wal()
    for cut in (store.cut_history, store.cut_sync_log):
        cut(A, 2_001)
    assert (tmp_path / "store.db-wal").stat().st_size < 3 << 20
    store.close()
