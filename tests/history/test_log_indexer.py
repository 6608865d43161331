"""The log's index is rebuilt in few slices, and its file is closed however its use ends."""

from __future__ import annotations

import asyncio
import threading
from functools import partial
from random import Random

import pytest

from crdtmem.history.checksummed_rows import ChecksummedRows
from crdtmem.history.log_index import LogIndex
from crdtmem.runtime.compaction import SLICE_BYTES, SLICE_RECORDS
from tests.support.memories import opened
from tests.support.waiting import PATIENCE_S, eventually


class Files:
    """Notes each index file that is opened, and holds its opening back until ``proceed`` is set."""

    def __init__(self, monkeypatch):
        self.all, self.proceed = [], threading.Event()
        load = LogIndex._load

        def held_back(index):
            self.all.append(index._rows)
            assert self.proceed.wait(PATIENCE_S)
            load(index)

        monkeypatch.setattr(LogIndex, "_load", held_back)

    def open(self):
        return [rows._connection is not None for rows in self.all]


@pytest.fixture
def files(monkeypatch):
    return Files(monkeypatch)


async def _past_read(memory):
    await memory.space("team").put("city", "Rome")
    reading = await memory.read("team", "register", "city", as_of=await memory.joined())
    return reading.value


async def _cancel_during_opening(memory, files):
    reading = asyncio.create_task(memory.histories._log.catch_up())
    await eventually(lambda: files.all, "opening of the index")
    reading.cancel()
    await asyncio.wait({reading})
    files.proceed.set()


def test_memory_closes_index_whose_opening_was_cancelled(tmp_path, files):
    async def scene():
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            await _cancel_during_opening(memory, files)

    asyncio.run(scene())
    assert files.open() == [False]


def test_past_read_keeps_index_file_after_its_opening_was_cancelled(tmp_path, files):
    async def scene():
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            await _cancel_during_opening(memory, files)
            await memory.histories._log.catch_up()
            assert files.open() == [False, True]
            assert await _past_read(memory) == "Rome"

    asyncio.run(scene())


def test_memory_closes_index_whose_last_write_fails(tmp_path, files, monkeypatch):
    def full_disk(rows, *_):
        raise rows.damaged("database or disk is full")

    async def scene():
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            assert await _past_read(memory) == "Rome"
            await memory.histories._log.catch_up()
            monkeypatch.setattr(ChecksummedRows, "put", full_disk)

    files.proceed.set()
    asyncio.run(scene())
    assert files.open() == [False]


def _slices_of_rebuild(tmp_path, monkeypatch, values):
    """Commit each value by itself, delete the index, and return the slices of its rebuild."""
    url, slices, add = f"sqlite:///{tmp_path}/agents.db", [], LogIndex.add

    def noted(index, records):
        slices.append(records)
        add(index, records)

    async def scene():
        async with await opened(url) as memory:
            await memory.space("team").put("note", "first")
            moment = await memory.joined()
            for value in values:
                await memory.space("team").put("note", value)
        for file in tmp_path.glob("agents.db-index*"):
            file.unlink()
        monkeypatch.setattr(LogIndex, "add", noted)
        async with await opened(url) as memory:
            assert (await memory.read("team", "register", "note", as_of=moment)).value == "first"

    asyncio.run(scene())
    assert sum(map(len, slices)) > len(values)
    return slices


@pytest.mark.slow
def test_rebuild_reads_many_small_records_in_one_slice(tmp_path, monkeypatch):
    # On a busy node each slice waits for a commit, and all reads of the past wait for the last one.
    slices = _slices_of_rebuild(tmp_path, monkeypatch, range(3 * SLICE_RECORDS))
    assert len(slices[0]) > 3 * SLICE_RECORDS


def test_rebuild_ends_a_slice_of_large_records_at_the_byte_limit(tmp_path, monkeypatch):
    values = [Random(seed).randbytes(SLICE_BYTES // 20) for seed in range(50)]
    slices = _slices_of_rebuild(tmp_path, monkeypatch, values)
    assert len(slices) >= 3
    assert all(sum(len(record.data) for record in one[:-1]) < SLICE_BYTES for one in slices)


@pytest.mark.sampled
@pytest.mark.parametrize("reopens", [False, True])
@pytest.mark.parametrize("keeps_commits", [False, True])
def test_key_has_records_as_soon_as_its_write_returns(
    tmp_path, monkeypatch, reopens, keeps_commits
):
    url = f"sqlite:///{tmp_path}/agents.db"
    if not keeps_commits:
        monkeypatch.setattr("crdtmem.history.log_indexer._RECENT_BYTES", 5_000)

    async def write_and_look(memory, numbers):
        lacks = partial(memory.histories.lacks_records, ("team",))
        for number in numbers:
            keys = [f"{number} {at}" for at in range(1 + number % 5)]
            assert all([await lacks(key) for key in keys])
            for key in keys:
                await memory.space("team").put(key, "Rome")
            assert not any([await lacks(key) for key in (*keys, "0 0")])

    async def scene():
        async with await opened(url) as memory:
            await write_and_look(memory, range(10))
            await memory.space("team").put("last", "Oslo")
            if not reopens:
                assert not await memory.histories.lacks_records(("team",), "last")
                assert memory.histories._log.backlog == 0
                return
        async with await opened(url) as memory:
            assert not await memory.histories.lacks_records(("team",), "last")
            await write_and_look(memory, range(10, 15))

    asyncio.run(scene())
