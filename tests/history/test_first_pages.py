"""The histories of many keys that are read together equal those that are read alone."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem import Memory
from crdtmem.api.versions import KeyHistory
from crdtmem.history.log_indexer import LogIndexer
from tests.support.memories import opened

_MANY = 70
_KEYS = 40


async def _write(memory: Memory) -> list[tuple[str, str, str]]:
    """Write keys of several datatypes and spaces, some often; return their places."""
    written: dict[tuple[str, str, str], None] = {}
    for round_ in range(4):
        for name in ("a", "b"):
            async with memory.session(author=f"bot {round_}").transaction() as every:
                space = every.space(name)
                for number in range(round_, _KEYS):
                    space.put(f"k{number}", round_)
                    space.counter(f"k{number}").increment()
                    written |= {(name, "register", f"k{number}"): None}
                    written |= {(name, "counter", f"k{number}"): None}
                space.set("tags").add(f"t{round_}")
                space.map("plan").set(f"m{round_}", round_)
        await memory.space("a").delete("k3")
    for number in range(_MANY):
        await memory.space("a").put("often", number)
    return [*written, ("a", "set", "tags"), ("b", "map", "plan"), ("a", "register", "often")]


@pytest.mark.slow
def test_histories_that_are_read_together_equal_those_read_alone(
    tmp_path: Path, monkeypatch
) -> None:
    read = 0

    async def excerpts(self, ordinals, places):
        nonlocal read
        read += len(ordinals)
        async for part in original(self, ordinals, places):
            yield part

    original = LogIndexer.excerpts
    monkeypatch.setattr(LogIndexer, "excerpts", excerpts)

    async def scene() -> None:
        nonlocal read
        async with await opened(f"sqlite:///{tmp_path}/a.db") as memory:
            places = await _write(memory)
            alone = [await memory.history(*place, limit=3) for place in places]
            read_alone, read = read, 0
            both = asyncio.gather(*[memory.history(*place, limit=3) for place in places])
            together: list[KeyHistory] = await both
            assert together == alone
            assert {len(page.versions) for page in together} == {1, 2, 3}
            # The key that was written often is read by itself.
            assert read - _MANY < read_alone / _KEYS
            missing = await asyncio.gather(memory.history("a", "register", "?"), memory.joined())
            assert missing[0].versions == []

    asyncio.run(scene())
