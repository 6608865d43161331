"""Runs the nodes of several shards in the test's process, and splits them as the command does."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

from crdtmem import Client, connect
from crdtmem.cli.shards.split import SplitRun
from crdtmem.crdt.placement import Placement
from crdtmem.crdt.shard_map import ShardMap, Site
from crdtmem.node.node import Node
from crdtmem.node.shards.shard_file import ShardFile, Split, read_shard_file, write_shard_file
from crdtmem.runtime.subjects.requests import erase_subject
from tests.support.inside import settings_of, start
from tests.support.waiting import PATIENCE_S, eventually

PATIENCE_MS = int(PATIENCE_S * 1_000)


class Fleet:
    """The nodes by shard and region. Each has the folder ``REGION-SHARD``."""

    def __init__(self, folder: Path, **settings: Any) -> None:
        self.folder, self.file, self._settings = folder, folder / "shards.toml", settings
        self.nodes: dict[tuple[int, str], Node] = {}
        self._addresses: dict[tuple[int, str], str] = {}
        self._clients: list[Client] = []
        self._backups = count()

    def url(self, shard: int, region: str = "eu") -> str:
        return f"unix://{self.folder}/{region}-{shard}/sock"

    def site(self, shard: int, regions: Iterable[str], open_to: Any = None) -> Site:
        return Site({region: (self.url(shard, region),) for region in regions}, open_to)

    def write_file(self, place: Mapping[str, Any], sites: Mapping[int, Site]) -> None:
        write_shard_file(self.file, ShardFile(ShardMap(1, Placement.from_value(place), sites)))

    @property
    def map(self) -> ShardMap:
        return read_shard_file(self.file).map

    def tenant_on(self, shard: int, placement: Placement | None = None) -> tuple[str, ...]:
        """Return a space below ``app`` that a shard owns."""
        owner = (placement or self.map.placement).owner
        return next(name for at in count() if owner(name := ("app", f"t{at}")) == shard)

    async def start(self, shard: int, region: str = "eu", /, **given: Any) -> Node:
        """Start a node; it joins the running nodes of its shard, and else begins the shard."""
        name = f"{region}-{shard}"
        others = [node for (number, _), node in self.nodes.items() if number == shard]
        ring = self.folder / name / "store.db.keys"
        if others and not ring.exists():
            ring.parent.mkdir(exist_ok=True)
            shutil.copy(Path(others[0].settings.control_socket).with_name(ring.name), ring)
        settings = {
            "region": region,
            "listen": self._addresses.get((shard, region), "127.0.0.1:0"),
            "reconnect__minimum_ms": 10,
            "reconnect__maximum_ms": 100,
            **({"join": ",".join(one.peers.address for one in others)} if others else {}),
            **({"mesh__keyring": str(ring)} if others else {}),
        }
        if self.file.exists():
            settings |= {"shards__file": str(self.file), "shards__number": shard}
        # Nodes compare only when a test asks for it, so that they write nothing by themselves.
        settings["shards__compare_ms"] = 0
        made = settings_of(self.folder, name, **settings | self._settings | given)
        self.nodes[shard, region] = node = await start(made)
        self._addresses[shard, region] = node.peers.address
        return node

    async def start_all(self, *shards: int, known: ShardMap | None = None) -> None:
        """Start the nodes of some shards, by default of all, and wait until they serve."""
        sites = (known or self.map).sites
        for shard in shards or sites:
            for region in sites[shard].nodes:
                if (shard, region) not in self.nodes:
                    await self.start(shard, region)
        await self.until_recorded()

    async def until_recorded(self) -> None:
        def serve() -> bool:
            return all(
                node.shards.shard.is_recorded and node.memory.engine.replica.writable
                for node in self.nodes.values()
            )

        await eventually(serve, "a record at every node")

    async def until_ready(self) -> None:
        def are_ready() -> bool:
            for node in self.nodes.values():
                node.health.check()
            return all(node.health.as_value()["ready"] for node in self.nodes.values())

        await eventually(are_ready, "ready nodes")

    async def stop(self, shard: int, region: str = "eu") -> None:
        await self.nodes.pop((shard, region)).stop()

    async def back_up(self, shard: int, region: str = "eu") -> Path:
        path = self.folder / f"backup-{shard}-{next(self._backups)}"
        async with (
            connect(self.url(shard, region), timeout_ms=PATIENCE_MS) as client,
            await client.events("backup", (str(path),)) as parts,
        ):
            _ = [part async for part in parts]
        return path

    async def restore(self, shard: int, backup: Path, region: str = "eu", **given: Any) -> Node:
        """Lose the disk of a shard's only node, and start the node from a backup."""
        await self.stop(shard, region)
        shutil.rmtree(home := self.folder / f"{region}-{shard}")
        home.mkdir()
        shutil.copy(backup, home / "store.db")
        node = await self.start(shard, region, **given)
        await self.until_ready()
        return node

    async def compare(self, shard: int, region: str = "eu") -> dict[str, Any]:
        """Let a node compare itself with the other shards once; return what its status says."""
        catch_up = self.nodes[shard, region].shard_catch_up
        try:
            await catch_up.compare()
        finally:
            await catch_up.disconnect()
        return catch_up.status()

    async def client(self, shard: int = 0, region: str = "eu", **options: Any) -> Client:
        """Return a client of a node, which is closed with the fleet."""
        client = await connect(self.url(shard, region), **{"timeout_ms": PATIENCE_MS, **options})
        self._clients.append(client)
        return client

    def command(self) -> SplitRun:
        def connected(urls: Sequence[str]) -> Any:
            return connect(urls, timeout_ms=PATIENCE_MS)

        return SplitRun(self.file, connected, lambda _: None, PATIENCE_MS)

    async def begin_split(
        self, source: int, target: int, prefix: Any = None, *, whole: bool = False, **site: Any
    ) -> Split:
        """Note a split in the file; by default the new shard has the regions of the source."""
        content = read_shard_file(self.file)
        placement = content.map.placement.after_split(source, target, prefix, whole=whole)
        site = {"regions": content.map.sites[source].nodes, **site}
        split = Split.of(content.map, placement, self.site(target, **site))

        await self.until_ready()
        await self.command().begin(content, split)
        return split

    async def finish_split(self, split: Split) -> dict[str, Any]:
        await self.start_all(split.target, known=split.after)
        return await self.command().finish(split)

    async def split(self, source: int, target: int, *given: Any, **more: Any) -> dict[str, Any]:
        return await self.finish_split(await self.begin_split(source, target, *given, **more))

    def files_with(self, text: str, pattern: str = "*") -> list[str]:
        """Return the files that hold a text, in the folders of the nodes that match a pattern."""
        found = []
        for path in [path for home in self.folder.glob(pattern) for path in home.rglob("*")]:
            try:
                if path.is_file() and text.encode() in path.read_bytes():
                    found.append(str(path))
            except FileNotFoundError:
                continue  # The node has replaced it since the folder was listed.
        return found

    async def close(self) -> None:
        await asyncio.gather(*[client.close() for client in self._clients])
        await asyncio.gather(*[node.stop() for node in self.nodes.values()])


@asynccontextmanager
async def fleet_of(
    place: Mapping[str, Any] | None, regions: Sequence[str] = ("eu",), **settings: Any
) -> AsyncIterator[Fleet]:
    """Yield a fleet whose shards all run in some regions; without ``place``, one without nodes."""
    # The path of a Unix socket has at most 107 bytes.
    with tempfile.TemporaryDirectory(prefix="cm-", dir="/tmp") as folder:
        fleet = Fleet(Path(folder), **settings)
        try:
            if place is not None:
                shards = Placement.from_value(place).owners_below(())
                fleet.write_file(place, {one: fleet.site(one, regions) for one in shards})
                await fleet.start_all()
            yield fleet
        finally:
            await fleet.close()


async def changes_until(feed: Any, number: int) -> list[Any]:
    """Return the next changes of a feed, as many as asked for."""
    async with asyncio.timeout(PATIENCE_S):
        return [await anext(feed) for _ in range(number)]


async def erase_at_one_shard(node: Node, person: str, **options: Any) -> str:
    """Do what a client's erasure does at a node while the other shards are away."""
    said = {"reason": "asked", "requested_by": "", **options}
    return await erase_subject(node.runtime, node.memory.slicer, person, **said)
