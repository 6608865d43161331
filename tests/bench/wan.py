"""Measures replication over long, thin and lossy links, beside a plain TCP copy on the same link.

Three nodes with default settings run in network namespaces of their own
(``tests.support.networks``), so it needs root. Two have fast links; the third has the link of each
row. The peer is one TCP connection that carries as many random bytes as the values have, from its
first packet to its last byte. ``--against WHEEL`` runs the nodes of that release instead, and
``--congestion reno`` gives all connections that congestion control in place of the machine's.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
import zipfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from crdtmem import Context, NotCovered, connect_sync
from crdtmem.node.peers.keyring import create_ring
from tests.bench.recall import sentences
from tests.bench.report import Row, show_progress
from tests.support.networks import Internet, Link
from tests.support.servers import accepts
from tests.support.waiting import every, wait_until

REGIONS = ("eu", "us", "ap")
_THIN = 2
_QUIET_BYTES = 20_000
_CONGESTION = Path("/proc/sys/net/ipv4/tcp_congestion_control")
_PORT, _COPY_PORT = 7420, 7499
_NEAR_MS, _FAR_MS = 20, 85
"""The delays of the links: the third region is 210 ms from the others, there and back."""

_LISTEN = """
import socket, sys
server = socket.create_server(("", int(sys.argv[1])))
print(flush=True)
server.accept()[0].sendall(b"x" * int(sys.argv[2]))
"""
_FETCH = """
import socket, sys, time
began = time.monotonic()
connection = socket.create_connection((sys.argv[1], int(sys.argv[2])))
while connection.recv(1 << 20): pass
print(time.monotonic() - began)
"""


@dataclass(frozen=True)
class Plan:
    """The sizes of a run; ``only`` names some of ``PARTS``."""

    backlog_bytes: int = 20_000_000
    transaction_bytes: int = 4_000_000
    against: str = ""
    only: str = ""
    congestion: str = ""

    @classmethod
    def quick(cls) -> Plan:
        """Return a small plan, to try the benchmark itself."""
        return cls(1_000_000, 300_000)


class Regions:
    """A node in each place of a network. ``settings`` are further arguments of each."""

    def __init__(self, network: Internet, folder: Path, against: str, *settings: str) -> None:
        self.network, self._folder, self._settings = network, folder, settings
        self._environment = dict(os.environ)
        if against:
            with zipfile.ZipFile(against) as wheel:
                wheel.extractall(folder / "release")
            self._environment["PYTHONPATH"] = str(folder / "release")
        else:
            self._environment["PYTHONPATH"] = str(Path(__file__).parents[2])
        self._nodes: dict[int, subprocess.Popen[bytes]] = {}
        self.clients: dict[int, Any] = {}
        create_ring(folder / "keys")

    def start(self, at: int) -> float:
        """Start a node, and return the time at which it began to listen."""
        places, name = self.network.places, REGIONS[at]
        socket, keys = self._folder / f"{name}.sock", self._folder / f"{name}.keys"
        keys.touch(0o600)
        keys.write_bytes((self._folder / "keys").read_bytes())
        command = [
            *places[at].prefix, sys.executable, "-m", "crdtmem", "node", f"--region={name}",
            f"--store=sqlite:///{name}.db", f"--control-socket={socket}", f"--keyring={keys}",
            f"--listen={places[at].host}:{_PORT}", *self._settings,
            *([f"--join={places[0].host}:{_PORT}"] if at else []),
        ]  # fmt: skip
        with (self._folder / f"{name}.log").open("ab") as log:
            self._nodes[at] = subprocess.Popen(
                command, stdout=log, stderr=log, cwd=self._folder, env=self._environment
            )
        wait_until(lambda: accepts(socket), f"the node {name}")
        began_s = time.monotonic()
        self.clients[at] = connect_sync(str(socket), timeout_ms=60_000)
        return began_s

    def stop(self, at: int) -> None:
        self.clients.pop(at).close()
        self._nodes[at].terminate()
        self._nodes.pop(at).wait()

    def meet(self) -> None:
        """Wait until each running node has a write of each other one."""
        for at, client in self.clients.items():
            client.session(durability="all", timeout_ms=60_000).space("met").put(f"{at}", 1)

    def write(self, values: list[Any], each: int) -> Context:
        """Write values in the first region, so many in each transaction."""
        client = self.clients[0]
        for first in range(0, len(values), each):
            with client.transaction() as together:
                for at in range(first, min(first + each, len(values))):
                    together.space("pages").put(f"page {at}", values[at])
        return client.joined()

    def await_arrival(self, context: Context, limit_s: float) -> float:
        """Return the time at which the third region has a context, or that of giving up."""
        with suppress(NotCovered):
            self.clients[_THIN].wait_for(context, timeout_ms=int(limit_s * 1_000))
        return time.monotonic()

    def await_quiet(self, limit_s: float) -> None:
        """Wait for a second without bulk data: copies that were requested twice arrive late."""

        async def watch() -> None:
            before = -_QUIET_BYTES
            async for elapsed_s in every(1):
                if elapsed_s > limit_s or before + _QUIET_BYTES > (before := self.received()):
                    return

        asyncio.run(watch())

    def received(self) -> int:
        """Return the bytes that have arrived in the third region, headers included."""
        counter = ["cat", "/sys/class/net/eth0/statistics/rx_bytes"]
        return int(subprocess.check_output([*self.network.places[_THIN].prefix, *counter]))

    def copy(self, size: int) -> tuple[float, int]:
        """Return the seconds of a plain copy to the third region, and the bytes that arrived."""
        first, third = self.network.places[0], self.network.places[_THIN]
        listening = [*first.prefix, sys.executable, "-c", _LISTEN, str(_COPY_PORT), str(size)]
        fetching = [*third.prefix, sys.executable, "-c", _FETCH, first.host, str(_COPY_PORT)]
        with subprocess.Popen(listening, stdout=subprocess.PIPE) as server:
            server.stdout.readline()
            before = self.received()
            return float(subprocess.check_output(fetching)), self.received() - before


@contextmanager
def regions(plan: Plan, link: Link, *settings: str, running: int = 3) -> Iterator[Regions]:
    near = Link(delay_ms=_NEAR_MS)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        network = stack.enter_context(Internet(near, near, link._replace(delay_ms=_FAR_MS)))
        for place in network.places if plan.congestion else ():
            chosen = [*place.prefix, "tee", str(_CONGESTION)]
            subprocess.check_output(chosen, input=plan.congestion, text=True)
        nodes = Regions(network, folder, plan.against, *settings)
        stack.callback(lambda: [nodes.stop(at) for at in [*nodes.clients]])
        for at in range(running):
            nodes.start(at)
        nodes.meet()
        yield nodes


def _random(size: int, each_bytes: int) -> list[bytes]:
    return [os.urandom(each_bytes) for _ in range(size // each_bytes)]


def long_link(plan: Plan) -> Iterator[Row]:
    """A node joins, and later returns to a backlog, at 40 Mbit/s."""
    with regions(plan, Link(40_000_000, 40_000_000), running=2) as nodes:
        copy_s, _ = nodes.copy(plan.backlog_bytes)
        for name in ("join", "catch-up"):
            written = nodes.write(_random(plan.backlog_bytes, 1_000), 100)
            nodes.clients[1].wait_for(written, timeout_ms=120_000)
            before, began_s = nodes.received(), nodes.start(_THIN)
            took_s = nodes.await_arrival(written, 20 * copy_s + 30) - began_s
            extra = {"received_bytes": nodes.received() - before}
            yield Row(f"{name} at 210 ms", took_s, "s", "TCP", copy_s, 0.8, extra)
            nodes.meet()
            nodes.stop(_THIN)


def thin_link(plan: Plan) -> Iterator[Row]:
    """A backlog crosses 2 Mbit/s, while the region behind it waits for all others."""
    with regions(plan, Link(2_000_000, 2_000_000)) as nodes:
        copy_s, copied = nodes.copy(plan.backlog_bytes)
        before, began_s = nodes.received(), time.monotonic()
        written = nodes.write(_random(plan.backlog_bytes, 100_000), 1)
        session = nodes.clients[_THIN].session(durability="all", timeout_ms=600_000)
        asked_s = time.monotonic()
        session.space("notes").put("city", "Rome")
        waited_s = time.monotonic() - asked_s
        took_s = nodes.await_arrival(written, 4 * copy_s + 30) - began_s
        nodes.await_quiet(copy_s)
        megabytes = (nodes.received() - before) / 1e6
        yield Row("backlog at 2 Mbit/s", took_s, "s", "TCP", copy_s, 0.8)
        yield Row("its bytes on the link", megabytes, "MB", "TCP", copied / 1e6, 1 / 1.1)
        yield Row("a write behind it, durable everywhere", waited_s, "s", "limit", 2.0)


def _transaction(name: str, link: Link) -> Callable[[Plan], Iterator[Row]]:
    def part(plan: Plan) -> Iterator[Row]:
        with regions(plan, link) as nodes:
            copy_s, _ = nodes.copy(plan.transaction_bytes)
            values, began_s = _random(plan.transaction_bytes, 100_000), time.monotonic()
            took_s = (
                nodes.await_arrival(nodes.write(values, len(values)), 4 * copy_s + 60) - began_s
            )
            yield Row(f"largest transaction, {name}", took_s, "s", "TCP", copy_s, 0.7)

    return part


def compression(plan: Plan) -> Iterator[Row]:
    """A node joins a memory of English sentences at 2 Mbit/s, with and without compression."""
    texts, took_s = sentences(plan.backlog_bytes // 400), []
    for setting in () if plan.against else ("true", "false"):
        option = f"--set=streams.compress={setting}"
        with regions(plan, Link(2_000_000, 2_000_000), option, running=2) as nodes:
            written = nodes.write(texts, 1_000)
            began_s = nodes.start(_THIN)
            took_s.append(nodes.await_arrival(written, 600) - began_s)
    if took_s:
        yield Row("sentences at 2 Mbit/s", took_s[0], "s", "not compressed", took_s[1])


PARTS = {
    "long": long_link,
    "thin": thin_link,
    "lossy": _transaction("2 % loss", Link(20_000_000, 20_000_000, loss_percent=2)),
    "slow": _transaction("256 kbit/s", Link(256_000, 256_000)),
    "compression": compression,
}


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    if os.geteuid():
        sys.exit("the suite wan makes network namespaces: run it as root")
    rows: list[Row] = []
    for name in plan.only.split(",") if plan.only else PARTS:
        show_progress(name)
        rows += PARTS[name](plan)
    control = plan.congestion or _CONGESTION.read_text().strip()
    return rows, {"load": round(os.getloadavg()[0], 2), "congestion control": control}
