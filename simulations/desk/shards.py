"""Runs the desk on three shards: moves it to a new one under load, and kills another.

The desk begins on shard 0, and a split gives it to shard 2, whose nodes then meet the accidents.
Shard 1 has one node, which keeps the first version of the file throughout. Two branches count all
the time, one on shard 0 and one on shard 1, and must not notice the troubles of other shards. The
second also counts by HTTP at a node of shard 0, which forwards its requests.
"""

from __future__ import annotations

import asyncio
import shutil
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

from crdtmem import CrdtmemError, Unreachable, connect
from crdtmem.cli.demo.cluster import REGIONS, RegionNode, until
from crdtmem.cli.shards.survey import problems_of, survey
from crdtmem.crdt.placement import Placement
from crdtmem.crdt.shard_map import ShardMap, Site
from crdtmem.node.shards.shard_file import ShardFile, read_shard_file, write_shard_file
from simulations.desk.app import SPACE
from simulations.desk.console import OF_CUSTOMERS, open_page
from simulations.desk.ledger import Accident, Ledger
from simulations.desk.regions import PATIENCE_S, Regions
from simulations.errors import SafetyViolation

_DIRECT: Final = ("branch-near", "branch-far")
_FORWARDED: Final = "branch-far/by-http"
_BRANCHES: Final = (*_DIRECT, _FORWARDED)
_DEAD_S: Final = 8.0
_AFTERMATH_S: Final = 2.0


