"""Facts that several regions add at the same time are all kept.

The reference memory server of the Model Context Protocol reads its whole file for each call,
changes what it read, and writes it back. Of 20 calls at once, all of which it acknowledges, one
is left; of 4 processes with 20 calls each, two are. These are the same calls.
"""

from __future__ import annotations

import asyncio
from itertools import cycle, islice
from pathlib import Path

import pytest

from crdtmem.cli.demo.cluster import REGIONS, Cluster
from crdtmem.client.client import Client
from crdtmem.memory.memory import Memory
from tests.api.writers import add_at_once, all_facts, race, said_by
from tests.support.cluster import clients_of, converge, make_cluster
from tests.support.depth import deep
from tests.support.memories import fresh_url, with_memory
from tests.support.processes import start_all

CALLS = 20
PROCESSES = 4


async def check_all_kept(clients: list[Client], acknowledged: set[str]) -> None:
    """Every region holds just what was acknowledged, each fact once."""
    await converge(clients)
    for client in clients:
        assert await all_facts(client) == sorted(acknowledged)


def test_concurrent_adds_in_one_process_create_all_facts() -> None:
    async def body(memory: Memory) -> None:
        acknowledged = await add_at_once(memory, "ada", CALLS)
        assert len(acknowledged) == CALLS
        assert await all_facts(memory) == sorted(acknowledged)

    with_memory(fresh_url(), body)


def test_concurrent_adds_in_three_regions_lose_no_fact(tmp_path: Path) -> None:
    async def play() -> None:
        urls = list(islice(cycle([node.url for node in nodes]), PROCESSES))
        acknowledged = await race(urls, CALLS)
        assert len(acknowledged) == PROCESSES * CALLS
        async with clients_of(nodes) as clients:
            await check_all_kept(clients, acknowledged)

    nodes = make_cluster(tmp_path, REGIONS)
    try:
        start_all(nodes)
        asyncio.run(play())
    finally:
        for node in nodes:
            node.kill()


async def race_while_cut(cluster: Cluster, cut: str, calls: int, round_name: str = "") -> set[str]:
    """Add facts from all regions while one is cut off; heal, and return the facts."""
    urls = list(islice(cycle([node.url for node in cluster.nodes.values()]), PROCESSES))
    before = {name: set(await all_facts(node.client)) for name, node in cluster.nodes.items()}
    cluster.cut(cut)
    acknowledged = await race(urls, calls, round_name)
    assert len(acknowledged) == PROCESSES * calls
    alone = REGIONS.index(cut)
    said_there = {
        text
        for number in range(alone, PROCESSES, len(REGIONS))
        for text in said_by(f"agent {round_name}{number}", calls)
    }
    assert set(await all_facts(cluster.nodes[cut].client)) - before[cut] == said_there
    cluster.heal()
    return acknowledged


@pytest.mark.deep
def test_concurrent_adds_during_partition_lose_no_fact(short_folder: Path) -> None:
    async def play() -> None:
        async with Cluster(short_folder) as cluster:
            acknowledged = await race_while_cut(cluster, "ap-south", CALLS)
            await check_all_kept([node.client for node in cluster.nodes.values()], acknowledged)

    asyncio.run(play())


@pytest.mark.deep
def test_concurrent_adds_during_many_partitions_lose_no_fact(short_folder: Path) -> None:
    async def play() -> None:
        async with Cluster(short_folder) as cluster:
            clients = [node.client for node in cluster.nodes.values()]
            acknowledged: set[str] = set()
            cuts = REGIONS * deep(2, usually=1)
            for number, cut in enumerate(cuts):
                acknowledged |= await race_while_cut(cluster, cut, 250, f"{number}.")
                await check_all_kept(clients, acknowledged)
            assert len(acknowledged) == len(cuts) * PROCESSES * 250

    asyncio.run(play())
