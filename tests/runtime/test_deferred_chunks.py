"""A start leaves packed tables in the checkpoint, which serves them until they are shelved."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from crdtmem import Memory, Policy
from crdtmem.errors import CrdtmemError
from crdtmem.runtime import checkpoints, deferred_chunks
from tests.support.memories import file_contents, with_memory
from tests.support.waiting import eventually

_NAMES = [f"user{number}" for number in range(12)]


def _text(name: str) -> str:
    return f"{name} lives here" + "!" * 2_000


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return a store with two checkpoints, in which packed tables lie between unpacked ones."""
    monkeypatch.setattr(deferred_chunks, "LEAST_CHUNKS", 1)
    monkeypatch.setattr(deferred_chunks, "_AT_ONCE", 5)
    monkeypatch.setattr(checkpoints, "_FIRST_LOOK_US", 3_600_000_000)

    async def fill(memory: Memory) -> None:
        await memory.space("app").set_policy(Policy(facts_per_user=True))
        for name in _NAMES:
            await memory.space("app").facts.of(user=name).add(_text(name))
        await memory.space("wide").put_many({f"k{number}": number for number in range(1_200)})
        await memory.space("app").stream("events").publish("hello")
        memory.engine.replica.packer.catch_up()
        for _ in range(2):
            await memory.runtime.perform(memory.runtime.checkpointer.checkpoint())
        await memory.space("wide").put("k1", "later")

    with_memory(url := f"sqlite:///{tmp_path}/a.db", fill, unpacked_bytes=0)
    return url


async def _check(memory: Memory, names: list[str] = _NAMES) -> None:
    facts = memory.space("app").facts
    for name in names:
        (fact,) = await facts.of(user=name).get_all()
        assert str(await facts.get(fact.id)) == _text(name)
    assert await memory.space("wide").get_many(["k1", "k1199"]) == ["later", 1_199]


def test_start_reads_no_packed_table_and_has_the_state_of_one_that_reads_all(url, monkeypatch):
    digests, read = [], deferred_chunks.DeferredChunks.read
    chunks = []

    def noting(self, first, count):
        chunks.extend(found := read(self, first, count))
        return found

    async def body(memory: Memory) -> None:
        digests.append((memory.engine.state.digest(), memory.engine.loaded_bytes))
        await _check(memory)

    async def deferring(memory: Memory) -> None:
        assert chunks
        assert not any(b"lives here" in chunk for chunk in chunks)
        await body(memory)

    monkeypatch.setattr(deferred_chunks.DeferredChunks, "read", noting)
    monkeypatch.setattr("crdtmem.replica.facts.users._FEW_SPACES", 0)
    with_memory(url, deferring)
    monkeypatch.setattr(deferred_chunks, "LEAST_CHUNKS", 1_000)
    with_memory(url, body)
    assert digests[0] == digests[1]


def test_chunks_are_shelved_in_the_background_beside_reads_and_writes(url, monkeypatch) -> None:
    monkeypatch.setattr(checkpoints, "_FIRST_LOOK_US", 1)

    async def body(memory: Memory) -> None:
        writes = [memory.space("other").put(name, 1) for name in _NAMES]
        await asyncio.gather(_check(memory, _NAMES[::2]), *writes)
        await eventually(lambda: memory.runtime.shelf.shelve_deferred is None, "shelving")
        await memory.runtime.in_store(memory.runtime.store.drop_checkpoints)
        await _check(memory)

    with_memory(url, body)


def test_tables_outlast_new_checkpoints_and_a_store_that_is_opened_again(url) -> None:
    async def body(memory: Memory) -> None:
        runtime = memory.runtime
        await runtime.in_store(runtime.store.reopen)
        await _check(memory, _NAMES[:2])
        assert runtime.shelf.shelve_deferred is not None
        for _ in range(3):
            await runtime.perform(runtime.checkpointer.checkpoint())
        await _check(memory)

    with_memory(url, body)
    with_memory(url, _check)


@pytest.mark.slow
def test_erasure_directly_after_a_start_leaves_no_byte(url, tmp_path, monkeypatch) -> None:
    monkeypatch.undo()
    monkeypatch.setattr(deferred_chunks, "LEAST_CHUNKS", 1)

    async def body(memory: Memory) -> None:
        assert memory.runtime.shelf.shelve_deferred is not None
        await memory.erase("user3", reason="asked")
        await eventually(
            lambda: not any(b"user3 lives" in one for one in file_contents(tmp_path).values()),
            "the scrub",
        )
        await _check(memory, _NAMES[4:])

    with_memory(url, body)


def test_damaged_chunk_stops_the_memory_and_the_next_start_falls_back(url, tmp_path) -> None:
    with closing(sqlite3.connect(tmp_path / "a.db")) as database, database:
        rows = database.execute("SELECT position, data FROM chunk ORDER BY position").fetchall()
        position, data = [row for row in rows if b"user5 lives" in row[1]][-1]
        damaged = data.replace(b"lives", b"loves")
        database.execute("UPDATE chunk SET data = ? WHERE position = ?", (damaged, position))

    async def stopped(memory: Memory) -> None:
        with pytest.raises(CrdtmemError, match="start again"):
            await _check(memory, ["user5"])
        await eventually(lambda: memory.runtime.defect, "the stop")

    async def recovered(memory: Memory) -> None:
        assert memory.runtime.shelf.shelve_deferred is None
        await _check(memory)

    async def deferring(memory: Memory) -> None:
        assert memory.runtime.shelf.shelve_deferred is not None
        await _check(memory)

    for body in (stopped, recovered, deferring):
        with_memory(url, body)
