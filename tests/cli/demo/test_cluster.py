"""The demo's cluster of three node processes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem.cli.demo.cluster import REGIONS, Cluster

pytestmark = [pytest.mark.slow]


def test_every_node_is_ready_once_cluster_has_started(short_folder: Path) -> None:
    """A member that is still catching up refuses reads, and the demo's clients do not retry."""

    async def scene() -> dict[str, bool]:
        async with Cluster(short_folder) as cluster:
            return {region: one["ready"] for region, one in (await cluster.statuses()).items()}

    assert asyncio.run(scene()) == dict.fromkeys(REGIONS, True)
