"""Runs the production ``Service`` of Kafka's listeners on simulated machines, and checks it.

So the directory, the numbers of writers, the brokers of each client region, the claims and the
coordinator are those of production. ``_Listener`` does what the loops of ``kafka.face`` do, without
sockets. Each consumer joins, syncs and sends heartbeats as a client does, and no cut stops it.

* At every tick: no node gives a number to another writer than any node ever did.
* At the end: all nodes know the same numbers, each node has one, and each group works at one node.
"""

from __future__ import annotations

from collections.abc import Collection, Coroutine, Generator, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from crdtmem.errors import CrdtmemError
from crdtmem.membership.members import replica_text
from crdtmem.node.kafka.lines import Line
from crdtmem.node.kafka.service import Service
from crdtmem.node.kafka.wire.codes import Code
from simulations.errors import SafetyViolation
from simulations.executor import Ticket
from simulations.node import Machine
from simulations.world import Watcher, World

_TICK_US: Final = 100_000
_PARTITIONS: Final = b"all"
_TERMS: Final = {
    "group_instance_id": None,
    "session_timeout_ms": 6_000,
    "rebalance_timeout_ms": 6_000,
    "protocol_type": "consumer",
    "protocol_name": None,
    "protocols": [{"name": "range", "metadata": b""}],
}


class _Answer(Ticket):
    """A future that is polled at each tick."""

    def __init__(self) -> None:
        self._outcome: list[Any] = []
        super().__init__(lambda *outcome: self._outcome.extend(outcome))

    def __await__(self) -> Generator[None, None, Any]:
        while not self.done():
            yield
        result, error = self._outcome
        if error is not None:
            raise error
        return result


class _Listener:
    """The listeners of one process. To its service it is also the node, and the node's parts."""

    ticket = _Answer

    def __init__(self, machine: Machine) -> None:
        assert machine.executor is not None
        self.machine, self.executor = machine, machine.executor
        self.started_at_us = self.executor.elapsed_us()
        self.region, self.limits = machine.region, machine.engine.limits
        node: Any = self
        self.memory = self.runtime = self.meshing = node
        self.service = Service(node)
        self.service.listeners[machine.region] = machine.name, 0
        self._announcing: Coroutine[Any, Any, None] | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.executor, name)

    @property
    def replica_id(self) -> int:
        """The node's current id."""
        return self.executor.engine.replica_id

    @property
    def mesh(self) -> Any:
        """The node's production mesh, if it has one."""
        return self.machine.mesh and self.machine.mesh.mesh

    @property
    def answers(self) -> bool:
        """Whether the process runs, and is not paused."""
        return self.machine.executor is self.executor and not self.machine.paused

    def tick(self) -> None:
        """Advance the service, and begin or continue one announcement."""
        service, engine = self.service, self.executor.engine
        service.advance()
        if self._announcing is None and engine.epoch.is_member and engine.replica.writable:
            for client_region in sorted(service.directory.regions):
                service.listeners[client_region] = self.machine.name, 0
            told = dict(service.listeners), service.claims.held
            self._announcing = service.directory.announce(*told)
        announcing, self._announcing = self._announcing, None
        if announcing is not None:
            with suppress(StopIteration, CrdtmemError):
                announcing.send(None)
                self._announcing = announcing


class Consumer:
    """A member of a group, and a client of one region."""

    def __init__(self, group: str, client_region: str) -> None:
        self.group, self.client_region = group, client_region
        self.at: _Listener | None = None
        self.has_partitions = False
        self._steps: Iterator[None] = iter(())

    def move(self, listener: _Listener) -> None:
        """Begin again at a coordinator."""
        self.at, self.has_partitions = listener, False
        self._steps = self._take_part(listener)

    def poll(self) -> None:
        """Go on at the coordinator; leave it after any answer but one that asks to join again."""
        assert self.at is not None
        if not self.at.service.leads(self.client_region, self.group) or next(self._steps, True):
            self.at = None

    def _take_part(self, listener: _Listener) -> Iterator[None]:
        service, group = listener.service, ("", self.group)
        coordinator, body = service.coordinator, dict[str, Any](_TERMS, member_id="")

        def now_ms() -> int:
            return listener.executor.elapsed_us() // 1_000

        code = Code.REBALANCE_IN_PROGRESS
        while code == Code.REBALANCE_IN_PROGRESS:
            service.client_regions.setdefault(group, set()).add(self.client_region)
            coordinator.join(now_ms(), answer := _Answer(), group, 3, body, "simulated", "")
            body |= yield from answer.__await__()
            if body["error_code"]:
                return
            while not service.is_decided(group):
                yield
            body["assignments"] = [{**one, "assignment": _PARTITIONS} for one in body["members"]]
            coordinator.sync(now_ms(), answer := _Answer(), group, body)
            synced = yield from answer.__await__()
            self.has_partitions = synced.get("assignment") == _PARTITIONS
            code = synced["error_code"]
            while not (code := code or coordinator.heartbeat(now_ms(), group, body)):
                yield
            self.has_partitions = False


