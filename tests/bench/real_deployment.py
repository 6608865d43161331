"""Compares the plan of a deployment with real nodes: ``python -m tests.bench.real_deployment``.

The file is that of ``python -m simulations plan``. It is simulated, and then played in real time by
``crdtmem node`` processes with default settings, which get the same writes at the same times. Each
node has a network namespace, and ``tests.bench.packet_router`` is the network between them. All
this runs below ``unshare``, so it needs root, leaves the machine's network alone, and vanishes with
this process.

A file without outages also gets the bytes of a write for each other member, less the idle traffic.
"""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from functools import partial, reduce
from itertools import count, pairwise
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import click

from crdtmem import Context, NotCovered
from crdtmem.client.client import Client, connect
from crdtmem.errors import NotCaughtUp
from crdtmem.node.peers.keyring import create_ring
from crdtmem.testing.world.event_heap import EventHeap
from simulations.deployment.description import Deployment, Outage, read_deployment
from simulations.deployment.run import DeploymentRun
from simulations.errors import BadPlan
from simulations.workloads.bulky import noise
from tests.bench.packet_router import Pair, Router, Traffic, open_device
from tests.support.servers import accepts
from tests.support.waiting import eventually, eventually_answered, every

MOST_NODES: Final = 30
MOST_SECONDS: Final = 3_600

_ROOT: Final = Path(__file__).resolve().parents[2]
_PORT: Final = 7420
_FORMING_S, _SETTLING_S, _IDLE_S, _AFTERMATH_S = 300, 30, 30, 300
# If the first process of these namespaces ends, the kernel ends all others, and drops the devices.
_APART: Final = (
    "setpriv", "--pdeathsig=KILL", "unshare", "--net", "--mount", "--pid", "--mount-proc",
    "--kill-child", "sh", "-ec", 'mount -t tmpfs none /run; exec "$@"', "sh",
)  # fmt: skip


class Node(NamedTuple):
    """A real node. Its name is also that of its namespace, its device and its folder."""

    name: str
    region: str
    host: str


class Write(NamedTuple):
    at_s: float
    node: Node
    key: str | None
    """``None`` for a new key."""
    value: str


def predicted(deployment: Deployment) -> dict[str, Any]:
    """Return the simulator's figures."""
    summary = DeploymentRun(deployment).play()
    figures = {
        "writes": summary.writes,
        "seconds": summary.seconds,
        "catch_up_s": [one.catch_up_s for one in summary.recoveries],
        "payload": {f"{one.source}:{one.target}": one.bytes for one in summary.links},
    }
    if not deployment.outages:
        silent = {"writes_per_s": 0}
        regions = {name: one.model_copy(update=silent) for name, one in deployment.regions.items()}
        idle = DeploymentRun(deployment.model_copy(update={"regions": regions})).play()
        figures["idle_payload_per_s"] = sum(one.bytes for one in idle.links) / idle.seconds
    return figures


# ---------------------------------------------------------------------- inside the namespaces


def _writes(deployment: Deployment, region: str, nodes: list[Node]) -> Iterator[Write]:
    """Yield a region's writes, drawn as ``DeploymentRun`` draws them."""
    random, workload = EventHeap(deployment.seed).random(f"writes/{region}"), deployment.workload
    rate, own = deployment.writes_per_s(region), [one for one in nodes if one.region == region]
    next_s = random.expovariate(rate) if rate else deployment.duration
    while (at_s := next_s) < deployment.duration:
        next_s += random.expovariate(rate)
        node, is_shared = random.choice(own), random.random() * 100 < workload.shared_percent
        key = f"shared {random.randrange(workload.shared_keys)}" if is_shared else None
        yield Write(at_s, node, key, noise(random, workload.value_bytes))


