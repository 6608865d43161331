"""Measures publishing and replaying durable events of 1 KiB, beside Redis Streams and Kafka.

All services run on one core, one after the other, and sync each write to the same disk; the load
comes from the other core. Redis is measured twice: by redis-benchmark, which is written in C and
decodes nothing, and by redis-py, which does the work that a Python program would. A peer that is
not installed is left out, with the reason.

A last part publishes many small events in a process, and measures its memory, also while it reads
them all. Another moves a group to another region.

``--only`` selects rows and peers by the names in ``_ROWS``, ``_PARTS`` and ``_PEERS``, such as
``--only batches,values,redis-py``. If it names no row, all rows run; likewise for peers.

Redis runs with ``appendfsync always``, and Kafka with ``acks=all`` and a flush of each message.

This profile gives µs of processor time per event. It was measured once, with ``thread_time`` on a
busy machine, so only the proportions carry over::

    part of publishing                  one at a time  batches of 100  50 clients
    the client                                    540              23         167
    receive, decode and check                     217              24          73
    stage, encode and hash                        276              23          51
    build and insert rows                         215              22          46
    SQLite's commit and checkpoint                546              24          48
    publish and answer                            429               8          55
    the whole node, with its event loop         2,102             114         335

An event is stored twice, in the log and as a row, and SQLite writes each page twice, to its
write-ahead log and to the file. A single commit makes about 280 Python calls, none of which
dominates.

At best, replaying an event costs the node 8.3 µs: 3.2 to fetch its row, 0.7 for its checksum, 1.5
for Python objects, and 2.9 to pack and send it. The client adds 2.8 µs, and 4.4 more if the program
reads the value. The target allows 5.5 µs in total.
"""

from __future__ import annotations

import asyncio
import contextlib
import csv
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import psutil

from crdtmem.errors import ConfigError
from crdtmem.memory.memory import Memory
from tests.bench.clocks import pin
from tests.bench.kafka_peer import a_kafka, missing
from tests.bench.report import Row
from tests.bench.service_peers import Service, a_node, a_redis
from tests.bench.stream_clients import (
    BATCH,
    CLIENTS,
    PAGE,
    VALUE,
    KafkaClients,
    NextPage,
    NodeClients,
    RedisClients,
    StreamClients,
    publish_together,
)
from tests.support.inside import cluster

_AT_ONCE: Final = 5_000
_MOVES: Final = 50
_SMALL: Final = "x" * 100

_REDIS: Final = "redis, appendfsync always"
_REDIS_PY: Final = "redis-py, appendfsync always"
_KAFKA: Final = "kafka, acks=all, each flushed"
_PEERS: Final = {"redis": _REDIS, "redis-py": _REDIS_PY, "kafka": _KAFKA}

_ONE: Final = "publish, one at a time"
_BATCHES: Final = f"publish, in batches of {BATCH}"
_MANY: Final = f"publish, {CLIENTS} clients"
_REPLAY: Final = "replay"
_VALUES: Final = "replay, every value read"
_ROWS: Final = {
    "one": _ONE, "batches": _BATCHES, "clients": _MANY, "replay": _REPLAY, "values": _VALUES,
}  # fmt: skip
_PARTS: Final = ("held", "moved")
"""The parts without a peer."""

_TARGETS: Final = {
    (_ONE, _REDIS): 0.45,
    (_BATCHES, _REDIS): 0.6,
    (_BATCHES, _KAFKA): 0.6,
    (_MANY, _REDIS): 0.3,
    (_REPLAY, _REDIS): 0.4,
}
"""Every other row has to equal its peer."""


