"""A node that is short of memory packs tables before it refuses writes or pauses replication."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import connect
from crdtmem.node.health.metrics import Exposition
from crdtmem.runtime import memory_pressure
from tests.bench.service_overload import ask
from tests.node.memory_use import MIB, VALUE, peak_bytes
from tests.support.inside import settings_of, started
from tests.support.processes import NodeProcess
from tests.support.waiting import Scenario, eventually, eventually_answered

LIMIT = 64 * MIB
CEILING = 224 * MIB
"""A node takes about 100 MiB without data."""


@pytest.mark.slow
def test_node_packs_under_pressure_before_it_refuses_writes_or_pauses_replication(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_pressure.ReusableMemory, "estimate", lambda *_: 0)
    monkeypatch.setattr(memory_pressure, "resident_bytes", lambda: 0)
    bounds = {"admission__memory_bytes": LIMIT, "admission__in_flight_bytes": LIMIT // 8}

    async def play() -> None:
        # Only pressure may pack here; by default, a new table is also packed after an idle second.
        settings = settings_of(tmp_path, "n0", memory__idle_ms=0, **bounds)
        async with asyncio.timeout(Scenario.limit_s), started(settings) as node:
            packing = node.memory.engine.state.packing

            def measure(other_share: float) -> None:
                other_bytes = int(other_share * LIMIT)
                monkeypatch.setattr(
                    memory_pressure, "resident_bytes", lambda: other_bytes + packing.unpacked_bytes
                )
                node.pressure.note_received(2 * MIB)

            for user in range(30):
                await node.memory.space(f"u{user}").put("k", "x" * (MIB // 2))
            assert (packing.allowance_bytes, packing.packed_tables) == (LIMIT // 4, 0)
            measure(0.68)
            assert node.admission.memory_bytes > 0.9 * LIMIT
            receiver = node.memory.engine.sync.receiver
            assert (node.admission.full, receiver.is_paused) == (False, False)
            await eventually(lambda: packing.unpacked_bytes <= LIMIT // 16, "packing")
            text = Exposition(node).text("")[0].decode()
            assert f'crdtmem_tables{{form="packed"}} {packing.packed_tables}.0' in text
            measure(0.85)
            assert (node.admission.full, receiver.is_paused) == (True, True)
            measure(0.1)
            assert (node.admission.full, packing.allowance_bytes) == (False, LIMIT // 4)
            assert not receiver.is_paused

    asyncio.run(play())


@pytest.mark.deep
def test_small_region_follows_more_data_than_it_has_room_for(tmp_path: Path) -> None:
    for name in ("large", "small"):
        (tmp_path / name).mkdir()
    bounds = (f"--set=admission.memory_bytes={CEILING}", "--set=admission.in_flight_bytes=8MiB")
    with NodeProcess(tmp_path / "large", "--region=eu") as large:
        join = f"--join={large.ready['listen']}"
        with NodeProcess(tmp_path / "small", "--region=ap", join, *bounds) as small:
            asyncio.run(_follow(large, small))


async def _follow(large: NodeProcess, small: NodeProcess) -> None:
    users = 140
    async with connect(small.url) as here:
        # Only a member may write.
        await here.space("notes").put("first", 1)
    async with connect(large.url) as there, connect(small.url) as here:
        for user in range(users):
            await there.space("users", f"u{user}").put_many({f"k{at}": VALUE for at in range(10)})

        async def has_last() -> bool:
            return bool(await here.space("users", f"u{users - 1}").get("k9") == VALUE)

        await eventually_answered(has_last, "the last write")
        assert await here.space("users", "u0").get("k0") == VALUE
    status: dict[str, Any] = await ask(small.socket, "status")
    assert status["packing"]["packed_bytes"] > 64 * MIB
    assert peak_bytes(small) < CEILING
