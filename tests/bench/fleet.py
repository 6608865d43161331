"""Measures three regions under a mixed load, by the processor time that each node uses.

Three nodes and their clients seldom have a machine each, so the nodes are real processes that find
each other by the mesh and seal their streams, and each has a driver process (``fleet_driver``) that
keeps to a given rate.

- A prober measures propagation under a *light* load, a tenth of the steady one, and under the
  *steady* load. Where that leaves the processors little free time, an update mostly waits for one,
  so the report says how busy they were.
- Then all nodes share one processor, the drivers have the others, and the load is *raised* until it
  leaves work behind, or no more of it arrives. The highest rate that held, per processor second
  that the nodes use until all agree, is what one core per region would sustain, because a node also
  pays for joining the writes of the other regions. Below its limit a node commits smaller groups,
  so a fixed load shows no capacity.

All limits are shares of the nodes' processor time, and so hold beside other programs.

Afterwards, no acknowledged write may be missing: every key has its last acknowledged value in every
region, the shared counter equals the number of acknowledged writes, and all digests are equal.

The target for three regions with one core each is 200,000 updates and 500,000 reads per second, at
the same time.
"""

from __future__ import annotations

import asyncio
import json
import os
import platform
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import psutil

from crdtmem.client.client import Client
from crdtmem.crdt.batch import SpaceName
from tests.bench.clocks import keep_on
from tests.bench.fleet_driver import COUNTER, PER_CALL, SPACE, key_of
from tests.bench.report import Row, show_progress
from tests.support.capabilities import ROOT
from tests.support.cluster import clients_of, make_cluster
from tests.support.processes import NodeProcess, start_all
from tests.support.waiting import eventually_answered, every

_REGIONS: Final = ("eu-west", "us-east", "ap-south")
_TARGET_UPDATES_PER_S: Final = 200_000 / 3
_TARGET_READS_PER_S: Final = 500_000 / 3
_READS_BESIDE: Final = _TARGET_READS_PER_S / _TARGET_UPDATES_PER_S
_PROPAGATION_MS: Final = 20.0
_PROBES: Final[SpaceName] = ("probes",)
_PROBE_EVERY_S: Final = 0.05
_LEFT: Final = 0.1
"""The part of the nodes' work that may remain when a load ends: more is a growing backlog."""


@dataclass(frozen=True)
class Plan:
    """The sizes of a run. Rates are the sum of all three regions; reads follow the updates."""

    seconds: float = 30.0
    updates_per_s: float = 30_000.0
    keys_per_region: int = 20_000
    raised_from: float = 20_000.0
    raised_by: float = 1.25
    raised_times: int = 12
    raised_s: float = 20.0
    """Long enough that each rate pays for checkpoints."""

    @classmethod
    def quick(cls) -> Plan:
        """Return a small plan that ends in half a minute, to try the benchmark itself."""
        return cls(5.0, 9_000.0, 8_000, 10_000.0, raised_by=2.0, raised_times=4, raised_s=2.0)


@dataclass
class _Window:
    """What was measured during one load."""

    asked_per_s: float
    said: list[dict[str, Any]] = field(default_factory=list)
    loaded_s: float = 0.0
    """The processor time of all nodes during the load."""
    node_s: float = 0.0
    """The same until all nodes agreed."""
    rss_bytes: int = 0
    propagation_ms: list[float] = field(default_factory=list)
    busy_percent: float = 0.0
    """The use of all processors of the machine during the load."""
    probes: int = 0
    seconds: float = 0.0

    def sum_of(self, name: str) -> int:
        """Return the sum of one figure of all drivers."""
        return sum(one[name] for one in self.said)

    @property
    def per_s(self) -> float:
        """The updates that were acknowledged per second."""
        return self.sum_of("written") / self.seconds

    @property
    def left(self) -> float:
        """The part of the work that remained when the load ended."""
        return 1 - self.loaded_s / self.node_s


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    with tempfile.TemporaryDirectory(prefix="crdtmem-fleet-") as folder:
        nodes = make_cluster(Path(folder), _REGIONS, sealed=True)
        drivers: list[subprocess.Popen[str]] = []
        try:
            start_all(nodes)
            drivers = [_driver(node, region, plan) for node, region in _pairs(nodes)]
            return asyncio.run(_measure(plan, nodes, drivers))
        finally:
            for driver in drivers:
                driver.kill()
                driver.wait()
            for node in nodes:
                node.kill()


def _pairs(nodes: list[NodeProcess]) -> list[tuple[NodeProcess, str]]:
    return list(zip(nodes, _REGIONS, strict=True))


