"""Concurrent reads of the log share slices, and keep their own results and errors."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest

from crdtmem.errors import StoreCorrupt
from crdtmem.history.log_indexer import LogIndexer
from crdtmem.history.shared_slices import SLICE_BYTES, SLICE_RECORDS, SharedSlices
from crdtmem.runtime.asyncio_runtime import Runtime
from tests.support.memories import opened
from tests.support.waiting import eventually


class Log:
    """Notes the names of the reads that each slice has run."""

    def __init__(self):
        self.slices = []
        self.shared = SharedSlices(self.in_store)

    async def in_store(self, work):
        await asyncio.sleep(0)
        self.slices.append([])
        work(None)

    def start(self, name, count=1, size=1):
        def work(_):
            self.slices[-1].append(name)
            if name == "damaged":
                raise StoreCorrupt("a record is damaged", hint="restore it")
            return [SimpleNamespace(name=name, data=bytes(size))] * count

        return asyncio.create_task(self.shared.read(work))


@pytest.mark.parametrize(("count", "size"), [(SLICE_RECORDS // 2, 1), (1, SLICE_BYTES // 2)])
def test_slice_ends_at_either_limit(count, size):
    async def scene():
        log = Log()
        results = await asyncio.gather(*[log.start(name, count, size) for name in range(5)])
        assert [records[0].name for records in results] == [0, 1, 2, 3, 4]
        assert log.slices == [[0, 1], [2, 3], [4]]

    asyncio.run(scene())


def test_read_succeeds_behind_a_cancelled_and_a_failed_read():
    async def scene():
        log = Log()
        cancelled, damaged, sound = map(log.start, ("cancelled", "damaged", "sound"))
        await asyncio.sleep(0)
        cancelled.cancel()
        with pytest.raises(StoreCorrupt):
            await damaged
        assert (await sound)[0].name == "sound"
        assert log.slices == [["damaged"], ["sound"]]

    asyncio.run(scene())


def test_past_reads_that_wait_for_the_same_commit_share_a_slice(monkeypatch):
    slices, waiting, aside, records = [], [], Runtime.aside, LogIndexer.records
    keys = [f"k{number}" for number in range(50)]

    @asynccontextmanager
    async def after_a_long_commit(runtime):
        await eventually(lambda: len(waiting) >= len(keys), "all reads wait")
        async with aside(runtime):
            slices.append(1)
            yield

    async def scene():
        async with await opened("memory:") as memory:
            space = memory.space("team")
            for key in keys:
                await space.put(key, key)
            past = partial(memory.read, "team", "register", as_of=await memory.joined())
            await asyncio.gather(*map(space.delete, keys))
            await past(keys[0])
            monkeypatch.setattr(Runtime, "aside", after_a_long_commit)
            monkeypatch.setattr(
                LogIndexer, "records", lambda *of: waiting.append(1) or records(*of)
            )
            assert [one.value for one in await asyncio.gather(*map(past, keys))] == keys

    asyncio.run(scene())
    assert len(slices) < 5
