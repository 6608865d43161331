"""Rights of bounded counters go to the regions that need them."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem import InsufficientRights, Memory
from tests.support.regions import Regions, in_regions
from tests.support.task_claims import connected
from tests.support.waiting import eventually_answered


async def held(memory: Memory) -> int:
    return await memory.space("shop").bounded_counter("tokens").held()


def test_waiting_caller_gets_rights_of_others() -> None:
    async def body(regions: Regions) -> None:
        eu, us, ap = (memory.space("shop").bounded_counter("tokens") for memory in regions.memories)
        await eu.mint(60)
        await ap.mint(30)
        async with connected(regions):
            await eventually_answered(lambda: _sees(regions, 90), "budget")
            # More than any member holds: two are asked.
            await us.consume(80, timeout_ms=10_000)
            with pytest.raises(InsufficientRights):
                await us.consume(11, timeout_ms=200)
            await asyncio.gather(*[one.consume(3, timeout_ms=10_000) for one in (eu, us, ap)])
            await eventually_answered(lambda: _sees(regions, 1), "end of the budget")
        assert (await us.get())["consumed"] == 89

    in_regions(body)


async def _sees(regions: Regions, available: int) -> bool:
    counter = regions[1].space("shop").bounded_counter("tokens")
    return bool((await counter.get())["available"] == available)


def test_refused_caller_makes_its_node_fetch_half_of_the_rights() -> None:
    async def body(regions: Regions) -> None:
        eu, us, _ = regions.memories
        await eu.space("shop").bounded_counter("tokens").mint(100)
        async with connected(regions):
            await eventually_answered(lambda: _sees(regions, 100), "budget")
            with pytest.raises(InsufficientRights):
                await us.space("shop").bounded_counter("tokens").consume(1)

            async def is_shared() -> bool:
                return await held(us) == 50

            await eventually_answered(is_shared, "share of the rights")
        assert await us.space("shop", "rights").keys() == []

    in_regions(body)


def test_single_right_stays_where_it_is() -> None:
    async def body(regions: Regions) -> None:
        eu, us, _ = regions.memories
        await eu.space("shop").bounded_counter("tokens").mint(1)
        await regions.exchange()
        with pytest.raises(InsufficientRights):
            await us.space("shop").bounded_counter("tokens").consume(1)

        requests = us.space("shop", "rights")
        await eventually_answered(requests.keys, "request")

        async def is_answered() -> bool:
            await regions.exchange()
            return await requests.keys() == []

        await eventually_answered(is_answered, "end of the request")
        assert await held(eu) == 1

    in_regions(body)
