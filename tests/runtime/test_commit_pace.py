"""Tests where a commit runs: on the event loop, or on the store's thread."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from crdtmem.memory.memory import Memory
from crdtmem.runtime import asyncio_runtime
from crdtmem.runtime.commit_pace import CommitPace
from crdtmem.store.sqlite import database as sqlite_database
from tests.support.memories import fresh_url, with_memory
from tests.support.waiting import eventually


def _threads_of_commits(memory: Memory) -> list[bool]:
    """Return a list that notes for each commit whether it runs on this thread."""
    here, on_loop = threading.current_thread(), []
    sync = memory.runtime.store.sync

    def noting() -> None:
        on_loop.append(threading.current_thread() is here)
        sync()

    memory.runtime.store.sync = noting  # type: ignore[method-assign]
    return on_loop


def test_commit_runs_on_the_loop_only_if_small_and_the_store_is_free() -> None:
    async def body(memory: Memory) -> None:
        space, runtime = memory.space("s"), memory.runtime
        runtime._pace = CommitPace()
        on_loop = _threads_of_commits(memory)
        await space.put("first", 1)
        await space.put("small", 1)
        await space.put("large", "x" * 100_000)
        busy = threading.Event()
        reading = runtime.in_store(busy.wait)
        writing = asyncio.ensure_future(space.put("behind", 1))
        await asyncio.sleep(0)
        busy.set()
        await asyncio.gather(reading, writing)
        assert on_loop == [False, True, False, False]

    with_memory(fresh_url(), body)


def test_lone_writer_holds_the_loop_for_a_short_time(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(memory: Memory) -> None:
        space, runtime = memory.space("s"), memory.runtime
        # On a busy machine a commit may take so long that the next ones leave the loop.
        monkeypatch.setattr(CommitPace, "note", lambda pace, _: setattr(pace, "_recent_us", 0))
        await space.put("first", 0)
        now_us, turns = runtime.steady_us(), 0

        def passes() -> int:
            nonlocal now_us
            now_us += 100
            return now_us

        def count() -> None:
            nonlocal turns
            turns += 1
            asyncio.get_running_loop().call_soon(count)

        monkeypatch.setattr(runtime, "steady_us", passes)
        count()
        for number in range(100):
            await space.put("k", number)
        assert 20 < turns < 100

    with_memory(fresh_url(), body)


def test_writers_that_follow_a_lone_one_share_commits() -> None:
    async def write(memory: Memory, name: str) -> None:
        for number in range(10):
            await memory.space("s").put(name, number)

    async def body(memory: Memory) -> None:
        await write(memory, "alone")
        commits = _threads_of_commits(memory)
        await asyncio.gather(*(write(memory, str(number)) for number in range(20)))
        assert len(commits) == 10

    with_memory(fresh_url(), body)


def test_commits_return_to_the_thread_while_the_disk_is_slow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(memory: Memory) -> None:
        space, pace = memory.space("s"), memory.runtime._pace
        await space.put("k", 0)
        on_loop = _threads_of_commits(memory)
        pace.note(20_000)
        # The disk is quick again. On a busy machine the measured times would stay long.
        note = CommitPace.note
        monkeypatch.setattr(CommitPace, "note", lambda pace, _: note(pace, 50))
        for number in range(50):
            await space.put("k", number)
        assert on_loop.index(True) > 10

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("size", [10, 10_000])
def test_write_ahead_log_is_moved_on_the_thread_under_steady_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    monkeypatch.setattr(asyncio_runtime, "_IDLE_S", 1_000)
    monkeypatch.setattr(sqlite_database, "_SETTLE_AFTER_BYTES", 200_000)
    monkeypatch.setattr(sqlite_database, "_SETTLE_IDLE_BYTES", 50_000)
    moved_by: list[str] = []
    settle = sqlite_database.SqliteDatabase.settle

    def noting(database: sqlite_database.SqliteDatabase) -> None:
        moved_by.append(threading.current_thread().name)
        settle(database)

    async def body(memory: Memory) -> None:
        monkeypatch.setattr(sqlite_database.SqliteDatabase, "settle", noting)
        for number in range(40):
            await memory.space("s").put("k", f"{number}" * size)
        assert len(moved_by) >= 3
        assert set(moved_by) == {"crdtmem-store"}

    with_memory(f"sqlite:///{tmp_path}/store.db", body)


def test_interrupt_during_commit_on_the_loop_leaves_it_in_doubt_and_passes_on() -> None:
    async def body(memory: Memory) -> None:
        done: list[Any] = []

        def interrupted() -> None:
            raise KeyboardInterrupt

        await eventually(lambda: memory.runtime._thread.is_free, "free store")
        with pytest.raises(KeyboardInterrupt) as raised:
            memory.runtime.run_at_once(interrupted, lambda _, error: done.append(error))
        assert done == [raised.value]

    with_memory(fresh_url(), body)
