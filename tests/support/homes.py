"""Runs nodes in this process with real files and sockets, whose files tests save and restore.

A ``Home`` is a folder, a port and a list of peers. ``start`` runs a node there; ``save`` and
``put_back`` copy and restore its files, as an outdated backup would.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

from crdtmem.crdt.entries import pack_dot, unpack_dot
from crdtmem.memory.memory import Memory
from crdtmem.node.node import Node
from tests.support.cluster import free_ports
from tests.support.inside import settings_of, start
from tests.support.waiting import eventually


class TwoRegions:
    """Replaces the members of a cluster whose other region is unreachable."""

    members = present = voters = frozenset({1, 2})
    leaving = frozenset()

    def region_of(self, member: int) -> str:
        return "eu" if member == 1 else "us"

    def acknowledged_by(self, _: object) -> set[int]:
        return {1}


class Home:
    """The files of one node, over several starts."""

    def __init__(self, folder: Path, name: str, listen: str, peers: Iterable[str]) -> None:
        self.folder = folder / name
        self.store = self.folder / "store.db"
        self.settings = settings_of(
            folder,
            name,
            region=name,
            node_name="node-1",
            listen=listen,
            peers=tuple(peers),
            reconnect__minimum_ms=10,
            reconnect__maximum_ms=50,
            # Else one key ring would have to be handed from home to home.
            mesh__plain_text=True,
        )
        self.node: Node | None = None

    @property
    def memory(self) -> Memory:
        assert self.node is not None
        return self.node.memory

    async def start(self) -> Memory:
        """Begin a life."""
        self.node = await start(self.settings)
        return self.node.memory

    async def stop(self) -> None:
        """Stop the node cleanly."""
        node, self.node = self.node, None
        if node is not None:
            await node.stop()

    def save(self) -> dict[Path, bytes]:
        """Return the content of the store's files."""
        return {path: path.read_bytes() for path in self.folder.glob("store.db*")}

    def put_back(self, saved: dict[Path, bytes]) -> None:
        """Write saved content over the files in place, which leaves no trace on this machine."""
        for path in self.folder.glob("store.db-wal*"):
            path.unlink()
        for path, content in saved.items():
            path.write_bytes(content)

    def alarms(self) -> list[str]:
        """Return the names of all alarms of this life."""
        return [alarm.name for alarm in self.memory.runtime.alarms]


@asynccontextmanager
async def homes(folder: Path, names: str) -> AsyncIterator[list[Home]]:
    """Yield one folder per letter for nodes that are not started; each dials those before it."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(len(names))]
    made = [
        Home(folder, name, addresses[number], addresses[:number])
        for number, name in enumerate(names)
    ]
    try:
        yield made
    finally:
        for home in made:
            await home.stop()


async def member(home: Home, former: int = 0) -> int:
    """Wait until a node is a member, under another id than ``former``; return its id."""

    def settled() -> bool:
        engine = home.memory.engine
        return engine.epoch.is_member and engine.replica_id != former

    await eventually(settled, f"member {home.folder.name}")
    return home.memory.replica_id


async def converged(*alive: Home) -> None:
    """Wait until nodes have one vector and one digest."""

    def equal() -> bool:
        states = [home.memory.engine.state for home in alive]
        return all(
            (dict(state.vector), state.digest()) == (dict(states[0].vector), states[0].digest())
            for state in states[1:]
        )

    await eventually(equal, "equal digest")


async def increments(home: Home, count: int, name: str = "n") -> list[int]:
    """Increment a counter one by one; return the dots."""
    dots = []
    for _ in range(count):
        done = await home.memory.space("notes").counter(name).increment()
        dots.append(done.first)
    assert all(pack_dot(*unpack_dot(dot)) == dot for dot in dots)
    return dots
