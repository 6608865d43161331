"""The desk's three nodes, and what an operator does with them.

Processes and links are those of the demo. Here each node also serves HTTP on loopback, and asks
every client for an API key. Backups, restores and evictions run the commands of the runbook.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import socket
import sys
import zlib
from collections.abc import Awaitable, Callable, Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import aiohttp

from crdtmem.cli.demo.cluster import REGIONS, Cluster, advertised_address, child_environment, until
from crdtmem.crdt.codec import unpack
from crdtmem.errors import NotCaughtUp
from crdtmem.node.peers.keyring import create_ring
from simulations.desk.app import CHATS, SPACE
from simulations.errors import MachineFailed

PATIENCE_S: Final = 120.0
"""The longest wait for a command, or for nodes to agree."""

READING_S: Final = 6 * PATIENCE_S
"""The longest wait for work that reads all data."""

_IDLE_MS: Final = 2_000
"""A customer's pause between two chats is long enough to be packed, and to lose the index."""

ALLOWANCE_BYTES: Final = 2_000_000
"""Room for the tables that most commits change, such as queues, but not for the facts of all
customers: so nodes pack and unpack all the time, and yet not every table at every commit."""

_PACKING_METRICS: Final = {
    "packed_tables": 'crdtmem_tables{form="packed"}',
    "unpacked_bytes": "crdtmem_unpacked_bytes",
    "shelf_bytes": "crdtmem_shelf_bytes",
    "hits": 'crdtmem_table_uses_total{result="hit"}',
    "misses": 'crdtmem_table_uses_total{result="miss"}',
}


