"""Runs three regions on one machine: real processes, real sockets, and links that can be cut.

Each region is a ``crdtmem node`` process with a folder of its own. The first one founds the
cluster, and the others join it. Each node advertises a name that only ``mesh.routes`` resolves: to
a ``Link`` per pair and direction, with the latency between the regions. So no privileges are
needed. Cutting off a region silences its links; all processes and sockets stay open. The traffic is
sealed with a key ring that is made for this cluster.

The nodes stop with the demo (see ``child``). Every wait has a deadline, and ends at once if a node
dies. Each region is read and written only through the control socket of its own node.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from crdtmem.cli.demo.link import Link
from crdtmem.cli.demo.tcp_link import LinkShape
from crdtmem.client.api_key import NO_KEY
from crdtmem.client.client import Client, connect
from crdtmem.errors import CrdtmemError, NotCovered, Unreachable
from crdtmem.node.peers.keyring import create_ring
from crdtmem.node.settings import parse_address

REGIONS: Final = ("eu-west", "us-east", "ap-south")

LINKS: Final[Mapping[tuple[str, str], LinkShape]] = {
    ("us-east", "eu-west"): LinkShape(latency_ms=40, jitter_ms=4),
    ("ap-south", "eu-west"): LinkShape(latency_ms=80, jitter_ms=8),
    ("ap-south", "us-east"): LinkShape(latency_ms=110, jitter_ms=10),
}
"""The links between two regions each, with one-way latencies as across oceans."""

_START_S: Final = 120.0
"""At a first start, three nodes compile their libraries at once, maybe under a virus scanner."""
_STOP_S: Final = 10.0
_DEATH_S: Final = 1.0
_PAUSE_S: Final = 0.05
_LOG_TAIL_CHARACTERS: Final = 2_000


async def until[T](
    condition: Callable[[], Awaitable[T | None]], what: str, *, timeout_s: float
) -> T:
    """Return the first true result of ``condition``; raises ``NotCovered`` after the deadline."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    while not (result := await condition()):
        if loop.time() > deadline_s:
            raise NotCovered(
                f"after {timeout_s:.0f} s there was still no {what}",
                hint="is the machine overloaded? the nodes' logs are kept with --keep",
            )
        await asyncio.sleep(_PAUSE_S)
    return result


def advertised_address(region: str) -> str:
    """Return the address that a region's node advertises to its peers.

    The host name is not in DNS: the ``routes`` setting of each peer maps it to a simulated link.
    """
    return f"{region}.demo:7420"


def child_environment() -> dict[str, str]:
    """Return environment variables with which a child process imports this copy of crdtmem."""
    inherited = os.environ.get("PYTHONPATH")
    folders = [str(Path(__file__).parents[3]), *([inherited] if inherited else [])]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(folders)}


class RegionNode:
    """One region: its process, its folder, and a client that monitors it."""

    def __init__(self, region: str, folder: Path) -> None:
        self.region = region
        self.folder = folder / region
        self.ready: dict[str, Any] = {}
        self.process: asyncio.subprocess.Process | None = None
        self.watcher: Client | None = None
        self.module = "crdtmem.cli.demo.child"
        """The module that the process runs."""

    @property
    def url(self) -> str:
        """The node's control socket."""
        return str(self.ready["control"])

    @property
    def client(self) -> Client:
        """The client for status and checks. Agents have clients of their own."""
        assert self.watcher is not None, "the node has not started"
        return self.watcher

    async def start(
        self, peers: Sequence[str] = (), given: Mapping[str, Any] | None = None
    ) -> None:
        """Start the process, and wait until it reports that it is ready. Raises ``Unreachable``.

        ``given`` are further settings; without them, the node uses plain text.
        """
        # It is there already where a node is started again.
        self.folder.mkdir(exist_ok=True)
        settings = {
            "region": self.region,
            "node_name": f"{self.region}-1",
            "cluster": "demo",
            "store": f"sqlite:///{self.folder / 'memory.db'}",
            "control_socket": str(self.folder / "sock"),
            "listen": "127.0.0.1:0",
            "peers": ",".join(peers),
            "reconnect": {"minimum_ms": 50, "maximum_ms": 500},
            # All regions read this machine's clock: what looks like skew is its load.
            "clock": {"skew_alarm_ms": 60_000},
            **(given or {"mesh": {"plain_text": True}}),
        }
        with (self.folder / "node.log").open("ab") as log:
            self.process = await asyncio.create_subprocess_exec(
                sys.executable,
                # Not what happens to lie in the current folder, but the program that runs here.
                "-P",
                "-m",
                self.module,
                json.dumps(settings),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env=child_environment(),
                # An interrupt at the terminal is the demo's to handle, in order.
                start_new_session=True,
            )
        assert self.process.stdout is not None
        try:
            async with asyncio.timeout(_START_S):
                line = await self.process.stdout.readline()
        except TimeoutError as error:
            raise Unreachable(f"{self.region} did not start in time", hint=self.tail()) from error
        if not line:
            await self.process.wait()
            self.check()
        self.ready = json.loads(line)

    def check(self) -> None:
        """Raise ``Unreachable`` if the process has ended."""
        if self.process is not None and self.process.returncode is not None:
            raise Unreachable(
                f"the node of {self.region} ended with status {self.process.returncode}",
                hint=self.tail(),
            )

    def send_signal(self, number: int) -> None:
        """Send a signal to the process, unless it has ended."""
        if self.process is not None and self.process.returncode is None:
            self.process.send_signal(number)

    def tail(self) -> str:
        """Return the end of the node's log."""
        log = self.folder / "node.log"
        text = log.read_text(errors="replace") if log.exists() else ""
        return f"its log ends with: {text[-_LOG_TAIL_CHARACTERS:].strip() or 'nothing'}"

    async def status(self) -> dict[str, Any]:
        """Return what ``crdtmem status`` shows. Raises ``Unreachable``."""
        self.check()
        answer: dict[str, Any] = await self.client.call("status", ())
        return answer

    async def members(self) -> dict[str, str]:
        """Return the state of each node as this one sees it. Raises ``Unreachable``."""
        self.check()
        rows: list[dict[str, Any]] = await self.client.call("members", ())
        return {row["node"] or row["replica"]: row["state"] for row in rows}

    async def stop(self) -> None:
        """Stop the process, and kill it if it does not end. Idempotent."""
        if self.watcher is not None:
            await self.watcher.close()
        process = self.process
        if process is None:
            return
        if process.stdin is not None:
            process.stdin.close()
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
            try:
                async with asyncio.timeout(_STOP_S):
                    await process.wait()
            except TimeoutError:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.wait()


