"""Writes and reads with the ``crdtmem`` on the path, and prints the processor time in µs, as JSON.

``kernel --against`` runs it by turns with a release and with the present code, so it uses only what
every release offers.
"""

from __future__ import annotations

import asyncio
import json
import tempfile
import time
from collections.abc import Awaitable, Callable

from crdtmem import Memory

_ROUNDS = 10
_BATCH = 1_000
_SINGLE = 100


async def _least(work: Callable[[int], Awaitable[None]], calls: int) -> float:
    """Return the time per call of the round that other programs have disturbed least."""
    found = []
    for number in range(_ROUNDS):
        began_s = time.process_time()
        await work(number)
        found.append(time.process_time() - began_s)
    return min(found) / calls * 1e6


async def main() -> None:
    """Measure writes in a transaction, single awaited ones, and reads of what these wrote."""
    with tempfile.TemporaryDirectory(prefix="crdtmem-bench-") as folder:
        async with await Memory.open(f"sqlite:///{folder}/store.db") as memory:
            single = memory.space("single")

            async def batches(number: int) -> None:
                for part in range(5):
                    async with memory.session(author="a").transaction() as many:
                        space = many.space("batch")
                        for key in range(_BATCH):
                            space.put(f"k{number}-{part}-{key}", key)

            async def singles(number: int) -> None:
                for key in range(_SINGLE):
                    await single.put(f"k{number}-{key}", key)

            async def reads(number: int) -> None:
                space = memory.space("batch")
                for key in range(_BATCH):
                    assert await space.get(f"k{number}-0-{key}") == key

            result = {
                "a write in a transaction of 1,000": await _least(batches, 5 * _BATCH),
                "an awaited write": await _least(singles, _SINGLE),
                "an awaited read": await _least(reads, _BATCH),
            }
    print(json.dumps(result))


if __name__ == "__main__":
    asyncio.run(main())
