"""Measures small requests while another client sends the largest requests that a node allows.

Three nodes run in three regions. One client (``service_heavy_load``) works on values of a million
entries, pages through facts, and sends requests at every limit, all at the first node. Meanwhile,
small clients of the first and the second node read and write single values, and record how long
each request takes.

The part ``turns`` does the same with nodes that run as ``watched_node``: it reports the longest
turns of their event loops, which show what to improve.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from crdtmem.client.client import Client
from tests.bench.clocks import unpin
from tests.bench.report import Row, show_progress
from tests.bench.service_overload import resident_bytes
from tests.bench.watched_node import Turn, long_turns
from tests.support.capabilities import ROOT
from tests.support.cluster import clients_of, make_cluster
from tests.support.processes import NodeProcess
from tests.support.waiting import every

_REGIONS: Final = ("loaded", "another", "third")
_SMALL: Final = "small"
_EVERY_S: Final = 0.005
_LIMIT_MS: Final = 50.0
_TURNS_TOLD: Final = 10


@dataclass(frozen=True)
class Sizes:
    """The sizes of the heavy client's requests."""

    entries: int = 1_000_000
    facts: int = 200_000
    rounds: int = 3

    @classmethod
    def quick(cls) -> Sizes:
        """Return sizes that take some seconds."""
        return cls(entries=20_000, facts=1_000, rounds=1)


@dataclass
class _Seen:
    """The waits of the small clients by region and kind, then by the heavy client's phase."""

    phase: str = ""
    began_s: float = 0.0
    waits_ms: dict[tuple[str, str], dict[str, list[float]]] = field(
        default_factory=lambda: defaultdict(lambda: defaultdict(list))
    )
    phases: list[tuple[str, float]] = field(default_factory=list)
    peak_bytes: dict[str, int] = field(default_factory=lambda: defaultdict(int))
    suspicions: int = 0


class _Running:
    """A node that runs as it does for users, or as ``watched_node``."""

    def __init__(self, node: NodeProcess, *, watched: bool) -> None:
        self.report = node.folder / "turns"
        plain = "crdtmem", "node", "--json"
        module = ("tests.bench.watched_node", str(self.report)) if watched else plain
        self.process = subprocess.Popen(
            [sys.executable, "-m", *module, *node.arguments],
            cwd=ROOT,
            env=os.environ | {"PYTHONPATH": str(ROOT)},
            stdout=subprocess.PIPE,
            stderr=(node.folder / "log").open("wb"),
        )

    def await_ready(self) -> None:
        """Wait until the node is ready."""
        assert self.process.stdout is not None
        if not self.process.stdout.readline():
            raise RuntimeError("a node did not start")

    def end(self) -> None:
        """Kill the node."""
        self.process.kill()
        self.process.communicate()


def beside_rows(sizes: Sizes, *, slower: float = 1.0, watched: bool = False) -> list[Row]:
    """Return the rows of a run; limits are ``slower`` times as long.

    ``watched`` adds the longest turns of the event loops.
    """
    unpin()
    with tempfile.TemporaryDirectory(prefix="crdtmem-beside-") as folder:
        nodes = make_cluster(Path(folder), _REGIONS, sealed=True)
        running: list[_Running] = []
        try:
            running += [_Running(node, watched=watched) for node in nodes]
            for each in running:
                each.await_ready()
            seen = asyncio.run(_measure(sizes, nodes, running))
            turns = {
                region: long_turns(each.report, seen.began_s)
                for region, each in zip(_REGIONS, running, strict=True)
                if watched
            }
        finally:
            for each in running:
                each.end()
    return _rows(seen, turns, slower)


async def _measure(sizes: Sizes, nodes: list[NodeProcess], running: list[_Running]) -> _Seen:
    seen = _Seen()
    async with clients_of(nodes) as clients:
        for client in clients:
            # A write is answered once the node is a member.
            await client.space(_SMALL).put("ready", 1)
        before = [await _suspicions(client) for client in clients]
        seen.began_s = time.monotonic()
        small = [
            asyncio.create_task(_ask(seen, region, kind, question))
            for client, region in zip(clients[:2], _REGIONS, strict=False)
            for kind, question in _questions(client, region)
        ]
        small.append(asyncio.create_task(_weigh(seen, running)))
        try:
            await _load(seen, sizes, nodes[0].url)
        finally:
            for task in small:
                task.cancel()
            await asyncio.gather(*small, return_exceptions=True)
        after = [await _suspicions(client) for client in clients]
    seen.suspicions = sum(after) - sum(before)
    return seen