class Cluster:
    """Three nodes and the links between them. Use ``async with``."""

    def __init__(self, folder: Path, seed: int = 0) -> None:
        self.nodes = {region: RegionNode(region, folder) for region in REGIONS}
        both_ways = [
            (pair, shape)
            for (one, other), shape in LINKS.items()
            for pair in ((one, other), (other, one))
        ]
        self.links = {
            pair: Link(shape, seed + number) for number, (pair, shape) in enumerate(both_ways)
        }
        """By (from where, to where)."""
        self.cut_region: str | None = None
        self._ring = folder / "keys"

    async def __aenter__(self) -> Cluster:
        try:
            await self._start()
        except BaseException as error:
            await self._end(error)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: Any
    ) -> None:
        await self._end(error)

    async def _end(self, error: BaseException | None) -> None:
        """Stop the cluster. If a node had died, raise that instead of its clients' errors."""
        try:
            if isinstance(error, CrdtmemError | BaseExceptionGroup):
                await self._name_the_dead()
        finally:
            await self.stop()

    async def _name_the_dead(self) -> None:
        processes = [node.process for node in self.nodes.values() if node.process is not None]
        ends = [asyncio.create_task(process.wait()) for process in processes]
        if ends:
            # A client notices a broken socket a moment before the death is reported.
            await asyncio.wait(ends, timeout=_DEATH_S, return_when=asyncio.FIRST_COMPLETED)
        for end in ends:
            end.cancel()
        for node in self.nodes.values():
            node.check()

    async def _start(self) -> None:
        create_ring(self._ring)
        for link in self.links.values():
            await link.start()
        try:
            async with asyncio.TaskGroup() as group:
                for region in REGIONS:
                    group.create_task(self.start_node(region))
        except ExceptionGroup as failures:
            # The command would report a group as a defect, without the node's log.
            raise failures.exceptions[0] from None
        await until(self._all_are_ready, "ready member in every region", timeout_s=_START_S)

    def settings(self, region: str) -> dict[str, Any]:
        """Return the settings by which a region's node finds the others."""
        routes = [
            f"{advertised_address(there)}={link.address}"
            for (here, there), link in self.links.items()
            if here == region
        ]
        return {
            "advertise": advertised_address(region),
            # A node that names no other founds a cluster: only the first, so that there is one.
            "join": "" if region == REGIONS[0] else advertised_address(REGIONS[0]),
            # Across oceans an answer takes longer than the pace for one machine allows.
            "mesh": {"keyring": str(self._ring), "profile": "lan", "routes": ",".join(routes)},
        }

    async def start_node(self, region: str) -> None:
        """Start a region's node, then point the simulated links to that region at its port."""
        node = self.nodes[region]
        await node.start((), self.settings(region))
        node.watcher = await connect(node.url, retry=False, key=NO_KEY)
        port = parse_address(node.ready["listen"])[1]
        for (_, there), link in self.links.items():
            if there == region:
                link.lead_to(port)

    async def _all_are_ready(self) -> bool:
        # A node refuses reads from its admission until it has caught up.
        statuses = [await node.status() for node in self.nodes.values()]
        return all(
            status["ready"] and len(status["members"]) == len(REGIONS) for status in statuses
        )

    def cut(self, region: str) -> None:
        """Cut off a region: block its links in both directions."""
        self.cut_region = region
        for pair, link in self.links.items():
            if region in pair:
                link.cut()

    def heal(self) -> None:
        """Unblock every link."""
        self.cut_region = None
        for link in self.links.values():
            link.heal()

    async def members(self) -> dict[str, dict[str, str]]:
        """Return, by region, the state of all nodes as that region's node sees them."""
        found = await asyncio.gather(*(node.members() for node in self.nodes.values()))
        return dict(zip(self.nodes, found, strict=True))

    async def statuses(self) -> dict[str, dict[str, Any]]:
        """Return every node's status, by region."""
        found = await asyncio.gather(*(node.status() for node in self.nodes.values()))
        return dict(zip(self.nodes, found, strict=True))

    async def stop(self) -> None:
        """Stop every node and every link. Idempotent."""
        await asyncio.gather(*(node.stop() for node in self.nodes.values()))
        for link in self.links.values():
            await link.close()
