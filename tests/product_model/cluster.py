"""Runs three nodes with sockets, HTTP, Kafka and one archive on an event loop beside the test.

The stores are SQLite; given a server, one is a schema of PostgreSQL. The nodes share the test's
process, so that the memory of each is also the embedded door.
"""

from __future__ import annotations

import shutil
import socket
import zlib
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

from crdtmem import connect
from crdtmem.cli.shards.split import SplitRun
from crdtmem.crdt.codec import unpack
from crdtmem.crdt.placement import Placement
from crdtmem.crdt.shard_map import ShardMap, Site
from crdtmem.crdt.version_vector import Context
from crdtmem.node.kafka.lines import Line
from crdtmem.node.node import Node
from crdtmem.node.shards.shard_file import ShardFile, Split, read_shard_file, write_shard_file
from crdtmem.synchronous.loops import LoopThread
from tests.node.kafka.broker import service_of
from tests.support.inside import settings_of, start
from tests.support.postgres_server import Postgres
from tests.support.waiting import PATIENCE_S, eventually

REGIONS = ("eu", "us", "ap")
_ALLOWANCES = {"eu": 1 << 30, "us": 0, "ap": 20_000}
"""One node packs only when a step tells it to, one after every commit, and one now and then."""

_IDLE_MS = {"eu": 0, "us": 0, "ap": 200}
"""The last of them also packs what the latest steps have not used."""

_SILENCE_MS = 1_000
PATIENCE_MS = int(PATIENCE_S * 1_000)
_schemas = count()


