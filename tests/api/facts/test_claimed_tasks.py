"""A task that agents in several regions may claim, and that one region gets."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem import InsufficientRights, Memory
from tests.support.regions import Regions, in_regions


async def is_claimed(memory: Memory, task: str) -> bool:
    """Claim a task; return whether this region got it."""
    try:
        await memory.space("team").bounded_counter(f"claim/{task}").consume(1)
    except InsufficientRights:
        return False
    return True


def test_bounded_counter_of_one_gives_a_task_to_one_region() -> None:
    async def body(regions: Regions) -> None:
        eu, us, _ = regions.memories
        claim = eu.space("team").bounded_counter("claim/report")
        await claim.mint(1)
        await regions.exchange()
        # Each region claims before it receives another region's claim.
        claimed = await asyncio.gather(*[is_claimed(memory, "report") for memory in (us, eu, us)])
        assert claimed == [False, True, False]
        await regions.exchange()
        assert (await us.space("team").bounded_counter("claim/report").get())["consumed"] == 1

        await claim.release(1)
        await claim.transfer(1, us.replica_id)
        await regions.exchange()
        assert not await is_claimed(eu, "report")
        assert await is_claimed(us, "report")

    in_regions(body)


def test_expect_does_not_exclude_concurrent_write_in_another_region() -> None:
    async def body(regions: Regions) -> None:
        for memory in regions.memories[:2]:
            register = memory.space("team").register("owner")
            await register.set(memory.region, expect=(await register.read()).observed)
        await regions.exchange()
        reading = await regions[0].space("team").register("owner").read()
        assert reading.contested
        assert {entry.value for entry in reading.siblings} == {"eu", "us"}
        with pytest.raises(InsufficientRights):
            await regions[0].space("team").bounded_counter("unminted").consume(1)

    in_regions(body)
