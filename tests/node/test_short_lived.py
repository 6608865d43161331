"""A node with ``short_lived`` is listed as such, evicted when it is away, and taken back."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem.node.handlers.cluster import members_of
from tests.support.inside import alarms, run, settings_of, started
from tests.support.waiting import eventually


@pytest.mark.slow
def test_stopped_node_is_evicted_and_returns_with_its_unsent_write(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with started(settings_of(tmp_path, "home", evict_after_ms=1_000)) as home:
            epoch, ring = home.memory.engine.epoch, str(tmp_path / "home" / "store.db.keys")
            joining = settings_of(
                tmp_path, "pod", short_lived=True, join=home.peers.address, mesh__keyring=ring
            )
            async with started(joining) as pod:
                await pod.memory.session(durability="region").space("team").put("sent", 1)
                assert [row["short_lived"] for row in members_of(home)] == [False, True]
                assert [row["short_lived"] for row in members_of(pod)] == [True, False]
            async with started(settings_of(tmp_path, "pod", isolated=True)) as pod:
                await pod.memory.space("team").put("unsent", 2)
            await eventually(lambda: len(epoch.members) == 1, "the eviction")
            async with started(joining) as pod:
                await eventually(lambda: alarms(pod, "rescued"), "the rescue")
                await home.memory.wait_for(await pod.memory.joined())
            assert [await home.memory.space("team").get(key) for key in ("sent", "unsent")] == [
                1,
                2,
            ]

    run(scenario)
