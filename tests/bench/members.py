"""Measures what former members cost: a cluster that has had many, beside a new one.

Both clusters have three lasting nodes, which are real processes. Their logs come from
``tests.support.former_members``. A fourth node joins each cluster and takes single writes. A time
is the processor time of all four nodes together, and the clusters take turns at writing.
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

from crdtmem import connect
from crdtmem.crdt.snapshot import encode_chunks, encode_header
from tests.bench.clocks import timed
from tests.bench.report import Row, show_progress
from tests.support.cluster import clients_of, converge, make_cluster, member_in
from tests.support.engines import World
from tests.support.former_members import add_former_members, copy_to_file
from tests.support.processes import NodeProcess
from tests.support.waiting import every

_REGIONS: Final = "abc"
_NO_MODEL: Final = "--set=recall.model="
_PATIENCE_MS: Final = 120_000
_HOUR_US: Final = 3_600_000_000
_PAUSE_S: Final = 0.015
"""Long enough that each write is a commit of its own at every node of both clusters."""


@dataclass(frozen=True)
class Plan:
    """The former members, and the single writes in each round."""

    former: int = 1_000
    writes: int = 40
    rounds: int = 20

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
        world = World(1)
        world.now_us = time.time_ns() // 1_000 - _HOUR_US
        lasting = world.cluster(_REGIONS)
        add_former_members(lasting, former)
        for engine_node, node in zip(lasting, self._nodes, strict=True):
            copy_to_file(engine_node, node.folder / "store.db")
        engine = lasting[0].engine
        checkpoint = encode_header(engine.snapshot_header()), *encode_chunks(engine.state)
        self.checkpoint_bytes = sum(map(len, checkpoint))
        self.log_bytes = (self._nodes[0].folder / "store.db").stat().st_size
        self.writes_us: dict[str, list[float]] = {"local": [], "region": []}
        self.client_us: list[float] = []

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


def _processor_s(nodes: Sequence[NodeProcess]) -> float:
    return sum(sum(psutil.Process(node.pid).cpu_times()[:2]) for node in nodes)


def _imports_s() -> float:
    """Return the time in which a node imports its modules; a ``NodeProcess`` is forked later."""
    code = "import time, crdtmem.cli.node, crdtmem.node.node; print(time.process_time())"
    return float(subprocess.check_output([sys.executable, "-c", code]))


def _beside(name: str, unit: str, old: float, new: float, factor: float) -> Row:
    return Row(name, old, unit, "a new cluster", new, 1 / factor)


async def _measured(old: _Cluster, new: _Cluster, plan: Plan) -> list[Row]:
    async with AsyncExitStack() as stack:
        for cluster in old, new:
            await cluster.start(stack)
        for durability in [*old.writes_us] * plan.rounds:
            for cluster in old, new:
                await cluster.write(durability, plan.writes)
        context = await old.memory.joined()
    wanted, imports_s = partial(Row, peer="the bound"), _imports_s()
    checkpoint = (old.checkpoint_bytes - new.checkpoint_bytes) / plan.former
    log = (old.log_bytes - new.log_bytes) / plan.former
    return [
        *(
            _beside(f"a write, {name}", "us", fmean(times_us), fmean(new.writes_us[name]), 1.2)
            for name, times_us in old.writes_us.items()
        ),
        _beside("a write in the client", "us", fmean(old.client_us), fmean(new.client_us), 1.2),
        _beside("a join and a write", "s", old.join_s + imports_s, new.join_s + imports_s, 2),
        _beside("a start", "s", old.start_s + imports_s, new.start_s + imports_s, 2),
        Row("imports, a part of both", imports_s, "s"),
        Row("fetching and reading the history", old.history_s - new.history_s, "s more"),
        wanted("a context", len(context), "characters", peer_value=300),
        wanted("a former member in a checkpoint", checkpoint, "B", peer_value=1_024),
        wanted("with its log and history", checkpoint + log, "B", peer_value=1_024),
    ]


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    with tempfile.TemporaryDirectory() as name:
        show_progress(f"{plan.former} members come and go")
        old, new = _Cluster(Path(name, "old"), plan.former), _Cluster(Path(name, "new"), 0)
        return asyncio.run(_measured(old, new, plan)), {"former members": plan.former}
