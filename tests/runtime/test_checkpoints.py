"""Checkpoints bound what a restart replays, and what the disk keeps."""

from __future__ import annotations

import asyncio
from itertools import pairwise, repeat
from pathlib import Path

import pytest

from crdtmem.errors import HistoryGap
from crdtmem.memory.memory import Memory
from crdtmem.runtime import history_cuts
from crdtmem.runtime.checkpoint_due import LOG_BYTES, CheckpointDue
from crdtmem.runtime.checkpoints import Checkpointer
from tests.support.batches import listen
from tests.support.waiting import set_clock_ahead


async def _rounds(memory: Memory, checkpointer: Checkpointer, rounds: int) -> None:
    space = memory.space("notes")
    for number in range(rounds):
        await asyncio.gather(*(space.put(f"k{key}", [number, key]) for key in range(20)))
        await memory.runtime.perform(checkpointer.checkpoint())


async def _reopened(url: str) -> dict[str, object]:
    async with await Memory.open(url, region="eu") as memory:
        space = memory.space("notes")
        return {key: await space.get(key) for key in await space.keys()}


def test_history_that_is_older_than_its_retention_leaves_the_disk(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/a.db"

    async def story() -> None:
        async with await Memory.open(url, region="eu") as memory:
            store = memory.runtime.store
            brief = Checkpointer(memory.runtime, sync_log_bytes=1, retention_us=1)
            await _rounds(memory, brief, 4)
            assert store.history_floors()[memory.replica_id] > 20
            assert store.floors()[memory.replica_id] > 20
        expected = {f"k{key}": [3, key] for key in range(20)}
        assert await _reopened(url) == expected

    asyncio.run(story())


def test_requested_checkpoint_waits_for_the_running_one(tmp_path: Path) -> None:
    async def story() -> None:
        async with await Memory.open(f"sqlite:///{tmp_path}/a.db", region="eu") as memory:
            checkpointer, perform = Checkpointer(memory.runtime), memory.runtime.perform
            await memory.space("notes").put("k", 1)
            await asyncio.gather(
                perform(checkpointer.checkpoint()), perform(checkpointer.checkpoint_when_free())
            )
            assert checkpointer.written == 2

    asyncio.run(story())


def test_retention_of_zero_keeps_all_history(tmp_path: Path) -> None:
    async def story() -> None:
        async with await Memory.open(f"sqlite:///{tmp_path}/a.db", region="eu") as memory:
            for_ever = Checkpointer(memory.runtime, sync_log_bytes=1, retention_us=0)
            await _rounds(memory, for_ever, 4)
            assert memory.runtime.store.history_floors()[memory.replica_id] == 1

    asyncio.run(story())


_HOUR_US = 3_600 * 1_000_000


@pytest.mark.parametrize("is_deadline", [False, True])
def test_history_of_a_small_idle_store_ends_only_at_a_deadline(tmp_path, monkeypatch, is_deadline):
    async def story() -> None:
        async with await Memory.open(f"sqlite:///{tmp_path}/a.db", region="eu") as memory:
            runtime, city = memory.runtime, memory.space("team").register("city")
            keeper = Checkpointer(runtime, retention_us=30 * _HOUR_US, is_deadline=is_deadline)
            first = (await city.set("Rome")).context
            await city.set("Oslo")
            for hour in range(33):
                set_clock_ahead(monkeypatch, _HOUR_US // 1_000 if hour else 0)
                await runtime.perform(keeper.meet_deadline())
                if hour < 30 or not is_deadline:
                    assert (await city.read(as_of=first)).value == "Rome"
            assert keeper.written == 2
            if is_deadline:
                with pytest.raises(HistoryGap):
                    await city.read(as_of=first)
            assert await city.get() == "Oslo"

    asyncio.run(story())


@pytest.mark.slow
def test_history_ends_although_checkpoints_outnumber_the_stored_points(tmp_path, monkeypatch):
    monkeypatch.setattr(history_cuts, "_HISTORY_POINTS", 6)

    async def story() -> None:
        async with await Memory.open(f"sqlite:///{tmp_path}/a.db", region="eu") as memory:
            runtime = memory.runtime
            keeper = Checkpointer(runtime, sync_log_bytes=1, retention_us=20 * _HOUR_US)
            for hour in range(50):
                set_clock_ahead(monkeypatch, _HOUR_US // 1_000 if hour else 0)
                await memory.space("team").put("hour", hour)
                await runtime.perform(keeper.checkpoint())
            kept = memory.engine.state.vector[memory.replica_id]
            assert 20 <= kept - runtime.store.history_floors()[memory.replica_id] + 1 <= 30

    asyncio.run(story())


def test_history_within_its_retention_is_kept(tmp_path: Path) -> None:
    async def story() -> None:
        async with await Memory.open(f"sqlite:///{tmp_path}/a.db", region="eu") as memory:
            await _rounds(memory, Checkpointer(memory.runtime, sync_log_bytes=1), 4)
            assert memory.runtime.store.history_floors()[memory.replica_id] == 1

    asyncio.run(story())


def test_grown_log_starts_a_checkpoint(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/a.db"

    async def story() -> None:
        async with await Memory.open(url, region="eu") as memory:
            memory.runtime.checkpointer = Checkpointer(memory.runtime, log_bytes=1_000)
            number = 0
            while not memory.runtime.checkpointer.written:
                number += 1
                await memory.space("notes").put(f"k{number}", "x" * 100)
            assert memory.runtime.store.checkpoint() is not None
        assert len(await _reopened(url)) == number

    asyncio.run(story())


@pytest.mark.slow
def test_replayed_log_counts_towards_the_next_checkpoint(tmp_path: Path) -> None:
    """Runs that are each too short for a checkpoint do not replay ever more."""
    url = f"sqlite:///{tmp_path}/a.db"

    async def life() -> int:
        """One life that ends before it has written a checkpoint's worth of log."""
        async with await Memory.open(url, region="eu") as memory:
            checkpointer = Checkpointer(memory.runtime, log_bytes=1_000)
            memory.runtime.checkpointer = checkpointer
            await memory.space("notes").put("k", "x" * 400)
            while checkpointer.busy:
                await memory.space("notes").put("k", "")
            return memory.runtime.engine.replayed_bytes

    replayed = [asyncio.run(life()) for _ in range(12)]
    assert max(replayed) < 4_000
    assert any(later < earlier for earlier, later in pairwise(replayed))


def test_large_state_delays_checkpoint_until_log_has_its_size(tmp_path: Path) -> None:
    """Checkpoints of a large state, each after a little log, wrote thirty times what users did."""
    url = f"sqlite:///{tmp_path}/a.db"
    keys = 40

    async def life(*, fill: bool) -> None:
        async with await Memory.open(url, region="eu") as memory:
            space = memory.space("notes")
            if fill:
                await space.put_many({f"k{number}": "x" * 1_000 for number in range(keys)})
                checkpointer = Checkpointer(memory.runtime, log_bytes=1_000)
                await memory.runtime.perform(checkpointer.checkpoint())
            else:
                # What a start loaded counts as much as what was written in this life.
                checkpointer = Checkpointer(memory.runtime, log_bytes=1_000)
            memory.runtime.checkpointer = checkpointer
            before = checkpointer.written
            for number in range(keys // 2 if fill else keys // 4):
                await space.put(f"k{number}", "y" * 1_000)
                assert not checkpointer.busy
            assert checkpointer.written == before
            if not fill:
                while checkpointer.written == before:
                    await space.put("k", "z" * 1_000)

    asyncio.run(life(fill=True))
    asyncio.run(life(fill=False))


def test_many_small_records_make_a_checkpoint_due(tmp_path: Path) -> None:
    """A key that was written a million times took 12 s to start, from 30 MB of log."""

    async def story() -> None:
        async with await Memory.open(f"sqlite:///{tmp_path}/a.db", region="eu") as memory:
            # The first batch also holds the replica's admission, so it is no small record.
            await memory.space("notes").put("k", 0)
            subscription = listen(memory, 10)
            await memory.space("notes").put("k", 1)
            batch = await subscription.next()
            due, written = CheckpointDue(memory.engine, LOG_BYTES), 0
            while not due:
                due.note_written(repeat(batch, 1_000), memory.engine.state)
                written += 1_000
            assert written * len(batch.data) < LOG_BYTES / 5
            due.begin((), memory.engine.state)
            assert not due

    asyncio.run(story())
