"""A cut of the history keeps what was live at its beginning, and nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from crdtmem import HistoryGap, Memory, StoreFailed
from crdtmem.crdt.redaction import previous_hash_of
from crdtmem.runtime import compaction
from crdtmem.runtime.checkpoints import Checkpointer
from crdtmem.runtime.replica_id_change import Retirement, set_aside
from crdtmem.runtime.rescue_writes import sort_out
from tests.history.past_worlds import small_index
from tests.support.away import between, send_batches, send_snapshot, two_memories
from tests.support.waiting import eventually


async def cut(memory: Memory) -> None:
    """Let the history begin at the present."""
    checkpointer = Checkpointer(memory.runtime, sync_log_bytes=0, retention_us=1)
    for _ in range(3):
        await memory.runtime.perform(checkpointer.checkpoint())


async def log_of(memory: Memory) -> bytes:
    store = memory.runtime.store
    assert (await memory.runtime.in_store(lambda: store.verify(previous_of=previous_hash_of))).sound
    records = await memory.runtime.in_store(lambda: list(store.replay(after_ordinal=0)))
    return b"".join(record.data for record in records)


@asynccontextmanager
async def old_memory(url: str) -> AsyncIterator[Memory]:
    """Yield a memory whose transaction of three values is older than its history; two are live."""
    async with await Memory.open(url, region="eu") as memory:
        async with memory.session(author="ada").transaction() as draft:
            for key in ("city", "drink", "seat"):
                draft.space("s").put(key, f"first {key}")
        await memory.space("s").put("seat", "second seat")
        yield memory


@pytest.mark.parametrize("url", ["memory:", "sqlite:///{}/a.db"])
def test_values_from_before_the_cut_are_read_and_undone_after_they_change(tmp_path, url):
    async def story() -> None:
        async with old_memory(url.format(tmp_path)) as memory:
            space, rogue = memory.space("s"), memory.session(author="rogue").space("s")
            fact = await space.facts.of(user="ann").add("Ann likes tea.")
            await space.counter("calls").increment(5)
            await cut(memory)
            assert b"first seat" not in await log_of(memory)
            before, since = await memory.joined(), between(memory)
            await rogue.put("city", "wrong")
            await rogue.register("drink").delete()
            await rogue.facts.of(user="ann").delete(fact.id)
            await rogue.counter("calls").increment(1_000)
            assert await space.register("city").get(as_of=before) == "first city"
            hits = await space.facts.of(user="ann").recall("tea", as_of=before)
            assert [hit.fact.id for hit in hits] == [fact.id]
            await memory.undo(author="rogue", since=since)
            assert [await space.get(key) for key in ("city", "drink")] == [
                "first city",
                "first drink",
            ]
            assert str(await space.facts.get(fact.id)) == "Ann likes tea."
            assert await space.counter("calls").get() == 5

    asyncio.run(story())


@pytest.mark.slow
def test_log_and_index_level_off_over_many_cuts(tmp_path, monkeypatch):
    monkeypatch.setattr(compaction, "_ROUND_DELTAS", 4)
    monkeypatch.setattr(compaction, "SLICE_RECORDS", 3)

    async def story() -> None:
        async with old_memory(f"sqlite:///{tmp_path}/a.db") as memory:
            space, log, sizes = memory.space("s"), memory.histories._log, []
            for turn in range(6):
                for number in range(12):
                    await space.put(f"k{number % 3}", f"turn {turn}")
                await memory.histories.catch_up()
                await cut(memory)
                # `catch_up` does not wait for a trim that has already begun in the background.
                await eventually(lambda: not (log._may_trim or log._keeping_up), "the trim")
                await memory.histories.catch_up()
                index = log._index
                entries = sum(run.count for run in index._runs._runs)
                sizes.append((len(await log_of(memory)), len(index._waypoints), entries))
            assert all(last <= first + 8 for first, last in zip(sizes[1], sizes[-1], strict=True))
            before = await memory.joined()
            await space.put("city", "Oslo")
            assert await space.register("city").get(as_of=before) == "first city"

    with small_index():
        asyncio.run(story())


@pytest.mark.sampled
@pytest.mark.parametrize("failing", range(6))
def test_compaction_that_fails_at_any_step_leaves_nothing_dead_the_next_time(monkeypatch, failing):
    monkeypatch.setattr(compaction, "SLICE_RECORDS", 1)
    remove, calls = compaction._remove, []

    def remove_or_fail(*given):
        calls.append(given)
        if len(calls) == failing + 1:
            raise StoreFailed("no space")
        remove(*given)

    async def story() -> None:
        async with old_memory("memory:") as memory:
            await cut(memory)
            for value in ("second city", "third city", "fourth city"):
                await memory.space("s").put("city", value)
            for key in ("city", "seat"):
                await memory.space("s").register(key).delete()
            monkeypatch.setattr(compaction, "_remove", remove_or_fail)
            with pytest.raises(StoreFailed):
                await cut(memory)
            await cut(memory)
            held = await log_of(memory)
            assert b"first drink" in held
            assert not [dead for dead in (b" city", b" seat") if dead in held]

    asyncio.run(story())


def test_values_that_a_gap_has_removed_are_not_kept():
    async def story() -> None:
        async with two_memories() as (present, away):
            await away.space("s").put("city", "first city")
            await send_snapshot(away, present)
            await present.space("s").put("city", "second city")
            await send_snapshot(present, away)
            await away.space("s").put("later", 1)
            await cut(away)
            assert b"first city" not in await log_of(away)
            before = await away.joined()
            await away.space("s").put("city", "third city")
            with pytest.raises(HistoryGap):
                await away.space("s").register("city").get(as_of=before)

    asyncio.run(story())


@pytest.mark.parametrize("failing", range(1, 5))
def test_repeated_compaction_does_not_take_its_own_deletions_for_a_gap(monkeypatch, failing):
    monkeypatch.setattr(compaction, "SLICE_RECORDS", 1)
    remove, calls = compaction._remove, []

    def remove_and_fail(*given):
        remove(*given)
        calls.append(given)
        if len(calls) == failing:
            raise StoreFailed("no space")

    async def story() -> None:
        async with two_memories() as (present, away):
            await present.space("s").put("city", "first city")
            await present.space("s").put("seat", 1)
            await send_batches(present, away)
            # The log is that of a filled gap: it has all batches that the snapshot covers.
            await send_snapshot(present, away)
            await away.space("s").put("seat", 2)
            monkeypatch.setattr(compaction, "_remove", remove_and_fail)
            with pytest.raises(StoreFailed):
                await cut(away)
            await cut(away)
            before = await away.joined()
            await away.space("s").put("city", "second city")
            assert await away.space("s").register("city").get(as_of=before) == "first city"

    asyncio.run(story())


def test_rescue_lists_no_kept_batch_as_unclear():
    async def story() -> None:
        async with old_memory("memory:") as memory:
            for number in range(3):
                await memory.space("s").put("hot", number)
                await memory.space("s").put(f"old {number}", number)
            await cut(memory)
            await memory.space("s").put("valid", 1)
            engine, store = memory.engine, memory.runtime.store
            valid, tips = engine.state.vector.copy(), dict(engine.replica.tips)
            await memory.space("s").put("lost", 1)

            def retire():
                set_aside(store, Retirement("evicted", dict(valid), engine.state.vector.copy()))
                return sort_out(store, {engine.replica_id}, valid, tips)

            chains = await memory.runtime.in_store(retire)
            assert chains
            assert not any(chain.unclear for chain in chains)

    asyncio.run(story())
