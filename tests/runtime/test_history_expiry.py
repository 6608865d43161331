"""History older than a space's policy allows is erased from the disk; all else stays readable."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Context, HistoryGap, Memory, Policy
from crdtmem.api.facts import Facts
from crdtmem.errors import Closed
from crdtmem.recall import index_scrubber, indexer
from crdtmem.runtime import checkpoints
from crdtmem.runtime.executor import Done
from crdtmem.store.memory_disk import MemoryDisk
from tests.history.past_worlds import small_index
from tests.support.memories import crash, file_contents, fresh_url, opened, store_of
from tests.support.waiting import eventually

_DAY_US = 24 * 3_600 * 1_000_000
_TEAM = ("team", "notes")


class _Calendar:
    """A memory for which days pass at once."""

    def __init__(self, memory: Memory, day: int) -> None:
        self.memory = memory
        self.day = day
        runtime = memory.runtime
        wall_us, elapsed_us = runtime.wall_us, runtime.elapsed_us
        runtime.elapsed_us = lambda: elapsed_us() + self.day * _DAY_US  # type: ignore[method-assign]
        runtime.wall_us = lambda: wall_us() + self.day * _DAY_US  # type: ignore[method-assign]

    async def checkpoint(self, day: int) -> None:
        self.day = day
        runtime = self.memory.runtime
        assert runtime.checkpointer is not None
        await runtime.perform(runtime.checkpointer.checkpoint())

    async def was(self, key: str, moment: Context, space: tuple[str, ...] = _TEAM) -> Any:
        return await self.memory.space(*space).register(key).get(as_of=moment)


@asynccontextmanager
async def _calendar(url: str, day: int = 0) -> AsyncIterator[_Calendar]:
    async with await opened(url) as memory:
        yield _Calendar(memory, day)


def _files_with(folder: Path, text: str) -> list[str]:
    """Return the files that hold a text, of all in a folder."""
    found = file_contents(folder)
    assert found
    return [path.name for path, data in found.items() if text.encode() in data]


async def _story(calendar: _Calendar) -> tuple[Context, Context]:
    """Write and overwrite on the first day, and overwrite again on the fifth; return moments."""
    memory = calendar.memory
    notes, others = memory.space(*_TEAM), memory.space("others")
    await notes.set_policy(Policy(history_days=7))
    async with memory.transaction() as both:
        both.space(*_TEAM).put("city", "ancient Rome")
        both.space(*_TEAM).put("river", "lasting Tiber")
        both.space("others").put("city", "foreign Rome")
    early = await memory.joined()
    await notes.put("city", "Oslo")
    await others.put("city", "foreign Oslo")
    await notes.put("secret key", 1)
    await notes.delete("secret key")
    first_day = await memory.joined()
    calendar.day = 5
    await notes.put("river", "Akerselva")
    return early, first_day


def test_overwritten_values_are_erased_after_the_days_of_the_policy(tmp_path: Path) -> None:
    async def story() -> None:
        async with _calendar(f"sqlite:///{tmp_path}/a.db") as calendar:
            early, first_day = await _story(calendar)
            await calendar.checkpoint(6)
            assert await calendar.was("city", early) == "ancient Rome"
            assert _files_with(tmp_path, "ancient Rome")
            await calendar.checkpoint(8)
            with pytest.raises(HistoryGap) as gap:
                await calendar.was("city", early)
            assert Context.parse(gap.value.details["resume"]) == first_day
            for text in ("ancient Rome", "secret key"):
                assert not _files_with(tmp_path, text)
            # What was overwritten later can still be asked for, however old it is.
            assert await calendar.was("river", first_day) == "lasting Tiber"
            assert await calendar.was("city", first_day) == "Oslo"
            await calendar.checkpoint(13)
            assert not _files_with(tmp_path, "lasting Tiber")
            assert await calendar.memory.space(*_TEAM).get("river") == "Akerselva"

    asyncio.run(story())


def test_values_below_the_space_of_the_policy_are_erased_too(tmp_path: Path) -> None:
    async def story() -> None:
        url = f"sqlite:///{tmp_path}/a.db"
        async with _calendar(url) as calendar:
            memory = calendar.memory
            await memory.space("firm").set_policy(Policy(history_days=7))
            await memory.space("firm", "kept").set_policy(Policy(history_days=None))
            for name in ("gone", "left", "kept"):
                await memory.space("firm", name).put("city", f"ancient {name}")
            await memory.space("firm", "gone").delete("city")
            for name in ("left", "kept"):
                await memory.space("firm", name).put("city", "Oslo")
        # After the restart no state names the space that was emptied.
        async with _calendar(url, 8) as calendar:
            await calendar.checkpoint(8)
            assert not _files_with(tmp_path, "ancient gone")
            assert not _files_with(tmp_path, "ancient left")
            assert _files_with(tmp_path, "ancient kept")
            assert await calendar.memory.space("firm", "left").get("city") == "Oslo"

    asyncio.run(story())


def test_history_of_users_spaces_expires_as_that_of_their_main_space(tmp_path: Path) -> None:
    async def story() -> None:
        async with _calendar(f"sqlite:///{tmp_path}/a.db") as calendar:
            memory = calendar.memory
            await memory.space("firm").set_policy(Policy(history_days=7, facts_per_user=True))
            facts = memory.space("firm", "app").facts
            for user in ("ada", "bob"):
                made = await facts.of(user=user).add(f"{user} in ancient Rome", key="city")
            early = await memory.joined()
            await facts.of(user="bob").add("bob in Oslo", key="city")
            await calendar.checkpoint(8)
            assert _files_with(tmp_path, "ada in ancient Rome")
            assert not _files_with(tmp_path, "bob in ancient Rome")
            with pytest.raises(HistoryGap):
                await memory.read(("firm", "app"), "fact", made.id, as_of=early)
            assert set(memory.runtime.space_beginnings or ()) == {("firm",), ("firm", "app")}

    asyncio.run(story())


def test_other_spaces_keep_their_history() -> None:
    async def story() -> None:
        async with _calendar(fresh_url()) as calendar:
            early, _ = await _story(calendar)
            await calendar.checkpoint(8)
            assert await calendar.was("city", early, ("others",)) == "foreign Rome"
            history = await calendar.memory.space("others").register("city").history()
            assert [version.value for version in history.versions] == [
                "foreign Rome",
                "foreign Oslo",
            ]

    asyncio.run(story())


def test_history_reports_erased_versions_as_missing() -> None:
    async def story() -> None:
        async with _calendar(fresh_url()) as calendar:
            await _story(calendar)
            register = calendar.memory.space(*_TEAM).register("city")
            assert not (await register.history()).missing
            await calendar.checkpoint(8)
            history = await register.history()
            assert [version.value for version in history.versions] == ["Oslo"]
            assert history.missing

    asyncio.run(story())


def test_feed_from_before_erasure_has_gap_only_if_changes_are_missing() -> None:
    async def story() -> None:
        async with _calendar(fresh_url()) as calendar:
            early, first_day = await _story(calendar)
            await calendar.checkpoint(8)
            memory = calendar.memory
            for space in (_TEAM, None):
                with pytest.raises(HistoryGap) as gap:
                    await memory.changes(space, after=early)
                assert Context.parse(gap.value.details["resume"]) == first_day
            for space, after in ((("others",), early), (_TEAM, first_day)):
                feed = await memory.changes(space, after=after)
                part = await feed.next()
                assert [change.key for change in part.changes] in (["city"], ["river"])
                await feed.close()

    asyncio.run(story())


@pytest.mark.slow
def test_erased_fact_is_removed_from_recall_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(index_scrubber, "_SCRUB_S", 0.01)
    monkeypatch.setattr(indexer, "SMALL_FACTS", 0)
    url = f"sqlite:///{tmp_path}/a.db"

    async def story() -> None:
        async with _calendar(url) as calendar:
            space = calendar.memory.session(author="ada").space(*_TEAM)
            await space.set_policy(Policy(history_days=1))
            facts = space.facts.of(user="alice")
            known = await facts.add("Alice likes zabaglione.")
            assert (await facts.recall("zabaglione")).hits
        async with _calendar(url) as calendar:
            # Nothing is asked of recall here, whose index lies beside the store.
            await calendar.memory.space(*_TEAM).facts.of(user="alice").delete(known.id)
            await calendar.checkpoint(3)
            await eventually(lambda: not _files_with(tmp_path, "zabaglione"), "a clean folder")

    asyncio.run(story())


def test_log_index_of_busy_keys_is_erased_too(tmp_path: Path) -> None:
    async def story() -> None:
        async with _calendar(f"sqlite:///{tmp_path}/a.db") as calendar:
            space = calendar.memory.space(*_TEAM)
            await space.set_policy(Policy(history_days=1))
            for number in range(20):
                await space.put("busy", f"marzipan {number}")
                await calendar.memory.histories.catch_up()
            assert "a.db-index-wal" in _files_with(tmp_path, "marzipan")
            await space.put("busy", "")
            await calendar.checkpoint(3)
            await eventually(lambda: not _files_with(tmp_path, "marzipan"), "a clean folder")

    with small_index():
        asyncio.run(story())


def test_past_of_facts_begins_with_the_history_of_their_space() -> None:
    async def said(facts: Facts, fact_id: str) -> list[str]:
        versions = (await facts.history(fact_id)).versions
        return [version.value["text"] for version in versions if version.field == "claim"]

    async def story() -> None:
        async with _calendar(fresh_url()) as calendar:
            space = calendar.memory.session(author="ada").space(*_TEAM)
            await space.set_policy(Policy(history_days=7))
            facts = space.facts.of(user="alice")
            drink = await facts.add("Alice likes tea.", key="drink")
            early = await calendar.memory.joined()
            await facts.add("Alice likes coffee.", key="drink")
            later = await calendar.memory.joined()
            assert await said(facts, drink.id) == ["Alice likes tea.", "Alice likes coffee."]
            await calendar.checkpoint(8)
            for question in (facts.as_of(early), facts.get(drink.id, as_of=early)):
                with pytest.raises(HistoryGap):
                    await question
            assert [fact.text for fact in await facts.as_of(later)] == ["Alice likes coffee."]
            assert await said(facts, drink.id) == ["Alice likes coffee."]

    asyncio.run(story())


def test_each_space_is_erased_after_its_own_number_of_days() -> None:
    async def story() -> None:
        async with _calendar(fresh_url()) as calendar:
            early, _ = await _story(calendar)
            others = calendar.memory.space("others")
            await others.set_policy(Policy(history_days=30))
            # Nothing is written any more.
            await calendar.checkpoint(20)
            with pytest.raises(HistoryGap):
                await calendar.was("city", early)
            assert await calendar.was("city", early, ("others",)) == "foreign Rome"
            await calendar.checkpoint(40)
            with pytest.raises(HistoryGap):
                await calendar.was("city", early, ("others",))

    asyncio.run(story())


def test_huge_number_of_days_erases_nothing() -> None:
    async def story() -> None:
        async with _calendar(fresh_url()) as calendar:
            early, _ = await _story(calendar)
            await calendar.memory.space(*_TEAM).set_policy(Policy(history_days=(1 << 63) - 1))
            for day in (50, 100):
                await calendar.checkpoint(day)
                assert await calendar.was("city", early) == "ancient Rome"

    asyncio.run(story())


def test_idle_node_erases_without_a_due_checkpoint(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checkpoints, "_FIRST_LOOK_US", 1_000)
    url = fresh_url()

    async def story() -> None:
        async with _calendar(url) as calendar:
            early, _ = await _story(calendar)
        async with _calendar(url, day=20) as calendar:
            # Its clock was set while it was closed: nothing is written from here on.
            runtime = calendar.memory.runtime
            await eventually(lambda: bool(runtime.rewritten.round), "an erasure")
            with pytest.raises(HistoryGap):
                await calendar.was("city", early)

    asyncio.run(story())


def test_memory_without_a_policy_of_days_starts_no_erasure() -> None:
    async def story() -> None:
        async with _calendar(fresh_url()) as calendar:
            delays: list[int] = []
            runtime = calendar.memory.runtime
            after = runtime.after
            runtime.after = lambda delay, work: (  # type: ignore[method-assign]
                delays.append(delay),
                after(delay, work),
            )[1]
            await calendar.memory.space(*_TEAM).put("city", "Rome")
            assert max(delays, default=0) < checkpoints._FIRST_LOOK_US
            await calendar.memory.space(*_TEAM).set_policy(Policy(history_days=1))
            assert max(delays) == checkpoints._FIRST_LOOK_US

    asyncio.run(story())


@pytest.mark.parametrize("stride", [7, pytest.param(1, marks=pytest.mark.deep)])
def test_erasure_resumes_after_a_crash_at_any_step(stride: int) -> None:
    """The process dies before a piece of work with the store: before each, or a few of them."""

    async def dies_before(step: int) -> bool:
        url = fresh_url()
        async with _calendar(url) as calendar:
            early, first_day = await _story(calendar)
            store, runtime = store_of(calendar.memory), calendar.memory.runtime
            in_store, steps = runtime.run_in_store, 0

            def dying(work: Callable[[], Any], done: Done) -> None:
                nonlocal steps
                steps += 1
                if steps == step:
                    store.crash()
                in_store(work, done)

            runtime.run_in_store = dying  # type: ignore[method-assign]
            with contextlib.suppress(Closed):
                await calendar.checkpoint(8)
            await crash(calendar.memory)
        async with _calendar(url, day=8) as calendar:
            assert await calendar.was("river", first_day) == "lasting Tiber"
            assert await calendar.memory.space(*_TEAM).get("city") == "Oslo"
            await calendar.checkpoint(8)
            with pytest.raises(HistoryGap):
                await calendar.was("city", early)
            assert await calendar.was("city", first_day) == "Oslo"
            verified = await calendar.memory.runtime.in_store(calendar.memory.runtime.store.verify)
            assert verified.sound
        return steps < step

    async def story() -> None:
        step = 1
        while not await dies_before(step):
            step += stride
        assert step > 20

    asyncio.run(story())


async def _erased(url: str) -> tuple[Context, MemoryDisk]:
    """Let a memory erase and die; return a moment that it still tells, and its disk."""
    async with _calendar(url) as calendar:
        _, first_day = await _story(calendar)
        await calendar.checkpoint(8)
        disk = store_of(calendar.memory).disk
        await crash(calendar.memory)
        return first_day, disk


def test_redacted_log_restores_equal_state_without_checkpoint() -> None:
    async def story() -> None:
        url = fresh_url()
        first_day, disk = await _erased(url)
        disk.checkpoints.clear()
        async with _calendar(url, day=8) as calendar:
            notes = calendar.memory.space(*_TEAM)
            assert [await notes.get(key) for key in ("city", "river")] == ["Oslo", "Akerselva"]
            assert await calendar.was("river", first_day) == "lasting Tiber"

    asyncio.run(story())


def test_redacted_log_without_its_end_is_not_joined_partly() -> None:
    async def story() -> None:
        url = fresh_url()
        _, disk = await _erased(url)
        disk.checkpoints.clear()
        last = next(record for record in reversed(disk.records) if record.data[1] == 2)
        disk.lose_tail(sum(record.ordinal >= last.ordinal for record in disk.records))
        async with _calendar(url, day=8) as calendar:
            notes = calendar.memory.space(*_TEAM)
            # What it held then is not known, and no guess is shown.
            assert await notes.get("city") is None
            await notes.put("city", "Bergen")
            assert await calendar.was("city", await calendar.memory.joined()) == "Bergen"

    asyncio.run(story())
