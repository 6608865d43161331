"""Pages that are read ahead: a replay uses them, and never gets one that is out of date."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from crdtmem import Context, HistoryGap, Memory
from crdtmem.runtime.streams import read_ahead
from crdtmem.store.streams.table import EventTable
from tests.support.memories import fresh_url, with_memory
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def _for_any_page(monkeypatch) -> None:
    monkeypatch.setattr(read_ahead, "_LEAST_BYTES", 1)
    monkeypatch.setattr(read_ahead, "_KEPT_S", 3_600)


def _held(memory: Memory) -> list[Any]:
    assert memory._events._ahead is not None
    return [reading for _, reading, _ in memory._events._ahead._pages.values()]


def replaying(count: int, scene: Callable[[Memory, Any, Context], Awaitable[None]]) -> None:
    """Run a scene after four of some events were read, once the next two are read ahead."""

    async def begun(memory: Memory) -> None:
        for number in range(count):
            about = "mira" if number == 4 else "ada"
            await memory.session(about=about).space("a").stream("s").publish(number)
        stream = memory.space("a").stream("s")
        first = await stream.read(limit=2)
        assert not _held(memory)
        cursor = (await stream.read(after=first.cursor, limit=2)).cursor
        (reading,) = _held(memory)
        await reading
        await scene(memory, stream, cursor)

    with_memory(fresh_url(), begun)


async def _next(stream: Any, cursor: Context) -> list[int]:
    return [event.value for event in (await stream.read(after=cursor, limit=2)).events]


def test_replay_gets_the_page_that_was_read_ahead(monkeypatch) -> None:
    async def scene(memory: Memory, stream: Any, cursor: Context) -> None:
        monkeypatch.setattr(read_ahead, "_MOST_PAGES", 0)
        assert len((await stream.read(after=cursor, limit=3)).events) == 3
        with monkeypatch.context() as patch:
            patch.delattr(EventTable, "read")
            assert await _next(stream, cursor) == [4, 5]
        assert not _held(memory)

    replaying(9, scene)


def test_last_page_is_read_again_since_events_may_have_arrived() -> None:
    async def scene(memory: Memory, stream: Any, cursor: Context) -> None:
        await stream.publish(5)
        assert await _next(stream, cursor) == [4, 5]

    replaying(5, scene)


def test_page_is_read_again_after_an_erasure() -> None:
    async def scene(memory: Memory, stream: Any, cursor: Context) -> None:
        await memory.erase("mira", reason="asked")
        assert (await _next(stream, cursor))[0] == 5

    replaying(9, scene)


def test_page_is_read_again_after_a_cut() -> None:
    async def scene(memory: Memory, stream: Any, cursor: Context) -> None:
        await stream.cut(await stream.end())
        with pytest.raises(HistoryGap):
            await _next(stream, cursor)

    replaying(9, scene)


def test_page_is_dropped_if_its_reader_does_not_come(monkeypatch) -> None:
    async def scene(memory: Memory, stream: Any, cursor: Context) -> None:
        monkeypatch.setattr(read_ahead, "_KEPT_S", 0)
        await _next(stream, cursor)
        assert _held(memory)
        await eventually(lambda: not _held(memory), "the end of the page")

    replaying(9, scene)


def test_pages_are_dropped_when_the_memory_closes() -> None:
    async def scene(memory: Memory, stream: Any, cursor: Context) -> None:
        await memory.close()
        assert not _held(memory)

    replaying(9, scene)
