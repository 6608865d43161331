"""Finished tasks lie on the shelf, and every call answers as if they did not."""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory, Policy
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.merge_states import Merge, merge_states
from crdtmem.crdt.pack_tables import load_packed
from crdtmem.crdt.shelved_entries import (
    BLOCK_ENTRIES,
    LEAST_ENTRIES,
    Block,
    ShelvedEntry,
    blocks_in,
)
from crdtmem.crdt.slices import finish
from crdtmem.crdt.snapshot import encode_chunks
from tests.support.waiting import eventually, set_clock_ahead

_HOUR_MS = 3_600_000


def _slots(memory: Memory, space: str = "team") -> dict[str, Any]:
    return memory.engine.state.table((space, "tasks"), REGISTER).slots


def _shelved(memory: Memory) -> Counter[str]:
    held = _slots(memory).items()
    return Counter(key.partition("/")[0] for key, slot in held if type(slot) is ShelvedEntry)


async def _finish(tasks: Any, values: Any) -> None:
    async def one(value: Any) -> None:
        await tasks.add(value)
        task = await tasks.claim(timeout_ms=60_000)
        await tasks.done(task, f"result of {task.value}", timeout_ms=60_000)

    await asyncio.gather(*map(one, values))


@pytest.mark.slow
def test_finished_tasks_are_shelved_beside_open_ones_and_read_as_before(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Memory.open(tmp_path / "a.db") as memory:
            tasks = memory.space("team").tasks
            await _finish(tasks, range(BLOCK_ENTRIES + 9))
            await tasks.add("open")
            assert _shelved(memory) == {"task": BLOCK_ENTRIES, "request": 2 * BLOCK_ENTRIES}
            listed, digest = await tasks.list(), memory.engine.state.digest()
            assert {task.result for task in listed if task.state == "done"} == {
                f"result of {number}" for number in range(BLOCK_ENTRIES + 9)
            }
            await memory.runtime.perform(memory.runtime.checkpointer.checkpoint_when_free())
        async with Memory.open(tmp_path / "a.db") as memory:
            tasks = memory.space("team").tasks
            assert _shelved(memory)["task"] == BLOCK_ENTRIES + 9
            assert (await tasks.list(), memory.engine.state.digest()) == (listed, digest)
            await tasks.remove(listed[0].id)
            assert (await tasks.counts()).done == BLOCK_ENTRIES + 8
            assert (await tasks.claim()).value == "open"

    asyncio.run(scenario())


@pytest.mark.sampled
@pytest.mark.parametrize("restarts", [False, True])
def test_shelved_task_is_removed_at_the_time_that_its_policy_gave(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    # Sweeps then replace the items of single entries by those of blocks.
    monkeypatch.setattr("crdtmem.replica.expiry._LEAST_SWEPT", 4)

    async def left_after(memory: Memory, hours: float, count: int) -> None:
        set_clock_ahead(monkeypatch, int(hours * _HOUR_MS))
        assert (await memory.space("team").tasks.counts()).done == count
        await memory.space("team").put("wakes", "the timer")
        await eventually(lambda: len(_slots(memory)) == count, "the removal")

    async def scenario() -> None:
        memory = await Memory.open(tmp_path / "a.db", unpacked_bytes=0)
        team = memory.space("team")
        await _finish(team.tasks, range(5))
        await team.set_policy(Policy(tasks_hours=2))
        await _finish(team.tasks, range(12))
        assert (await team.tasks.counts()).done == 17
        if restarts:
            await memory.close()
            memory = await Memory.open(tmp_path / "a.db")
        async with memory:
            await left_after(memory, 1.9, 17)
            await left_after(memory, 0.2, 5)
            await left_after(memory, 7 * 24 - 2, 0)

    asyncio.run(scenario())


@pytest.mark.slow
def test_erasure_takes_a_task_and_an_author_out_of_their_blocks(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Memory.open(tmp_path / "a.db") as memory:
            await _finish(memory.session(about="mira").space("team").tasks, ["zanzibar"])
            await _finish(memory.session(author="mira").space("team").tasks, ["kept"])
            await _finish(memory.space("team").tasks, range(12))
        async with Memory.open(tmp_path / "a.db") as memory:

            def chunks() -> bytes:
                blocks = blocks_in(_slots(memory).values())
                return b"".join([chunk for one in blocks for chunk in one.packed.chunks()])

            assert _shelved(memory)["task"] == 14
            assert b"zanzibar" in chunks()
            await memory.erase("mira", reason="asked", replace=["mira"])
            await eventually(lambda: b"zanzibar" not in chunks(), "new blocks")
            assert _shelved(memory)["task"] >= 12
            values = [task.value for task in await memory.space("team").tasks.list()]
            assert "zanzibar" not in values
            assert set(range(12)) <= set(values)
            assert "mira" not in {slot[2].author for slot in _slots(memory).values()}

    asyncio.run(scenario())


@pytest.mark.deep
def test_finished_task_takes_under_300_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def held_bytes(count: int) -> int:
        path = tmp_path / f"{count}.db"
        async with Memory.open(path) as memory:
            await _finish(memory.space("team").tasks, range(count))
            set_clock_ahead(monkeypatch, _HOUR_MS)
            await memory.space("team").put("wakes", "the timer")
            await eventually(lambda: len(_slots(memory)) == count, "the removal of the answers")
            await memory.runtime.perform(memory.runtime.checkpointer.checkpoint_when_free())
        tracemalloc.start()
        try:
            async with Memory.open(path) as memory:
                assert (await memory.space("team").tasks.counts()).done == count
                gc.collect()
                return tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()

    few, many = [asyncio.run(held_bytes(count)) for count in (300, 1_000)]
    assert (many - few) / 700 < 300


def test_snapshot_arrives_shelved_and_merges_without_reading_the_shelf(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario() -> None:
        async with Memory.open("memory:") as memory:
            await _finish(memory.space("team").tasks, range(LEAST_ENTRIES))
            state = memory.engine.state
            sent, newcomer = state.beside(), state.beside()
            for chunk in encode_chunks(state):
                load_packed(sent, chunk)
            sent.vector = state.vector
            with monkeypatch.context() as patches:
                patches.delattr(Block, "entry")
                for _ in range(2):
                    merge = Merge(newcomer)
                    finish(merge_states(merge, sent))
                    merge.publish()
                    newcomer.vector = state.vector
            held = newcomer.table(("team", "tasks"), REGISTER).slots
            assert set(map(type, held.values())) == {ShelvedEntry}
            assert (held, newcomer.digest()) == (_slots(memory), state.digest())

    asyncio.run(scenario())
