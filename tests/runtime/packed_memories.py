"""Plays scenes with packed tables, and writes their checkpoints."""

from __future__ import annotations

import asyncio
from typing import Any

from crdtmem.memory.memory import Memory
from tests.support.waiting import Scenario


def play(scenario: Any) -> None:
    async def limited() -> None:
        async with asyncio.timeout(Scenario.limit_s):
            await scenario

    asyncio.run(limited())


async def checkpoint(memory: Memory) -> None:
    checkpointer = memory.runtime.checkpointer
    assert checkpointer is not None
    await memory.runtime.perform(checkpointer.checkpoint())
