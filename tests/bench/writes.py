"""Measures durable writes, one at a time and by 50 writers, beside SQLite and Redis.

crdtmem's writers are threads that share the memory of ``attach_sync``, with default options. Each
write is synced to the same disk: SQLite with a write-ahead log and ``synchronous=FULL``, Redis with
``appendfsync always``. SQLite's writers share a connection, and commit one by one. All systems
write by turns, a slice each, and the figure is the median of the slices. Processor time is that of
the system: the client's part counts where both are one process.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import sqlite3
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from crdtmem import attach_sync
from tests.bench.clocks import unpin
from tests.bench.report import Row, show_progress
from tests.bench.service_peers import Service, a_node, a_redis

_WRITERS: Final = (1, 50)
_CORE: Final = 0
_TARGETS: Final = {
    ("embedded", 1): 0.5,
    ("embedded", 50): 2.0,
    ("node", 1): 0.45,
    ("node", 50): 0.3,
}
"""The least share of the peer's speed, by system and number of writers."""

Write = Callable[[int, str], object]
"""Makes one write, given the number of its writer and a key."""


@dataclass(frozen=True)
class Plan:
    """The number of slices of each system, and of the writes in a slice."""

    rounds: int = 9
    writes: int = 500
    directory: str = ""

    @classmethod
    def quick(cls) -> Plan:
        """Return a small plan that ends in seconds."""
        return cls(rounds=1, writes=50)


@dataclass
class _System:
    """One system under test; ``used_s`` returns the processor time that it has taken so far."""

    write: Write
    used_s: Callable[[], float]
    wall_us: dict[int, list[float]] = field(default_factory=dict)
    cpu_us: dict[int, list[float]] = field(default_factory=dict)

    def measure(self, threads: Executor, writers: int, writes: int, first: int) -> None:
        """Make a slice of writes."""
        each = max(1, writes // writers)

        def work(writer: int) -> None:
            for number in range(first, first + each):
                self.write(writer, f"k{writer}-{number}")

        began_s, used_s = time.perf_counter(), self.used_s()
        list(threads.map(work, range(writers)))
        per_us = 1e6 / (each * writers)
        self.wall_us.setdefault(writers, []).append((time.perf_counter() - began_s) * per_us)
        self.cpu_us.setdefault(writers, []).append((self.used_s() - used_s) * per_us)


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    about = {"cores": os.cpu_count(), "writes per slice": plan.writes, "slices": plan.rounds}
    with contextlib.ExitStack() as stack:
        folder = Path(
            stack.enter_context(
                tempfile.TemporaryDirectory(prefix="cm-", dir=plan.directory or None)
            )
        )
        redis = None
        if shutil.which("redis-server"):
            redis = stack.enter_context(a_redis(folder, _CORE, durable=True))
        else:
            about["without redis"] = "redis-server is not installed"
        node = stack.enter_context(a_node(folder, _CORE))
        unpin()
        systems = _measured(plan, folder, node, redis)
    pairs = [("embedded", "sqlite")] + [("node", "redis")] * (redis is not None)
    return [_row(systems, pair, writers) for pair in pairs for writers in _WRITERS], about


def _row(systems: dict[str, _System], pair: tuple[str, str], writers: int) -> Row:
    ours, theirs = systems[pair[0]], systems[pair[1]]
    extra = {
        "cpu": round(statistics.median(ours.cpu_us[writers]), 1),
        "peer_cpu": round(statistics.median(theirs.cpu_us[writers]), 1),
    }
    return Row(
        f"{pair[0]}, {writers} writer{'s' * (writers > 1)}",
        statistics.median(ours.wall_us[writers]),
        "µs/write",
        pair[1],
        statistics.median(theirs.wall_us[writers]),
        _TARGETS[pair[0], writers],
        extra,
    )


def _measured(plan: Plan, folder: Path, node: Service, redis: Service | None) -> dict[str, _System]:
    """Write with all systems, by turns."""
    with contextlib.ExitStack() as stack:
        embedded = stack.enter_context(_attached(f"sqlite:///{folder}/own.db"))
        served = stack.enter_context(_attached(f"unix://{node.address}"))
        systems = {
            "embedded": _System(embedded, time.process_time),
            "sqlite": _System(stack.enter_context(_sqlite(folder / "peer.db")), time.process_time),
            "node": _System(served, lambda: node.used().total_s),
        }
        if redis is not None:
            write = stack.enter_context(_redis(redis.address))
            systems["redis"] = _System(write, lambda: redis.used().total_s)
        threads = stack.enter_context(ThreadPoolExecutor(max(_WRITERS)))
        for number in range(plan.rounds + 1):
            for writers in _WRITERS:
                show_progress(f"round {number} of {plan.rounds}, {writers} at a time")
                for system in systems.values():
                    system.measure(threads, writers, plan.writes, number * plan.writes)
        for system in systems.values():
            for figures in (*system.wall_us.values(), *system.cpu_us.values()):
                # The first slice warms up.
                del figures[0]
        return systems


@contextlib.contextmanager
def _attached(url: str) -> Iterator[Write]:
    """Yield a ``put``."""
    with attach_sync(url) as memory:
        space = memory.space("bench")
        yield lambda _, key: space.put(key, "value")


@contextlib.contextmanager
def _sqlite(path: Path) -> Iterator[Write]:
    """Yield a write of a table with keys and values; each is a transaction."""
    connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    lock = threading.Lock()

    def write(_: int, key: str) -> None:
        with lock:
            connection.execute("INSERT OR REPLACE INTO pair VALUES (?, ?)", (key, "value"))

    with contextlib.closing(connection):
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute("CREATE TABLE pair(key TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID")
        yield write


@contextlib.contextmanager
def _redis(address: str) -> Iterator[Write]:
    """Yield a ``SET``, on a connection for each writer."""

    def write(writer: int, key: str) -> None:
        command = f"*3\r\n$3\r\nSET\r\n${len(key)}\r\n{key}\r\n$5\r\nvalue\r\n"
        connections[writer].sendall(command.encode())
        answer = connections[writer].recv(64)
        assert answer == b"+OK\r\n", answer

    with contextlib.ExitStack() as stack:
        connections = [
            stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(max(_WRITERS))
        ]
        for connection in connections:
            connection.connect(address)
        yield write
