"""Runs real nodes for the stage: one process per machine, one relay per pair, and agents.

Processes and relays are those of the demo (``RegionNode`` and ``Relay``). Of each pair, the machine
that was added later dials the earlier one through the pair's relay. The relay keeps its port while
the node behind it dies and restarts at another port. ``Agents`` performs the same ``Step``s as the
simulator's clients, over a control socket.

No node outlives its stage, or the process that runs it. A cut link is silent but stays open. A
write is entered in ``acknowledged`` only after its node has acknowledged it.
"""

from __future__ import annotations

import asyncio
import base64
import signal
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from crdtmem.api.facts import Facts, Instructions
from crdtmem.api.streams.stream import Stream
from crdtmem.cli.demo.cluster import RegionNode, until
from crdtmem.cli.demo.tcp_link import BACKWARD, FORWARD, LinkShape, Relay
from crdtmem.client.client import Client, connect
from crdtmem.crdt.batch import KeyPlace
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.entries import unpack_dot
from crdtmem.errors import CrdtmemError, NotCovered, Unreachable
from crdtmem.node.settings import parse_address
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import Committed, Operation, Transaction, WriteOptions
from simulations.client import (
    is_log_removal,
    operation_of,
    policy_of,
    text_edit_update,
    with_dots_of_first_entries,
    with_observed_dots,
)
from simulations.client_steps import Step
from simulations.errors import BadPlan
from simulations.fact_agents import consume, remember
from simulations.region_latency import one_way_us
from simulations.task_steps import task_operation

_START_S: Final = 60.0
_TIMEOUT_MS: Final = 2_000


