"""Plays a deployment with one durability: forms the cluster, and measures writes and outages."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Final

from crdtmem.testing.world.delays import Delays
from crdtmem.testing.world.measurement import Measurement
from crdtmem.testing.world.summary import Summary
from simulations.deployment.description import Deployment
from simulations.deployment.fleet import Fleet
from simulations.deployment.month import MonthLedger
from simulations.deployment.outages import Outages
from simulations.deployment.timeouts import CALLS, TIMEOUTS, timeouts_per_s
from simulations.deployment.traffic import Count, TrafficMeter
from simulations.deployment.writers import Writers
from simulations.errors import SafetyViolation
from simulations.node import Machine
from simulations.world import SECOND, Watcher

AFTERMATH_S: Final = 3_600
"""How long the nodes may take to become equal after the last write."""

_SLICES: Final = 1_000


@dataclass(frozen=True, slots=True)
class Outcome:
    """All that one run has shown."""

    summary: Summary
    latencies: dict[str, Delays]
    refused: dict[str, int]
    counts: Counter[Count]
    """The bytes and time-outs of the run."""
    month: Counter[Count] | None
    """The same for a month, if the run can tell."""
    gateway_sites: list[str]
    """The sites that were their region's gateway when the run began."""
    are_equal: bool
    """Whether all nodes had the same vector and the same digest at the end."""


class DeploymentRun(Watcher):
    """One run. Creating it forms the cluster, and ``play`` then measures it.

    ``durability`` is by default the first of the deployment.
    """

    def __init__(self, deployment: Deployment, durability: str | None = None) -> None:
        self._deployment = deployment
        self.world = world = Fleet(deployment)
        self._meter = TrafficMeter(world.network, world.place_of)
        world.meter = self._meter.wrote
        world.form()
        self._gateway_sites = world.gateway_sites()
        self._measurement = Measurement(world.network, world.place_of)
        level = durability or deployment.durability[0]
        self._writers = Writers(deployment, level, world, self._measurement)
        self._ledger = MonthLedger(deployment.outages, deployment.duration, self._counts)
        world.watchers.append(self)

    def play(self, progress: Callable[[float], None] = lambda _: None) -> Summary:
        """Return the figures; ``progress`` gets the share of the duration that has passed.

        Raises ``SafetyViolation`` if nodes with the same writes have different states.
        """
        world, deployment = self.world, self._deployment
        began_us, duration_us = world.kernel.now_us, round(deployment.duration * SECOND)
        with closing(self._writers):
            self._writers.start()
            Outages(deployment, world, self._measurement, self._ledger)
            for done in range(1, _SLICES + 1):
                world.kernel.run(began_us + duration_us * done // _SLICES)
                self._measurement.advance()
                progress(done / _SLICES)
        latest_us = world.kernel.now_us + AFTERMATH_S * SECOND
        while not self._has_ended() and world.kernel.now_us < latest_us:
            world.run(0.1)
        if world.converged() and len({one.engine.state.digest() for one in world.up()}) > 1:
            raise SafetyViolation("agreement", "nodes with equal vectors have different digests")
        self._ledger.change(deployment.duration)
        return self._measurement.summary()

    def outcome(self) -> Outcome:
        """Return all figures, after ``play``."""
        return Outcome(
            self._measurement.summary(),
            self._writers.latencies,
            dict(+self._writers.refused),
            self._ledger.run(),
            self._ledger.month(partial(timeouts_per_s, self._deployment)),
            self._gateway_sites,
            self.world.converged(),
        )

    def published(self, machine: Machine) -> None:
        """See ``Watcher``."""
        self._measurement.published(machine.name, machine.engine.state.vector)

    def ended(self, machine: Machine) -> None:
        """See ``Watcher``."""
        del self._writers.waiting[machine.name]

    def _has_ended(self) -> bool:
        return self.world.converged() and not self._writers.waiting.total()

    def _counts(self) -> Counter[Count]:
        counts = self._meter.read()
        for place, latencies in self._writers.latencies.items():
            counts[place, *TIMEOUTS] = timeouts = self._writers.timeouts[place]
            counts[place, *CALLS] = len(latencies) + timeouts
        return counts