@dataclass(frozen=True)
class Plan:
    """The number of events that are published by one client, and held in a process."""

    events: int = 20_000
    held: int = 1_000_000
    directory: str = ""
    only: str = ""

    @classmethod
    def quick(cls) -> Plan:
        """Return a small plan that ends in seconds."""
        return cls(events=1_000, held=10_000)

    def chosen(self, names: Collection[str]) -> list[str]:
        """Return those of some names that ``only`` lists, or all if it lists none of them."""
        listed, known = set(filter(None, self.only.split(","))), [*_ROWS, *_PARTS, *_PEERS]
        if unknown := sorted(listed.difference(known)):
            raise ConfigError(
                f"no row or peer is called {unknown[0]!r}", hint=f"there are {', '.join(known)}"
            )
        return [name for name in names if name in listed] or [*names]


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    about: dict[str, Any] = {"events": plan.events, "held": plan.held, "cores": os.cpu_count()}
    chosen, rows = plan.chosen([*_ROWS, *_PARTS]), list[Row]()
    with tempfile.TemporaryDirectory(prefix="cm-", dir=plan.directory or None) as name:
        if wanted := [_ROWS[row] for row in chosen if row in _ROWS]:
            theirs = _of_peers(Path(name), plan, wanted, about)
            with a_node(Path(name), 0) as node:
                ours = _measured(NodeClients(f"unix://{node.address}"), plan, wanted)
            rows += compared(ours, theirs)
    with tempfile.TemporaryDirectory(prefix="cm-", dir=plan.directory or None) as name:
        if "held" in chosen:
            rows += asyncio.run(_held(f"sqlite:///{name}/store.db", plan))
        if "moved" in chosen:
            rows += asyncio.run(_moved(Path(name)))
    return rows, about


def _of_peers(
    folder: Path, plan: Plan, wanted: list[str], about: dict[str, Any]
) -> dict[str, dict[str, float]]:
    """Return the events per second of each chosen peer; ``about`` learns why one is left out."""
    theirs: dict[str, dict[str, float]] = {}
    for name in plan.chosen(_PEERS):
        peer, own = _PEERS[name], folder / name
        own.mkdir()
        if absent := _lacking_for(peer):
            about[f"without {name}"] = f"{absent} is not installed"
        elif peer == _KAFKA:
            try:
                with a_kafka(own, 0) as address:
                    theirs[peer] = _measured(KafkaClients(address), plan, wanted)
            except OSError as error:
                about[f"without {name}"] = str(error)
        else:
            with a_redis(own, 0, durable=True) as redis:
                if peer == _REDIS:
                    theirs[peer] = _by_redis_benchmark(redis, plan, wanted)
                else:
                    theirs[peer] = _measured(RedisClients(redis.address), plan, wanted)
                    about["redis-py parses"] = "by hiredis" if find_spec("hiredis") else "in Python"
    return theirs


def _lacking_for(peer: str) -> str:
    """Return what is not installed to measure a peer, or an empty text."""
    if peer == _KAFKA:
        return missing()
    if not (shutil.which("redis-server") and shutil.which("redis-benchmark")):
        return "redis-server"
    return "redis-py" if peer == _REDIS_PY and not find_spec("redis") else ""


def compared(ours: dict[str, float], theirs: dict[str, dict[str, float]]) -> list[Row]:
    """Return the time per event beside each peer's, given the events per second of all."""
    rows = []
    for peer, its in theirs.items():
        for what in filter(its.__contains__, ours):
            extra = {"per_s": round(ours[what]), "peer_per_s": round(its[what])}
            beside = peer, 1e6 / its[what], _TARGETS.get((what, peer), 1.0), extra
            rows.append(Row(what, 1e6 / ours[what], "µs/event", *beside))
    alone = [what for what in ours if not any(what in its for its in theirs.values())]
    return rows + [Row(what, 1e6 / ours[what], "µs/event") for what in alone]


