"""Tests moments, and reads of the past after damage, crashes and cuts."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from crdtmem.crdt.entries import unpack_dot
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import Closed, HistoryGap, InvalidValue, NotCovered, UnknownName
from crdtmem.memory.memory import Memory
from tests.history.past_worlds import KEY, PastWorld, small_index
from tests.support.kernel_node import NOW_US, SPACE
from tests.support.memories import REGISTER, crash, fresh_url, opened, with_memory
from tests.support.seeds import seeds
from tests.support.waiting import eventually


@pytest.fixture(autouse=True, scope="module")
def _small() -> Iterator[None]:
    with small_index():
        yield


async def _later(memory: Memory) -> int:
    """Wait until the clock has passed everything that happened, and return that time."""
    began = memory.now_us()
    await eventually(lambda: memory.now_us() > began, "a tick of the clock")
    return began


# ------------------------------------------------------------------ which moment


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(2, of=8))
def test_moment_of_local_time_covers_what_had_arrived(seed: int) -> None:
    async def story() -> None:
        chance = random.Random(seed)
        world = await PastWorld.open()
        began_us = await _later(world.memory)
        known: list[tuple[int, VersionVector]] = [(began_us, world.published.copy())]
        for number in range(12):
            await world.write(chance.randint(0, 2), "register", ("set", number), 0)
            await getattr(world, chance.choice(["join", "join", "install"]))(chance.randint(1, 2))
            known.append((await _later(world.memory), world.published.copy()))
        for _ in range(2):
            for at_us, vector in known:
                assert await world.memory.moment(at_us=at_us) == Context(vector)
                assert await world.memory.moment(at_us=at_us, region="eu") == Context(vector)
            assert await world.memory.moment(at_us=0) == Context()
            await world.restart()
        await world.memory.close()

    asyncio.run(story())


@pytest.mark.parametrize("seed", seeds(2, of=8))
def test_moments_of_dot_and_remote_time_cover_what_writer_had_joined(
    seed: int,
) -> None:
    async def story() -> None:
        chance = random.Random(seed)
        world = await PastWorld.open()
        wrote: list[tuple[int, int, int, VersionVector]] = []
        for number in range(14):
            who = chance.randint(1, 2)
            other = world.others[who - 1]
            other.now_us = NOW_US + 10 * number
            await world.write(who, "register", ("set", number), 0)
            dot = other.written[-1].header.last | who + 1 << 64
            wrote.append((who, other.now_us, dot, other.replica.state.vector.copy()))
            if chance.random() < 0.6:
                await world.learn(chance.randint(1, 2), chance.randint(0, 2))
            if chance.random() < 0.3:
                await world.write(0, "register", ("set", -number), 0)
        for who in (1, 2):
            await world.join(who)
        memory = world.memory
        for _, _, dot, vector in wrote:
            assert await memory.moment(dot=str(unpack_dot(dot))) == Context(vector)
        for number in range(14):
            at_us = NOW_US + 10 * number + 5
            for who, region in ((1, "us"), (2, "asia")):
                known = [v for by, then_us, _, v in wrote if by == who and then_us <= at_us]
                expected = Context(known[-1] if known else None)
                if any(by == who for by, *_ in wrote):
                    assert await memory.moment(at_us=at_us, region=region) == expected
        await memory.close()

    asyncio.run(story())


def test_moment_of_dot_covers_whole_transaction() -> None:
    async def body(memory: Memory) -> None:
        async with memory.transaction() as both:
            both.put_many(SPACE, {f"k{number}": number for number in range(5)})
        assert both.committed is not None
        first = unpack_dot(both.committed.first)
        assert await memory.moment(dot=str(first)) == both.committed.context

    with_memory(fresh_url(), body)


def test_invalid_moments_are_refused() -> None:
    async def body(memory: Memory) -> None:
        for given in (
            {},
            {"region": "eu"},
            {"at_us": -1},
            {"at_us": 1, "dot": "1:1"},
            {"dot": "?"},
        ):
            with pytest.raises(InvalidValue):
                await memory.moment(**given)
        with pytest.raises(UnknownName, match="local"):
            await memory.moment(at_us=1, region="atlantis")
        with pytest.raises(NotCovered):
            await memory.moment(dot="0000000000000007:1")
        with pytest.raises(NotCovered):
            await memory.read(SPACE, REGISTER, KEY, as_of=Context({7: 1}), timeout_ms=10)

    with_memory(fresh_url(), body)


def test_moment_without_held_history_raises_history_gap() -> None:
    async def story() -> None:
        world = await PastWorld.open()
        memory = world.memory
        await world.write(1, "register", ("set", 1), 0)
        await world.install(1)
        with pytest.raises(HistoryGap):
            await memory.moment(dot="0000000000000002:1")
        with pytest.raises(HistoryGap):
            await memory.moment(at_us=NOW_US, region="us")
        await world.write(0, "register", ("set", 2), 0)
        early_us = await _later(memory)
        assert early_us
        await world.cut()
        with pytest.raises(HistoryGap) as caught:
            await memory.moment(at_us=1)
        resume = Context.parse(caught.value.details["resume"])
        assert (await memory.read(SPACE, REGISTER, KEY, as_of=resume)).exists
        await memory.close()

    asyncio.run(story())


def test_read_beyond_final_cut_raises_history_gap_that_resumes_at_cut() -> None:
    async def story() -> None:
        world = await PastWorld.open()
        for value in (1, 2):
            await world.write(1, "register", ("set", value), 0)
        await world.join(1)
        world.memory.engine.replica.inbox.settle(2, 2)
        beyond = Context({**world.published, 2: 5})
        with pytest.raises(HistoryGap, match="was cut off") as caught:
            await world.memory.read(SPACE, REGISTER, KEY, as_of=beyond)
        resume = Context.parse(caught.value.details["resume"])
        assert (await world.memory.read(SPACE, REGISTER, KEY, as_of=resume)).value == 2
        await world.memory.close()

    asyncio.run(story())


# ------------------------------------------------------------------ the index


async def _write(memory: Memory, values: range) -> list[tuple[Context, int]]:
    """Write a key repeatedly; return the expected value at each context."""
    written = []
    for value in values:
        committed = await memory.space(*SPACE).put(KEY, value)
        written.append((committed.context, value))
    return written


async def _holds(memory: Memory, expected: list[tuple[Context, int]]) -> None:
    for moment, value in expected:
        assert (await memory.read(SPACE, REGISTER, KEY, as_of=moment)).value == value


@pytest.mark.sampled
@pytest.mark.parametrize("harm", ["none", "gone", "torn", "no database", "another's", "crash"])
def test_past_reads_are_exact_after_loss_or_damage_of_index(tmp_path: Path, harm: str) -> None:
    url, path = f"sqlite:///{tmp_path / 'store.db'}", tmp_path / "store.db-index"

    async def story() -> None:
        memory = await opened(url)
        expected = await _write(memory, range(12))
        await _holds(memory, expected[-3:])
        assert path.stat().st_mode & 0o777 == 0o600
        await memory.close()
        if harm == "gone":
            path.unlink()
        elif harm == "torn":
            whole = path.read_bytes()
            path.write_bytes(whole[: len(whole) // 2] + bytes(len(whole) // 2))
        elif harm == "no database":
            path.write_bytes(b"no database" * 1_000)
        elif harm == "another's":
            other = await opened(f"sqlite:///{tmp_path / 'other.db'}")
            await _holds(other, await _write(other, range(9)))
            await other.close()
            (tmp_path / "other.db-index").replace(path)
        memory = await opened(url)
        expected += await _write(memory, range(12, 18))
        await _holds(memory, expected)
        if harm == "crash":
            # While it is open: it is found out at the next look, and made anew.
            index = memory.histories._log._index
            assert index is not None
            index._rows._run("UPDATE sealed SET data = x'00' WHERE kind > 0")
            expected += await _write(memory, range(18, 24))
            await _holds(memory, expected)
        await memory.close()

    asyncio.run(story())


def test_past_reads_are_exact_after_crash() -> None:
    async def story() -> None:
        url = fresh_url()
        memory = await opened(url)
        expected = await _write(memory, range(20))
        await _holds(memory, expected)
        await crash(memory)
        memory = await opened(url)
        await _holds(memory, expected)
        await memory.close()

    asyncio.run(story())


@pytest.mark.slow
def test_past_read_of_busy_key_begins_at_anchor() -> None:
    async def body(memory: Memory) -> None:
        await memory.space(*SPACE).set_policy(Policy(resolver="keep_all"))
        expected = await _write(memory, range(200))
        log = memory.histories._log
        # The index follows by itself: nobody has asked for anything yet.
        await eventually(lambda: log._index is not None and log._index.position > 150, "the index")
        await log.catch_up()
        asked: list[int] = []
        excerpts = log.excerpts

        def counting(ordinals: Any, places: Any) -> Any:
            asked.append(len(ordinals))
            return excerpts(ordinals, places)

        log.excerpts = counting  # type: ignore[method-assign]
        for moment, value in expected[::7]:
            reading = await memory.read(SPACE, REGISTER, KEY, as_of=moment)
            assert (reading.value, reading.resolver) == ([value], "keep_all@1")
        assert min(asked) < 30
        assert sum(asked) / len(asked) < 100

    with_memory(fresh_url(), body)


@pytest.mark.slow
def test_past_reads_are_exact_during_writes_and_cuts(tmp_path: Path) -> None:
    async def story() -> None:
        world = await PastWorld.open(f"sqlite:///{tmp_path / 'store.db'}")
        memory = world.memory
        expected = await _write(memory, range(20))

        writing = True

        async def read() -> None:
            while writing:
                for moment, value in (expected[-1], expected[len(expected) // 2]):
                    try:
                        found = await memory.read(SPACE, REGISTER, KEY, as_of=moment)
                    except HistoryGap:
                        continue
                    assert found.value == value

        async def write() -> None:
            nonlocal writing
            for value in range(101, 161):
                expected.extend(await _write(memory, range(value, value + 1)))
                if value % 20 == 0:
                    await world.cut()
            writing = False

        await asyncio.gather(read(), read(), write())
        await _holds(memory, expected[-1:])
        assert memory.runtime.defect is None
        assert not [alarm for alarm in memory.runtime.alarms if alarm.name == "index"]
        await memory.close()
        with pytest.raises(Closed):
            await memory.read(SPACE, REGISTER, KEY, as_of=Context())
        with pytest.raises(Closed):
            await memory.history(SPACE, REGISTER, KEY)

    asyncio.run(story())


def test_past_reads_after_new_replica_id_exclude_cut_writes() -> None:
    async def body(memory: Memory) -> None:
        expected = await _write(memory, range(10))
        await _holds(memory, expected)
        old, own = memory.engine, memory.replica_id
        last = expected[5][0].vector[own]
        memory.runtime.apply(old.membership.retire("a test", {own: last}))
        await eventually(lambda: memory.engine is not old, "another id")
        assert memory.replica_id != own
        await _holds(memory, expected[:6])
        with pytest.raises(HistoryGap, match="was cut off"):
            await memory.read(SPACE, REGISTER, KEY, as_of=expected[-1][0])
        history = await memory.history(SPACE, REGISTER, KEY)
        assert [version.value for version in history.versions] == list(range(6))

    with_memory(fresh_url(), body)
