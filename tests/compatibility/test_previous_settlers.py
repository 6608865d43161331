"""Settlers share their lease through nodes of the previous release."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem import Conflict, Observed, connect
from crdtmem.api.jobs.job import running
from crdtmem.version import PREVIOUS_RELEASE as OLD
from crdtmem.version import __version__ as NEW  # noqa: N812
from tests.compatibility.mixed_cluster import Cluster
from tests.support.waiting import eventually_answered

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("releases")]


def test_rule_is_called_once_by_settlers_at_nodes_of_both_versions(tmp_path: Path) -> None:
    calls = []

    async def total(conflict: Conflict) -> int:
        calls.append(conflict.key)
        return sum(sibling["value"] for sibling in conflict.siblings)

    async def settle(old_url: str, new_url: str) -> None:
        async with connect(old_url) as old, connect(new_url) as new:
            spaces = old.space("orders"), new.space("orders")

            async def is_settled() -> bool:
                return [await space.get("seats") for space in spaces] == [5, 5]

            async with running(*[asyncio.create_task(space.settle(total)) for space in spaces]):
                for space, seats in zip(spaces, (2, 3), strict=True):
                    await space.register("seats").set(seats, observed=Observed(()))
                await eventually_answered(is_settled, "the settlement")

    with Cluster(tmp_path) as cluster:
        cluster.add("old", OLD, "--region=old")
        cluster.add("new", NEW, "--region=new")
        cluster.wait_for_members(2)
        asyncio.run(settle(cluster.nodes["old"].url, cluster.nodes["new"].url))
    assert calls == ["seats"]
