"""The store's thread ends with its memory, closed or forgotten."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from crdtmem import Memory
from crdtmem.errors import Closed
from tests.support.waiting import wait_until


def _threads() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name == "crdtmem-store"}


def test_thread_of_closed_memory_ends_and_refuses_work() -> None:
    async def scenario() -> None:
        before = _threads()
        memory = await Memory.open("memory:", tune_gc=False)
        assert len(_threads() - before) == 1
        await memory.close()
        assert not _threads() - before
        with pytest.raises(Closed):
            memory.runtime.in_store(memory.runtime.store.last_ordinal)

    asyncio.run(scenario())


@pytest.mark.slow
def test_thread_of_forgotten_memory_ends() -> None:
    async def scenario() -> None:
        memory = await Memory.open("memory:", tune_gc=False)
        await memory.space("a").put("k", 1)

    before = _threads()
    asyncio.run(scenario())

    def has_ended() -> bool:
        # Again and again: the thread holds its last work, and so the memory, for a moment.
        gc.collect()
        return not _threads() - before

    wait_until(has_ended, "end of the thread")


def test_work_of_cancelled_caller_is_not_begun() -> None:
    async def scenario() -> None:
        begun: list[int] = []
        free = threading.Event()
        async with Memory.open("memory:", tune_gc=False) as memory:
            first = memory.runtime.in_store(free.wait)
            memory.runtime.in_store(lambda: begun.append(1)).cancel()
            free.set()
            await first
            await memory.runtime.in_store(lambda: begun.append(2))
        assert begun == [2]

    asyncio.run(scenario())


@pytest.mark.slow
def test_program_that_leaves_memory_open_finishes_its_writes(tmp_path: Path) -> None:
    program = """
import asyncio, os, sys
from crdtmem import Memory

def write(file):
    os.write(file, b"x")
    os.fsync(file)

async def main():
    memory = await Memory.open("memory:", tune_gc=False)
    file = os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY)
    for _ in range(300):
        memory.runtime.in_store(lambda: write(file))
    return memory

memory = asyncio.run(main())
"""
    written = tmp_path / "written"
    subprocess.run([sys.executable, "-c", program, written], check=True, timeout=50)
    assert written.stat().st_size == 300