class Regions(Cluster):
    """Three nodes that can be killed, suspended and started again. Use ``async with``."""

    def __init__(self, folder: Path, seed: int, beside: Regions | None = None) -> None:
        """The nodes of a further shard share archive and first key with those ``beside`` them."""
        super().__init__(folder, seed)
        self.backup = folder / "daily.backup"
        self.archive: Path = folder / "archive" if beside is None else beside.archive
        self._first_key: Path = folder / "admin.key" if beside is None else beside._first_key
        self.shard: tuple[Path, int] | None = None
        """The file of shards, and the number of this one."""
        self.judge: dict[str, Any] = {} if beside is None else beside.judge
        """The section ``judge`` of the settings."""
        self.models = dict.fromkeys(REGIONS, "static")
        """The embedding model with which each node starts."""
        self.region_of: dict[str, str] = {} if beside is None else beside.region_of
        """The region of each replica id that a node has had."""
        self.has_kafka: bool = beside is not None and beside.has_kafka
        """Whether the nodes listen for Kafka's clients."""
        self._shards: list[Regions] = [] if beside is None else beside._shards
        self._shards.append(self)
        # A socket that is bound, but does not listen, reserves a port while its node is down.
        self._ports = {
            (one, client_region): socket.socket()
            for one in REGIONS
            for client_region in ("", *REGIONS)
        }
        for reserved in self._ports.values():
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))

    async def _start(self) -> None:
        await self.command("keys", "generate", self._first_key)
        await super()._start()

    async def start_as_heir(self, on_serving: Callable[[], Awaitable[None]]) -> None:
        """Start the nodes of a new shard: the others once the first has erased what stays."""
        create_ring(self._ring)
        for link in self.links.values():
            await link.start()
        first, *others = REGIONS
        await self.start_node(first)
        await on_serving()

        async def has_dropped() -> bool:
            return bool((await self.nodes[first].status())["shard"]["split"]["dropped"])

        await until(has_dropped, "end of the heir's erasure", timeout_s=PATIENCE_S)
        await asyncio.gather(*map(self.start_node, others))

    def change_places(self, other: Regions) -> None:
        """Exchange the nodes with those of another shard, to which the desk has moved."""
        for name in ("nodes", "links", "shard", "_ports", "_ring"):
            vars(self)[name], vars(other)[name] = vars(other)[name], vars(self)[name]

    def address(self, region: str, client_region: str = "") -> str:
        """Return where a region's node serves HTTP, or else Kafka for a ``client_region``."""
        return f"127.0.0.1:{self._port(region, client_region)}"

    def _port(self, region: str, client_region: str) -> int:
        return int(self._ports[region, client_region].getsockname()[1])

    def _kafka_settings(self, region: str) -> dict[str, Any]:
        others = [(one.shard[1], one) for one in self._shards if one.shard and one is not self]
        return {
            "listen": self.address(region, region),
            "stand_ins": [f"{one}={self._port(region, one)}" for one in REGIONS if one != region],
            "shards": [
                f"{at}={shard.address(one, one)}" for at, shard in others for one in REGIONS
            ],
            "require_key": True,
        }

    def settings(self, region: str) -> dict[str, Any]:
        """Return a node's settings. Once there is a cluster, its founder joins it like any node."""
        given = super().settings(region)
        if self.nodes[region].ready:
            given["join"] = ",".join(
                advertised_address(other) for other in REGIONS if other != region
            )
        http = {
            "listen": self.address(region),
            "require_key": True,
            "admin_key_file": str(self._first_key),
        }
        if self.shard is not None:
            given["shards"] = {"file": str(self.shard[0]), "number": self.shard[1]}
        if self.has_kafka:
            given["kafka"] = self._kafka_settings(region)
        return given | {
            "http": http,
            "judge": self.judge,
            "recall": {"model": self.models[region]},
            "learn": self.judge and {**self.judge, "spaces": CHATS},
            "probes": {"listen": "127.0.0.1:0"},
            "memory": {"unpacked_bytes": ALLOWANCE_BYTES, "idle_ms": _IDLE_MS},
            "log_format": "json",
            "archive": f"file://{self.archive.absolute()}",
        }

    async def start_node(self, region: str) -> None:
        """Start a region's node, and note its replica id."""
        await super().start_node(region)
        self.region_of[self.nodes[region].ready["replica"]] = region

    async def create_key(self, name: str, role: str, at: str) -> str:
        """Return a new API key, made in the region ``at``; only an admin's covers all spaces."""
        wanted = {"name": name, "author": name, "role": role}
        spaces = () if role == "admin" else ((SPACE,), (CHATS,))
        made = await self.nodes[at].client.call("create_api_key", (wanted | {"spaces": spaces},))
        return str(made["key"])

    def send(self, region: str, number: signal.Signals) -> None:
        """Send a signal to a region's node."""
        self.nodes[region].send_signal(number)

    async def end(self, region: str, number: signal.Signals) -> None:
        """End a node by a signal. Its links fall silent, since another program may get its port."""
        node = self.nodes[region]
        assert node.process is not None
        self.send(region, number)
        async with asyncio.timeout(PATIENCE_S):
            await node.process.wait()
        await node.stop()
        for (_, there), link in self.links.items():
            if there == region:
                link.cut()

    def lose_store(self, region: str) -> None:
        """Delete the store of a node that has ended, with its indexes."""
        for path in self.nodes[region].folder.glob("memory.db*"):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()

    async def command(self, *arguments: str | Path) -> dict[str, Any]:
        """Run ``crdtmem`` and return what it prints. Raises ``MachineFailed`` if it fails."""
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "crdtmem", *arguments, "--json"),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env=child_environment(),
        )
        try:
            async with asyncio.timeout(PATIENCE_S):
                printed, complaint = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        if process.returncode:
            said = (complaint or printed).decode(errors="replace").strip()
            raise MachineFailed(f"crdtmem {arguments[0]} ended with {process.returncode}: {said}")
        return dict(json.loads(printed))

    async def evict(self, replica: str, by: str) -> None:
        """Evict a member, and wait until the node of the region ``by`` has let it go."""
        node = self.nodes[by]
        await self.command("evict", replica, "--yes", "--node", node.url)

        async def is_gone() -> bool:
            return replica not in (await node.status())["members"]

        await until(is_gone, f"eviction of {replica}", timeout_s=PATIENCE_S)

    async def reclaim(self, by: str) -> None:
        """Reclaim the budget rights of evicted members, through the node of the region ``by``.

        None are declared spent, since all spending was acknowledged by a majority and so is known.
        """
        await self.command(
            "budgets", "reclaim", "--all", "--spent", "0", "--node", self.nodes[by].url
        )

    async def wait_until_ready(self, region: str) -> None:
        """Wait until a node is a ready member, and has what the others hold now."""
        node = self.nodes[region]

        async def is_ready() -> bool:
            status = await node.status()
            self.region_of[status["replica"]] = region
            return bool(status["ready"] and status["member"])

        await until(is_ready, f"ready node in {region}", timeout_s=PATIENCE_S)
        for other in self.nodes.values():
            context = await other.client.joined()
            await node.client.wait_for(context, timeout_ms=int(PATIENCE_S * 1_000))

    async def wait_for_events(self, region: str) -> None:
        """Wait until a node has fetched the older events that its snapshot did not bring."""

        async def has_events() -> bool:
            try:
                # The node refuses searches until then. ``since`` spares it most of the archive.
                await self.nodes[region].client.mentions(about="nobody", since=datetime.now(UTC))
            except NotCaughtUp:
                return False
            return True

        await until(has_events, f"older events in {region}", timeout_s=PATIENCE_S)

    async def packing(self, region: str) -> dict[str, int]:
        """Return what the metrics of a node say about its packed tables."""
        url = f"{self.nodes[region].ready['probes']}/metrics"
        async with aiohttp.request("GET", url, raise_for_status=True) as answer:
            lines = (await answer.text()).splitlines()
        samples = dict(line.rpartition(" ")[::2] for line in lines)
        return {name: int(float(samples[series])) for name, series in _PACKING_METRICS.items()}

    async def erasures_are_complete(self) -> bool:
        """Return whether all nodes report that all members have erased the bytes."""
        for node in self.nodes.values():
            if not all(erasure["complete"] for erasure in await node.client.erasures()):
                await asyncio.sleep(1)  # Asking takes time that the nodes need for erasing.
                return False
        return True

    async def histories_are_whole(self) -> bool:
        """Return whether all nodes report that they have no history left to fetch."""
        for node in self.nodes.values():
            history = (await node.status())["history"]
            if history is None or history["lacking_changes"]:
                await asyncio.sleep(1)
                return False
        return True

    def search_files(self, region: str, texts: Iterable[str]) -> dict[str, list[str]]:
        """Return, for each text, the files of a node and of the archive that contain it."""
        found: dict[str, list[str]] = {}
        folder = self.nodes[region].folder
        for path in sorted([*folder.rglob("*"), *self.archive.rglob("*")]):
            try:
                data = path.read_bytes() if path.is_file() else b""
            except FileNotFoundError:
                continue  # The node has replaced it since the folder was listed.
            # A name with "#" is that of a slice which is still being written.
            if data and path.parent.parent == self.archive and "#" not in path.name:
                data = zlib.decompress(unpack(data)[-1])
            for text in texts:
                if text.encode() in data:
                    found.setdefault(text, []).append(str(path.relative_to(self.archive.parent)))
        return found

    def logged_errors(self, region: str) -> list[str]:
        """Return the lines of a node's log that report an error or carry a traceback."""
        lines = (self.nodes[region].folder / "node.log").read_text(errors="replace").splitlines()
        marks = ('"level": "error"', '"level": "critical"', "Traceback")
        return [line for line in lines if any(mark in line for mark in marks)]

    async def stop(self) -> None:
        """Stop all nodes, also suspended ones, and free their ports. Idempotent."""
        for region in REGIONS:
            self.send(region, signal.SIGCONT)
        await super().stop()
        for reserved in self._ports.values():
            reserved.close()
