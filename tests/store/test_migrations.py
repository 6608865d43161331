"""A store of any release gets today's form once, and the upgraded format only when it is told."""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from crdtmem import StoreFailed, StoreVersion
from crdtmem.crdt.codec import pack
from crdtmem.crdt.streams.event import EventRow
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.group_commit import Flight
from crdtmem.runtime.executor import write_flight
from crdtmem.store import LogRecord, Store, migrations
from crdtmem.store.outdated import formats_behind
from crdtmem.store.streams.table import EventTable
from tests.store.streams.event_rows import LIMITS, SPACE, insert
from tests.support.store_places import NOW_US, A, Place, batch, checkpoint, place_of, put

SQL_ENGINES = ["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)]
FORMATS = {"sqlite": (5, 6), "postgresql": (3, 4)}

OF_0_2_0 = {
    "clock": pack((900, 800)),
    "history": pack([(100, (A, 1)), (200, (A, 2), 250)]),
    "predecessor": pack(5),
}
MIGRATED = {
    "history": pack([(100, (A, 1), 100), (200, (A, 2), 250)]),
    "predecessor": pack(5),
    "earlier ids": pack([5]),
}


def format_of(store: Any) -> int:
    is_file = store.url.startswith("sqlite")
    return store._database.value("PRAGMA user_version" if is_file else "SELECT version FROM place")


def leave_as(store: Any, version: int, metadata: Mapping[str, bytes | None], *sql: str) -> None:
    """Close a store as another release would have left it."""
    database = store._database
    number = "UPDATE place SET written_by = pg_current_xact_id(), version"
    if store.url.startswith("sqlite"):
        number = "PRAGMA user_version"
    with database.transaction():
        database.put_metadata(metadata.items())
        for statement in (f"{number} = {version}", *sql):
            database.connection.execute(statement)
    store.close()


def used(place: Place) -> Store:
    store = place.open()
    store.claim_identity()
    put(store, batch(A, 1, 1))
    return store


def flight(*, is_upgraded: bool) -> Flight:
    return Flight(None, VersionVector(), metadata={"note": b"1"}, is_upgraded=is_upgraded)


@pytest.mark.parametrize("engine", SQL_ENGINES)
def test_new_store_has_the_format_of_the_previous_release(engine: str, tmp_path: Path) -> None:
    with closing(used(place_of(engine, tmp_path))) as store:
        assert (format_of(store), store.is_upgraded) == (FORMATS[engine][0], False)


@pytest.mark.parametrize("engine", SQL_ENGINES)
def test_format_is_read_while_the_store_is_open(engine: str, tmp_path: Path) -> None:
    place = place_of(engine, tmp_path)
    assert formats_behind(place.url) == 0
    leave_as(used(place), FORMATS[engine][0] - 1, {})
    assert formats_behind(place.url) == 2
    with closing(place.open()) as store:
        assert formats_behind(place.url) == 1
        write_flight(store, flight(is_upgraded=True), NOW_US)
        assert formats_behind(place.url) == 0


def test_upgraded_format_is_durable_with_its_transaction_and_in_backups(place: Place) -> None:
    used(place).note_upgraded()
    assert not place.store.is_upgraded
    store = place.again()
    write_flight(store, flight(is_upgraded=False), NOW_US)
    assert not store.is_upgraded
    write_flight(store, flight(is_upgraded=True), NOW_US)
    assert store.is_upgraded
    store = place.again()
    write_flight(store, flight(is_upgraded=False), NOW_US)
    insert(store, EventRow(SPACE, "calls", A, 2, b"first event"))
    assert (place.again().is_upgraded, place.store.boot.continuous) == (True, True)
    if engine := {"s": "sqlite", "p": "postgresql"}.get(place.url[0]):
        assert format_of(place.store) == FORMATS[engine][1]
    place.store.backup(place.backup_path)
    for read_only in (True, False):
        with closing(place.open_backup(read_only=read_only)) as copy:
            assert copy.is_upgraded


def test_backup_before_the_upgrade_is_not_upgraded(place: Place) -> None:
    used(place).backup(place.backup_path)
    with closing(place.open_backup()) as copy:
        assert not copy.is_upgraded


@pytest.mark.parametrize("engine", SQL_ENGINES)
def test_failed_commit_leaves_the_format(engine: str, tmp_path: Path) -> None:
    def fail(_: EventTable) -> None:
        raise StoreFailed("the disk is gone")

    with closing(used(place_of(engine, tmp_path))) as store:
        store.note_upgraded()
        store.change_events(fail)
        with pytest.raises(StoreFailed):
            store.sync()
        store.reopen()
        assert (format_of(store), store.is_upgraded) == (FORMATS[engine][0], False)


@pytest.mark.parametrize("engine", SQL_ENGINES)
@pytest.mark.parametrize("read_only", [False, True])
def test_higher_format_is_refused(engine: str, read_only: bool, tmp_path: Path) -> None:
    place, highest = place_of(engine, tmp_path), FORMATS[engine][1]
    leave_as(used(place), highest + 1, {})
    with pytest.raises(StoreVersion) as refusal:
        place.open(read_only=read_only)
    assert refusal.value.details == {"found": highest + 1, "supported": highest}


def test_backup_of_a_higher_format_is_left_unchanged(tmp_path: Path) -> None:
    place = place_of("sqlite", tmp_path)
    with closing(used(place)) as store:
        store.backup(place.backup_path)
    with closing(sqlite3.connect(place.backup_path)) as database:
        database.execute("PRAGMA user_version = 7")
    before = Path(place.backup_path).read_bytes()
    with pytest.raises(StoreVersion):
        place.open_backup()
    assert Path(place.backup_path).read_bytes() == before


@pytest.mark.parametrize("engine", SQL_ENGINES)
def test_old_metadata_is_migrated_by_the_first_writer(engine: str, tmp_path: Path) -> None:
    place = place_of(engine, tmp_path)
    leave_as(used(place), 1, OF_0_2_0)
    files = {one: one.read_bytes() for one in tmp_path.iterdir()}
    with closing(place.open(read_only=True)) as store:
        assert (format_of(store), store.verify().problems) == (1, ())
        assert "clock" in store.metadata()
    assert {one: one.read_bytes() for one in tmp_path.iterdir()} == files
    with closing(place.open()) as store:
        assert (format_of(store), store.metadata()) == (FORMATS[engine][0], MIGRATED)
        assert store.boot.continuous


@pytest.mark.parametrize("engine", SQL_ENGINES)
def test_only_a_store_of_an_older_format_is_migrated(engine: str, tmp_path: Path) -> None:
    place, of_0_7_0 = place_of(engine, tmp_path), {"store.features": b'{"names": [], "boot": 3}'}
    leave_as(used(place), FORMATS[engine][0], of_0_7_0)
    assert "store.features" in place.open()._database.get_metadata()
    leave_as(place.store, FORMATS[engine][0] - 1, MIGRATED)
    assert "store.features" not in place.open()._database.get_metadata()
    with closing(place.again()) as store:
        assert (format_of(store), store.metadata()) == (FORMATS[engine][0], MIGRATED)


@pytest.mark.parametrize("engine", SQL_ENGINES)
def test_interrupted_migration_changes_nothing(
    engine: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place, migrate = place_of(engine, tmp_path), migrations._migrate_metadata

    def interrupted(*given: Any) -> None:
        migrate(*given)
        raise StoreFailed("the disk is gone")

    leave_as(used(place), 1, OF_0_2_0)
    with monkeypatch.context() as patch:
        patch.setattr(migrations, "_migrate_metadata", interrupted)
        with pytest.raises(StoreFailed, match="gone"):
            place.open()
    with closing(place.open(read_only=True)) as store:
        assert (format_of(store), store.metadata()["clock"]) == (1, OF_0_2_0["clock"])
    with closing(place.open()) as store:
        assert (store.metadata(), store.boot.continuous) == (MIGRATED, True)


def test_index_of_0_3_0_is_rebuilt_to_begin_with_the_key(tmp_path: Path) -> None:
    place = place_of("sqlite", tmp_path)
    insert(used(place), EventRow(SPACE, "calls", A, 2, b"rang", key="a"))
    index = "CREATE INDEX event_by_key ON event(stream, key, replica, sequence) WHERE key NOT NULL"
    leave_as(place.store, 3, {}, "DROP INDEX event_by_key", index)
    read = partial(EventTable.read, space=SPACE, stream="calls", after={}, key="a", **LIMITS)
    for read_only, first in ((True, "stream"), (False, "key")):
        with closing(place.open(read_only=read_only)) as store:
            assert (
                store._database.value("SELECT name FROM pragma_index_info('event_by_key')") == first
            )
            assert [row.data for row in store.read_events(read).rows] == [b"rang"]


def _with_deleted_data_in_pages(place: Place, *, later_rows: int) -> Store:
    """Return a store in whose pages 0.3.0 has left a secret, which later rows may have taken."""
    store: Any = place.open()
    store._database.connection.execute("PRAGMA secure_delete = FAST")
    put(store, LogRecord.of(A, 1, 1, b"secret " * 200_000))
    for _ in range(2):
        checkpoint(store)
    for cut in (store.cut_history, store.cut_sync_log):
        cut(A, 2)
    for at in range(2, 2 + later_rows):
        put(store, LogRecord.of(A, at, at, b"nothing" * 600))
    # A later release may have scrubbed the store before its node went back to 0.3.0.
    leave_as(store, 2, {"store.renewed": b"1"})
    return place.open()


def _has_secret(folder: Path) -> bool:
    return any(b"secret" in path.read_bytes() for path in folder.iterdir())


@pytest.mark.parametrize("later_rows", [0, 6])
def test_first_scrub_clears_the_pages_of_0_3_0_also_after_the_upgrade(
    tmp_path: Path, later_rows: int
) -> None:
    place = place_of("sqlite", tmp_path)
    write_flight(
        _with_deleted_data_in_pages(place, later_rows=later_rows), flight(is_upgraded=True), NOW_US
    )
    with closing(place.again()) as store:
        assert _has_secret(tmp_path)
        list(store.scrub())
        assert not _has_secret(tmp_path)
        assert [one.data for one in store.replay(after_ordinal=0)] == [
            b"nothing" * 600
        ] * later_rows
        assert store.verify().sound
        assert not list(migrations.clear_old_pages(store._database, store._checkpoints))


def test_scrub_that_misses_free_pages_leaves_them_to_the_next(tmp_path: Path) -> None:
    store: Any = _with_deleted_data_in_pages(place_of("sqlite", tmp_path), later_rows=0)
    checkpoint(store, b"header", b"x" * 100_000)
    steps = migrations.clear_old_pages(store._database, store._checkpoints)
    next(steps)
    store.drop_checkpoints()
    list(steps)
    assert "store.renewed" not in store._database.get_metadata()
    list(store.scrub())
    assert "store.renewed" in store._database.get_metadata()
    assert not _has_secret(tmp_path)
    store.close()


def test_open_removes_zeros_of_interrupted_scrub(tmp_path: Path) -> None:
    place = place_of("sqlite", tmp_path)
    store: Any = _with_deleted_data_in_pages(place, later_rows=0)
    next(migrations.clear_old_pages(store._database, store._checkpoints))
    assert store._database.value("SELECT count(*) FROM chunk")
    # The connection ends, and nothing is tidied up.
    store._database.connection.close()
    store._close_mark()
    store._lock.release()
    with closing(place.open()) as store:
        assert (store.boot.damage, store._database.value("SELECT count(*) FROM chunk")) == ((), 0)
        assert "store.renewed" not in store._database.get_metadata()
