"""The shelf on disk: private, without remains, and harmless when its disk is full or fails."""

from __future__ import annotations

import asyncio
import errno
import os
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from crdtmem.errors import Closed, ConfigError, Defect, StoreCorrupt
from crdtmem.memory.memory import Memory
from crdtmem.runtime import shelf as shelf_module
from crdtmem.runtime.allowance import DEFAULT_BYTES, Squeeze, default_bytes
from crdtmem.runtime.shelf import DiskShelf, Extents
from tests.runtime.packed_memories import checkpoint, play
from tests.support.waiting import eventually

SECRET = b"Ada lives in Rome " * 20


@pytest.fixture(autouse=True)
def _any_disk_has_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shelf_module, "RESERVE_BYTES", 0)


def descriptor_of(shelf: DiskShelf | None) -> int:
    assert shelf is not None
    assert shelf.descriptor is not None
    return shelf.descriptor


def test_extents_never_overlap_and_join_their_gaps() -> None:
    draw, extents, held = random.Random(1), Extents(), dict[int, int]()
    for _ in range(3_000):
        if len(held) > 50:
            start = draw.choice(list(held))
            extents.give_back(start, held.pop(start))
        size = draw.randrange(1, 1_000)
        start = extents.take(size)
        assert all(start + size <= other or other + held[other] <= start for other in held)
        held[start] = size
    assert extents.end < 2 * extents.used_bytes
    for start, size in held.items():
        extents.give_back(start, size)
    assert (extents.end, extents.used_bytes) == (0, 0)


def test_shelf_has_no_name_and_no_readable_byte(tmp_path: Path) -> None:
    shelf = DiskShelf([tmp_path / "missing", tmp_path])
    blob = shelf.put(SECRET)
    assert blob.read() == SECRET
    assert not list(tmp_path.iterdir())
    stored = os.pread(descriptor_of(shelf), 1 << 20, 0)
    assert len(stored) > len(SECRET)
    assert b"Rome" not in stored
    assert not os.get_inheritable(descriptor_of(shelf))
    shelf.close()
    with pytest.raises(Closed):
        blob.read()


def test_threads_share_shelf_and_reuse_its_room(tmp_path: Path) -> None:
    shelf = DiskShelf([tmp_path])

    def work(number: int) -> bool:
        return shelf.put(SECRET + b"%03d" % number).read() == SECRET + b"%03d" % number

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(work, range(400)))
    assert shelf.used_bytes == 0
    assert os.fstat(descriptor_of(shelf)).st_size < 10 * len(SECRET)
    shelf.close()


def test_forked_child_leaves_file_to_parent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shelf = DiskShelf([tmp_path])
    blob = shelf.put(SECRET)
    with monkeypatch.context() as child:
        child.setattr(os, "getpid", lambda: 0)
        assert shelf.put(b"other").read() == b"other"
        with pytest.raises(Closed):
            blob.read()
        shelf.close()
    assert (blob.read(), shelf.used_bytes) == (SECRET, len(SECRET) + 16)
    shelf.close()


def _no_space(*_: Any) -> int:
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize(
    ("owner", "name", "fault"),
    [
        (os, "pwrite", _no_space),
        (os, "pwrite", lambda *_: 3),
        (os, "dup", _no_space),
        (shelf_module, "RESERVE_BYTES", 1 << 70),
    ],
)
def test_chunk_stays_in_memory_while_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, fault: Any
) -> None:
    shelf = DiskShelf([tmp_path])
    with monkeypatch.context() as full:
        full.setattr(owner, name, fault)
        kept = shelf.put(SECRET)
    assert (kept.read(), shelf.failures, shelf.used_bytes) == (SECRET, 1, 0)
    assert shelf.failure is not None
    assert shelf.put(SECRET).read() == SECRET
    assert shelf.failure is None
    shelf.close()


@pytest.mark.parametrize("step", ["read", "write", "checkpoint"])
def test_memory_stops_at_damaged_chunk_and_store_keeps_table(tmp_path: Path, step: str) -> None:
    async def scenario() -> None:
        async with Memory.open(tmp_path / "a.db", unpacked_bytes=0) as memory:
            notes, runtime = memory.space("notes"), memory.runtime
            await notes.put("city", "Rome")
            os.pwrite(descriptor_of(runtime.shelf), b"damage", 5)
            steps: dict[str, Any] = {
                "read": lambda: notes.get("city"),
                "write": lambda: notes.put("age", 36),
                "checkpoint": lambda: checkpoint(memory),
            }
            with pytest.raises((StoreCorrupt, Defect), match="shelf"):
                await steps[step]()
            await eventually(lambda: runtime.defect is not None, "stop")
            with pytest.raises(Defect, match="has stopped: a packed table cannot be read"):
                await notes.get("city")
        async with Memory.open(tmp_path / "a.db") as memory:
            assert await memory.space("notes").get("city") == "Rome"

    play(scenario())


def test_memory_packs_after_reads_and_closes_its_shelf(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))

    async def scenario() -> None:
        async with Memory.open("memory:", unpacked_bytes=50_000) as memory:
            packing, shelf = memory.engine.state.packing, memory.runtime.shelf
            for user in range(20):
                await memory.space(f"u{user}").put("k", "x" * 10_000)
            for user in range(20):
                assert await memory.space(f"u{user}").get("k") == "x" * 10_000
            await eventually(lambda: packing.excess_bytes <= 0, "packing")
            assert os.fstat(descriptor_of(shelf)).st_size > 150_000
        assert shelf is not None
        assert shelf.descriptor is None

    play(scenario())


def test_start_keeps_chunks_packed_beyond_half_of_allowance(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Memory.open(tmp_path / "a.db", unpacked_bytes=1 << 30) as memory:
            for user in range(20):
                await memory.space(f"u{user}").put("k", "x" * 10_000)
            await checkpoint(memory)
            digest = memory.engine.state.digest()
            assert memory.runtime.shelf is not None
            assert memory.runtime.shelf.descriptor is None
        async with Memory.open(tmp_path / "a.db", unpacked_bytes=100_000) as memory:
            state = memory.engine.state
            assert (state.packing.packed_tables, state.packing.misses) == (16, 0)
            assert state.digest() == digest

    play(scenario())


def test_default_allowance_follows_limit_up_to_its_maximum() -> None:
    limits = (None, 0, 512 << 20, 1 << 40)
    expected = [DEFAULT_BYTES, DEFAULT_BYTES, 128 << 20, DEFAULT_BYTES]
    assert list(map(default_bytes, limits)) == expected


def test_room_of_a_commit_follows_the_limit_and_not_a_small_allowance() -> None:
    async def scenario() -> None:
        async with Memory.open("memory://", unpacked_bytes=5_000) as memory:
            Squeeze(memory.runtime, 256 << 20).make_room(0)
            assert memory.engine.replica.packer.overshoot_bytes == 8 << 20

    asyncio.run(scenario())


@pytest.mark.parametrize("wrong", [-1, "1 GiB", 0.5, True])
def test_open_refuses_wrong_allowance(wrong: Any) -> None:
    async def scenario() -> None:
        with pytest.raises(ConfigError, match="unpacked_bytes"):
            await Memory.open("memory:", unpacked_bytes=wrong)

    play(scenario())