class RealRun:
    """Plays a deployment on real nodes; ``router`` takes the orders of ``Router.serve``."""

    def __init__(self, deployment: Deployment, nodes: list[Node], router: Connection) -> None:
        self._deployment, self._nodes, self._router = deployment, nodes, router
        self._clients: dict[Node, Client] = {}
        self._cut, self._keys = set[Pair](), count(1)
        self._began_s = self._late_s = 0.0
        self._writes = 0

    async def play(self, folder: Path) -> dict[str, Any]:
        """Form the cluster in a folder, and return the figures."""
        async with AsyncExitStack() as stack:
            async with asyncio.timeout(_FORMING_S):
                await self._form(folder, stack)
            await _after(_SETTLING_S)
            figures = {} if self._deployment.outages else await self._idle()
            return figures | await self._measure()

    async def _form(self, folder: Path, stack: AsyncExitStack) -> None:
        create_ring(folder / "keys")
        for node in self._nodes:
            (own := folder / node.name).mkdir()
            (own / "keys").touch(0o600)
            (own / "keys").write_bytes((folder / "keys").read_bytes())
            command = [
                "ip", "netns", "exec", node.name, sys.executable, "-m", "crdtmem", "node",
                f"--region={node.region}", f"--node-name={node.name}", "--keyring=keys",
                f"--control-socket={own / 'socket'}", f"--listen={node.host}:{_PORT}",
                *([f"--join={self._nodes[0].host}:{_PORT}"] if self._clients else []),
            ]  # fmt: skip
            with (own / "log").open("wb") as log:
                await asyncio.create_subprocess_exec(*command, stdout=log, stderr=log, cwd=own)
            await eventually(lambda own=own: accepts(own / "socket"), f"node {node.name}")
            client = await connect(str(own / "socket"), timeout_ms=_FORMING_S * 1_000)
            stack.push_async_callback(client.close)
            self._clients[node] = client
        for node, client in self._clients.items():
            await eventually_answered(
                partial(_takes_write, client, node.name),
                f"admission of {node.name}",
                timeout_s=_FORMING_S,
            )
        await self._catch_up(await self._held())

    def _tell_router(self) -> Traffic:
        self._router.send(self._cut)
        return self._router.recv()

    async def _idle(self) -> dict[str, Any]:
        before = self._tell_router()
        await _after(_IDLE_S)
        idle = self._tell_router() - before
        return {
            "idle_payload_per_s": idle.payload.total() / _IDLE_S,
            "idle_wire_per_s": idle.wire.total() / _IDLE_S,
        }

    async def _measure(self) -> dict[str, Any]:
        deployment = self._deployment
        before, self._began_s = self._tell_router(), time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            for region in deployment.regions:
                tasks.create_task(self._keep_writing(region, tasks))
            outages = [tasks.create_task(self._outage(one)) for one in _in_order(deployment)]
            await self._until(deployment.duration)
        is_complete = None not in (await self._catch_up(await self._held())).values()
        traffic = self._tell_router() - before
        return {
            "writes": self._writes,
            "seconds": time.monotonic() - self._began_s,
            "catch_up_s": [one.result() for one in outages],
            **{name: _by_link(counted) for name, counted in vars(traffic).items()},
            "all_writes_arrived": is_complete,
            "latest_write_s": self._late_s,
            "load": os.getloadavg()[0],
        }

    async def _until(self, at_s: float) -> None:
        await _after(self._began_s + at_s - time.monotonic())

    async def _keep_writing(self, region: str, tasks: asyncio.TaskGroup) -> None:
        for write in _writes(self._deployment, region, self._nodes):
            await self._until(write.at_s)
            tasks.create_task(self._write(write))

    async def _write(self, write: Write) -> None:
        number, session = (
            next(self._keys),
            self._clients[write.node].session(author=write.node.region),
        )
        await session.space("deployment").put(write.key or f"{number}", write.value)
        self._writes += 1
        self._late_s = max(self._late_s, time.monotonic() - self._began_s - write.at_s)

    async def _outage(self, outage: Outage) -> dict[str, float | None]:
        others = outage.off or [name for name in self._deployment.regions if name not in outage.cut]
        pairs = {pair for a in outage.cut for b in others for pair in ((a, b), (b, a))}
        await self._until(outage.at)
        self._cut |= pairs
        self._tell_router()
        await self._until(outage.at + outage.lasts)
        held = await self._held()
        self._cut -= pairs
        self._tell_router()
        return await self._catch_up(held)

    async def _held(self) -> Context:
        """Return all that any node holds."""
        contexts = await asyncio.gather(*(client.joined() for client in self._clients.values()))
        return reduce(Context.merge, contexts)

    async def _catch_up(self, held: Context) -> dict[str, float | None]:
        """Return the seconds until each region holds a context; ``None`` if it never does."""
        began_s = time.monotonic()

        async def took_s(region: str) -> float | None:
            clients = [client for node, client in self._clients.items() if node.region == region]
            with suppress(NotCovered):
                for client in clients:
                    await client.wait_for(held, timeout_ms=_AFTERMATH_S * 1_000)
                return time.monotonic() - began_s
            return None

        regions = self._deployment.regions
        return dict(zip(regions, await asyncio.gather(*map(took_s, regions)), strict=True))


