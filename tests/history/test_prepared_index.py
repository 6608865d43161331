"""``crdtmem restore --index``: the first opening takes the index over, and no later one does."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from crdtmem.history import log_index
from crdtmem.history.log_index import LogIndex
from crdtmem.history.prepared_index import prepare_index
from crdtmem.runtime.recovery import open_engine
from crdtmem.runtime.replica_id_change import RETIRED, Retirement
from crdtmem.store.restore import restore
from crdtmem.store.sqlite.store import SqliteStore
from tests.product_model.doors.command import run_command
from tests.support.memories import opened
from tests.support.waiting import eventually

WRITES = 150


@pytest.fixture
def moments(tmp_path):
    """Write ``old.db``, and return the context after each write of the key ``note``."""

    async def write():
        found = []
        async with await opened(f"sqlite:///{tmp_path}/old.db") as memory:
            for value in range(WRITES):
                await memory.space("team").put("note", value)
                found.append(await memory.joined())
        return found

    return asyncio.run(write())


def _read_past(store, moments):
    """Check every past value; return the number of records that the node had to index itself."""
    indexed, add = [], LogIndex.add

    def noted(index, records):
        indexed.extend(records)
        add(index, records)

    async def read():
        async with await opened(f"sqlite:///{store}") as memory:
            return [
                (await memory.read("team", "register", "note", as_of=moment)).value
                for moment in moments
            ]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LogIndex, "add", noted)
        assert asyncio.run(read()) == list(range(len(moments)))
    return len(indexed)


def _restore(folder, **options):
    run_command("restore", folder / "old.db", folder / "new.db", **options)
    return folder / "new.db"


@pytest.mark.slow
def test_node_rebuilds_index_after_a_plain_restore(tmp_path, moments):
    assert _read_past(_restore(tmp_path), moments) > WRITES


@pytest.mark.slow
def test_node_reads_the_past_without_indexing_after_restore_with_index(tmp_path, moments):
    assert _read_past(_restore(tmp_path, index=True), moments) < 10


@pytest.mark.slow
def test_restore_replaces_a_damaged_index_of_the_former_store(tmp_path, moments):
    (tmp_path / "new.db-index").write_bytes(b"not a database" * 1_000)
    assert _read_past(_restore(tmp_path, index=True), moments) < 10


@pytest.mark.slow
def test_first_opening_keeps_index_and_anchors_hot_keys_without_a_past_read(tmp_path, moments):
    store = _restore(tmp_path, index=True)

    async def open_once():
        async with await opened(f"sqlite:///{store}") as memory:
            log = memory.histories._log
            await eventually(lambda: log._complete_pass, "first pass over the log")
            vector = memory.engine.state.vector.copy()
            return await log.with_index(LogIndex.anchor, (("team",), "note"), vector)

    assert asyncio.run(open_once()) is not None
    assert _read_past(store, moments) < 10


@pytest.mark.slow
def test_node_finishes_an_interrupted_index(tmp_path, moments, monkeypatch):
    def interrupt(count):
        if count == 125:
            raise KeyboardInterrupt

    monkeypatch.setattr(log_index, "_LEG_RECORDS", 50)
    store = tmp_path / "new.db"
    records = restore(tmp_path / "old.db", store)
    with pytest.raises(KeyboardInterrupt):
        prepare_index(store, interrupt)
    assert records - 100 <= _read_past(store, moments) < records - 90


@pytest.mark.slow
def test_later_opening_rebuilds_a_prepared_index(tmp_path, moments):
    # A version that does not know prepared indexes may have changed the log in between.
    store = _restore(tmp_path, index=True)
    first = SqliteStore(f"sqlite:///{store}", store)
    open_engine(first, region="local")
    first.close()
    shutil.copyfile(store, tmp_path / "copy.db")
    shutil.copyfile(tmp_path / "new.db-index", tmp_path / "copy.db-index")
    assert _read_past(store, moments) > WRITES
    assert _read_past(tmp_path / "copy.db", moments) > WRITES


@pytest.mark.slow
def test_node_rebuilds_a_prepared_index_if_the_backup_was_retired(tmp_path, moments):
    # The first opening of such a store may quarantine records from the middle of its log.
    old = SqliteStore(f"sqlite:///{tmp_path}/old.db", tmp_path / "old.db")
    vector = open_engine(old, region="local").state.vector
    old.put_metadata({RETIRED: Retirement("evicted", {}, vector).encode()})
    old.sync()
    old.close()
    assert _read_past(_restore(tmp_path, index=True), moments) > WRITES
