"""A simulated world: machines in regions, the network between them, and watchers.

``World`` adds the machines to their ``Environment``, which reports every event to the watchers.
Checkers are watchers that raise a ``Violation``. ``sometimes`` counts rare paths, which a campaign
must have reached.

Watchers never change the world, and nodes cannot see them.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Any, Final

from crdtmem.errors import CrdtmemError
from crdtmem.replica.effects import Alarm
from crdtmem.testing.world.geography import Geography
from crdtmem.testing.world.network import Link, Stream
from gossip.effects import Deliver, MemberChanged
from simulations.environment import Environment, WorldConfig
from simulations.errors import LivenessViolation
from simulations.node import Machine
from simulations.region_latency import one_way_us

SECOND: Final = 1_000_000


class Watcher:
    """Base class of watchers. Each method is called on an event, and does nothing by default."""

    def started(self, machine: Machine) -> None:
        """A node has recovered, or continues under a new id, and has done nothing since."""

    def ended(self, machine: Machine) -> None:
        """A node has ended."""

    def removed(self, machine: Machine) -> None:
        """A machine is gone for good, with its disk."""

    def published(self, machine: Machine) -> None:
        """A node has published a greater vector."""

    def packed(self, machine: Machine) -> None:
        """A node has packed tables, in a call that published nothing."""

    def alarmed(self, machine: Machine, alarm: Alarm) -> None:
        """A node has raised an alarm."""

    def disconnected(self, machine: Machine, error: CrdtmemError) -> None:
        """A node closes a connection because of an error."""

    def closed(self, machine: Machine, stream: Stream, error: CrdtmemError) -> None:
        """As ``disconnected``, with the stream."""

    def gave_up(self, machine: Machine, cuts: Mapping[int, int]) -> None:
        """A node retires its id, and will quarantine everything beyond the cuts."""

    def harmed(self, machine: Machine, what: str) -> None:
        """Durable data of a machine was damaged, lost or set back.

        From now on, checkers cannot rely on this disk, but data that other nodes had joined must
        survive. ``what`` is ``rot``, ``lost tail``, ``restored``, ``lost disk`` or a lost entry.
        """

    def meshed(self, machine: Machine) -> None:
        """A node is about to join the mesh, with its current id and generation."""

    def left(self, machine: Machine) -> None:
        """A node is about to depart from the mesh."""

    def outlived(self, machine: Machine) -> None:
        """A node is about to start a new generation in the mesh, without departing."""

    def member_changed(self, machine: Machine, change: MemberChanged) -> None:
        """A node's mesh has changed its entry of a member."""

    def broadcast(self, machine: Machine, payload: bytes) -> None:
        """A node is about to send a broadcast in its region."""

    def delivered(self, machine: Machine, delivery: Deliver) -> None:
        """A node's mesh delivers a member's broadcast."""

    def finished(self) -> None:
        """The world has healed and converged."""