class KafkaListeners(Watcher):
    """The listeners and consumers of a world. Unlike other watchers, it makes nodes write."""

    def __init__(self, world: World, without: Collection[str] = ()) -> None:
        self.consumers: list[Consumer] = []
        """Remove one, and it is gone without a word."""
        self._world, self._without = world, without
        self._listeners: dict[str, _Listener] = {}
        self._numbered: list[int] = []
        self._places: dict[int, tuple[int, int]] = {}
        world.watchers.append(self)
        for machine in world.up():
            self.started(machine)

    def consume(self, group: str, client_region: str) -> Consumer:
        """Start a member of a group in a region."""
        self.consumers.append(Consumer(group, client_region))
        return self.consumers[-1]

    def working(self, group: str) -> list[str]:
        """Return the machines at which members of a group have partitions."""
        members = [one for one in self.consumers if one.group == group and one.has_partitions]
        return sorted({one.at.machine.name for one in members if one.at and one.at.answers})

    def writers(self, machine: str) -> list[int]:
        """Return the replicas that have partitions at a machine, each at its number."""
        return self._listeners[machine].service.directory.writers

    def lines(self, machine: str) -> list[Line]:
        """Return the writers behind each four partitions at a machine."""
        return self._listeners[machine].service.directory.lines

    def started(self, machine: Machine) -> None:
        """Give a new process its listeners. They outlast a change of its replica id."""
        former = self._listeners.get(machine.name)
        is_new = former is None or former.executor is not machine.executor
        if is_new and machine.name not in self._without:
            listener = self._listeners[machine.name] = _Listener(machine)
            listener.executor.after(0, partial(self._tick, listener))

    def _tick(self, listener: _Listener) -> None:
        listener.executor.after(_TICK_US, partial(self._tick, listener))
        listener.tick()
        self._check_numbers(listener.machine.name)
        for consumer in self.consumers:
            is_lost = consumer.at is None or not consumer.at.answers
            if is_lost and self._coordinator(consumer) == listener.machine.name:
                consumer.move(listener)
            if consumer.at is listener:
                consumer.poll()

    def _coordinator(self, consumer: Consumer) -> str:
        """Return the machine that the first answering listener names; its own region is first."""
        client_region, listeners = consumer.client_region, self._listeners.values()
        for one in sorted(listeners, key=lambda one: one.region != client_region):
            if one.answers and client_region in one.service.listeners:
                return one.service.brokers(client_region).leader(consumer.group).host
        return ""

    def _check_numbers(self, machine: str) -> None:
        writers = self.writers(machine)
        for number, (here, first) in enumerate(zip(writers, self._numbered, strict=False)):
            if here != first:
                raise SafetyViolation(
                    "kafka",
                    f"at {self._world.elapsed_s:.6f} s on {machine}: writer {number} is "
                    f"{replica_text(here)}, and has been {replica_text(first)}",
                )
        self._numbered += writers[len(self._numbered) :]
        for number, line in enumerate(self.lines(machine)):
            for writer, base, _ in line:
                if (first := self._places.setdefault(writer, (number, base))) != (number, base):
                    words = f"{replica_text(writer)} has {number, base}, and has had {first}"
                    raise SafetyViolation("kafka", f"line and base on {machine}: {words}")

    def finished(self) -> None:
        """Check that numbers and groups settle in the healed world."""
        wait = partial(self._world.run_until, within_s=30, checker="kafka")
        for name, listener in self._listeners.items():
            # A short-lived member's machine may have been removed.
            if name in self._world.machines:
                wait(partial(self._has_all_numbers, listener), f"number for each writer on {name}")
        for group in sorted({one.group for one in self.consumers}):
            wait(partial(self.works_once, group), f"single node at which {group} works")

    def _has_all_numbers(self, listener: _Listener) -> bool:
        return listener.service.directory.has_numbers([listener.replica_id, *self._numbered])

    def works_once(self, group: str) -> bool:
        """Return whether a group works at exactly one machine."""
        return len(self.working(group)) == 1
