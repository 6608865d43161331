"""Plays a deployment: nodes with default settings and gossip, steady writes, and outages."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.errors import CrdtmemError
from crdtmem.replica.transaction import Transaction
from crdtmem.simulated.geography import USUAL_MS, Geography
from crdtmem.simulated.measurement import Measurement
from crdtmem.simulated.summary import Summary
from simulations.cluster_setup import await_mesh, found_by_mesh
from simulations.deployment.description import Deployment, Outage
from simulations.environment import NODE_DEFAULTS
from simulations.errors import LivenessViolation, SafetyViolation
from simulations.node import Machine
from simulations.region_latency import REGIONS, one_way_us
from simulations.workloads.bulky import noise
from simulations.world import SECOND, Watcher, World

AFTERMATH_S: Final = 3_600
"""How long the nodes may take to become equal after the last write."""

_SPACE: Final = ("deployment",)
_SETTLING_S: Final = 30
"""The time that a new cluster gets to open its connections before the measurement begins."""

_SLICES: Final = 1_000


def geography_of(deployment: Deployment) -> Geography:
    """Return the links of a deployment; regions that the simulator knows have real distances."""

    def figures(name: str) -> dict[str | tuple[str, str], float]:
        given: dict[Any, Any] = dict(deployment.regions)
        given |= {(link.between[0], link.between[1]): link for link in deployment.links}
        return {key: it for key, one in given.items() if (it := getattr(one, name)) is not None}

    def usual_us(here: str, there: str) -> int:
        if deployment.latency_ms is not None:
            return round(deployment.latency_ms * 1_000)
        return one_way_us(here, there) if {here, there} <= REGIONS.keys() else USUAL_MS * 1_000

    return Geography(deployment.regions, figures("latency_ms"), figures("mbit_per_s"), usual_us)


class DeploymentRun(Watcher):
    """One run. Creating it forms the cluster, and ``play`` then measures it."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment = deployment
        self.world = world = World(
            deployment.seed,
            NODE_DEFAULTS,
            mesh_kind="lan sealed",
            geography=geography_of(deployment),
        )
        self._machines = {
            name: [world.add(f"{name}.{number}", name) for number in range(1, region.nodes + 1)]
            for name, region in deployment.regions.items()
        }
        world.seed_mesh()
        try:
            found_by_mesh(world)
            await_mesh(world)
        except LivenessViolation as error:
            raise LivenessViolation(
                "liveness",
                f"the {len(world.machines)} nodes did not form a cluster before the first write: "
                "a link is too thin or too slow for so many members; raise its mbit_per_s",
            ) from error
        world.run(_SETTLING_S)
        regions = {name: machine.region for name, machine in world.machines.items()}
        self._measurement = Measurement(world.network, regions)
        self._end_us = world.kernel.now_us + round(deployment.duration * SECOND)
        # The number of outages that cut a link or stop a machine now: outages may overlap.
        self._cuts, self._downs = Counter[tuple[str, str]](), Counter[str]()
        self._keys = 0
        self.refused = Counter[str]()
        """By region, the writes that were not acknowledged, since their node was down."""
        self.are_equal = False
        """Whether all nodes had the same vector and the same digest at the end."""
        world.watchers.append(self)

    def play(self, progress: Callable[[float], None] = lambda _: None) -> Summary:
        """Return the figures; ``progress`` gets the share of the duration that has passed.

        Raises ``SafetyViolation`` if nodes with the same writes have different states.
        """
        world, deployment = self.world, self._deployment
        for name in deployment.regions:
            self._write_later(name, world.kernel.random(f"writes/{name}"))
        for outage in deployment.outages:
            world.after(outage.at, self._change, outage, 1)
        for outage in deployment.outages:
            world.after(outage.at + outage.lasts, self._change, outage, -1)
        began_us = world.kernel.now_us
        for done in range(1, _SLICES + 1):
            world.kernel.run(began_us + (self._end_us - began_us) * done // _SLICES)
            self._measurement.advance()
            progress(done / _SLICES)
        while not world.converged() and world.kernel.now_us < self._end_us + AFTERMATH_S * SECOND:
            world.run(0.1)
        self.are_equal = world.converged()
        if self.are_equal and len({one.engine.state.digest() for one in world.up()}) > 1:
            raise SafetyViolation("agreement", "nodes with equal vectors have different digests")
        return self._measurement.summary()

    def published(self, machine: Machine) -> None:
        """See ``Watcher``."""
        self._measurement.published(machine.name, machine.engine.state.vector)

    # ------------------------------------------------------------------ writes

    def _write_later(self, region: str, random: Any) -> None:
        """Schedule a region's next write. Agents act independently, so the gaps are exponential."""
        if rate := self._deployment.writes_per_s(region):
            kernel = self.world.kernel
            gap_s = min(random.expovariate(rate), self._deployment.duration)
            if (due_us := kernel.now_us + round(gap_s * SECOND)) < self._end_us:
                kernel.at(due_us, self._write, region, random)

    def _write(self, region: str, random: Any) -> None:
        self._write_later(region, random)
        workload, machine = self._deployment.workload, random.choice(self._machines[region])
        self._keys += 1
        is_shared = random.random() * 100 < workload.shared_percent
        key = f"shared {random.randrange(workload.shared_keys)}" if is_shared else f"{self._keys}"
        transaction = Transaction(author=region)
        transaction.put(_SPACE, REGISTER, key, noise(random, workload.value_bytes))
        seen = machine.engine.state.vector if machine.up else {}
        self.refused[region] += 1
        machine.commit(transaction, partial(self._written, machine, is_shared and key, seen))

    def _written(
        self, machine: Machine, key: Any, seen: Any, done: Any, error: CrdtmemError | None
    ) -> None:
        if error is None:
            self.refused[machine.region] -= 1
            self._measurement.wrote(machine.name, done.first, seen, key or None, done.first)

    # ------------------------------------------------------------------ outages

    def _change(self, outage: Outage, by: int) -> None:
        """Begin an outage with 1, and end it with -1."""
        network = self.world.network
        for a, b in self._links_of(outage):
            self._cuts[a, b] += by
            network.link(a, b).cut = self._cuts[a, b] > 0
        network.flush()
        for machine in self._in(outage.down):
            self._downs[machine.name] += by
            machine.crash(silent=True) if self._downs[machine.name] else machine.start()
        if by < 0:
            struck = self._in(outage.cut or outage.down)
            meeting = self._reachable_from(struck)
            if outage.cut and all(machine in struck for machine in meeting):
                meeting = []  # Another outage still cuts them off, so no catch-up begins.
            vectors = {machine.name: machine.engine.state.vector for machine in meeting}
            self._measurement.recovered(str(outage), vectors)

    def _in(self, regions: list[str]) -> list[Machine]:
        return [machine for name in regions for machine in self._machines[name]]

    def _links_of(self, outage: Outage) -> Iterator[tuple[str, str]]:
        others = outage.off or [name for name in self._machines if name not in outage.cut]
        for a in self._in(outage.cut):
            for b in self._in(others):
                yield from ((a.name, b.name), (b.name, a.name))

    def _reachable_from(self, first: list[Machine]) -> list[Machine]:
        """Return the running machines that no other outage parts from these."""
        found = [machine for machine in first if machine.up]
        others = [machine for machine in self.world.up() if machine not in found]
        for machine in found:
            found += [one for one in others if not self._cuts[machine.name, one.name]]
            others = [one for one in others if self._cuts[machine.name, one.name]]
        return found
