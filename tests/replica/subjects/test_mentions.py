"""Tests that a search for words ends its slices by bytes too."""

from __future__ import annotations

import asyncio

from crdtmem import Memory
from crdtmem.replica.subjects.mentions import MentionQuery, mentions


def test_search_pauses_between_the_parts_of_a_blob() -> None:
    async def scenario() -> None:
        async with Memory.open("memory://") as memory:
            await memory.space("scans").blob("a").write(b"Alice Miller " * 200_000)
            slices = [*mentions(memory.engine.state, MentionQuery(words="alice miller"))]
            sizes = [len(found) for found in slices if found]
            assert len(sizes) > 2
            assert set(sizes) == {1}

    asyncio.run(scenario())
