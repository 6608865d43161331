"""Reads leave no data in reference cycles, which a node's tuned collector frees only rarely."""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Awaitable, Callable

from crdtmem import Memory
from crdtmem.crdt.facts.verdicts import Rulings
from crdtmem.crdt.table import State
from tests.support.memories import fresh_url, with_memory


async def _garbage_of(read: Callable[[], Awaitable[None]]) -> Counter[type]:
    """Return the types of the objects that only the collector can free after a read."""
    gc.collect()
    # Memories of earlier tests may become garbage at any time, and must not be counted.
    _kept_alive = gc.get_objects()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        await read()
        gc.collect()
        return Counter(map(type, gc.garbage))
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


def test_read_of_the_past_frees_its_state_without_the_collector() -> None:
    async def body(memory: Memory) -> None:
        team = memory.space("team")
        before = await team.put("city", "Rome")
        await team.put("city", "Oslo")

        async def read() -> None:
            # The latest result is still referred to when its read returns.
            for _ in range(3):
                assert (await team.register("city").read(as_of=before.context)).value == "Rome"

        assert (await _garbage_of(read))[State] == 0

    with_memory(fresh_url(), body)


def test_read_of_judged_facts_frees_them_without_the_collector() -> None:
    async def body(memory: Memory) -> None:
        facts = memory.space("team").facts.of(user="ada")
        await facts.add("Ada lives in Rome.")
        await facts.add("Ada lives in Oslo.")

        async def read() -> None:
            assert (await facts.judge(lambda earlier, later: "replaces")).calls == 1

        assert (await _garbage_of(read))[Rulings] == 0

    with_memory(fresh_url(), body)