def _questions(client: Client, region: str) -> list[tuple[str, Callable[[], Awaitable[Any]]]]:
    space = client.space(_SMALL)
    return [("read", lambda: space.get(region)), ("write", lambda: space.put(region, 1))]


async def _ask(seen: _Seen, region: str, kind: str, question: Callable[[], Awaitable[Any]]) -> None:
    """Repeat a small request, and record how long each takes."""
    waits_ms = seen.waits_ms[region, kind]
    async for _ in every(_EVERY_S):
        phase, asked_s = seen.phase, time.perf_counter()
        await question()
        waits_ms[phase].append(1e3 * (time.perf_counter() - asked_s))


async def _weigh(seen: _Seen, running: list[_Running]) -> None:
    """Record the highest memory of each node."""
    async for _ in every(0.1):
        for region, each in zip(_REGIONS, running, strict=True):
            size = resident_bytes(each.process.pid)
            seen.peak_bytes[region] = max(seen.peak_bytes[region], size)


async def _suspicions(client: Client) -> int:
    """Return how often a node has suspected another one."""
    status = await client.call("status", ())
    pools = status["mesh"]["counters"].get("pools", {})
    return sum(int(pool["suspicions"]) for pool in pools.values())


async def _load(seen: _Seen, sizes: Sizes, url: str) -> None:
    """Run the heavy client, and record its phases."""
    given = [f"--{name}={value}" for name, value in vars(sizes).items()]
    heavy = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tests.bench.service_heavy_load", url, *given,
        cwd=ROOT, env=os.environ | {"PYTHONPATH": str(ROOT)}, stdout=subprocess.PIPE,
    )  # fmt: skip
    assert heavy.stdout is not None
    try:
        async for line in heavy.stdout:
            said, passed_s = line.decode().rstrip(), time.monotonic() - seen.began_s
            if not said.startswith("\t"):
                seen.phase = said
                seen.phases.append((said, time.monotonic()))
            show_progress(f"beside, {passed_s:.0f} s: {said}")
        if await heavy.wait():
            raise RuntimeError(f"the heavy client failed in {seen.phase!r}")
    finally:
        if heavy.returncode is None:
            heavy.kill()
            await heavy.wait()


def _rows(seen: _Seen, turns: dict[str, list[Turn]], slower: float) -> list[Row]:
    rows: list[Row] = []
    for (region, kind), by_phase in seen.waits_ms.items():
        waits = sorted(wait for found in by_phase.values() for wait in found)
        name = f"small {kind}s beside large requests, {region} region"
        worst = {phase: round(_part(sorted(found), 0.99), 1) for phase, found in by_phase.items()}
        rows += [
            Row(f"{name}, p50", _part(waits, 0.5), "ms", "-", None),
            Row(f"{name}, p99", _part(waits, 0.99), "ms", "limit", _LIMIT_MS * slower, 1.0,
                extra={"p99_by_phase": worst, "asked": len(waits)}),
            Row(f"{name}, longest", _part(waits, 1.0), "ms", "-", None),
        ]  # fmt: skip
    for region, found in turns.items():
        told = [
            {
                "ms": round(turn.ms, 1),
                "collecting_ms": round(turn.collecting_ms, 1),
                "during": _phase_at(seen, turn.at_s),
                "ran": turn.stacks,
            }
            for turn in found[:_TURNS_TOLD]
        ]
        name = f"longest turn of the event loop, {region} region"
        longest = found[0].ms if found else 0.0
        rows.append(Row(name, longest, "ms", "-", None, extra={"turns": told}))
    for region, peak_bytes in seen.peak_bytes.items():
        rows.append(Row(f"peak memory, {region} region", peak_bytes / (1 << 20), "MiB", "-", None))
    rows.append(Row("members suspected", seen.suspicions, "times", "limit", 0.0, 1.0))
    return rows


def _part(waits: list[float], part: float) -> float:
    """Return the wait that a share of all waits stays within; ``waits`` are sorted."""
    return waits[min(len(waits) - 1, int(part * len(waits)))] if waits else float("inf")


def _phase_at(seen: _Seen, at_s: float) -> str:
    """Return the heavy client's phase at some moment."""
    return next((phase for phase, began_s in reversed(seen.phases) if began_s <= at_s), "")
