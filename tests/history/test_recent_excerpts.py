"""Tests that pages of versions reuse the records that earlier pages read."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.api.versions import Version
from crdtmem.history import recent_excerpts
from crdtmem.history.log_indexer import LogIndexer
from tests.support.memories import fresh_url, with_memory


async def _by_pages(register: Any, limit: int) -> list[Version]:
    found: list[Version] = []
    after = None
    while True:
        page = await register.history(after=after, limit=limit)
        found += page.versions
        after = page.cursor
        if after is None:
            return found


@pytest.mark.sampled
@pytest.mark.parametrize("kept", [0, 25, 50_000])
def test_pages_hold_all_versions_while_more_are_written(
    kept: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recent_excerpts, "DELTAS_KEPT", kept)
    read: list[int] = []
    excerpts = LogIndexer.excerpts

    def counted(self: LogIndexer, ordinals: Sequence[int], places: Any) -> Any:
        read.extend(ordinals)
        return excerpts(self, ordinals, places)

    monkeypatch.setattr(LogIndexer, "excerpts", counted)

    async def body(memory: Memory) -> None:
        one, other = memory.space("a").register("one"), memory.space("a").register("other")
        for number in range(60):
            await asyncio.gather(one.set(number), other.set(-number))
        assert [version.value for version in await _by_pages(one, 7)] == [*range(60)]
        if kept == 50_000:
            assert len(read) == len(set(read))
        assert [version.value for version in await _by_pages(other, 13)] == [
            -number for number in range(60)
        ]
        await one.set(60)
        first = await one.history(limit=50)
        await one.set(61)
        rest = await one.history(after=first.cursor, limit=50)
        values = [version.value for version in (*first.versions, *rest.versions)]
        assert values == [*range(62)]

    with_memory(fresh_url(), body)
