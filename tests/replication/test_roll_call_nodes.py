"""Real nodes in two regions, which only their gateways connect, catch up with all members."""

from __future__ import annotations

import shutil
from contextlib import AsyncExitStack
from itertools import permutations

import pytest

from tests.support.inside import run, settings_of, started
from tests.support.waiting import eventually


def has_settled(nodes):
    """Return whether all are members, and each region is a mesh whose connections are known."""
    engines = {node.memory.replica_id: node.memory.engine for node in nodes}
    return all(
        engine.epoch.is_member
        and engine.epoch.members == engines.keys()
        and len(engine.sync.by_replica) >= 2
        and all(
            session.peer_connections == engines[peer].sync.by_replica.keys()
            for peer, session in engine.sync.by_replica.items()
        )
        for engine in engines.values()
    )


@pytest.mark.slow
def test_call_brings_the_write_of_any_node_in_two_regions_of_three(tmp_path):
    async def scenario():
        async with AsyncExitStack() as stack:
            nodes = []
            for number, region in enumerate(["eu"] * 3 + ["us"] * 3):
                given = {"region": region}
                if nodes:
                    ring = shutil.copy(tmp_path / "n0/store.db.keys", tmp_path / f"ring{number}")
                    seed = nodes[3 if number > 3 else 0]
                    given |= {"mesh__keyring": str(ring), "join": seed.peers.address}
                settings = settings_of(tmp_path, f"n{number}", **given)
                nodes.append(await stack.enter_async_context(started(settings)))
            await eventually(lambda: has_settled(nodes), "a settled cluster")
            assert any(len(node.memory.engine.sync.by_replica) < 5 for node in nodes)
            for day, (writer, reader) in enumerate([*permutations(nodes, 2)] * 7):
                await writer.memory.space("trip").put("day", day)
                assert await reader.memory._catch_up(("trip",), 20_000) == []
                assert await reader.memory.space("trip").get("day") == day

    run(scenario)
