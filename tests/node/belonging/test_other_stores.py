"""Dumps of PostgreSQL, and the stores and key rings of the previous release, follow the rules."""

from __future__ import annotations

import secrets
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from crdtmem import connect_sync
from crdtmem.errors import ConfigError
from crdtmem.node.peers.keyring import load_ring
from tests.compatibility.released_node import ReleasedNode, folder
from tests.node.belonging.production import Production, production
from tests.support.inside import run
from tests.support.shard_fleet import PATIENCE_MS
from tests.support.store_places import shared_server
from tests.support.waiting import eventually

pytestmark = pytest.mark.deep


def test_dump_in_another_schema_is_refused_beside_its_original(tmp_path: Path) -> None:
    server = shared_server()
    original, copy = (f"{name}_{secrets.token_hex(4)}" for name in ("original", "copy"))

    def dump_and_restore() -> None:
        dump = [f"{server.programs}/pg_dump", "-d", server.url, "-n", original]
        text = subprocess.check_output(dump).replace(original.encode(), copy.encode())
        restore = [f"{server.programs}/psql", "-q", "-d", server.url, "-v", "ON_ERROR_STOP=1"]
        subprocess.run(restore, input=text, check=True, stdout=subprocess.DEVNULL)

    async def play() -> None:
        async with production(tmp_path) as cluster:
            copied: dict[str, Any] = {
                "region": "ap",
                "mesh.keyring": str(cluster.ring("us")),
                "join_in_file": cluster.addresses["eu"],
                "control_socket": str(tmp_path / "ap.sock"),
                "store": f"{server.url}&schema={original}",
            }
            await cluster.joined(await cluster.start("ap", **copied))
            await cluster.stop("ap")
            dump_and_restore()
            await cluster.start("ap", **copied)
            copied |= {"store": f"{server.url}&schema={copy}"}
            copied |= {"control_socket": str(tmp_path / "staging.sock")}
            with pytest.raises(ConfigError, match="ap/node-1 is running at"):
                await cluster.start("staging", **copied)
            await cluster.stop("ap")
            await cluster.joined(await cluster.start("staging", **copied))

    run(play)


@pytest.mark.usefixtures("releases")
def test_stores_and_rings_of_the_previous_release_are_adopted(tmp_path: Path) -> None:
    cluster = Production(tmp_path)

    def released(name: str, *more: str) -> ReleasedNode:
        own = f"--store=sqlite:///{tmp_path}/{name}/n.db", f"--region={name}"
        sealed = "--set=mesh.plain_text=false", "--set=recall.model="
        return ReleasedNode(folder(tmp_path, name), *own, *sealed, *more)

    async def upgrade_us_while_it_moves() -> None:
        with pytest.raises(ConfigError, match="a copy of us/node-1"):
            await cluster.start("moved")
        await cluster.joined(await cluster.start("moved", region="us"))
        await cluster.stop("moved")

    async def upgrade_eu() -> None:
        eu = await cluster.start("eu")
        try:
            await cluster.start("moved", region="us")
            await eventually(lambda: eu.memory.engine.sync.by_replica, "the connection")
            await eu.memory.evict(int(old_us.ready["replica"], 16), forced=True)
            await eventually(lambda: load_ring(cluster.ring("eu")).owner, "the ring's record")
        finally:
            for name in list(cluster.nodes):
                await cluster.stop(name)

    with released("eu") as old_eu, connect_sync(old_eu.url) as memory:
        cluster.addresses["eu"] = old_eu.ready["listen"]
        context = memory.space("shop").put("price", 10).context
        shutil.copy(cluster.ring("eu"), folder(tmp_path, "us"))
        with (
            released("us", f"--join={old_eu.ready['listen']}") as old_us,
            connect_sync(old_us.url, timeout_ms=PATIENCE_MS) as client,
        ):
            client.wait_for(context)
            client.space("shop").put("stock", 1)
        shutil.copytree(tmp_path / "us", tmp_path / "moved", symlinks=True)
        shutil.rmtree(tmp_path / "us")
        run(upgrade_us_while_it_moves)
    run(upgrade_eu)