class Shards:
    """The shards beside the desk's own. Make it before ``regions`` start."""

    def __init__(self, folder: Path, regions: Regions, ledger: Ledger, seed: int) -> None:
        self._regions, self._ledger = regions, ledger
        self._file, self._old_file = folder / "shards.toml", folder / "first.toml"
        for name in ("shard-1", "shard-2"):
            (folder / name).mkdir()
        self._far = RegionNode(REGIONS[0], folder / "shard-1")
        self._other = Regions(folder / "shard-2", seed, beside=regions)
        self.heirs = self._other.nodes
        """The nodes to which the desk moves."""
        regions.shard, self._other.shard = (self._file, 0), (self._file, 2)
        sites = {0: _site(list(regions.nodes.values())), 1: _site([self._far])}
        placement = Placement.from_value({"": [0], "branch-far": 1})
        write_shard_file(self._file, ShardFile(ShardMap(1, placement, sites)))
        shutil.copy(self._file, self._old_file)
        self._counted, self._failed = Counter[str](), Counter[str]()
        self._longest_s = dict.fromkeys(_BRANCHES, 0.0)
        self._goes_on, self._key = True, ""
        self._findings: list[str] = []
        self.report: dict[str, Any] = {}
        """The counts of the split and of the branches."""

    async def start_far(self) -> None:
        """Start the node of shard 1."""
        shards = {"file": str(self._old_file), "number": 1}
        await self._far.start((), {"shards": shards, "mesh": {"plain_text": True}})

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run shard 1, and at the end stop all shards but the desk's."""
        try:
            await self.start_far()
            yield
        finally:
            await self._far.stop()
            await self._other.stop()

    async def count(self) -> None:
        """Let the branches count until ``check``, through a node of shard 0, and by HTTP too."""
        node, address = self._regions.nodes[REGIONS[0]], self._regions.address(REGIONS[0])
        self._key = await self._regions.create_key("branch", "admin", REGIONS[0])

        async def by_http() -> None:
            space = f"/v1/spaces/{_FORWARDED.replace('/', ',')}"
            # For this answer the node has to fetch the context of the other shard.
            await open_page(address, self._key, f"{space}/tasks/counts")
            await open_page(address, self._key, f"{space}/counter/n", {"operation": "increment"})

        async with connect(node.url) as memory:
            await asyncio.gather(
                self._count(_FORWARDED, by_http),
                *[self._count(name, memory.space(name).counter("n").increment) for name in _DIRECT],
            )

    async def _count(self, name: str, increment: Callable[[], Awaitable[Any]]) -> None:
        while self._goes_on:
            began_s = time.monotonic()
            try:
                await increment()
                self._counted[name] += 1
            except CrdtmemError:
                self._failed[name] += 1
            self._longest_s[name] = max(self._longest_s[name], time.monotonic() - began_s)
            await asyncio.sleep(0.1)

    async def split(self) -> None:
        """Move the desk to shard 2. The command is cancelled once, and repeated."""
        accidents = [Accident("split", region, time.time()) for region in REGIONS]
        self._ledger.accidents += accidents
        self._longest_s = dict.fromkeys(_BRANCHES, 0.0)
        nodes = [f"--at={region}={_url(node)}" for region, node in self._other.nodes.items()]
        command = "shards", "split", "0", "2", f"--file={self._file}", f"--prefix={SPACE}", *nodes
        first = asyncio.create_task(self._regions.command(*command, "--whole"))

        async def is_noted() -> bool:
            return first.done() or read_shard_file(self._file).split is not None

        try:
            await until(is_noted, "split in the file", timeout_s=PATIENCE_S)
            await self._other.start_as_heir(self._check_owners)
        finally:
            first.cancel()
            with suppress(asyncio.CancelledError):
                await first
        self._regions.change_places(self._other)
        self.report["split"] = await self._regions.command(*command, "--whole")
        self.report["longest_write_of_others_ms"] = round(1_000 * max(self._longest_s.values()))
        await self._check_owners()
        for accident in accidents:
            await self._regions.wait_until_ready(accident.region)
            await self._regions.wait_for_events(accident.region)
            accident.ended_s = time.time() + _AFTERMATH_S
        if self._failed:
            self._findings.append(f"tenants that did not move had errors: {dict(self._failed)}")

    async def _check_owners(self) -> None:
        content = read_shard_file(self._file)
        known = content.map if content.split is None else content.split.after
        states = await survey(known, lambda urls: connect(urls, retry=False))
        for words, _ in problems_of([state for state in states if not state.problem]):
            raise SafetyViolation("shards", words)

    async def kill_shard(self) -> None:
        """Kill shard 1. Only listings and pages of all spaces may fail meanwhile, and name it."""
        assert self._far.process is not None
        accident = Accident("kill_shard", "", time.time())
        self._ledger.accidents.append(accident)
        self._far.process.send_signal(signal.SIGKILL)
        await self._far.stop()
        try:
            async with connect(self._regions.nodes[REGIONS[0]].url, timeout_ms=2_000) as memory:
                await memory.spaces()
            self._findings.append("a listing passed over the dead shard")
        except Unreachable as error:
            if error.details.get("shards") != [1]:
                self._findings.append(f"a listing did not name the dead shard: {error}")
        await asyncio.sleep(_DEAD_S)
        await self.start_far()
        accident.ended_s = time.time() + _AFTERMATH_S

    def stop_counting(self) -> None:
        """Let ``count`` return."""
        self._goes_on = False

    async def check(self, customers: Sequence[str]) -> list[str]:
        """Return what is wrong with the branches, the owners, and the files of shard 0."""
        await self._check_owners()
        async with connect(self._other.nodes[REGIONS[0]].url) as memory:
            for name, least in self._counted.items():
                found = await memory.space(*name.split("/")).counter("n").get()
                if not least <= found <= least + self._failed[name]:
                    self._findings.append(f"{name} counted {least:,}, and has {found:,}")
        # A node of shard 0 shows the desk, which has left it.
        for path in OF_CUSTOMERS:
            await open_page(self._other.address(REGIONS[0]), self._key, path)
        self.report |= {"branch_writes": self._counted.total()}
        for region in REGIONS:
            found = await asyncio.to_thread(self._other.search_files, region, customers)
            left = {name for names in found.values() for name in names if "archive/" not in name}
            self._findings += [f"{name} of shard 0 still has a customer" for name in sorted(left)]
        return self._findings + ([] if self._counted.keys() == set(_BRANCHES) else ["no writes"])


def _url(node: RegionNode) -> str:
    return f"unix://{node.folder}/sock"


def _site(nodes: Sequence[RegionNode]) -> Site:
    return Site({node.region: (_url(node),) for node in nodes})