def _by_redis_benchmark(redis: Service, plan: Plan, wanted: list[str]) -> dict[str, float]:
    """Return what redis-benchmark measures, in events per second; it cannot read values."""

    def per_s(*command: str, clients: int, pipeline: int, requests: int) -> float:
        done = subprocess.run(
            [
                *("redis-benchmark", "-s", redis.address, "--csv", "-c", str(clients)),
                *("-P", str(pipeline), "-n", str(requests), *command),
            ],
            capture_output=True,
            text=True,
            check=True,
            preexec_fn=lambda: pin(1),
        )
        (row,) = csv.DictReader(done.stdout.splitlines())
        return float(row["rps"])

    add, each = ("XADD", "s", "*", "value", VALUE), plan.events
    # The batches always run: a replay needs their events.
    found = {_BATCHES: per_s(*add, clients=1, pipeline=BATCH, requests=each)}
    if _ONE in wanted:
        found[_ONE] = per_s(*add, clients=1, pipeline=1, requests=each // 10)
    if _MANY in wanted:
        found[_MANY] = per_s(*add, clients=CLIENTS, pipeline=1, requests=each)
    if _REPLAY in wanted:
        page = "XRANGE", "s", "-", "+", "COUNT", str(PAGE)
        found[_REPLAY] = PAGE * per_s(*page, clients=1, pipeline=1, requests=200)
    return found


def _measured(clients: StreamClients, plan: Plan, wanted: list[str]) -> dict[str, float]:
    """Return the events per second of some rows, through Python clients on the other core."""
    pin(1)
    return asyncio.run(_through(clients, plan.events, wanted))


async def _through(clients: StreamClients, events: int, wanted: list[str]) -> dict[str, float]:
    async def publish(client: int, count: int) -> None:
        for _ in range(count):
            await clients.publish(client)

    async def publish_batches() -> None:
        for _ in range(events // BATCH):
            await clients.publish_batch()

    async def publish_by_all() -> None:
        await asyncio.gather(*[publish(client, events // CLIENTS) for client in range(CLIENTS)])

    async def replay(next_page: NextPage, *, reads_values: bool) -> None:
        count = 0
        while count < events:
            page = await next_page()
            count += len(page)
            if reads_values:
                assert clients.value_bytes(page) == len(page) * len(VALUE)

    found: dict[str, float] = {}
    async with contextlib.AsyncExitStack() as stack:
        await clients.open(stack)
        # The first event creates the stream.
        await clients.publish(0)
        if _ONE in wanted:
            found[_ONE] = await _per_s(partial(publish, 0, events // 10), events // 10)
        if {_BATCHES, _REPLAY, _VALUES}.intersection(wanted):
            found[_BATCHES] = await _per_s(publish_batches, events)
        if _MANY in wanted:
            found[_MANY] = await _per_s(publish_by_all, events)
        for what in filter(wanted.__contains__, (_REPLAY, _VALUES)):
            async with contextlib.AsyncExitStack() as reading:
                work = partial(replay, await clients.reader(reading), reads_values=what == _VALUES)
                found[what] = await _per_s(work, events)
    return {what: found[what] for what in wanted}


async def _per_s(work: Callable[[], Awaitable[None]], count: int) -> float:
    began_s = time.perf_counter()
    await work()
    return count / (time.perf_counter() - began_s)


async def _held(url: str, plan: Plan) -> list[Row]:
    """Publish and read many events in this process; return speeds, and the most memory."""
    process, peak = psutil.Process(), 0
    async with await Memory.open(url) as memory:

        async def fill() -> None:
            nonlocal peak
            for _ in range(plan.held // _AT_ONCE):
                await publish_together(memory, _AT_ONCE, _SMALL)
                peak = max(peak, process.memory_info().rss)

        async def replay() -> None:
            nonlocal peak
            reader, count = await memory.space("team").stream("s").subscribe(), 0
            while count < plan.held:
                count += len(await reader.take(1_000))
                peak = max(peak, process.memory_info().rss)

        what = f"of {plan.held:,} events of 100 bytes, in a process"
        return [
            Row(f"publication {what}", await _per_s(fill, plan.held), "events/s", "-", None),
            Row(f"replay {what}", await _per_s(replay, plan.held), "events/s", "-", None),
            Row("memory of that process at its peak", peak / (1 << 20), "MiB", "-", None),
        ]


async def _moved(folder: Path) -> list[Row]:
    """Move a group between two regions, again and again; return how long its events pause."""
    pauses = []
    async with cluster(folder, 2) as nodes:
        streams = [node.memory.space("team").stream("s") for node in nodes]
        for number in range(_MOVES):
            here, there = streams[number % 2], streams[1 - number % 2]
            await here.publish(number)
            reader = await here.subscribe("group")
            while not await reader.take(1):
                pass
            await reader.commit()
            await here.publish("next")
            began_s = time.perf_counter()
            await nodes[1 - number % 2].memory.wait_for(await nodes[number % 2].memory.joined())
            reader = await there.subscribe("group")
            assert [event.value for event in await reader.take(1)] == ["next"]
            pauses.append(time.perf_counter() - began_s)
            await reader.commit()
            await nodes[number % 2].memory.wait_for(await nodes[1 - number % 2].memory.joined())
    pauses.sort()
    what = "pause of a group that moves to another region"
    return [
        Row(f"{what}, p50", pauses[len(pauses) // 2] * 1e3, "ms", "-", None),
        Row(f"{what}, longest", pauses[-1] * 1e3, "ms", "-", None),
    ]
