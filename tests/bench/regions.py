"""Measures an agent's turn in a second region, beside peers whose database is in the first.

- ``graph``: a LangGraph turn (see ``regions_graph``), beside PostgresSaver and PostgresStore.
- ``memory``: ``before`` and ``after`` of ``AgentMemory``, beside mem0's ``search`` and ``add`` on
  pgvector, and beside its ``search`` alone. The turns and the model are those of ``turns``.

The suite needs what ``turns`` needs. ``--only`` selects parts.

A relay on loopback delays the peer's traffic to PostgreSQL. crdtmem's agent uses a node in its own
region, which replicates to a second node over links with the same delay. That node must have all
data at the end. Both sides sync to disk, use default options, and encrypt nothing. A write of
crdtmem is acknowledged before the other region has it.

Each side is a process, and the sides alternate in slices. Times are medians of wall time. Each row
also has the time of ``SELECT 1`` through the relay, which shows what the delay really was.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from selectors import SelectSelector
from statistics import median
from typing import Any, Final, NamedTuple

from crdtmem.cli.demo.tcp_link import LinkShape, Relay
from tests.bench import mem0_peer
from tests.bench.clocks import timed
from tests.bench.postgres_peer import PeerPostgres, url_at
from tests.bench.report import Row, show_progress
from tests.bench.turns_sides import Side, by_slices, side_of
from tests.support.linked import linked_nodes

_WARMING_TURNS: Final = 6
"""psycopg prepares a statement after five uses."""

Times = Sequence[Sequence[float]]
"""The seconds that a side reports for each turn."""


@dataclass(frozen=True)
class Plan:
    """The round trips; the slices of each side; the user's earlier turns in ``memory``."""

    round_trips_ms: tuple[int, ...] = (1, 20, 70)
    rounds: int = 4
    slice_turns: int = 5
    earlier: int = 400
    only: str = ""
    directory: str = ""

    @classmethod
    def quick(cls) -> Plan:
        """Return a small plan with one distance."""
        return cls(round_trips_ms=(20,), rounds=1, slice_turns=2, earlier=10)


def _ms(times_s: Times, column: int = 0) -> float:
    return median(one[column] for one in times_s) * 1_000


def _graph_rows(ours: Times, theirs: Times) -> list[Row]:
    return [Row("a LangGraph turn", _ms(ours), "ms", "PostgresSaver", _ms(theirs))]


def _memory_rows(ours: Times, theirs: Times) -> list[Row]:
    return [
        Row("an agent's wait", _ms(ours), "ms", "mem0", _ms(theirs, 1)),
        Row("an agent's wait", _ms(ours), "ms", "mem0's search", _ms(theirs)),
    ]


class _Part(NamedTuple):
    """The module of both sides, the packages that it needs, and what makes rows of its times."""

    module: str
    packages: tuple[str, ...]
    rows: Callable[[Times, Times], list[Row]]
    has_earlier_turns: bool


_PARTS: Final = {
    "graph": _Part(
        "regions_graph", ("langgraph", "langgraph-checkpoint-postgres"), _graph_rows, False
    ),
    "memory": _Part("turns_agent", mem0_peer.PACKAGES, _memory_rows, True),
}


def _query_ms(url: str) -> float:
    import psycopg

    times_s = []
    with psycopg.connect(url, autocommit=True) as session:
        for _ in range(5):
            with timed() as timing:
                session.execute("SELECT 1")
            times_s.append(timing.wall_s)
    return round(median(times_s) * 1_000, 2)


def _warm_side(stack: ExitStack, folder: Path, url: str, part: _Part, plan: Plan) -> Side:
    side = stack.enter_context(side_of(folder, part.module, url))
    if part.has_earlier_turns:
        side.ask("fill", [0], plan.earlier)
    side.ask("talk", [0] * _WARMING_TURNS)
    return side


async def _at_distance(folder: Path, part: _Part, plan: Plan, round_trip_ms: int) -> list[Row]:
    """Carry the links on this loop, while a thread directs the sides."""
    shape = LinkShape(latency_ms=round_trip_ms / 2)
    with PeerPostgres() as server, ExitStack() as stack:
        async with (
            Relay("127.0.0.1", server.port) as relay,
            linked_nodes(folder, ("us", "eu"), shapes={("us", "eu"): shape}) as nodes,
        ):
            far = url_at(relay.listening_port)
            ours, theirs = [
                await asyncio.to_thread(_warm_side, stack, folder / name, url, part, plan)
                for name, url in (("ours", nodes.a.url), ("theirs", far))
            ]
            await asyncio.to_thread(ours.ask, "check", nodes.b.url)
            relay.reshape(shape)
            times_s = await asyncio.to_thread(
                by_slices, [ours, theirs], plan.rounds, plan.slice_turns
            )
            extra = {"SELECT 1, ms": await asyncio.to_thread(_query_ms, far)}
            await asyncio.to_thread(ours.ask, "check", nodes.b.url)
            await asyncio.to_thread(theirs.ask, "check", server.url)
            await asyncio.to_thread(stack.close)
    return [
        replace(row, name=f"{row.name}, {round_trip_ms} ms away", extra=extra)
        for row in part.rows(*times_s)
    ]


def _exact_loop() -> asyncio.AbstractEventLoop:
    """Return a loop with fine timers: epoll would round each delay up to a millisecond."""
    return asyncio.SelectorEventLoop(SelectSelector())


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    chosen = plan.only.split(",") if plan.only else [*_PARTS]
    if unknown := sorted({*chosen} - _PARTS.keys()):
        raise SystemExit(f"the suite regions has no part {unknown[0]}; it has {', '.join(_PARTS)}")
    rows: list[Row] = []
    about: dict[str, Any] = {"turns": plan.rounds * plan.slice_turns, "cores": os.cpu_count()}
    for name in chosen:
        part = _PARTS[name]
        try:
            about |= {package: version(package) for package in part.packages}
        except PackageNotFoundError:
            about[f"without {name}"] = f"it needs {' and '.join(part.packages)}"
            continue
        for round_trip_ms in plan.round_trips_ms:
            show_progress(f"regions: {name}, {round_trip_ms} ms")
            with tempfile.TemporaryDirectory(dir=plan.directory or None) as folder:
                measured = _at_distance(Path(folder).resolve(), part, plan, round_trip_ms)
                rows += asyncio.run(measured, loop_factory=_exact_loop)
    return rows, about
