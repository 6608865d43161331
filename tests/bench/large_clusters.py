"""Simulates the traffic of a write in large clusters: ``python -m tests.bench.large_clusters``.

Nodes in five regions find each other by gossip, and write five small values a second by turns. The
traffic of the idle cluster is subtracted. Each argument is a number of nodes.
"""

from __future__ import annotations

import sys

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.replica.transaction import Transaction
from simulations.cluster_setup import found_by_mesh
from simulations.environment import NODE_DEFAULTS
from simulations.region_latency import REGIONS
from simulations.world import World

WRITES_PER_S = 5


def formed(members: int) -> World:
    """Return a cluster with a node's default settings, half a minute after it has formed."""
    world = World(1, NODE_DEFAULTS, mesh_kind="lan sealed")
    for number in range(members):
        world.add(f"n{number}", [*REGIONS][number % 5])
    world.seed_mesh()
    found_by_mesh(world)
    world.run(30)
    return world


def write(world: World, number: int) -> None:
    """Write a small value on the machine whose turn it is."""
    transaction = Transaction()
    transaction.put(("notes",), REGISTER, f"k{number}", number)
    world.machines[f"n{number * 7 % len(world.machines)}"].commit(transaction, lambda *_: None)


def sent_bytes(world: World, seconds: int) -> int:
    """Let time pass, and return the bytes that all machines have sent meanwhile."""
    before = world.network.sent_bytes
    world.run(seconds)
    return world.network.sent_bytes - before


def bytes_per_write_and_member(world: World, seconds: int = 30) -> int:
    """Return the bytes that a write costs each other member."""
    idle = sent_bytes(world, seconds)
    for number in range(WRITES_PER_S * seconds):
        world.after(number / WRITES_PER_S, write, world, number)
    busy = sent_bytes(world, seconds) - idle
    return round(busy / (WRITES_PER_S * seconds) / (len(world.machines) - 1))


if __name__ == "__main__":
    for size in map(int, sys.argv[1:] or (10, 50, 100)):
        cluster = formed(size)
        forming = cluster.network.sent_bytes // size
        cost = bytes_per_write_and_member(cluster, seconds=60)
        print(f"{size} nodes: {forming:,} bytes each to form, {cost:,} for each write and member")
