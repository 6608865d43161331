"""Tests that a search for words works in slices, which end by tables and by bytes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem import Memory
from crdtmem.crdt.table_walks import TABLES_PER_SLICE
from crdtmem.replica.subjects.mentions import MentionQuery, mentions


def test_search_pauses_between_the_parts_of_a_blob(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Memory.open(f"memory://{tmp_path.name}") as memory:
            await memory.space("scans").blob("a").write(b"Alice Miller " * 200_000)
            slices = [*mentions(memory.engine.state, MentionQuery(words="alice miller"))]
            sizes = [len(found) for found in slices if found]
            assert len(sizes) > 2
            assert set(sizes) == {1}

    asyncio.run(scenario())


@pytest.mark.slow
def test_search_finds_every_mention_across_pauses_between_tables(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Memory.open(f"memory://{tmp_path.name}") as memory:
            spaces = [f"user-{number:04}" for number in range(TABLES_PER_SLICE + 1)]
            for space in spaces:
                await memory.space(space).put("note", "called Alice Miller")
            slices = mentions(memory.engine.state, MentionQuery(words="alice miller"))
            assert [one.space for found in slices for one in found] == [(one,) for one in spaces]

    asyncio.run(scenario())
