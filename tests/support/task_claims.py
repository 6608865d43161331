"""Claims tasks in regions whose batches are delivered meanwhile."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from crdtmem import Memory, Task
from tests.support.regions import Regions
from tests.support.waiting import eventually_answered


async def claimed(memory: Memory, **options: int) -> Task:
    """Claim the task that must be there."""
    task = await memory.space("team").tasks.claim(**options)  # type: ignore[arg-type]
    assert task is not None
    return task


@asynccontextmanager
async def connected(regions: Regions) -> AsyncIterator[None]:
    """Deliver all batches for as long as the block runs."""

    async def deliver() -> None:
        while True:
            await regions.exchange()
            await asyncio.sleep(0)

    delivering = asyncio.create_task(deliver())
    try:
        yield
    finally:
        delivering.cancel()
        await asyncio.gather(delivering, return_exceptions=True)


async def claims_wait(memory: Memory, count: int = 1) -> None:
    """Wait until some claims are written."""

    async def are_written() -> bool:
        keys = await memory.space("team", "tasks").keys()
        return sum(key.startswith("request/") for key in keys) >= count

    await eventually_answered(are_written, "requests of the claims")
