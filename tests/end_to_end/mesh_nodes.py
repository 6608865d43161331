"""Starts real nodes that join by ``--join`` with one key ring, and reads their status."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from crdtmem.client.client import Client, connect
from crdtmem.node.peers.keyring import create_ring
from tests.support.cluster import free_ports, member_in
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until

# Death is seen within: one round of probes, the longest suspicion of a pool of two, news.
DEATH_S = 60.0


def node_in(
    folder: Path, region: str, name: str, ring: Path, *joins: str, listen: str = "127.0.0.1:0"
) -> NodeProcess:
    """Return a node, not started, with its own copy of the key ring."""
    own = folder / name / "ring"
    flags = f"--node-name={name}", f"--keyring={own}", *(f"--join={address}" for address in joins)
    node = member_in(own.parent, region, *flags, listen=listen, sealed=True)
    shutil.copyfile(ring, own)
    own.chmod(0o600)
    return node


@contextlib.contextmanager
def joining(
    folder: Path, regions: Sequence[str], *, host: str = "127.0.0.1", moving: bool = True
) -> Iterator[Any]:
    """Yield running nodes. The first founds the cluster, and the others join at its address.

    With ``moving``, the others have new addresses after a restart; the first never has.
    """
    ring = folder / "ring"
    create_ring(ring)
    ports = free_ports(1) + ([0] * (len(regions) - 1) if moving else free_ports(len(regions) - 1))
    first = node_in(folder, regions[0], "n0", ring, listen=f"127.0.0.1:{ports[0]}").start()
    nodes = [first]
    with ended(nodes):
        for number, region in enumerate(regions[1:], 1):
            seed, listen = f"{host}:{ports[0]}", f"127.0.0.1:{ports[number]}"
            nodes.append(node_in(folder, region, f"n{number}", ring, seed, listen=listen))
            nodes[-1].launch()
        for node in nodes[1:]:
            node.await_ready()
        yield nodes


@contextlib.contextmanager
def ended(nodes: Sequence[NodeProcess]) -> Iterator[None]:
    """Kill the nodes that still run at the end of the block."""
    try:
        yield
    finally:
        for node in nodes:
            node.kill()


def said(node: NodeProcess, verb: str, *body: Any) -> Any:
    """Send one request to a node, and return its answer."""

    async def ask(client: Client) -> Any:
        return await client.call(verb, body)

    return _with(node, ask)


def _with(node: NodeProcess, work: Any) -> Any:
    async def run() -> Any:
        async with await connect(node.url, timeout_ms=20_000) as client:
            return await work(client)

    return asyncio.run(run())


def put(node: NodeProcess, key: str, what: Any) -> Any:
    """Write one key; return the context of the write."""

    async def write(client: Client) -> Any:
        return (await client.space("team").put(key, what)).context

    return _with(node, write)


def value(node: NodeProcess, key: str, at_least: Any) -> Any:
    """Read one key, after the node has joined a context."""

    async def read(client: Client) -> Any:
        await client.wait_for(at_least, timeout_ms=30_000)
        return await client.space("team").get(key)

    return _with(node, read)


def members(node: NodeProcess) -> dict[str, dict[str, Any]]:
    """Return the node's list of members, by name."""
    return {row["node"]: row for row in said(node, "members")}


def alarms(node: NodeProcess, name: str) -> list[str]:
    """Return the messages of a node's events of that name."""
    found = said(node, "status")["events"]
    return [alarm["message"] for alarm in found if alarm["name"] == name]


def replica_of(node: NodeProcess) -> str:
    """Return the replica id that a node printed when it was ready."""
    return str(node.ready["replica"])


def sees(node: NodeProcess, **states: str) -> None:
    """Wait until a node lists members, given by their short names, in these states."""

    def seen() -> bool:
        rows = {name.rpartition("/")[2]: row["state"] for name, row in members(node).items()}
        return {name: rows.get(name) for name in states} == states

    wait_until(seen, f"sight of {states}", timeout_s=DEATH_S)
