"""Measures what former members cost: a cluster that has had many, beside a new one.

Both clusters have three lasting nodes, which are real processes. Their logs come from
``tests.support.former_members``. A fourth node joins each cluster and takes single writes. A time
is the processor time of all four nodes together, and the clusters take turns at writing.

Compaction removes the former members' votes, a quarter of that log. Admissions, public keys and
cuts stay. Each member also signs every earlier erasure.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, Final, Self

import psutil

from crdtmem import Context, connect
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.snapshot import encode_chunks, encode_header
from crdtmem.replica.transaction import Operation
from tests.bench.clocks import timed
from tests.bench.report import Row, show_progress
from tests.support.cluster import clients_of, converge, make_cluster, member_in
from tests.support.engines import SPACE, EngineNode, World
from tests.support.former_members import add_former_members, copy_to_file
from tests.support.processes import NodeProcess
from tests.support.waiting import every

_REGIONS: Final = "abc"
_NO_MODEL: Final = "--set=recall.model="
_PATIENCE_MS: Final = 120_000
_HOUR_US: Final = 3_600_000_000
_PUBLISH: Final = Operation(SPACE, StreamType.code, "events", "publish", ("event",))
_PAGE: Final = 37
"""A prime, so that pages end at every place within a group of former members."""
_PAUSE_S: Final = 0.015
"""Long enough that each write is a commit of its own at every node of both clusters."""


@dataclass(frozen=True)
class Plan:
    """The former members, and the single writes and reads in each round."""

    former: int = 1_000
    writes: int = 40
    rounds: int = 20
    reads: int = 300

    @classmethod
    def quick(cls) -> Self:
        """Return a plan that takes under a minute."""
        return cls(100, 40, 3)


class _Cluster:
    """Three lasting nodes with some former members, and the figures measured on them."""

    def __init__(self, folder: Path, former: int) -> None:
        folder.mkdir()
        self._folder = folder
        self._nodes = make_cluster(folder, _REGIONS, _NO_MODEL)
        lasting = _lasting(_REGIONS)
        add_former_members(lasting, former)
        for engine_node, node in zip(lasting, self._nodes, strict=True):
            copy_to_file(engine_node, node.folder / "store.db")
        engine = lasting[0].engine
        checkpoint = encode_header(engine.snapshot_header()), *encode_chunks(engine.state)
        self.checkpoint_bytes = sum(map(len, checkpoint))
        self.log_bytes = (self._nodes[0].folder / "store.db").stat().st_size
        self.writes_us: dict[str, list[float]] = {"local": [], "region": []}
        self.client_us: list[float] = []
        self.reads_us: list[float] = []

    async def start(self, stack: AsyncExitStack) -> None:
        """Start the lasting nodes, and let a fourth one join and write."""
        for node in self._nodes:
            self.start_s = _processor_s([stack.enter_context(node)])
        async with clients_of(self._nodes) as clients:
            await converge(clients)
        before_s = _processor_s(self._nodes)
        address = self._nodes[0].ready["listen"]
        arguments = _NO_MODEL, f"--join={address}", "--set=node_name=new"
        new = member_in(self._folder / "new", "a", *arguments)
        self._nodes.append(stack.enter_context(new))
        self.memory = await stack.enter_async_context(connect(new.url, timeout_ms=_PATIENCE_MS))
        await self.memory.session(timeout_ms=_PATIENCE_MS).space("load").put("key", 0)
        self.join_s = _processor_s(self._nodes) - before_s
        async for _ in every(0.2):
            if not (await self.memory.space("load").register("key").history()).missing:
                break
        self.history_s = _processor_s(self._nodes) - before_s - self.join_s

    async def write(self, durability: Any, count: int) -> None:
        """Measure one round of single writes at the fourth node."""
        space = self.memory.session(durability=durability, timeout_ms=_PATIENCE_MS).space("load")
        before_s = _processor_s(self._nodes)
        with timed() as client:
            pauses = every(_PAUSE_S)
            for number in range(count):
                await anext(pauses)
                await space.put("key", number)
        self.client_us.append(client.per(count)["cpu"])
        self.writes_us[durability].append((_processor_s(self._nodes) - before_s) * 1e6 / count)

    async def read(self, count: int) -> None:
        """Measure one round of reads, in the client and the fourth node together."""
        register = self.memory.session().space("load").register("key")
        before_s = _processor_s(self._nodes[-1:])
        with timed() as client:
            for _ in range(count):
                await register.read()
        node_us = (_processor_s(self._nodes[-1:]) - before_s) * 1e6 / count
        self.reads_us.append(client.per(count)["cpu"] + node_us)


async def _cursors(folder: Path, former: int) -> dict[str, str]:
    """Return the longest cursors in a third cluster, whose former members all wrote to a stream."""
    lasting = _lasting("a")
    add_former_members(lasting, former, more=[_PUBLISH])
    copy_to_file(lasting[0], folder / "store.db")
    with NodeProcess(folder, "--region=a", _NO_MODEL) as node:
        async with connect(node.url, timeout_ms=_PATIENCE_MS) as memory:
            stream, cursors = memory.space(*SPACE).stream("events"), [Context()]
            while (page := await stream.read(after=cursors[-1], limit=_PAGE)).events:
                cursors.append(page.cursor)
            followed, end = [Context()], (await memory.space(*SPACE).put("key", 0)).context
            async with await memory.changes(SPACE, after=Context()) as feed:
                while not end <= followed[-1]:
                    await feed.next()
                    followed.append(feed.cursor)
    return {"a stream's cursor": max(cursors, key=len), "a feed's cursor": max(followed, key=len)}


def _lasting(regions: str) -> list[EngineNode]:
    world = World(1)
    world.now_us = time.time_ns() // 1_000 - _HOUR_US
    return world.cluster(regions)


def _processor_s(nodes: Sequence[NodeProcess]) -> float:
    return sum(sum(psutil.Process(node.pid).cpu_times()[:2]) for node in nodes)


def _imports_s() -> float:
    """Return the time in which a node imports its modules; a ``NodeProcess`` is forked later."""
    code = "import time, crdtmem.cli.node, crdtmem.node.node; print(time.process_time())"
    return float(subprocess.check_output([sys.executable, "-c", code]))


def _beside(name: str, unit: str, old: float, new: float, factor: float) -> Row:
    return Row(name, old, unit, "a new cluster", new, 1 / factor)


async def _measured(old: _Cluster, new: _Cluster, cursors: dict[str, str], plan: Plan) -> list[Row]:
    async with AsyncExitStack() as stack:
        for cluster in old, new:
            await cluster.start(stack)
        for durability in [*old.writes_us] * plan.rounds:
            for cluster in old, new:
                await cluster.write(durability, plan.writes)
        for cluster in (old, new) * plan.rounds:
            await cluster.read(plan.reads)
        tokens = {"a context": await old.memory.joined(), **cursors}
    wanted, imports_s = partial(Row, peer="the bound"), _imports_s()
    checkpoint = (old.checkpoint_bytes - new.checkpoint_bytes) / plan.former
    log = (old.log_bytes - new.log_bytes) / plan.former
    return [
        *(
            _beside(f"a write, {name}", "us", fmean(times_us), fmean(new.writes_us[name]), 1.2)
            for name, times_us in old.writes_us.items()
        ),
        _beside("a write in the client", "us", fmean(old.client_us), fmean(new.client_us), 1.2),
        _beside("a read by the client", "us", fmean(old.reads_us), fmean(new.reads_us), 1.2),
        _beside("a join and a write", "s", old.join_s + imports_s, new.join_s + imports_s, 2),
        _beside("a start", "s", old.start_s + imports_s, new.start_s + imports_s, 2),
        Row("imports, a part of both", imports_s, "s"),
        Row("fetching and reading the history", old.history_s - new.history_s, "s more"),
        *(wanted(name, len(text), "characters", peer_value=300) for name, text in tokens.items()),
        wanted("a former member in a checkpoint", checkpoint, "B", peer_value=1_024),
        wanted("with its log and history", checkpoint + log, "B", peer_value=1_024),
    ]


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    with tempfile.TemporaryDirectory() as name:
        show_progress(f"{plan.former} members come and go")
        cursors = asyncio.run(_cursors(Path(name), plan.former))
        old, new = _Cluster(Path(name, "old"), plan.former), _Cluster(Path(name, "new"), 0)
        return asyncio.run(_measured(old, new, cursors, plan)), {"former members": plan.former}
