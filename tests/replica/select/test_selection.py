"""Selections of large tables equal those of a naive model, while writes go on."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from crdtmem.crdt.policy import Policy
from crdtmem.memory.memory import Memory
from tests.support.memories import fresh_url, with_memory

MANY = 2_500


async def everything(memory: Memory, **asked: Any) -> list[tuple[str, Any]]:
    """Return key and value of the items on all pages."""
    found: list[tuple[str, Any]] = []
    after = None
    while True:
        page = await memory.select("large", after=after, **asked)
        found += [(item.key, item.value) for item in page]
        after = page.after
        if after is None:
            return found


@pytest.mark.slow
def test_pages_of_a_large_table_follow_its_writes() -> None:
    async def scene(memory: Memory) -> None:
        random, model = Random(7), dict[str, int]()
        space = memory.space("large")
        for turn in range(4):
            # Filled again in the order of writing, as ``newest`` shows it.
            for key in random.sample(range(MANY), 20 if turn else MANY):
                model.pop(name := f"k{key:05}", None)
                model[name] = key % 10 + turn
                if turn:
                    await space.put(name, model[name])
            if not turn:
                await space.put_many(model)
            for key in random.sample(sorted(model), 5):
                del model[key]
                await space.delete(key)
            assert await everything(memory, limit=999) == sorted(model.items())
            assert await everything(memory, newest=True, limit=999) == [*model.items()][::-1]
            assert await space.keys(reverse=True, limit=30) == sorted(model)[:-31:-1]
            assert await space.keys(reverse=True, prefix="k000") == [
                key for key in sorted(model, reverse=True) if key.startswith("k000")
            ]
            assert await memory.count("large") == len(model)

    with_memory(fresh_url(), scene)


def test_item_written_while_its_list_is_read_is_never_missed() -> None:
    async def scene(memory: Memory) -> None:
        space = memory.space("large")
        for number in range(12):
            await space.put(f"k{number:02}", number)
        seen: list[Any] = []
        page = await memory.select("large", newest=True, limit=2)
        while page.after is not None:
            seen += [item.key for item in page]
            if len(seen) < 12:
                # The oldest item, which would be on the last page.
                await space.put("k00", len(seen))
            page = await memory.select("large", newest=True, limit=2, after=page.after)
        seen += [item.key for item in page]
        assert set(seen) == {f"k{number:02}" for number in range(12)}

    with_memory(fresh_url(), scene)


def test_selection_uses_resolver_of_each_space() -> None:
    async def scene(memory: Memory) -> None:
        await memory.space("large").put("a", 1)
        listed = memory.space("large", "listed")
        await listed.set_policy(Policy("keep_all"))
        await listed.put("b", 1)
        assert await everything(memory) == [("a", 1), ("b", [1])]
        await memory.space("large").put("brief", 2, ttl_ms=1)
        await memory.space("large").register("brief").delete()
        assert await memory.count("large") == 2

    with_memory(fresh_url(), scene)


def test_spaces_in_another_unicode_form_are_below_a_prefix() -> None:
    composed, decomposed = "caf\u00e9", "cafe\u0301"

    async def scene(memory: Memory) -> None:
        await memory.space(decomposed, "x").put("a", 1)
        await memory.space(composed, "y").put("b", 2)
        for name in (composed, decomposed):
            assert [item.value for item in await memory.select(name)] == [1, 2]
            assert [item.value for item in await memory.select(name, newest=True)] == [2, 1]
            assert len(await memory.spaces(prefix=(name,))) == 2

    with_memory(fresh_url(), scene)
