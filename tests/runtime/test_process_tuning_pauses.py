"""Python's garbage collector pauses a memory of a node for a few milliseconds at most."""

from __future__ import annotations

import asyncio
import gc
import importlib
from collections.abc import Iterator
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.runtime import process_tuning

MOST_WALKED = 6_000
"""Objects that a collection looks at, each for about half a microsecond."""


@pytest.fixture
def own_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let memories tune the garbage collector as in a node, and restore it after the test."""
    monkeypatch.setattr(process_tuning._Process, "is_own", True)
    before = gc.get_threshold()
    yield
    gc.set_threshold(*before)
    gc.unfreeze()


@pytest.mark.slow
@pytest.mark.usefixtures("own_process")
def test_collections_walk_few_objects_while_many_writes_wait() -> None:
    walked: list[int] = []

    def note(phase: str, about: dict[str, Any]) -> None:
        if phase == "start":
            walked.append(len(gc.get_objects(generation=about["generation"])))

    # A first write imports it on a thread, and a collection during an import walks what that adds.
    importlib.import_module("crdtmem.history.sorted_runs")

    async def scenario() -> None:
        async with await Memory.open("memory:") as memory:
            space = memory.space("notes")
            gc.callbacks.append(note)
            try:
                await asyncio.gather(*[space.put(f"k{number}", number) for number in range(3_000)])
            finally:
                gc.callbacks.remove(note)

    asyncio.run(scenario())
    assert walked
    assert max(walked) < MOST_WALKED


@pytest.mark.slow
@pytest.mark.usefixtures("own_process")
def test_youngest_generation_stays_small_while_values_are_overwritten() -> None:
    keys = [f"k{number}" for number in range(30_000)]

    async def write_all(memory: Memory) -> int:
        """Write every key; return the most objects that the youngest generation has held."""
        most = 0
        for start in range(0, len(keys), 500):
            async with memory.transaction() as transaction:
                transaction.put_many(("notes",), dict.fromkeys(keys[start : start + 500], 1))
            most = max(most, len(gc.get_objects(generation=0)))
        return most

    async def scenario() -> int:
        async with await Memory.open("memory:") as memory:
            await write_all(memory)
            return await write_all(memory)

    assert asyncio.run(scenario()) < 2 * MOST_WALKED
