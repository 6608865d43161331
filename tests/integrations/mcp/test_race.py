"""Many clients over several servers and regions keep every write, also through a partition."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from mcp import Client

from crdtmem.cli.demo.cluster import REGIONS, Cluster
from tests.integrations.mcp.serving import connected, result_of, run
from tests.support.waiting import eventually_answered

_SERVERS = 2
_CALLS = 10


async def _write(client: Client, name: str) -> None:
    """Make the calls of one agent, all at once: each changes the entity that all agents share."""
    await asyncio.gather(
        *(
            result_of(
                client,
                "add_observations",
                observations=[{"entityName": "Alice", "contents": [f"{name} saw {number}"]}],
            )
            for number in range(_CALLS)
        )
    )


@pytest.mark.slow
def test_every_write_of_all_regions_is_kept_through_a_partition() -> None:
    async def body() -> None:
        with TemporaryDirectory(prefix="crdtmem-") as folder:
            async with Cluster(Path(folder)) as cluster, AsyncExitStack() as stack:
                servers = {
                    f"{region} {number}": await stack.enter_async_context(
                        connected("--node", cluster.nodes[region].url)
                    )
                    for region in REGIONS[:2]
                    for number in range(_SERVERS)
                }
                alice = {"name": "Alice", "entityType": "person", "observations": []}
                await asyncio.gather(
                    *(
                        result_of(client, "create_entities", entities=[alice])
                        for client in servers.values()
                    )
                )
                cluster.cut(REGIONS[1])
                await asyncio.gather(*(_write(client, name) for name, client in servers.items()))
                cluster.heal()
                expected = {f"{name} saw {n}" for name in servers for n in range(_CALLS)}

                async def graphs() -> list[Any] | None:
                    found = [await result_of(one, "read_graph") for one in servers.values()]
                    held = [set(graph["entities"][0]["observations"]) for graph in found]
                    is_same = all(graph == found[0] for graph in found)
                    return found if is_same and held[0] == expected else None

                (graph, *_) = await eventually_answered(graphs, "equal graphs", timeout_s=60)
                assert len(graph["entities"][0]["observations"]) == len(expected)

    run(body)