def _driver(node: NodeProcess, region: str, plan: Plan) -> subprocess.Popen[str]:
    command = ("-m", "tests.bench.fleet_driver", str(node.socket), region)
    return subprocess.Popen(
        [sys.executable, *command, f"--keys={plan.keys_per_region}"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
    )


async def _measure(
    plan: Plan, nodes: list[NodeProcess], drivers: list[subprocess.Popen[str]]
) -> tuple[list[Row], dict[str, Any]]:
    async with clients_of(nodes) as clients:
        for driver in drivers:
            if await asyncio.to_thread(_answer, driver) != "filled":
                raise RuntimeError("a driver could not fill its node: see its error output")
        await eventually_answered(lambda: _agreed(clients), "first agreement", timeout_s=120)
        light, steady = _Window(plan.updates_per_s / 10), _Window(plan.updates_per_s)
        for window in (light, steady):
            await _load(window, plan.seconds, nodes, drivers, clients)
        raised = await _raise(plan, nodes, drivers, clients)
        digest = await eventually_answered(lambda: _agreed(clients), "agreement", timeout_s=120)
        lost = await _lost(clients, [await asyncio.to_thread(_last_words, one) for one in drivers])
    return _report(light, steady, raised, {"lost": lost, "digest": digest})


async def _raise(
    plan: Plan,
    nodes: list[NodeProcess],
    drivers: list[subprocess.Popen[str]],
    clients: list[Client],
) -> list[_Window]:
    """Keep all nodes on one processor, and raise the load until it does not hold."""
    for node in nodes:
        keep_on(node.pid, 0)
    for driver in drivers:
        keep_on(driver.pid, *range(1, os.cpu_count() or 1))
    raised: list[_Window] = []
    for number in range(plan.raised_times):
        window = _Window(plan.raised_from * plan.raised_by**number)
        await _load(window, plan.raised_s, nodes, drivers, clients)
        show_progress(
            f"{window.asked_per_s:,.0f} updates/s: {window.per_s:,.0f} came, {window.left:.0%} of"
            f" the work was left, {window.sum_of('written') / window.node_s:,.0f}/s per core"
        )
        raised.append(window)
        # A driver waits once too many calls are unanswered, so overload may leave no work behind.
        if window.left > _LEFT or (number and window.per_s <= raised[-2].per_s):
            break
    return raised


def _answer(driver: subprocess.Popen[str]) -> Any:
    """Return the next result of a driver."""
    assert driver.stdout is not None
    line = driver.stdout.readline()
    if not line:
        raise RuntimeError(f"a driver ended early, with code {driver.wait()}")
    return json.loads(line)


def _last_words(driver: subprocess.Popen[str]) -> dict[str, Any]:
    """End a driver; return what was acknowledged to it."""
    assert driver.stdin is not None
    driver.stdin.close()
    said: dict[str, Any] = _answer(driver)
    return said


async def _agreed(clients: list[Client]) -> str:
    """Return the digest that all nodes have, or an empty text while they differ."""
    statuses = [await client.call("status", ()) for client in clients]
    digests = {status["digest"] for status in statuses}
    vectors = [dict(status["vector"]) for status in statuses]
    same = len(digests) == 1 and all(vector == vectors[0] for vector in vectors)
    return str(digests.pop()) if same else ""


async def _load(
    window: _Window,
    seconds: float,
    nodes: list[NodeProcess],
    drivers: list[subprocess.Popen[str]],
    clients: list[Client],
) -> None:
    """Let the drivers load the nodes at the rate of a window, and measure it."""
    processes = [psutil.Process(node.pid) for node in nodes]

    def spent_s() -> float:
        return sum(sum(process.cpu_times()[:2]) for process in processes)

    before_s = spent_s()
    psutil.cpu_percent()
    began = time.perf_counter()
    writes_per_s = window.asked_per_s / len(drivers)
    for driver in drivers:
        assert driver.stdin is not None
        driver.stdin.write(f"{writes_per_s} {_READS_BESIDE * writes_per_s} {seconds}\n")
        driver.stdin.flush()
    probing = asyncio.create_task(_probe(clients, window))
    window.said += await asyncio.gather(*(asyncio.to_thread(_answer, one) for one in drivers))
    window.seconds = time.perf_counter() - began
    window.busy_percent = psutil.cpu_percent()
    window.loaded_s = spent_s() - before_s
    probing.cancel()
    outcome = await asyncio.gather(probing, return_exceptions=True)
    if isinstance(outcome[0], Exception):
        raise outcome[0]
    await eventually_answered(lambda: _agreed(clients), "agreement", timeout_s=120)
    window.node_s = spent_s() - before_s
    window.rss_bytes = max(process.memory_info().rss for process in processes)


async def _probe(clients: list[Client], window: _Window) -> None:
    """Write small registers, region by region, and time their arrival in the other regions."""
    sent: dict[str, float] = {}
    feeds = [await client.changes(_PROBES) for client in clients]

    async def listen(index: int) -> None:
        async for change in feeds[index]:
            origin, _, _ = change.key.partition(":")
            if int(origin) != index:
                window.propagation_ms.append((time.perf_counter() - sent[change.key]) * 1e3)

    try:
        async with asyncio.TaskGroup() as group:
            for index in range(len(clients)):
                group.create_task(listen(index))
            async for _ in every(_PROBE_EVERY_S):
                index = window.probes % len(clients)
                key = f"{index}:{window.probes}"
                window.probes += 1
                sent[key] = time.perf_counter()
                # From when its writer was told that it is durable, propagation only gets shorter.
                await clients[index].space(*_PROBES).put(key, 1)
    finally:
        for feed in feeds:
            await feed.close()


async def _lost(clients: list[Client], said: list[dict[str, Any]]) -> int:
    """Return the number of acknowledged updates that are missing in some region."""
    lost = 0
    expected = sum(one["written"] for one in said)
    for client in clients:
        counted = await client.space(*SPACE).counter(COUNTER).get()
        lost += abs(expected - counted)
        for region, one in zip(_REGIONS, said, strict=True):
            rows = one["acknowledged"]
            for start in range(0, len(rows), PER_CALL):
                part = rows[start : start + PER_CALL]
                keys = [key_of(region, number) for number, _ in part]
                found = await client.call("get", (SPACE, keys, None, 0))
                lost += sum(value != wanted for value, (_, wanted) in zip(found, part, strict=True))
    return lost


# ------------------------------------------------------------------ what is printed


def _report(
    light: _Window, steady: _Window, raised: list[_Window], end: dict[str, Any]
) -> tuple[list[Row], dict[str, Any]]:
    held = [window for window in raised if window.left <= _LEFT]
    # Without a rate that held, the figure is that of the first, and the work left is a miss.
    most = max(held, key=lambda window: window.per_s, default=raised[0])
    cpu_s, updates, reads = most.node_s, most.sum_of("written"), most.sum_of("read")
    extra = {"cpu_s": cpu_s, "reads_beside": reads / updates}
    rows = [
        _per_core(
            "updates, with their share of reads", cpu_s, updates, _TARGET_UPDATES_PER_S, extra
        ),
        _per_core("reads, with their share of updates", cpu_s, reads, _TARGET_READS_PER_S, extra),
        Row("work left behind at that rate", 100 * most.left, "%", "limit", 100 * _LEFT, 1.0),
        *_propagation(steady, ""),
        *_propagation(light, " at a tenth of the load"),
        Row("acknowledged updates lost", end["lost"], "updates", "limit", 0, 1.0),
        Row("a transaction of 100, p99", _worst(steady.said, "write_ms"), "ms", "limit", None),
        Row("a read of 100, p99", _worst(steady.said, "read_ms"), "ms", "limit", None),
    ]
    about = {
        "updates_per_s_per_core": round(updates / cpu_s),
        "reads_per_s_per_core": round(reads / cpu_s),
        "updates_per_s": round(most.per_s),
        "steady_updates_per_s": round(steady.per_s),
        "steady_us_per_update": round(steady.node_s / steady.sum_of("written") * 1e6, 1),
        "lost": end["lost"],
        "digests_equal": bool(end["digest"]),
        "reads_without_answer": sum(window.sum_of("missing") for window in (steady, *raised)),
        "probes": steady.probes,
        "rss_mib": round(max(window.rss_bytes for window in (steady, *raised)) / 2**20),
        "cores": os.cpu_count(),
        "python": platform.python_version(),
    }
    return rows, about


def _propagation(window: _Window, load: str) -> list[Row]:
    times = sorted(window.propagation_ms)
    return [
        Row(f"propagation{load}, p50", _share(times, 0.50), "ms"),
        Row(f"propagation{load}, p99", _share(times, 0.99), "ms", "limit", _PROPAGATION_MS, 1.0),
        Row(f"processors busy{load}", window.busy_percent, "%"),
    ]


def _per_core(
    name: str, cpu_s: float, count: int, target_per_s: float, extra: dict[str, Any]
) -> Row:
    """Return a row with the processor time of one operation; for a rate, less would be worse."""
    more = {"per_core_per_s": round(count / cpu_s), **extra}
    return Row(name, cpu_s / count * 1e6, "µs of a core", "target", 1e6 / target_per_s, 1.0, more)


def _share(ordered: list[float], share: float) -> float:
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


def _worst(said: list[dict[str, Any]], name: str) -> float:
    return max(_share(one[name], 0.99) for one in said)