class Cluster:
    """The running nodes by region. Each has the folder ``nodes/REGION``."""

    def __init__(
        self,
        folder: Path,
        server: Postgres | None = None,
        shards: bool = False,
        spread: bool = False,
    ) -> None:
        self.is_sharded, self.is_spread, self.shard = shards, spread, 0
        self.has_groups = False
        """Whether a rule has put a user's facts into the user's group."""
        self._turns = count()
        self.others: list[Node] = []
        """The nodes of the other shards, which own spaces of the model only in a spread run."""
        self._shard_file = folder / "shards.toml"
        self.folder = folder / "nodes"
        self.folder.mkdir()
        self.archive = folder / "archive"
        self._server = server
        self.schemas = {REGIONS[-1]: f"product_{next(_schemas)}"} if server else {}
        """The schema of each region whose store is on the server."""
        self.nodes: dict[str, Node] = {}
        self._guests: list[Node] = []
        self.packed = 0
        """The number of tables that ``pack`` has packed."""
        self._addresses: dict[str, str] = {}
        self.ends: dict[tuple[str, int], int] = {}
        self.topics: set[str] = set()
        """The streams that Kafka's clients have produced to or committed in: no end may fall."""
        self.records: dict[str, tuple[int, Any]] = {}
        """By dot, the partition and the record that Kafka's clients have first got."""
        # A socket that is bound, but does not listen, reserves a port for a Kafka listener.
        self._ports = {(at, region): socket.socket() for at in range(3) for region in REGIONS}
        for reserved in self._ports.values():
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
        self._loop = LoopThread()
        if shards:
            self._start_second_shard()

    def _site(self, folder: Path, regions: tuple[str, ...] = REGIONS) -> Site:
        return Site({region: (f"unix://{folder}/{region}/store.sock",) for region in regions})

    def _start_second_shard(self) -> None:
        home = self.folder.with_name("second")
        sites = {0: self._site(self.folder), 1: self._site(home, REGIONS[:1])}
        spread = {"shop/eu": 0, "lab": 1} if self.is_spread else {}
        placement = Placement.from_value({"": [0], "stays": 0, "elsewhere": 1} | spread)
        write_shard_file(self._shard_file, ShardFile(ShardMap(1, placement, sites)))
        home.mkdir()
        given = {"region": REGIONS[0], "control_socket": f"{home}/{REGIONS[0]}/store.sock"}
        given["http__listen"] = "127.0.0.1:0"
        settings = settings_of(home, REGIONS[0], **given, **self._of_shard(1, REGIONS[0]))
        self.others.append(self.run(lambda: start(settings)))

    def _of_shard(self, number: int, region: str) -> dict[str, Any]:
        kafka = {at: f"127.0.0.1:{one.getsockname()[1]}" for at, one in self._ports.items()}
        given = {"shards__file": str(self._shard_file), "shards__number": number}
        given["kafka__shards"] = [f"{at}={one}" for (at, _), one in kafka.items() if at != number]
        return {"kafka__listen": kafka[number, region], **(given if self.is_sharded else {})}

    def split(self) -> None:
        """Give all spaces of the model to a new shard, whose nodes become ``nodes``."""
        content, home = read_shard_file(self._shard_file), self.folder.with_name("heirs")
        placement = content.map.placement.after_split(0, 2, (), whole=True)
        split = Split.of(content.map, placement, self._site(home))
        write_shard_file(self._shard_file, content._replace(split=split))
        home.mkdir()
        self.others += self.nodes.values()
        self.folder, self.shard, self.nodes, self._addresses, self.schemas = home, 2, {}, {}, {}
        for region in REGIONS:
            self.start(region)
        command = SplitRun(self._shard_file, connect, lambda _: None, PATIENCE_MS)
        self.run(lambda: command.finish(split))

    def node_of_door(self, region: str, name: str) -> Node:
        """Return the node at which a new door opens: in a spread run, of each shard in turn.

        In other sharded runs, the HTTP clients of one region ask a node of another shard.
        """
        if self.is_spread:
            here = [one for one in self.all_nodes if one.memory.region == region]
            return here[next(self._turns) % len(here)]
        return self.others[0] if self.is_forwarded(region, name) else self.nodes[region]

    def is_forwarded(self, region: str, name: str) -> bool:
        """Return whether a door always opens at a node of another shard."""
        return self.is_sharded and not self.is_spread and (region, name) == (REGIONS[0], "http")

    @property
    def all_nodes(self) -> list[Node]:
        """The running nodes that hold spaces of the model."""
        running = [node for node in self.others if not node.stopping.is_set()]
        return [*self.nodes.values(), *self._guests, *(running if self.is_spread else ())]

    def run(self, call: Callable[[], Any]) -> Any:
        """Make a call on the loop of the nodes, and return its awaited result."""
        return self._loop.run(call)

    def wait(self, condition: Callable[[], Any], what: str) -> None:
        """Wait for a condition that reads the state of nodes."""
        self.run(lambda: eventually(condition, what))

    def store(self, region: str) -> Path:
        return self.folder / region / "store.db"

    def url(self, region: str) -> str:
        """Return the URL of a region's store."""
        if self._server is None or region not in self.schemas:
            return f"sqlite:///{self.store(region)}"
        return f"{self._server.url}&schema={self.schemas[region]}"

    def agent_url(self, region: str) -> str:
        """Return what an agent attaches to: a node shares a file, but not a store on PostgreSQL."""
        is_shared = region not in self.schemas
        return self.url(region) if is_shared else self.nodes[region].readiness()["control"]

    def start(self, region: str, **changed: Any) -> None:
        """Start a node, at its former address, and wait until all have the same writes."""
        node = self._start_node(
            region,
            region=region,
            memory__unpacked_bytes=_ALLOWANCES[region],
            memory__idle_ms=_IDLE_MS[region],
            http__listen="127.0.0.1:0",
            **self._of_shard(self.shard, region),
            **changed,
        )
        self.nodes[region], self._addresses[region] = node, node.peers.address
        engine = node.memory.engine
        self.wait(lambda: node.memory.engine.epoch.is_member, f"admission of {region}")
        self.wait(lambda: not engine.membership.state_wait.is_waiting, f"state at {region}")
        self.settle()
        if self.is_sharded:
            # Forwarded requests return from a failover only after some time.
            self.run(self.others[0].faces[0].close_forwarding)

    def _start_node(self, name: str, **given: Any) -> Node:
        others = [node.peers.address for node in self.nodes.values()]
        ring = self.store(name).with_name("store.db.keys")
        if others and not ring.exists():
            ring.parent.mkdir()
            shutil.copy(self.store(next(iter(self.nodes))).with_name(ring.name), ring)
        settings = settings_of(
            self.folder,
            name,
            store=self.url(name),
            archive=f"file://{self.archive}",
            listen=self._addresses.get(name, "127.0.0.1:0"),
            control_socket=str(self.store(name).with_suffix(".sock")),
            reconnect__minimum_ms=10,
            reconnect__maximum_ms=100,
            evict_after_ms=_SILENCE_MS,
            remove_after_ms=0,
            **given,
            **({"join": ",".join(others), "mesh__keyring": str(ring)} if others else {}),
        )
        return self.run(lambda: start(settings))

    def start_guest(self, name: str, region: str, **given: Any) -> Node:
        """Start a further node, at which no door opens, and wait until it is a member."""
        if self.is_sharded:
            given |= {"shards__file": str(self._shard_file), "shards__number": self.shard}
        node = self._start_node(name, region=region, **given)
        self._guests.append(node)

        def is_admitted() -> bool:
            engine = node.memory.engine
            epochs = [one.memory.engine.epoch for one in self.nodes.values()]
            is_ready = engine.replica.writable and not engine.membership.state_wait.is_waiting
            return is_ready and all(engine.replica_id in epoch.members for epoch in epochs)

        self.wait(is_admitted, f"admission of {name}")
        self.settle()
        return node

    def stop_guest(self, *, keeps_disk: bool = False) -> None:
        """Stop the further node, and delete its files: no erasure reaches a former member."""
        node = self._guests.pop()
        self.run(node.stop)
        if not keeps_disk:
            shutil.rmtree(Path(node.settings.control_socket).parent)

    def stop(self, region: str) -> None:
        self.run(self.nodes.pop(region).stop)

    def kill(self, region: str) -> None:
        """End a node, and leave its SQLite store as ``kill -9`` would: with writes in the WAL.

        The node runs in this process, so its files are read between two commits, and put back.
        """
        runtime, store = self.nodes[region].runtime, self.store(region)

        def read_files() -> dict[Path, bytes]:
            runtime.store.put_metadata({"killed": region.encode()})
            runtime.store.sync()
            files = [store.with_name(store.name + end) for end in ("", "-wal", "-mark")]
            return {file: file.read_bytes() for file in files}

        left = self.run(lambda: runtime.in_store(read_files))
        self.stop(region)
        for file, content in left.items():
            file.write_bytes(content)

    def await_writers(self) -> list[Line]:
        """Wait until Kafka's listeners are open, and all number the writers alike; return those."""
        services = [service_of(node) for node in self.nodes.values()]
        running = {node.memory.replica_id for node in self.nodes.values()}

        def are_numbered() -> bool:
            known = running.union(*[one.directory.registered for one in services])
            return all(
                one.directory.has_numbers(known) and one.listeners.keys() >= {*REGIONS}
                for one in services
            )

        self.wait(are_numbered, "numbers of all writers")
        (lines,) = {tuple(one.directory.lines) for one in services}
        return list(lines)

    def pack(self, region: str) -> None:
        """Pack all tables of a node that can be packed now, as if they had long been idle."""

        def pack_all() -> None:
            replica = self.nodes[region].memory.engine.replica
            packing = replica.state.packing
            usual_bytes, packing.allowance_bytes = packing.allowance_bytes, 0
            before = packing.packed_tables
            while replica.pack():
                continue
            packing.allowance_bytes = usual_bytes
            self.packed += packing.packed_tables - before

        self.run(pack_all)

    def context(self, region: str) -> Context:
        return self.settle() if self.is_spread else self.run(self.nodes[region].memory.joined)

    def settle(self) -> Context:
        """Wait until each running node has what any had when this began; return that context."""

        async def settled() -> Context:
            memories, written = [node.memory for node in self.all_nodes], Context()
            for memory in memories:
                written = written.merge(await memory.joined())
            for memory in memories:
                await memory.wait_for(written, timeout_ms=PATIENCE_MS)
            return written

        return self.run(settled)

    def files(self) -> dict[Path, bytes]:
        """Return the content of every file of the nodes, the archive and the server's tables.

        Slices are decompressed, and the server's statistics count as a file.
        """
        found = {}
        homes = [Path(node.settings.control_socket).parent for node in self.others]
        folders = [self.folder, self.archive, *(homes if self.is_spread else ())]
        for path in [path for folder in folders for path in folder.rglob("*")]:
            # An index may replace its file at this moment, and retention a slice.
            try:
                found[path] = path.read_bytes() if path.is_file() else b""
            except FileNotFoundError:
                found[path] = b""
            if found[path] and path.parent.parent == self.archive and "#" not in path.name:
                found[path] = zlib.decompress(unpack(found[path])[-1])
        for schema in self.schemas.values():
            held = self._server.contents(schema)
            found |= {Path("postgresql", name): content for name, content in held.items()}
        return found

    def analyze(self) -> None:
        """Let the server sample all tables now, as it does by itself once a minute."""
        if self.schemas:
            self._server.analyze(*self.schemas.values())

    def close(self) -> None:
        for region in list(self.nodes):
            self.stop(region)
        for node in [*self._guests, *self.others]:
            self.run(node.stop)
        self._loop.close()
        for reserved in self._ports.values():
            reserved.close()