async def _takes_write(client: Client, key: str) -> bool:
    """Try a write. A node refuses it until it is admitted, which takes long behind a thin link."""
    try:
        await client.space("met").put(key, 1)
    except NotCaughtUp:
        return False
    return True


async def _after(seconds: float) -> None:
    ticks = every(seconds)
    # The first tick comes at once.
    await anext(ticks)
    await anext(ticks)


def _by_link(counted: Counter[Pair]) -> dict[str, int]:
    return {":".join(pair): number for pair, number in counted.items()}


def _in_order(deployment: Deployment) -> list[Outage]:
    return sorted(deployment.outages, key=lambda one: one.at)


def _play_inside(deployment: Deployment, folder: Path, congestion: str) -> dict[str, Any]:
    """Build the network and play. Nodes and router end with this process, the namespaces' first."""
    regions = [name for name, region in deployment.regions.items() for _ in range(region.nodes)]
    nodes = [Node(f"node-{at}", name, f"10.99.0.{at}") for at, name in enumerate(regions, 1)]
    hosts = {node.host: (node.region, open_device(node.name)) for node in nodes}
    for name, _, host in nodes:
        for command in (
            f"netns add {name}",
            f"link set {name} txqueuelen 20000 netns {name}",
            f"-n {name} addr add {host}/32 dev {name}",
            f"-n {name} link set {name} up",
            f"-n {name} link set lo up",
            f"-n {name} route add 10.99.0.0/24 dev {name} congctl {congestion}",
        ):
            subprocess.run(["ip", *command.split()], check=True)
    forks = multiprocessing.get_context("fork")
    ours, theirs = forks.Pipe()
    forks.Process(target=Router(deployment, hosts).serve, args=(theirs,), daemon=True).start()
    theirs.close()
    return asyncio.run(RealRun(deployment, nodes, ours).play(folder)) | {"congestion": congestion}


# ---------------------------------------------------------------------- outside


def real(deployment: Deployment, congestion: str, logs: Path | None = None) -> dict[str, Any]:
    """Return the figures of real nodes, and copy their logs into the folder ``logs``."""
    limit_s = _FORMING_S + _SETTLING_S + _IDLE_S + deployment.duration + 2 * _AFTERMATH_S
    # Variables would change the settings of the nodes.
    environment = {name: it for name, it in os.environ.items() if not name.startswith("CRDTMEM_")}
    with TemporaryDirectory(prefix="crdtmem-real-") as name:
        folder = Path(name)
        (folder / "deployment.json").write_text(deployment.model_dump_json(exclude_unset=True))
        inside = [sys.executable, "-m", "tests.bench.real_deployment", "--inside", name]
        inside.append(f"--congestion={congestion}")
        try:
            environment["PYTHONPATH"] = str(_ROOT)
            return json.loads(
                subprocess.check_output([*_APART, *inside], env=environment, timeout=limit_s)
            )
        except subprocess.SubprocessError as error:
            raise click.ClickException("the real run failed; --logs keeps the logs") from error
        finally:
            for log in folder.glob("*/log") if logs else ():
                (logs / f"{log.parent.name}.log").write_bytes(log.read_bytes())


def _check(deployment: Deployment) -> None:
    if _members(deployment) > MOST_NODES or deployment.duration > MOST_SECONDS:
        raise BadPlan(f"a real run has at most {MOST_NODES} nodes and {MOST_SECONDS:,} seconds")
    repeats = any(one.every or one.shortened_to for one in deployment.outages)
    if repeats or deployment.sites or deployment.has_agents or deployment.durability != ["local"]:
        raise BadPlan("a real run has no sites, turns, findings, durability, every or shortened_to")
    if any(outage.down for outage in deployment.outages):
        raise BadPlan("a real run has only outages with cut, none with down")
    if any(a.at + a.lasts >= b.at for a, b in pairwise(_in_order(deployment))):
        raise BadPlan("in a real run, each outage must end before the next begins")
    if os.geteuid():
        raise BadPlan("a real run makes network namespaces: run it as root")


