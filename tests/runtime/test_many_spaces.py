"""A start, a checkpoint, a status and the timers leave packed tables unread."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from crdtmem.crdt import pack_tables
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.policy import HIDDEN_SPACES, Policy
from crdtmem.memory.memory import Memory
from crdtmem.node.access.grant import Grant, Role
from crdtmem.node.handlers import store as store_handlers
from crdtmem.node.handlers.store import memory_status, verify_closed
from crdtmem.runtime import checkpoint_parts, checkpoints
from crdtmem.runtime.checkpoint_due import CheckpointDue
from crdtmem.runtime.checkpoints import Checkpointer
from crdtmem.store import open_store
from crdtmem.store.sql.checkpoint import SqlCheckpoints
from crdtmem.store.verify import no_progress
from tests.support.batches import listen
from tests.support.waiting import eventually

_USERS = 44
_WEEK_MS = 7 * 24 * 3_600_000


def _open(path: Path, unpacked_bytes: int = 0) -> Any:
    return Memory.open(f"sqlite:///{path}", region="eu", unpacked_bytes=unpacked_bytes)


async def _checkpoint(memory: Memory) -> None:
    assert memory.runtime.checkpointer is not None
    await memory.runtime.perform(memory.runtime.checkpointer.checkpoint())


async def _write_user(memory: Memory, user: str) -> None:
    space = memory.space("app", user)
    await asyncio.gather(
        space.facts.of(user=user).add("likes tea", tags=["drinks"]),
        space.put("session", user, ttl_ms=_WEEK_MS),
        space.map("profile").set("name", user),
    )


async def _fill(path: Path) -> tuple[int, int]:
    """Write a store whose checkpoint holds all; return its digest."""
    async with await _open(path) as memory:
        await memory.space("app").set_policy(Policy(quota_keys=10))
        await asyncio.gather(*[_write_user(memory, f"user{number}") for number in range(_USERS)])
        memory.engine.replica.packer.catch_up()
        await _checkpoint(memory)
        return memory.engine.state.digest()


@pytest.fixture
def count(monkeypatch: pytest.MonkeyPatch) -> Callable[[Any, str], list[Any]]:
    """Return a function that begins to record the calls of a function or method."""

    def begin(owner: Any, name: str) -> list[Any]:
        calls: list[Any] = []
        function = getattr(owner, name)

        def counted(*given: Any, **named: Any) -> Any:
            calls.append(given)
            return function(*given, **named)

        monkeypatch.setattr(owner, name, counted)
        return calls

    return begin


def test_start_upkeep_status_and_checkpoint_read_no_packed_table(
    tmp_path: Path, count: Any
) -> None:
    async def story() -> None:
        digest = await _fill(tmp_path / "a.db")
        parsed, writes = count(pack_tables, "_summed"), count(SqlCheckpoints, "write")
        async with await _open(tmp_path / "a.db") as memory:
            engine, runtime = memory.engine, memory.runtime
            state, packing = engine.state, engine.state.packing
            assert (packing.packed_tables, state.digest()) == (3 * _USERS, digest)
            runtime.apply(engine.handle_timeout(runtime.steady_us()))
            engine.collector.take_over(engine.replica.collectible, state)
            assert len(engine.collector) == 0
            await runtime.perform(runtime.checkpointer._retention.run())
            assert engine.reclaimer.index.find(state) == {}
            status = await memory_status(memory)
            assert status["keys"] - status["system_keys"] == 3 * _USERS
            assert len(status["quotas"]) == 1 + _USERS
            assert len(await memory.spaces()) == _USERS
            assert (await memory.usage(("app", "user3")))["keys"] == 3
            await _checkpoint(memory)
            assert (packing.misses, packing.decodings, parsed) == (0, 0, [])
            assert len(writes) < 10
            assert await memory.space("app", "user3").get("session") == "user3"
            assert {one.space for one in packing.unpacked()} - HIDDEN_SPACES <= {("app", "user3")}

    asyncio.run(story())


def test_status_counts_and_lists_what_a_key_covers(tmp_path: Path) -> None:
    async def story() -> None:
        async with await _open(tmp_path / "a.db") as memory:
            for name in ("a/1", "a/2", "a/3", "b"):
                await memory.space(*name.split("/")).put("k", 1)
            await memory.space("a").set_policy(Policy(quota_keys=5))

            async def shown(role: Role, *spaces: tuple[str, ...]) -> tuple[Any, ...]:
                grant = Grant("id", role, spaces, author="ada", kind="person", trust=0)
                status = await memory_status(memory, grant)
                keys = status["keys"] - status["system_keys"], bool(status["system_keys"])
                return status["spaces"], list(status["digests"]), keys, len(status["quotas"])

            assert await shown(Role.ADMIN) == (
                5,
                ["a/1", "a/2", "a/3", "b", "crdtmem"],
                (4, True),
                4,
            )
            assert await shown(Role.READ) == (4, ["a/1", "a/2", "a/3", "b"], (4, False), 4)
            assert await shown(Role.ADMIN, ("a", "3"), ("b",)) == (2, ["a/3", "b"], (2, False), 1)
            assert await shown(Role.ADMIN, ("crdtmem",)) == (0, [], (0, False), 0)

    asyncio.run(story())


@pytest.mark.slow
def test_status_and_verify_list_all_of_many_spaces_unless_brief(tmp_path: Path) -> None:
    names = sorted(f"app/{number}" for number in range(1_100))

    async def story() -> None:
        async with await Memory.open(f"sqlite:///{tmp_path}/a.db") as memory:
            await memory.space("app").set_policy(Policy(quota_keys=5))
            async with memory.transaction() as transaction:
                for name in names:
                    await transaction.space(*name.split("/")).put("k", 1)
            status, brief = await memory_status(memory), await memory_status(memory, brief=True)
            assert list(status["digests"]) == [*names, "crdtmem"]
            assert list(status["quotas"]) == ["app", *names]
            assert status.keys() - brief.keys() == {"digests"}
            assert (len(brief["quotas"]), brief["spaces"]) == (100, 1_101)
            for digest in memory.engine.state.digests.values():
                digest.add_hashed(0, (1, 1))
            assert len(await store_handlers._StoreVerbs(memory, lambda: None)._compare()) == 1_101

    asyncio.run(story())


@pytest.mark.sampled
@pytest.mark.parametrize("fault", ["missing", "damaged", "of another version"])
def test_start_parses_the_chunks_whose_summary_is_unusable(
    tmp_path: Path, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "a.db"
    digest = asyncio.run(_fill(path))
    first = "position = (SELECT min(position) FROM chunk WHERE position & (1 << 31))"
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        if fault == "missing":
            connection.execute(f"DELETE FROM chunk WHERE {first}")
        elif fault == "damaged":
            connection.execute(f"UPDATE chunk SET data = x'00' WHERE {first}")
        else:
            monkeypatch.setattr(checkpoint_parts, "_LAYOUT", 1)

    async def story() -> None:
        async with await _open(path) as memory:
            state = memory.engine.state
            assert (state.digest(), state.packing.packed_tables) == (digest, 3 * _USERS)
            assert memory.engine.summarized_bytes < state.packing.packed_bytes

    asyncio.run(story())


@pytest.mark.slow
def test_start_falls_back_under_the_same_id_if_a_summarized_chunk_is_damaged(
    tmp_path: Path,
) -> None:
    path = tmp_path / "a.db"

    async def held() -> tuple[int, tuple[int, int], int]:
        async with await _open(path) as memory:
            return memory.replica_id, memory.engine.state.digest(), memory.engine.replayed_records

    asyncio.run(_fill(path))
    replica, digest, records = asyncio.run(held())
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("UPDATE chunk SET data = x'00' WHERE position & 0xFFFFFFFF = 100")
    after = asyncio.run(held())
    assert (after[:2], after[2] > records) == ((replica, digest), True)


def test_deep_verify_finds_a_summary_that_differs_from_its_chunks(tmp_path: Path) -> None:
    path = tmp_path / "a.db"

    async def story() -> None:
        async with await _open(path) as memory:
            await memory.space("app").put("k", "x" * 5_000)
            table = memory.engine.state.tables[("app",), DATATYPES["register"].code]
            assert table.packed is not None
            table.adopt(table.packed._replace(digest=(1, 2)))
            await _checkpoint(memory)

    asyncio.run(story())
    with closing(open_store(f"sqlite:///{path}", read_only=True)) as store:
        problems = verify_closed(store, deep=True, progress=no_progress)["problems"]
    assert problems == ["the summaries of the checkpoint differ from its chunks"]


def test_copy_of_a_checkpoint_has_its_chunks_and_summaries(tmp_path: Path) -> None:
    asyncio.run(_fill(tmp_path / "a.db"))
    with closing(open_store(f"sqlite:///{tmp_path}/a.db")) as store:
        original = store.checkpoint()
        assert original is not None
        held = list(checkpoint_parts.with_summaries(original))
        writer, rest = store.begin_checkpoint(original.header), iter(held)
        while checkpoint_parts.copy_some(rest, writer):
            continue
        writer.commit()
        copied = store.checkpoint()
        assert copied is not None
        assert list(checkpoint_parts.with_summaries(copied)) == held
        assert len(list(copied.summaries())) > 2


@pytest.mark.slow
def test_replay_unpacks_only_written_tables_and_packs_them_again(tmp_path: Path) -> None:
    async def story() -> None:
        await _fill(tmp_path / "a.db")
        async with await _open(tmp_path / "a.db") as memory:
            for number in range(5):
                await memory.space("app", f"user{number}").delete("session")
                await memory.space("app", f"user{number}").map("profile").set("city", "Rome")
            digest = memory.engine.state.digest()
        async with await _open(tmp_path / "a.db") as memory:
            state = memory.engine.state
            assert (state.digest(), state.packing.misses) == (digest, 10)
            assert state.packing.packed_tables == 3 * _USERS - 5

    asyncio.run(story())


@pytest.mark.sampled
@pytest.mark.parametrize(("spaces", "is_wanted"), [(2, False), (12, True)])
def test_small_writes_want_a_checkpoint_if_their_replay_would_keep_unpacking(
    tmp_path: Path, spaces: int, is_wanted: bool
) -> None:
    async def story() -> None:
        async with await _open(tmp_path / "a.db", 100_000) as memory:
            state, names = memory.engine.state, [("app", str(number)) for number in range(12)]
            for name in names:
                await memory.space(*name).put("large", "x" * 20_000)
            memory.engine.replica.packer.catch_up()
            due, batches = CheckpointDue(memory.engine, 500_000), listen(memory, 100)
            due.begin((), state)
            for number in range(48):
                await memory.space(*names[number % spaces]).put("small", number)
                due.note_written(batches.pending(), state)
            assert (bool(due), due.is_wanted(state)) == (False, is_wanted)

    asyncio.run(story())


def test_checkpoint_without_summaries_is_replaced_after_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoints, "_LEAST_REST_US", 1_000)

    async def story() -> None:
        async with await _open(tmp_path / "a.db", 1 << 30) as memory:
            for number in range(10):
                await memory.space("app", str(number)).put("k", "x" * 5_000)
            await _checkpoint(memory)
        for written in (1, 0):
            async with await _open(tmp_path / "a.db") as memory:
                checkpointer = Checkpointer(memory.runtime, log_bytes=20_000)
                assert checkpointer.due.is_wanted(memory.engine.state) == bool(written)
                # As after a checkpoint a moment ago.
                checkpointer._rests_until_us = memory.runtime.elapsed_us() + 10_000
                checkpointer.note_written()
                await eventually(
                    lambda one=checkpointer, wanted=written: one.written == wanted and not one.busy,
                    "the checkpoint",
                )
                checkpointer.close()

    asyncio.run(story())
