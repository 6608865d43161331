"""The file of the log's index is closed, however its opening or closing ends."""

from __future__ import annotations

import asyncio
import threading

import pytest

from crdtmem.history.checksummed_rows import ChecksummedRows
from crdtmem.history.log_index import LogIndex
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
