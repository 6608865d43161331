"""An agent's other users go on at the next node when a lost node has one user's last turn."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager

import pytest

from crdtmem import AgentMemory, ModelExtractor, connect
from crdtmem.errors import Closed, NotCovered
from tests.support.inside import run
from tests.support.shard_fleet import PATIENCE_MS, fleet_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.deep


def model(_, question):
    said = json.loads(question)["user"]
    return json.dumps({"facts": [{"quote": said, "text": f"Learned: {said}"}]})


@asynccontextmanager
async def after_loss(shard=None):
    """Yield fleet, client and agent after the loss of the only node with Alice's turn."""
    async with fleet_of(shard and {"": 0, "memories": shard}, ("eu", "us")) as fleet:
        if shard is None:
            shard = 0
            nodes = [await fleet.start(0, region) for region in ("eu", "us")]
            await eventually(lambda: nodes[1].memory.engine.epoch.is_member, "the join")
        extractor = ModelExtractor.using(model, "rule")
        async with (
            connect(fleet.url(0, "eu"), fleet.url(0, "us"), timeout_ms=4_000) as client,
            AgentMemory(client, extractor, timeout_ms=PATIENCE_MS) as agent,
        ):
            await agent.of("bob").abefore("I keep bees.")
            assert await agent.await_learning()
            await client.session(durability="all").space("memories").put("replicated", True)
            await fleet.stop(shard, "us")
            await agent.of("alice").abefore("I keep goats.")
            await agent.of("bob").afind("bees")
            await fleet.stop(shard, "eu")
            await fleet.start(shard, "us")
            yield fleet, client, agent


@pytest.mark.parametrize("shard", [None, 1])
def test_only_user_of_lost_turn_waits_for_its_node(shard):
    async def scenario():
        async with after_loss(shard) as (fleet, _, agent):
            assert "I keep bees." in (await agent.of("bob").abefore("My bees swarm.")).text
            assert await agent.await_learning()
            assert "Learned: My bees swarm." in map(str, await agent.of("bob").afind("swarm"))
            with pytest.raises(NotCovered, match="the last write of this user"):
                await agent.of("alice").afind("goats")
            node = await fleet.start(shard or 0, "eu")
            there = fleet.nodes[shard or 0, "us"].memory
            await there.wait_for(await node.memory.joined(), timeout_ms=PATIENCE_MS)
            assert await agent.of("alice").afind("goats")
        with pytest.raises(Closed):
            await agent.of("bob").afind("bees")

    run(scenario)


def test_stranded_client_keeps_its_guarantee_until_forget_seen():
    async def scenario():
        async with after_loss() as (_, client, agent):
            await agent.of("dora").abefore("Hello")
            with pytest.raises(NotCovered):
                await client.space("memories").get("replicated")
            client.forget_seen()
            assert await agent.of("alice").afind("goats") == []

    run(scenario)
