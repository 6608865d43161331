"""Starts several real nodes that are peers of each other."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator, Iterator, Sequence
from functools import cache
from itertools import cycle, islice
from pathlib import Path
from typing import Any, Final

from crdtmem.client.client import Client, connect
from crdtmem.node.peers.keyring import create_ring
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually_answered

_BLOCKS: Final = range(12_000, 32_480, 320)
"""Ports below those that the kernel picks, so that a node can be started again at its own."""


@cache
def _own_ports() -> Iterator[int]:
    """Return the ports of a block that no test process beside this one uses, again and again.

    A process reserves a block by holding its first port until it ends.
    """
    start = os.getpid() % len(_BLOCKS)
    for first in islice(cycle(_BLOCKS), start, start + len(_BLOCKS)):
        with socket.socket() as reservation:
            try:
                reservation.bind(("127.0.0.1", first))
            except OSError:
                continue
            reservation.detach()
            return cycle(range(first + 1, first + _BLOCKS.step))
    raise OSError(f"all {len(_BLOCKS)} blocks of ports are reserved by other test processes")


def free_ports(count: int) -> list[int]:
    """Return ports that are free for streams and datagrams."""
    return list(islice(filter(_is_free, _own_ports()), count))


def _is_free(port: int) -> bool:
    with socket.socket() as streams, socket.socket(type=socket.SOCK_DGRAM) as datagrams:
        streams.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            streams.bind(("127.0.0.1", port))
            datagrams.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def member_in(folder: Path, region: str, *arguments: str, **options: Any) -> NodeProcess:
    """Return a node that is not started, has a new folder, and dials lost peers again at once."""
    folder.mkdir()
    quick = ("--set=reconnect.minimum_ms=20", "--set=reconnect.maximum_ms=200")
    return NodeProcess(folder, f"--region={region}", *quick, *arguments, **options)


def make_cluster(
    folder: Path,
    regions: Sequence[str],
    *arguments: str,
    dialling: str = "all",
    sealed: bool = False,
) -> list[NodeProcess]:
    """Return nodes that are not started; each dials ``all`` others, or only the ``later`` ones."""
    if sealed:
        create_ring(folder / "ring")
        arguments = (f"--keyring={folder / 'ring'}", *arguments)
    addresses = [f"127.0.0.1:{port}" for port in free_ports(len(regions))]
    nodes = []
    for index, region in enumerate(regions):
        peers = [
            f"--peer={address}"
            for other, address in enumerate(addresses)
            if other != index and (dialling == "all" or other > index)
        ]
        options = {"listen": addresses[index], "sealed": sealed}
        nodes.append(member_in(folder / region, region, *peers, *arguments, **options))
    return nodes


@contextlib.asynccontextmanager
async def clients_of(nodes: Sequence[NodeProcess]) -> AsyncIterator[list[Client]]:
    """Yield a client of each node."""
    clients = [await connect(node.url, timeout_ms=20_000) for node in nodes]
    try:
        yield clients
    finally:
        for client in clients:
            await client.close()


async def converge(clients: Sequence[Client]) -> str:
    """Wait until all nodes have equal contexts and digests; return the digest."""

    async def digest() -> str:
        context = await clients[0].joined()
        for client in clients[1:]:
            context = context.merge(await client.joined())
        await asyncio.gather(*(client.wait_for(context, timeout_ms=20_000) for client in clients))
        statuses = [await client.call("status", ()) for client in clients]
        # What a node writes by itself (an admission, a collection) may have come in between.
        digests = {str(status["digest"]) for status in statuses}
        return digests.pop() if len(digests) == 1 else ""

    return await eventually_answered(digest, "one digest", timeout_s=40)
