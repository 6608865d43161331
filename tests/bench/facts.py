"""Measures adding, reading, changing and listing facts, in a process and over a socket.

Many agents work at once on a durable store, each waiting for its own answer. Their facts are spread
over 1,000 users. Then pages of single users are listed while another client adds facts; the target
is a delay that a waiting person does not notice.

A figure is the time per operation with all agents at work, so its inverse is the throughput of a
node. For pages it is the time from a request to its answer. ``stall`` is the longest delay of the
event loop meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import psutil

from crdtmem.api.facts import Facts
from crdtmem.api.session import MemoryBase
from crdtmem.client.client import connect
from crdtmem.memory.memory import Memory
from tests.bench.clocks import Timing, pin, timed
from tests.bench.report import Row
from tests.bench.service_peers import a_node
from tests.support.waiting import every

AGENTS: Final = 50
PAGE_LIMIT_MS: Final = 10.0
_PLACES: Final = ("Rome", "Oslo", "Bergen", "Lima", "Quito", "Accra", "Hanoi")
_BEAT_S: Final = 0.001
_TOGETHER: Final = 200


@dataclass(frozen=True)
class Plan:
    """The sizes of a run: the facts, their users, and the pages to list."""

    facts: int = 100_000
    users: int = 1_000
    operations: int = 10_000
    pages: int = 200
    directory: str = ""

    @classmethod
    def quick(cls, directory: str = "") -> Plan:
        """Return a small plan that ends in seconds, to try the benchmark itself."""
        return cls(facts=5_000, users=50, operations=1_000, pages=20, directory=directory)


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    rows: list[Row] = []
    with _folder(plan) as folder:
        asyncio.run(_embedded(plan, folder, rows))
    with _folder(plan) as folder, a_node(folder, 0) as node:
        pin(1)
        asyncio.run(_served(plan, f"unix://{node.address}", rows))
    return rows, {
        "facts": plan.facts,
        "users": plan.users,
        "agents": AGENTS,
        "cores": os.cpu_count(),
    }


@contextlib.contextmanager
def _folder(plan: Plan) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="cm-", dir=plan.directory or None) as name:
        yield Path(name)


async def _embedded(plan: Plan, folder: Path, rows: list[Row]) -> None:
    async with await Memory.open(f"sqlite:///{folder}/store.db") as memory:
        await _verbs(memory, plan, "embedded", rows)
        before = _resident_bytes()
        await _fill(memory, plan)
        rows.append(_figure("memory per fact", (_resident_bytes() - before) / plan.facts, "B"))
        await _pages(memory, plan, "embedded", rows)
        with_index = (_resident_bytes() - before) / plan.facts
        rows.append(_figure("memory per fact, once asked for", with_index, "B"))


async def _served(plan: Plan, url: str, rows: list[Row]) -> None:
    async with await connect(url, timeout_ms=60_000) as client:
        await _verbs(client, plan, "over the socket", rows)
        await _fill(client, plan)
        await _pages(client, plan, "over the socket", rows)


# ------------------------------------------------------------------ the verbs


async def _verbs(memory: MemoryBase, plan: Plan, where: str, rows: list[Row]) -> None:
    """Measure adding, reading and changing facts, by many agents at once."""
    facts = memory.session(author="agent").space("verbs").facts.of(user="u")
    names: list[str] = []

    async def add(number: int) -> None:
        names.append((await facts.add(f"thing number {number}", confidence=0.5)).id)

    async def get(number: int) -> None:
        assert await facts.get(names[number]) is not None

    async def update(number: int) -> None:
        await facts.update(names[number], text=f"thing number {number} once more")

    for verb in (add, get, update):
        timing = await _by_all(verb, range(plan.operations))
        each = timing.per(plan.operations)
        extra = {"per_s": round(plan.operations / timing.wall_s), "cpu": round(each["cpu"], 1)}
        rows.append(_figure(f"{verb.__name__}, {where}", each["wall"], "µs", extra))


async def _by_all(work: Callable[[int], Awaitable[None]], numbers: Iterable[int]) -> Timing:
    """Divide calls of ``work`` among all agents; each starts the next one after its answer."""
    left = iter(numbers)

    async def agent() -> None:
        for number in left:
            await work(number)

    with timed() as timing:
        await asyncio.gather(*(agent() for _ in range(AGENTS)))
    return timing


async def _fill(memory: MemoryBase, plan: Plan) -> None:
    """Add all facts, some hundred per transaction."""

    async def add(first: int) -> None:
        async with memory.session(author="agent").transaction() as transaction:
            for number in range(first, min(first + _TOGETHER, plan.facts)):
                await _remember(transaction.space("all").facts, plan, number)

    await _by_all(add, range(0, plan.facts, _TOGETHER))
    gc.collect()


async def _remember(facts: Facts, plan: Plan, number: int) -> None:
    place = _PLACES[number % len(_PLACES)]
    text = f"Visit {number} was to {place}, and it rained."
    await facts.of(user=f"u{number % plan.users}").add(text, source=f"chat/{number}")


# ------------------------------------------------------------------ pages


async def _pages(memory: MemoryBase, plan: Plan, where: str, rows: list[Row]) -> None:
    """Measure the pages of single users while another client adds facts."""
    space = memory.session(author="reader").space("all").facts
    with timed() as first:
        await space.of(user="u0").get_all()
    rows.append(_figure(f"the first question of all, {where}", first.wall_s * 1e3, "ms"))
    searched = {"get_all": "", "search": "oslo rained"}
    for name, words in searched.items():
        took: list[float] = []
        async with _others_at_work(memory, plan) as stalls:
            for number in range(plan.pages):
                facts = space.of(user=f"u{number * 7 % plan.users}")
                began = time.perf_counter()
                found = await (facts.search(words) if words else facts.get_all())
                took.append((time.perf_counter() - began) * 1e3)
                assert found.facts
                # What takes no turn of the loop leaves none to others.
                await asyncio.sleep(0)
        slowest = sorted(took)[int(len(took) * 0.99)]
        extra = {"p99": round(slowest, 2), "stall": round(max(stalls) * 1e3, 2)}
        limit = ("target", PAGE_LIMIT_MS, 1.0, extra)
        rows.append(Row(f"{name}, a user's page, {where}", statistics.median(took), "ms", *limit))


@contextlib.asynccontextmanager
async def _others_at_work(memory: MemoryBase, plan: Plan) -> AsyncIterator[list[float]]:
    """Add facts inside the block; yields the delays of the event loop, in seconds."""
    stalls = [0.0]
    facts = memory.session(author="other").space("all").facts

    async def add() -> None:
        number = plan.facts
        while True:
            await _remember(facts, plan, number)
            number += 1

    async def beat() -> None:
        before_s = 0.0
        async for since_s in every(_BEAT_S):
            stalls.append(since_s - before_s - _BEAT_S)
            before_s = since_s

    tasks = [asyncio.create_task(work()) for work in (add, beat)]
    try:
        yield stalls
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _resident_bytes() -> int:
    gc.collect()
    resident: int = psutil.Process().memory_info().rss
    return resident


def _figure(name: str, value: float, unit: str, extra: dict[str, Any] | None = None) -> Row:
    """Return a row without a peer and without a target."""
    return Row(name, value, unit, "", None, extra=extra)