def _members(deployment: Deployment) -> int:
    return sum(region.nodes for region in deployment.regions.values())


def _add_cost_of_write(figures: dict[str, Any], members: int) -> None:
    for kind in ("payload", "wire"):
        if (idle := figures.get(f"idle_{kind}_per_s")) is not None:
            busy = sum(figures[kind].values()) - idle * figures["seconds"]
            copies = figures["writes"] * (members - 1)
            figures[f"{kind}_per_write_and_member"] = busy / copies if copies else None


def _rows(deployment: Deployment, plan: Any, found: Any) -> Iterator[tuple[str, Any, Any, Any]]:
    """Yield the name of each figure, its prediction, its real value, and that on the wire."""
    yield "writes", plan["writes"], found["writes"], None
    for outage, ours, theirs in zip(
        _in_order(deployment), plan["catch_up_s"], found["catch_up_s"], strict=True
    ):
        for region in deployment.regions:
            yield f"{outage}: seconds for {region}", ours.get(region), theirs[region], None
    counts = plan["payload"], found["payload"], found["wire"]
    for link in sorted({*plan["payload"], *found["wire"]}):
        yield (f"bytes {link.replace(':', ' to ')}", *(one.get(link, 0) for one in counts))
    yield ("bytes in all", *(sum(one.values()) for one in counts))
    for name, key in (
        ("idle bytes a second", "idle_{}_per_s"),
        ("bytes for each write and member", "{}_per_write_and_member"),
    ):
        if (payload := key.format("payload")) in plan:
            yield name, plan[payload], found[payload], found[key.format("wire")]


def _print(deployment: Deployment, plan: Any, found: Any) -> None:
    table = [["", "predicted", "real", "error", "on the wire"]]
    for name, *values in _rows(deployment, plan, found):
        ours, theirs, wire = (
            "-" if one is None else f"{one:,.1f}".removesuffix(".0") for one in values
        )
        error = f"{values[0] / values[1] - 1:+.0%}" if values[0] and values[1] else "-"
        table.append([name, ours, theirs, error, wire])
    width = max(len(row[0]) for row in table)
    for name, *cells in table:
        click.echo(name.ljust(width) + "".join(cell.rjust(13) for cell in cells))
    click.echo(
        f"\nFull queues dropped {sum(found['overflows'].values()):,} packets; TCP used "
        f"{found['congestion']}. The latest write was {found['latest_write_s']:.2f} s "
        f"behind its time, and the load was {found['load']:.1f}."
    )


@click.command(help=__doc__)
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--seed", type=int, help="The seed of writes and prediction. Default: the file's.")
@click.option(
    "--logs",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    help="Keep the logs of the nodes in this folder.",
)
@click.option(
    "--congestion",
    type=click.Choice(["cubic", "bbr", "reno"]),
    default="cubic",
    help="The congestion control of TCP. Default: cubic, as on most Linux systems.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
@click.option("--inside", is_flag=True, hidden=True)
def main(
    file: Path, seed: int | None, logs: Path | None, congestion: str, as_json: bool, inside: bool
) -> None:
    if inside:
        if os.getpid() != 1:
            raise click.UsageError("--inside is only for the first process of the namespaces")
        deployment = Deployment.model_validate_json((file / "deployment.json").read_text())
        click.echo(json.dumps(_play_inside(deployment, file, congestion)))
        return
    try:
        deployment = read_deployment(file)
        _check(deployment)
    except BadPlan as error:
        raise click.ClickException(str(error)) from error
    if seed is not None:
        deployment = deployment.model_copy(update={"seed": seed})
    found, plan = real(deployment, congestion, logs), predicted(deployment)
    for figures in (found, plan):
        _add_cost_of_write(figures, _members(deployment))
    if as_json:
        click.echo(json.dumps({"predicted": plan, "real": found}))
    else:
        _print(deployment, plan, found)
    if not found["all_writes_arrived"]:
        raise click.ClickException(f"some real nodes still lacked writes after {_AFTERMATH_S} s")


if __name__ == "__main__":
    main()
