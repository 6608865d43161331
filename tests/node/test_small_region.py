"""A node with less memory than its peers lives through their writes, and lags until it has room."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import connect
from tests.bench.service_overload import ask
from tests.node.memory_use import MIB, VALUE, peak_bytes
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually_answered

CEILING = 160 * MIB
WRITTEN = 1_500


async def alarms(node: NodeProcess) -> set[str]:
    status: dict[str, Any] = await ask(node.socket, "status")
    return {alarm["name"] for alarm in status["alarms"]}


@pytest.mark.deep
def test_small_region_lives_through_the_writes_of_a_large_one(tmp_path: Path) -> None:
    for name in ("large", "small"):
        (tmp_path / name).mkdir()
    bounds = (f"--set=admission.memory_bytes={CEILING}", "--set=admission.in_flight_bytes=8MiB")
    with NodeProcess(tmp_path / "large", "--region=eu") as large:
        join = f"--join={large.ready['listen']}"
        with NodeProcess(tmp_path / "small", "--region=ap", join, *bounds) as small:
            asyncio.run(_play(large, small))


async def _play(large: NodeProcess, small: NodeProcess) -> None:
    async with connect(small.url) as here:
        # Only a member may write.
        await here.space("notes").put("first", 1)
    async with connect(large.url) as there:
        notes = there.space("notes")
        for start in range(0, WRITTEN, 10):
            await notes.put_many({f"k{number}": VALUE for number in range(start, start + 10)})

        async def is_paused() -> bool:
            return "replication_paused" in await alarms(small)

        async def is_paused_or_full() -> bool:
            return await is_paused() or peak_bytes(small) > CEILING

        await eventually_answered(is_paused_or_full, "alarm")
        assert peak_bytes(small) < CEILING
        small.kill()
        small.start()
        await eventually_answered(is_paused, "alarm after the start")
        assert (await ask(small.socket, "health"))["ready"]
        async with connect(small.url) as here:
            assert await here.space("notes").get("first") == 1
            assert await here.space("notes").get(f"k{WRITTEN - 1}") is None
            for number in range(WRITTEN):
                await there.space("notes").delete(f"k{number}")
            await there.space("notes").put("last", 2)

            async def has_last() -> bool:
                return await here.space("notes").get("last") == 2

            await eventually_answered(has_last, "difference")
        assert peak_bytes(small) < CEILING