class Processes:
    """The nodes and links of a stage, by machine name."""

    def __init__(self, places: Mapping[str, str], folder: Path, pace: float) -> None:
        self.regions: dict[str, str] = {}
        self.nodes: dict[str, RegionNode] = {}
        self.relays: dict[tuple[str, str], Relay] = {}
        self._folder, self._pace = folder, pace
        self._peers: dict[str, list[str]] = {}
        for name, region in places.items():
            self._place(name, region)

    def _place(self, name: str, region: str) -> None:
        """Create a node, not started, and its links to all earlier nodes."""
        node = self.nodes[name] = RegionNode(region, self._folder)
        node.folder = self._folder / name
        for number, target in enumerate(self.regions):
            shape = self._healthy_shape(name, target, region)
            self.relays[name, target] = Relay("127.0.0.1", 0, shape, seed=number)
        self.regions[name] = region
        self._peers[name] = []

    def _healthy_shape(self, dialler: str, target: str, region: str = "") -> LinkShape:
        """Return the shape of a link between two machines without faults."""
        here, there = region or self.regions[dialler], self.regions[target]
        return LinkShape(latency_ms=one_way_us(here, there) * self._pace / 1_000)

    async def start(self) -> None:
        """Start all nodes. The first one founds the cluster, and the others join it."""
        for (dialler, _), relay in self.relays.items():
            await relay.start()
            # Closed until the port of the node behind it is known.
            relay.cut()
            self._peers[dialler].append(f"127.0.0.1:{relay.listening_port}")
        async with asyncio.TaskGroup() as group:
            for name in self.nodes:
                group.create_task(self.begin(name))
        first = next(iter(self.nodes))
        for (_, target), relay in self.relays.items():
            if target == first:
                relay.heal()
        await until(self._all_are_ready, "ready member on every machine", timeout_s=_START_S)
        for relay in self.relays.values():
            relay.heal()

    async def add(self, name: str, region: str) -> None:
        """Add and start a machine that dials all others. It joins when it can."""
        self._place(name, region)
        for (dialler, target), relay in self.relays.items():
            if dialler == name:
                ready = self.nodes[target].ready
                relay.port = parse_address(ready["listen"])[1]
                await relay.start()
                self._peers[name].append(f"127.0.0.1:{relay.listening_port}")
        await self.begin(name)

    async def begin(self, name: str) -> None:
        """Start a node, and point the relays that lead to it to its new port."""
        node = self.nodes[name]
        await node.start(self._peers[name])
        node.watcher = await connect(node.url, retry=False)
        for (_, target), relay in self.relays.items():
            if target == name:
                relay.port = parse_address(node.ready["listen"])[1]

    async def kill(self, name: str) -> None:
        """Kill a node's process."""
        node = self.nodes[name]
        process = node.process
        if process is None or process.returncode is not None:
            return
        process.kill()
        await process.wait()
        await self._close_watcher(node)

    async def end(self, name: str) -> None:
        """Stop a node cleanly."""
        await self.nodes[name].stop()
        self.nodes[name].watcher = None

    async def _close_watcher(self, node: RegionNode) -> None:
        if node.watcher is not None:
            await node.watcher.close()
            node.watcher = None

    def signal(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a node's process."""
        self.nodes[name].send_signal(number)

    def is_up(self, name: str) -> bool:
        """Return whether a node's process runs."""
        process = self.nodes[name].process
        return process is not None and process.returncode is None

    def mute(self, speaker: str, listener: str) -> None:
        """Block traffic from one machine to another."""
        if (speaker, listener) in self.relays:
            self.relays[speaker, listener].cut(FORWARD)
        else:
            self.relays[listener, speaker].cut(BACKWARD)

    def spoil(self, one: str, other: str, wrong: Mapping[str, float]) -> None:
        """Impair a link both ways. Times and rates are the scenario's, before scaling by its pace.

        Raises ``BadPlan`` for impairments that a relay of streams cannot have: corrupted, doubled
        or reordered pieces.
        """
        relay = self.relays.get((one, other)) or self.relays[other, one]
        shape = relay.shape
        for name, value in wrong.items():
            if name == "loss":
                shape = replace(shape, loss=value)
            elif name == "latency_ms":
                shape = replace(shape, latency_ms=value * self._pace)
            elif name == "jitter_ms":
                shape = replace(shape, jitter_ms=value * self._pace)
            elif name == "kib_per_s":
                shape = replace(shape, bandwidth_bytes_per_s=int(value * 1024 / self._pace))
            else:
                raise BadPlan(f"real links cannot have {name}: run the scenario in the simulator")
        relay.reshape(shape)

    def heal(self) -> None:
        """Restore all links."""
        for (dialler, target), relay in self.relays.items():
            relay.reshape(self._healthy_shape(dialler, target))
            relay.heal()

    async def evict(self, replica: int, by: str, *, forced: bool) -> None:
        """Evict a member, like ``crdtmem evict``. Raises ``CrdtmemError``."""
        await self.nodes[by].client.call("evict", (replica, forced))

    async def statuses(self) -> dict[str, dict[str, Any]]:
        """Return the status of each running node."""
        names = [name for name in self.nodes if self.is_up(name)]
        found = await asyncio.gather(*(self._status(self.nodes[name]) for name in names))
        return dict(zip(names, found, strict=True))

    async def _status(self, node: RegionNode) -> dict[str, Any]:
        """Return a node's status, over a new connection if its replica id has changed.

        The new id may lack deltas that this connection has seen, which would make every call wait.
        """
        try:
            return await node.status()
        except NotCovered, Unreachable:
            node.check()
            await self._close_watcher(node)
            node.watcher = await connect(node.url, retry=False)
            return await node.status()

    async def _all_are_ready(self) -> bool:
        statuses = (await self.statuses()).values()
        count = len(self.nodes)
        return all(status["ready"] and len(status["members"]) == count for status in statuses)

    async def close(self) -> None:
        """Stop all nodes and relays. Idempotent."""
        for name in self.nodes:
            self.signal(name, signal.SIGCONT)
        await asyncio.gather(*(node.stop() for node in self.nodes.values()))
        for relay in self.relays.values():
            await relay.close()


@dataclass(slots=True)
class Tally:
    """Counts outcomes, and records acknowledged writes: the last sequence per replica."""

    outcomes: dict[str, int] = field(default_factory=dict)
    acknowledged: dict[int, int] = field(default_factory=dict)
    places: dict[KeyPlace, None] = field(default_factory=dict)

    def count(self, outcome: str) -> None:
        """Count the outcome of one operation."""
        self.outcomes[outcome] = self.outcomes.get(outcome, 0) + 1

    def enter(self, committed: Committed, operations: list[Operation]) -> None:
        """Record an acknowledged write."""
        for operation in operations:
            self.places[operation.space, operation.datatype, operation.key] = None
        if committed.count:
            replica, first = unpack_dot(committed.first)
            last = first + committed.count - 1
            self.acknowledged[replica] = max(last, self.acknowledged.get(replica, 0))


class Agents:
    """Performs steps on real nodes, as ``client.Clients`` does in a simulated world."""

    def __init__(self, processes: Processes, tally: Tally) -> None:
        self._processes = processes
        self._tally = tally
        self._number = 0

    async def perform(self, machine: str, step: Step) -> None:
        """Perform one step on a machine, and count its outcome."""
        await self.attempt(machine, step)

    async def attempt(self, machine: str, step: Step) -> tuple[Committed | None, str]:
        """Perform one step. Returns the commit, if any, and the error code."""
        node = self._processes.nodes[machine]
        client = node.watcher
        try:
            if client is None:
                self._tally.count("refused")
                return None, "overloaded"
            if step.kind == "read":
                arguments = step.arguments
                code = DATATYPES[arguments["datatype"]].code
                await client.read(tuple(arguments["space"]), code, arguments["key"])
                committed = None
            elif step.kind == "policy":
                committed = await self._set_policy(client, step.arguments)
            elif step.kind in ("remember", "consume"):
                committed = await self._remember(client, step)
            else:
                operations = await self._operations(client, step)
                committed = await self._commit(client, step, operations)
        except CrdtmemError as error:
            self._tally.count("unknown" if error.code == "unreachable" else "refused")
            return None, error.code
        self._tally.count("ok")
        return committed, ""

    async def _set_policy(self, client: Client, arguments: Mapping[str, Any]) -> Committed:
        committed = await client.space(arguments["space"]).set_policy(policy_of(arguments))
        self._tally.enter(committed, [])
        return committed

    async def _remember(self, client: Client, step: Step) -> Committed | None:
        written: list[Committed] = []

        async def write(operation: Operation) -> Committed:
            written.append(await self._commit(client, step, [operation]))
            return written[-1]

        arguments = step.arguments
        space = client.space(arguments["space"])
        if step.kind == "remember":
            await remember(Facts(client, space.name, write, Instructions(space)), arguments)
        else:
            stream = Stream(client, space.name, arguments["key"], write)
            await consume(stream, step.client, arguments["count"], [])
        return written[-1] if written else None

    async def _commit(self, client: Client, step: Step, operations: list[Operation]) -> Committed:
        arguments = step.arguments
        self._number += 1
        transaction = Transaction(
            author=arguments.get("author", f"agent {step.client}"),
            trust=arguments.get("trust", 0),
            operation_id=f"step {self._number}".encode(),
        )
        for operation in operations:
            transaction.add(operation)
        options = WriteOptions(
            durability=arguments.get("durability", "local"),
            timeout_ms=min(_TIMEOUT_MS, arguments.get("timeout_ms", _TIMEOUT_MS)),
            operation_id=transaction.operation_id,
        )
        committed = await client.commit(transaction, options)
        self._tally.enter(committed, operations)
        return committed

    async def _operations(self, client: Client, step: Step) -> list[Operation]:
        arguments, kind = step.arguments, step.kind
        if kind == "write":
            return await self._written(client, arguments)
        space, key = tuple(arguments["space"]), arguments["key"]
        if kind == "transfer":
            nodes = list(self._processes.nodes.values())
            other = nodes[arguments["to"] % len(nodes)].watcher
            to = 1 if other is None else other.replica_id
            code = DATATYPES["bounded_counter"].code
            return [Operation(space, code, key, "transfer", (arguments["amount"], to))]
        if kind == "task":
            granted: list[Any] = []
            if "of" in arguments:
                reading = await client.read(space, "register", arguments["of"])
                granted = [entry[1] for entry in reading.entries]
            has_key = "key" in arguments.get("given", {})
            oldest = await client.task_reads.oldest_home(space) if has_key else 0
            return [task_operation(arguments, client.replica_id, client.now_us(), granted, oldest)]
        code = DATATYPES["document"].code
        if kind == "update":
            update = base64.b64decode(arguments["update"])
        else:
            reading = await client.read(space, code, key)
            update = text_edit_update(reading, client.draw_number() >> 12 | 1, arguments)
        return [Operation(space, code, key, "update", (update,))]

    async def _written(self, client: Client, arguments: Mapping[str, Any]) -> list[Operation]:
        async def read(operation: Operation) -> Reading:
            return await client.read(operation.space, operation.datatype, operation.key)

        operations = [operation_of(row) for row in arguments["operations"]]
        for at, operation in enumerate(operations):
            if is_log_removal(operation):
                operations[at] = with_dots_of_first_entries(operation, await read(operation))
        conditional = bool(arguments.get("expect"))
        if conditional or arguments.get("observe"):
            dots = (await read(operations[0])).observed.dots
            operations[0] = with_observed_dots(operations[0], dots, conditional=conditional)
        return operations