class World(Environment):
    """One simulated world. See the module."""

    def __init__(
        self,
        seed: int,
        config: WorldConfig | None = None,
        *,
        keep: bool = False,
        mesh_kind: str = "",
        geography: Geography | None = None,
    ) -> None:
        """Without a ``geography``, regions are keys of ``REGIONS``, at their real distances."""
        super().__init__(seed, config, keep=keep, mesh_kind=mesh_kind)
        self.geography = geography or Geography((), usual_us=one_way_us)
        self.network.shape = self._shape
        self.machines: dict[str, Machine] = {}
        self.former: dict[str, Machine] = {}
        """The machines that were removed."""
        self.retired: set[int] = set()
        """The replicas whose retirement was reported as complete."""
        # The number of times that everything was healed. Faults cancel their scheduled work then.
        self.heals = 0

    # ------------------------------------------------------------------ building

    def add(self, name: str, region: str | None = None) -> Machine:
        """Add a machine, not started. Its ``region`` is by default its name."""
        machine = Machine(self, name, region or name, len(self.machines) + len(self.former) + 1)
        self.machines[name] = machine
        self.network.add(name, machine, self.latency_us)
        return machine

    def remove(self, machine: Machine) -> None:
        """Kill a machine and destroy its disk, as a platform does with a pod."""
        name, links = machine.name, self.network.links
        if name in self.former:
            return
        machine.crash()
        machine.discard()
        self.former[name] = self.machines.pop(name)
        # Bytes that a cut holds back stay on their old link, which never heals.
        for pair in [pair for pair in links if name in pair]:
            del links[pair]
        self.note("remove", name)
        self.report("removed", machine)

    def machine(self, name: str) -> Machine:
        """Return a machine by its name, also a removed one."""
        return self.machines.get(name) or self.former[name]

    def latency_us(self, here: str, there: str) -> int:
        """Return the latency of a clean link between two machines."""
        return self.geography.latency_us(self.machine(here).region, self.machine(there).region)

    def _shape(self, link: Link, here: str, there: str) -> None:
        self.geography.limit(
            link, self.kernel, self.machine(here).region, self.machine(there).region
        )

    def mesh(self, names: Iterable[str] | None = None) -> None:
        """Make all these machines peers of each other, by default all machines."""
        listed = list(self.machines if names is None else names)
        for name in listed:
            self.machines[name].peers = [other for other in listed if other != name]

    def seed_mesh(self, names: Iterable[str] | None = None, *, chain: bool = False) -> None:
        """Give each machine the first one as its seed; with ``chain``, the one before it.

        The first machine has none and founds the cluster: see ``cluster_setup.found_by_mesh``.
        """
        listed = list(self.machines if names is None else names)
        for number, name in enumerate(listed[1:], 1):
            self.machines[name].seeds = [listed[number - 1 if chain else 0]]

    def start(self) -> None:
        """Start every machine."""
        for machine in self.machines.values():
            machine.start()

    # ------------------------------------------------------------------ time

    @property
    def elapsed_s(self) -> float:
        """The time since the world began, in seconds."""
        return self.kernel.elapsed_us / SECOND

    def run(self, seconds: float) -> None:
        """Let time pass."""
        self.kernel.run(self.kernel.now_us + int(seconds * SECOND))

    def after(self, seconds: float, function: Callable[..., None], *arguments: Any) -> None:
        """Schedule a call."""
        self.kernel.after(int(seconds * SECOND), function, *arguments)

    def run_until(
        self,
        condition: Callable[[], bool],
        what: str,
        *,
        within_s: float,
        step_s: float = 0.25,
        checker: str = "liveness",
    ) -> float:
        """Let time pass until a condition holds; return the seconds.

        Raises ``LivenessViolation`` in the name of ``checker``, which names ``what``, if it takes
        longer than ``within_s``.
        """
        start_s = self.elapsed_s
        while not condition():
            if self.elapsed_s - start_s >= within_s:
                raise LivenessViolation(checker, f"after {within_s} s there is still no {what}")
            self.run(step_s)
        return self.elapsed_s - start_s

    # ------------------------------------------------------------------ looking

    def up(self) -> Iterator[Machine]:
        """Yield the machines whose node is running."""
        return (machine for machine in self.machines.values() if machine.up)

    def lasting(self) -> list[str]:
        """Return the names of the machines that are not declared short-lived."""
        return [name for name, machine in self.machines.items() if not machine.is_short_lived]

    def converged(self, names: Container[str] | None = None) -> bool:
        """Return whether all nodes, or the named, have the same vector and no work in progress."""
        running = [machine for machine in self.up() if names is None or machine.name in names]
        vectors = [machine.engine.state.vector for machine in running]
        return all(vector == vectors[0] for vector in vectors) and not any(
            machine.replica.flight is not None or machine.replica.has_work for machine in running
        )

    # ------------------------------------------------------------------ telling

    def harmed(self, machine: Machine, what: str) -> None:
        """Record and report damage of a machine's durable data: see ``Watcher.harmed``."""
        self.note("harm", machine.name, what)
        self.report("harmed", machine, what)

    def finished(self) -> None:
        """Notify the watchers that the run is over."""
        self.report("finished")
