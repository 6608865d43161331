"""Scenes in which a bridge moves between nodes that show different copies of retried events."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

from crdtmem import Memory
from crdtmem.integrations.bridge.follower import Follower
from crdtmem.integrations.bridge.target import Selection, Target
from tests.support.memories import fresh_url
from tests.support.regions import Regions
from tests.support.waiting import Scenario


class Retried:
    """Three regions and a target. ``read`` returns the dot and value of each event in it."""

    def __init__(
        self,
        regions: Regions,
        target: Callable[[], Target],
        read: Callable[[], Awaitable[list[tuple[str, Any]]]],
    ) -> None:
        self.regions, self._target, self.read = regions, target, read

    def stream(self, region: int) -> Any:
        return self.regions[region].space("team").stream("runs")

    async def retry(self, *values: Any, author: str = "ada") -> list[str]:
        """Commit one transaction in every region; return the first dot of each."""
        dots = []
        for region, memory in enumerate(self.regions.memories):
            await memory.space("other").put_many({str(key): 0 for key in range(1 + 5 * region)})
            async with memory.session(author=author).transaction(
                operation_id=str(values[0])
            ) as one:
                for value in values:
                    one.space("team").stream("runs").publish(value)
            dots.append(one.committed.dot)
        await self.regions.exchange()
        return dots

    async def verify(self, region: int) -> list[tuple[str, str]]:
        """Follow and verify in a region; return the kind and outcome of each difference."""
        # After an erasure the regions write by themselves, and a verification would wait for that.
        await self.regions.exchange()
        bridge = Follower(self.regions[region], self._target(), Selection((("team",),)))
        await bridge.run(verify=True)
        assert bridge.progress.report is not None
        return sorted((one.kind, one.outcome) for one in bridge.progress.report.differences)


def play(scene: Callable[[Retried], Awaitable[None]], *target_and_read: Any) -> None:
    async def whole() -> None:
        async with asyncio.timeout(Scenario.limit_s), AsyncExitStack() as stack:
            opened = [Memory.open(fresh_url(), region=name) for name in ("eu", "us", "ap")]
            memories = [await stack.enter_async_context(one) for one in opened]
            await scene(Retried(await Regions.met(memories), *target_and_read))

    asyncio.run(whole())


async def verify_everywhere(scene: Retried) -> None:
    """Verifications find nothing, also of an answer to a copy, and after an erasure."""
    await scene.stream(2).publish("first")
    dots = await scene.retry("pay", "pay", "ship")
    await scene.stream(0).publish("paid", answers=dots[0])
    await scene.retry("bill")
    assert await scene.verify(1) == []
    written = await scene.read()
    assert sorted(value for _, value in written) == ["bill", "first", "paid", "pay", "pay", "ship"]
    for region in (0, 2, 1):
        assert await scene.verify(region) == []
        assert await scene.read() == written
    await scene.regions[0].session(about="vera").space("else").put("ticket", 1)
    await scene.regions[0].erase("vera", reason="asked")
    await scene.regions.exchange()
    for region in (0, 2, 1):
        assert await scene.verify(region) == []
        assert await scene.read() == written
