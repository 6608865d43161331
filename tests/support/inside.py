"""Runs nodes in the test's own process, so that their parts can be inspected.

``serving`` adds an HTTP client to such a node, and ``shard_fleet`` runs those of several shards.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

from crdtmem.node.http import faces_of
from crdtmem.node.kafka.face import KafkaFace
from crdtmem.node.node import Node
from crdtmem.node.settings import Settings
from crdtmem.node.settings_loader import load_settings
from gossip.messages import State
from tests.support.waiting import Scenario, eventually


def settings_of(folder: Path, name: str, /, **given: Any) -> Settings:
    place = folder / name
    place.mkdir(exist_ok=True)
    return load_settings(
        None,
        {},
        {
            "region": "here",
            "node_name": name,
            "store": f"sqlite:///{place}/store.db",
            "control_socket": f"{place}/sock",
            "listen": "127.0.0.1:0",
            **{key.replace("__", "."): value for key, value in given.items()},
        },
    )


async def start(settings: Settings) -> Node:
    """Start a node with the listeners for HTTP and Kafka that its settings ask for."""
    faces = [*faces_of(settings), *([KafkaFace] if settings.kafka.listen else [])]
    return await Node.start(settings, tune_gc=False, faces=faces)


@asynccontextmanager
async def started(settings: Settings) -> AsyncIterator[Node]:
    node = await start(settings)
    try:
        yield node
    finally:
        await node.stop()


@asynccontextmanager
async def cluster(folder: Path, count: int, name: str = "crdtmem") -> AsyncIterator[list[Node]]:
    """Yield connected nodes, each with a copy of the first one's key ring."""
    async with AsyncExitStack() as stack:
        first = settings_of(folder, "n0", cluster=name)
        nodes = [await stack.enter_async_context(started(first))]
        for number in range(1, count):
            ring = folder / f"ring{number}"
            shutil.copy(folder / "n0" / "store.db.keys", ring)
            given = {"mesh__keyring": str(ring), "join": nodes[0].peers.address, "cluster": name}
            settings = settings_of(folder, f"n{number}", **given)
            nodes.append(await stack.enter_async_context(started(settings)))
        for node in nodes:
            await eventually(lambda node=node: alive(node) == count - 1, "sight of all")  # type: ignore[misc]
            await eventually(partial(_counts, node, count), "admission of all")
        yield nodes


def _counts(node: Node, count: int) -> bool:
    epoch = node.memory.engine.epoch
    return epoch.is_member and len(epoch.members) == count


def alive(node: Node) -> int:
    return sum(view.state is State.ALIVE for view in node.meshing.views())


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    """Run a scenario on a new event loop, within the test's time limit."""

    async def bounded() -> None:
        async with asyncio.timeout(Scenario.limit_s):
            await scenario()

    asyncio.run(bounded())


def alarms(node: Node, name: str) -> list[str]:
    return [alarm.message for alarm in node.runtime.alarms if alarm.name == name]
