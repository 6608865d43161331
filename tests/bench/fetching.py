"""Measures how soon a new member has the whole history, and what that costs writes meanwhile.

Callers write single values at a node: one caller, so that each write is a batch of its own, or many
at once. An erasure then cuts the node's sync log, so a second node joins by a snapshot and has to
fetch the history. The callers go on at full speed, and for some time after the history is there.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

from crdtmem import connect
from tests.bench.report import Row, show_progress
from tests.support.cluster import member_in
from tests.support.waiting import every

_KEYS: Final = 2_000
_SPEED: Final = 0.8
_PATIENCE_MS: Final = 600_000


@dataclass(frozen=True)
class Plan:
    """The writes in the history by the number of callers, and the seconds of writing afterwards."""

    writes: tuple[tuple[int, int], ...] = ((50, 1_000_000), (1, 100_000))
    after_s: float = 20.0

    @classmethod
    def quick(cls) -> Self:
        """Return a plan that takes under a minute."""
        return cls(((50, 100_000),), 5.0)


async def _write_until(
    space: Any, callers: int, is_done: Callable[[int], Awaitable[bool]]
) -> tuple[int, float]:
    """Write until a condition on the number of writes holds; return that, and the seconds."""
    began, count = time.monotonic(), 0

    async def write(first: int) -> None:
        for number in range(first, _KEYS, callers):
            await space.put(f"key {number}", count + number)

    while not await is_done(count):
        await asyncio.gather(*map(write, range(callers)))
        count += _KEYS
    return count, time.monotonic() - began


async def _measured(folder: Path, callers: int, writes: int, after_s: float) -> list[Row]:
    async def has_written(count: int) -> bool:
        return count >= writes

    async def has_history(_: int) -> bool:
        return not (await there.space("load").register("ticket").history()).missing

    async def is_over(count: int) -> bool:
        # With the same read, so that both rates pay for it.
        return await has_history(count) and time.monotonic() >= end

    with member_in(folder / "eu", "eu") as old:
        async with connect(old.url, timeout_ms=_PATIENCE_MS) as memory:
            show_progress(f"{writes} writes by {callers} callers")
            space = memory.space("load")
            _, writing_s = await _write_until(space, callers, has_written)
            await memory.session(about="ann").space("load").put("ticket", "of ann")
            erasure = await memory.erase("ann", reason="asked")
            async for _ in every(0.5):
                if (await memory.receipt(erasure))["acknowledgements"]:
                    break
            show_progress("a new member")
            with member_in(folder / "us", "us", f"--join={old.ready['listen']}") as new:
                async with connect(new.url, timeout_ms=_PATIENCE_MS) as there:
                    await there.wait_for(await memory.joined(), timeout_ms=_PATIENCE_MS)
                    during, fetching_s = await _write_until(space, callers, has_history)
                    assert during, "the member has joined without a snapshot"
                    end = time.monotonic() + after_s
                    after, after_s = await _write_until(space, callers, is_over)
    name, costs_us = f"{callers} callers", (1e6 * fetching_s / during, 1e6 * after_s / after)
    return [
        Row(f"{name}: history of {writes} writes", fetching_s, "s", "writing it", writing_s),
        Row(f"{name}: a write meanwhile", costs_us[0], "us", "afterwards", costs_us[1], _SPEED),
    ]


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    rows: list[Row] = []
    for callers, writes in plan.writes:
        with tempfile.TemporaryDirectory() as name:
            rows += asyncio.run(_measured(Path(name), callers, writes, plan.after_s))
    return rows, {}
