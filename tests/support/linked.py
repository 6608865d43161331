"""Starts nodes of one cluster in processes, with links between them that can be cut."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

from crdtmem.cli.demo.link import Link
from crdtmem.cli.demo.tcp_link import LinkShape
from crdtmem.client.client import connect
from tests.support.cluster import member_in
from tests.support.processes import NodeProcess
from tests.support.waiting import Scenario, eventually_answered

_PORT: Final = 7420


class LinkedNodes:
    """Nodes by region, and a link for each way between two. ``a`` and ``b`` are the first two."""

    def __init__(
        self, nodes: Mapping[str, NodeProcess], links: Mapping[tuple[str, str], Link]
    ) -> None:
        self.nodes = nodes
        self.a, self.b, *_ = nodes.values()
        self._links = links

    async def start(self, node: NodeProcess) -> None:
        """Start a node again that was killed; it listens elsewhere then."""
        await asyncio.to_thread(node.start)
        for (_, there), link in self._links.items():
            if self.nodes[there] is node:
                link.streams.port = link.datagrams.port = _port_of(node)

    def part(self, region: str = "") -> None:
        """Let nothing through to a region, nor from it; by default nothing at all."""
        for ends, link in self._links.items():
            if not region or region in ends:
                link.cut()

    @property
    def carried_bytes(self) -> int:
        """The bytes of all TCP connections that have ended; ask once the nodes are stopped."""
        totals = [link.streams.totals for link in self._links.values()]
        return sum(one.bytes_forward + one.bytes_backward for one in totals)

    def join(self) -> None:
        """Let everything through again."""
        for link in self._links.values():
            link.heal()


@contextlib.asynccontextmanager
async def linked_nodes(
    folder: Path,
    regions: Iterable[str],
    *arguments: str,
    shapes: Mapping[tuple[str, str], LinkShape] | None = None,
) -> AsyncIterator[LinkedNodes]:
    """Yield one node per region; all are members of one cluster.

    ``shapes`` are those of the links between two regions, in either order.
    """
    first, *later = regions
    known = shapes or {}
    ways = [(here, there) for here in (first, *later) for there in (first, *later) if here != there]
    links = {
        (here, there): Link(
            known.get((here, there)) or known.get((there, here)) or LinkShape(), seed
        )
        for seed, (here, there) in enumerate(ways)
    }
    nodes: dict[str, NodeProcess] = {}
    try:
        for link in links.values():
            await link.start()
        for region in (first, *later):
            routes = [
                f"{there}.test:{_PORT}={link.address}"
                for (here, there), link in links.items()
                if here == region
            ]
            nodes[region] = member_in(
                folder / region,
                region,
                f"--set=node_name={region}-1",
                f"--advertise={region}.test:{_PORT}",
                f"--set=mesh.routes={','.join(routes)}",
                *([] if region == first else [f"--join={first}.test:{_PORT}"]),
                *arguments,
            )
            await asyncio.to_thread(nodes[region].start)
            for (_, there), link in links.items():
                if there == region:
                    link.lead_to(_port_of(nodes[region]))
        for node in nodes.values():
            await _admitted(node, len(nodes))
        yield LinkedNodes(nodes, links)
    finally:
        for node in nodes.values():
            await asyncio.to_thread(node.kill)
        for link in links.values():
            await link.close()


def play_pair(folder: Path, scenario: Callable[[LinkedNodes], Awaitable[None]]) -> None:
    """Play a scenario with two nodes, within the test's time limit."""

    async def run() -> None:
        async with linked_nodes(folder, "ab") as pair, asyncio.timeout(Scenario.limit_s):
            await scenario(pair)

    asyncio.run(run())


def _port_of(node: NodeProcess) -> int:
    return int(node.ready["listen"].rpartition(":")[2])


async def _admitted(node: NodeProcess, count: int) -> None:
    async with await connect(node.url) as client:

        async def all_are_members() -> bool:
            status = await client.call("status", ())
            return bool(status["member"] and len(status["members"]) == count)

        await eventually_answered(all_are_members, f"membership of {count} nodes")
