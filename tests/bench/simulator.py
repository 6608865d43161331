"""Measures the speed of simulated worlds, for ``python -m tests.bench simulator``.

A row is the processor time that one simulated second takes, on one core. Its ratio to a second is
the factor by which the world is faster than real time. All worlds write 100 register values per
second, spread over all nodes, on disks with an fsync of a millisecond, in regions at their real
distances. *Eager* worlds have the settings of production: each transaction is committed at once,
and acknowledged to every peer within a quarter of a second. *Grouped* worlds commit and acknowledge
once a second.

The measurement starts once a cluster is formed and idle. Larger clusters are rings with two chords
per node, in which most batches are forwarded. They commit at once, and acknowledge once a second.
"""

from __future__ import annotations

import gc
import os
import platform
import statistics
import time
from dataclasses import dataclass
from typing import Any

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.errors import CrdtmemError
from crdtmem.replica.transaction import Transaction
from crdtmem.replication.session import SyncConfig
from simulations.environment import WorldConfig
from simulations.node import Machine
from simulations.region_latency import REGIONS
from simulations.world import SECOND, World
from tests.bench.report import Row, show_progress

WRITES_PER_S = 100
TARGET = 1_000.0
_REGISTER = DATATYPES["register"].code
_KEYS = 1_000
_CHORDS = 2
_FEW = 5
_SETTLING_S = 5


@dataclass(frozen=True)
class Plan:
    """The sizes of a run: simulated seconds of five nodes, and of clusters of other sizes."""

    rounds: int = 3
    seconds: int = 60
    larger: tuple[tuple[int, int], ...] = ((100, 10), (500, 2))
    only: str = ""
    """The numbers of nodes to measure, such as ``5,100``; 500 take many minutes to connect."""

    @classmethod
    def quick(cls) -> Plan:
        """Return a small plan that ends in seconds, to try the benchmark itself."""
        return cls(1, 5, ((20, 2),))


@dataclass(frozen=True)
class Kind:
    """One world to measure."""

    title: str
    nodes: int
    writes: int
    grouped: bool
    seconds: int


@dataclass
class Timing:
    """The time of one run, and its number of events."""

    wall_s: float
    cpu_s: float
    events: int
    messages: int
    trace_hash: str


def _config(kind: Kind) -> WorldConfig:
    if not kind.grouped:
        return WorldConfig()
    return WorldConfig(sync=SyncConfig(credit_bytes=1 << 20, acknowledge_us=SECOND))


def _connect(world: World, machines: list[Machine]) -> None:
    """Make each machine a peer of all others, or in large clusters of a few."""
    if len(machines) <= _FEW:
        world.mesh()
        return
    chance = world.kernel.random("topology")
    for number, machine in enumerate(machines):
        others = {(number + 1) % len(machines)}
        others |= {chance.randrange(len(machines)) for _ in range(_CHORDS)}
        for other in sorted(others - {number}):
            if machines[other].name not in machine.peers:
                machine.peers.append(machines[other].name)
                machines[other].peers.append(machine.name)
    # Who knows of nobody founds; where not all know all, nobody else may.
    machines[0].peers.clear()


class _Load:
    """Writes at a steady rate, on one machine after the other."""

    def __init__(self, world: World, machines: list[Machine], kind: Kind) -> None:
        self._chance = world.kernel.random("load")
        self.answered = 0
        for number in range(kind.seconds * WRITES_PER_S // kind.writes):
            at_us = number * kind.writes * SECOND // WRITES_PER_S
            machine = machines[number % len(machines)]
            world.kernel.after(at_us, self._write, machine, kind.writes)

    def _write(self, machine: Machine, writes: int) -> None:
        transaction = Transaction()
        for number in range(writes):
            key = f"k{self._chance.randrange(_KEYS)}"
            transaction.put(("bench",), _REGISTER, key, number)
        machine.commit(transaction, self._answered)

    def _answered(self, _: Any, error: CrdtmemError | None) -> None:
        assert error is None, error
        self.answered += 1


def timed(kind: Kind) -> Timing:
    """Run one world, and measure the part with writes."""
    world = World(1, _config(kind))
    regions = list(REGIONS)
    machines = [
        world.add(f"n{number}", regions[number % len(regions)]) for number in range(kind.nodes)
    ]
    _connect(world, machines)
    world.start()
    world.run_until(
        lambda: all(each.replica.writable for each in machines), "cluster", within_s=300
    )
    # Being founded is another kind of work: it is over, and no longer in a hurry.
    world.run_until(world.converged, "agreement", within_s=300)
    world.run(_SETTLING_S)
    for machine in machines if kind.grouped and kind.nodes <= _FEW else ():
        # From now on, for a cluster whose every admission waits for others is long in founding;
        # and not where news is relayed, for it would wait at every hop.
        assert machine.executor is not None
        machine.executor.linger_us = SECOND
    load = _Load(world, machines, kind)
    gc.collect()
    events, messages = world.kernel.events, world.network.messages
    began_s, began_cpu_s = time.perf_counter(), time.process_time()
    world.run(kind.seconds)
    wall_s, cpu_s = time.perf_counter() - began_s, time.process_time() - began_cpu_s
    events, messages = world.kernel.events - events, world.network.messages - messages
    world.run_until(world.converged, "agreement", within_s=600)
    assert load.answered == kind.seconds * WRITES_PER_S // kind.writes
    return Timing(wall_s, cpu_s, events, messages, world.trace.digest())


def kinds(plan: Plan) -> list[Kind]:
    """Return the worlds to measure."""
    found = []
    for writes in (1, 10, 20):
        each = "single writes" if writes == 1 else f"transactions of {writes}"
        for grouped in (False, True):
            how = "grouped" if grouped else "eager"
            found.append(Kind(f"5 nodes, {each}, {how}", 5, writes, grouped, plan.seconds))
    for nodes, seconds in plan.larger:
        found.append(Kind(f"{nodes} nodes, transactions of 20, relayed", nodes, 20, True, seconds))
    return [kind for kind in found if not plan.only or str(kind.nodes) in plan.only.split(",")]


def measured(kind: Kind, rounds: int) -> Row:
    """Measure one kind of world several times; all runs must have the same trace."""
    timings = []
    for number in range(rounds):
        show_progress(f"{kind.title}: round {number + 1} of {rounds}")
        timings.append(timed(kind))
    assert len({timing.trace_hash for timing in timings}) == 1, "one seed, two runs"
    walls_ms = [timing.wall_s / kind.seconds * 1_000 for timing in timings]
    cpus_ms = [timing.cpu_s / kind.seconds * 1_000 for timing in timings]
    extra = {
        "wall": round(statistics.median(walls_ms), 4),
        "spread": [round(min(cpus_ms), 4), round(max(cpus_ms), 4)],
        "events_per_s": round(timings[0].events / kind.seconds, 1),
        "messages_per_s": round(timings[0].messages / kind.seconds, 1),
        "trace_hash": timings[0].trace_hash,
    }
    value_ms = statistics.median(cpus_ms)
    name = f"a simulated second, {kind.title}"
    if kind.nodes != 5:
        return Row(name, value_ms, "ms", extra=extra)
    return Row(name, value_ms, "ms", "real time", 1_000.0, TARGET, extra)


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    rows = [measured(kind, plan.rounds if kind.nodes == 5 else 1) for kind in kinds(plan)]
    about = {
        "python": platform.python_version(),
        "processors": os.cpu_count(),
        "load": round(os.getloadavg()[0], 2),
        "rounds": plan.rounds,
        "simulated_seconds": plan.seconds,
    }
    return rows, about
