"""Streams: events are kept in order in every region, and groups go on where they stood."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from crdtmem import InvalidValue, Memory, UnknownName
from crdtmem.api.streams.stream import Subscription
from crdtmem.crdt.codec import pack
from crdtmem.crdt.streams.event import Event, EventRow, EventsRead
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.runtime.streams.reader import EventReader
from crdtmem.store.memory_disk import MemoryDisk
from tests.support.inside import cluster, run
from tests.support.memories import crash, fresh_url, opened, with_memory
from tests.support.waiting import eventually_answered


def test_events_are_read_in_order_with_all_that_was_published() -> None:
    async def scene(memory: Memory) -> None:
        calls = memory.space("team", "runs").stream("calls")
        asked = await calls.publish({"tool": "search"}, kind="call", key="r1", headers={"n": 1})
        await calls.publish({"found": [3]}, kind="result", key="r1", answers=asked.dot)
        await calls.publish(None)
        page = await calls.read()
        call, result, empty = page.events
        assert (call.value, call.kind, call.key, call.headers) == (
            {"tool": "search"}, "call", "r1", {"n": 1}
        )  # fmt: skip
        assert (result.value, result.answers) == ({"found": [3]}, call.dot)
        assert (empty.value, empty.kind, empty.headers, empty.answers) == (None, "", {}, "")
        assert call.order < result.order < empty.order
        assert page.ended
        assert (await calls.read(after=page.cursor)).events == []
        assert (await calls.read(last=1)).events == [empty]
        assert [event.value for event in (await calls.read(limit=1)).events] == [call.value]
        assert await calls.end() == page.cursor
        assert (await memory.space("team").stream("calls").read()).events == []

    with_memory(fresh_url(), scene)


def test_transaction_publishes_all_its_events_or_none() -> None:
    async def scene(memory: Memory) -> None:
        with suppress(ZeroDivisionError):
            async with memory.transaction() as draft:
                draft.space("a").stream("s").publish("lost")
                raise ZeroDivisionError
        async with memory.transaction() as draft:
            for number in range(3):
                draft.space("a").stream("s").publish(number)
            draft.space("a").put("done", True)
        events = (await memory.space("a").stream("s").read()).events
        assert [event.value for event in events] == [0, 1, 2]
        assert len({event.order for event in events}) == 1

    with_memory(fresh_url(), scene)


def test_events_and_positions_outlive_a_crash() -> None:
    async def scene() -> None:
        url = fresh_url()
        memory = await opened(url)
        stream = memory.space("a").stream("s")
        for number in range(5):
            await stream.publish(number)
        reader = await stream.subscribe("auditors")
        assert [event.value for event in await reader.take(2)] == [0, 1]
        await reader.commit()
        assert [event.value for event in await reader.take(2)] == [2, 3]
        await crash(memory)
        async with await opened(url) as memory:
            reader = await memory.space("a").stream("s").subscribe("auditors")
            assert [event.value for event in await reader.take()] == [2, 3, 4]
            reader.seek((await memory.space("a").stream("s").read(limit=1)).cursor)
            assert [event.value for event in await reader.take(1)] == [1]

    asyncio.run(scene())


def test_reader_waits_for_the_next_event() -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        assert (await stream.read(wait_ms=1)).events == []
        reading = asyncio.ensure_future(stream.read(wait_ms=60_000))
        await memory.space("a").stream("other").publish("no")
        await asyncio.sleep(0)
        await stream.publish("yes")
        assert [event.value for event in (await reading).events] == ["yes"]
        heard = []
        async for event in await stream.subscribe():
            heard.append(event.value)
            if len(heard) == 2:
                break
            await stream.publish("again")
        assert heard == ["yes", "again"]

    with_memory(fresh_url(), scene)


def test_readers_of_a_stream_share_each_read_of_its_store(monkeypatch) -> None:
    async def scene(memory: Memory) -> None:
        stream, reads, in_store = memory.space("a").stream("s"), [], memory.runtime.in_store
        await stream.publish("first")
        end = await stream.end()

        async def counted(work: Any, *given: Any) -> Any:
            reads.append(work)
            return await in_store(work, *given)

        monkeypatch.setattr(memory.runtime, "in_store", counted)
        waiting = [asyncio.ensure_future(stream.read(after=end, wait_ms=60_000)) for _ in range(50)]
        given_up = asyncio.ensure_future(stream.read(after=end, wait_ms=60_000))

        async def is_read() -> bool:
            return len(reads) > 0

        await eventually_answered(is_read, "the readers look for events")
        given_up.cancel()
        await stream.publish("second")
        for page in await asyncio.gather(*waiting):
            assert [event.value for event in page.events] == ["second"]
        assert len(reads) < 10

    with_memory(fresh_url(), scene)


def test_memory_forgets_readers_that_waited_in_vain() -> None:
    async def scene(memory: Memory) -> None:
        reader = EventReader(memory.runtime)
        for number in range(20):
            await reader.read(("a",), f"s{number}", wait_ms=1)
        await asyncio.sleep(0)
        assert not reader._waiting

    with_memory(fresh_url(), scene)


def test_events_of_one_key_are_read_and_followed() -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        for number in range(9):
            await stream.publish(number, key=f"run-{number % 3}")
        first = await stream.read(key="run-1", limit=2)
        assert ([event.value for event in first.events], first.ended) == ([1, 4], False)
        # Its reader has passed the events of other keys that are cut.
        await stream.cut((await stream.read(limit=5)).cursor)
        rest = await stream.read(after=first.cursor, key="run-1")
        assert ([event.value for event in rest.events], rest.ended) == ([7], True)
        assert rest.cursor == await stream.end()
        assert [event.value for event in (await stream.read(key="run-2", last=1)).events] == [8]
        assert (await stream.read(key="run-9")).cursor == rest.cursor
        following = asyncio.ensure_future(
            stream.read(after=rest.cursor, key="run-1", wait_ms=60_000)
        )
        await stream.publish("no", key="run-2")
        await stream.publish("yes", key="run-1")
        assert [event.value for event in (await following).events] == ["yes"]

    with_memory(fresh_url(), scene)


def test_unknown_order_is_refused() -> None:
    async def scene(memory: Memory) -> None:
        with pytest.raises(UnknownName, match="sideways"):
            await memory.space("a").stream("s").read(order="sideways")

    with_memory(fresh_url(), scene)


def test_canonical_order_is_equal_in_all_regions(tmp_path: Path) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 2) as nodes:
            streams = [node.memory.space("team").stream("calls") for node in nodes]
            await asyncio.gather(*[streams[number % 2].publish(number) for number in range(60)])
            found = []
            for stream, limit in zip(streams, (7, 100), strict=True):
                events, cursor = [], None
                while len(events) < 60:
                    page = await stream.read(
                        after=cursor, order="canonical", limit=limit, wait_ms=20_000
                    )
                    events, cursor = events + page.events, page.cursor
                found.append(events)
            assert found[0] == found[1]
            assert [event.order for event in found[0]] == sorted(event.order for event in found[0])

    run(scene)


def test_cursor_before_the_first_write_of_a_replica_leads_on() -> None:
    async def read(**_: object) -> EventsRead:
        events = [
            Event(None, "", "", {}, "", f"{replica:016x}:1", "", "here", 0, 1) for replica in (5, 7)
        ]
        return EventsRead(events, Context(VersionVector({5: 1, 7: 1})), ended=True, lacking=False)

    async def scene() -> None:
        reader = Subscription(read, read, "", None)
        assert len(await reader.take(1)) == 1
        assert Context.parse(str(reader.cursor)).vector == {5: 1}

    asyncio.run(scene())


def test_subscription_without_a_group_cannot_commit() -> None:
    async def scene(memory: Memory) -> None:
        reader = await memory.space("a").stream("s").subscribe()
        with pytest.raises(InvalidValue, match="no group"):
            await reader.commit()

    with_memory(fresh_url(), scene)


def test_paused_subscription_hands_out_nothing_until_it_resumes() -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        reader = await stream.subscribe()
        waiting = asyncio.create_task(reader.take())
        await asyncio.sleep(0)
        reader.pause()
        await stream.publish(1)
        assert await waiting == []
        assert await reader.take(timeout_ms=1) == []
        waiting = asyncio.create_task(reader.take())
        await asyncio.sleep(0)
        reader.resume()
        assert [event.value for event in await waiting] == [1]

    with_memory(fresh_url(), scene)


@pytest.mark.slow
def test_lag_counts_the_events_after_the_cursor_also_after_a_cut() -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        reader = await stream.subscribe("readers")
        assert await reader.lag() == 0
        for _ in range(11):
            async with memory.transaction() as transaction:
                for number in range(1_000):
                    transaction.space("a").stream("s").publish(number)
        assert await reader.lag() == 10_000
        await reader.take(1_000)
        cut = reader.cursor
        await reader.take(400)
        assert await reader.lag() == 9_600
        reader.seek(cut)
        await reader.take(1_000)
        await stream.cut(reader.cursor)
        reader.seek(cut)
        assert await reader.lag() == 9_000

    with_memory(fresh_url(), scene)


def test_subscription_beyond_its_lag_goes_on_with_the_last_events() -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        reader = await stream.subscribe(max_lag=3)
        for number in range(3):
            await stream.publish(number)
        assert [event.value for event in await reader.take()] == [0, 1, 2]
        assert reader.skipped is None
        left = reader.cursor
        for number in range(3, 9):
            await stream.publish(number)
        assert [event.value for event in await reader.take(2)] == [6, 7]
        assert reader.skipped == left
        assert (await stream.read(after=reader.skipped, limit=1)).events[0].value == 3
        assert [event.value for event in await reader.take()] == [8]
        assert await reader.lag() == 0
        # What it has not read may also have been cut.
        left = reader.cursor
        for number in range(9, 15):
            await stream.publish(number)
        await stream.cut((await stream.read(after=left, limit=2)).cursor)
        assert [event.value for event in await reader.take()] == [12, 13, 14]
        assert reader.skipped == left

    with_memory(fresh_url(), scene)


def test_last_events_in_canonical_order_are_found_without_those_that_a_member_lacks() -> None:
    table, place = MemoryDisk().events, (("a",), "s")

    def publish(*sequences: int) -> None:
        rows = [(number, pack((number, 1, "r", "", None, (number,)))) for number in sequences]
        table.insert([EventRow(*place, 1 + number % 2, number, data) for number, data in rows])

    def last() -> tuple[list[int], int]:
        """Return the last events, and how much work it was to find them."""
        steps = []
        table.connection.set_progress_handler(lambda: steps.append(1), 10)
        most = {"limit": 3, "limit_bytes": 1_000}
        page = table.read(*place, {}, newest_first=True, stable={1: 8, 2: 9}, **most)
        assert page.cursor == {1: 8, 2: 9}
        return [row.sequence for row in page.rows], len(steps)

    publish(*range(1, 20))
    found, steps = last()
    assert found == [7, 8, 9]
    publish(*range(20, 2_000))
    assert last()[0] == found
    assert last()[1] < 3 * steps


@pytest.mark.parametrize(
    "given",
    [{"kind": 3}, {"key": None}, {"headers": ["a"]}, {"answers": "no dot"}],
    ids=lambda given: next(iter(given)),
)
def test_malformed_event_is_refused(given) -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        with pytest.raises(InvalidValue):
            await stream.publish("x", **given)
        assert (await stream.read()).events == []

    with_memory(fresh_url(), scene)


def test_group_goes_on_in_another_region_without_gap_or_repeat(tmp_path: Path) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 2) as nodes:
            here, there = [node.memory for node in nodes]
            streams = [memory.space("team").stream("calls") for memory in (here, there)]
            await asyncio.gather(*[streams[number % 2].publish(number) for number in range(60)])
            taken = []
            reader = await streams[0].subscribe("auditors")
            while len(taken) < 25:
                taken += [event.value for event in await reader.take(7)]
            await reader.commit()
            await there.wait_for(await here.joined(), timeout_ms=20_000)
            reader = await streams[1].subscribe("auditors")
            while len(taken) < 60:
                taken += [event.value for event in await reader.take(7)]
            assert sorted(taken) == list(range(60))

            async def equal() -> bool:
                pages = [await stream.read() for stream in streams]
                dots = [{event.dot for event in page.events} for page in pages]
                return dots[0] == dots[1] and len(dots[0]) == 60

            await eventually_answered(equal, "the same events in both regions")

    run(scene)
