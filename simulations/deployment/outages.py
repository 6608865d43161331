"""Plays the outages of a deployment, and reports their phases to the measurement and the ledger."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from crdtmem.testing.world.catch_up import CatchUp
from crdtmem.testing.world.measurement import Measurement
from simulations.deployment.description import Deployment, Outage
from simulations.deployment.fleet import SETTLING_S, Fleet
from simulations.deployment.month import MonthLedger, Phase
from simulations.node import Machine


class Outages:
    """Creating it schedules all outages, from now on."""

    def __init__(
        self, deployment: Deployment, fleet: Fleet, measurement: Measurement, ledger: MonthLedger
    ) -> None:
        self._fleet, self._measurement, self._ledger = fleet, measurement, ledger
        self._outages, self._began_s = deployment.outages, fleet.elapsed_s
        # The number of outages that cut a link or stop a machine now: outages may overlap.
        self._cuts, self._downs = Counter[tuple[str, str]](), Counter[str]()
        for share, step in (0, self._begin), (0.5, self._pass_half), (1, self._end):
            for index, outage in enumerate(self._outages):
                for at_s in outage.beginnings(deployment.duration):
                    fleet.after(at_s + share * outage.played_s, step, index)

    def _book(self, ended: Phase | None, begun: Phase | None) -> None:
        self._ledger.change(self._fleet.elapsed_s - self._began_s, ended, begun)

    def _begin(self, index: int) -> None:
        self._book(None, Phase(index, "first half"))
        self._change(self._outages[index], 1)

    def _pass_half(self, index: int) -> None:
        self._book(Phase(index, "first half"), Phase(index, "second half"))

    def _end(self, index: int) -> None:
        outage = self._outages[index]
        self._book(Phase(index, "second half"), Phase(index, "recovery"))
        self._change(outage, -1)
        struck = self._with_sites(outage.cut) if outage.cut else self._fleet.named(outage.down)
        meeting = self._reachable_from(struck)
        if outage.cut and all(machine in struck for machine in meeting):
            meeting = []  # Another outage still cuts them off, so no catch-up begins.
        vectors = {machine.name: machine.engine.state.vector for machine in meeting}
        self._await(index, self._measurement.recovered(str(outage), vectors))

    def _await(self, index: int, catch_up: CatchUp) -> None:
        """End a recovery once the nodes have caught up and settled."""
        for name in [*catch_up.behind]:
            # The measurement follows only the latest catch-ups.
            if (machine := self._fleet.machines[name]).up:
                catch_up.note(name, machine.engine.state.vector, self._fleet.kernel.now_us)
        if catch_up.behind:
            self._fleet.after(1, self._await, index, catch_up)
        else:
            self._fleet.after(SETTLING_S, self._book, Phase(index, "recovery"), None)

    def _change(self, outage: Outage, by: int) -> None:
        """Begin an outage with 1, and end it with -1."""
        network = self._fleet.network
        for a, b in self._links_of(outage):
            self._cuts[a, b] += by
            network.link(a, b).cut = self._cuts[a, b] > 0
        network.flush()
        for machine in self._fleet.named(outage.down):
            self._downs[machine.name] += by
            machine.crash(silent=True) if self._downs[machine.name] else machine.start()

    def _with_sites(self, names: list[str]) -> list[Machine]:
        """Return the machines of these names, with the sites of the regions among them."""
        sites = [name for name, site in self._fleet.sites.items() if site.region in names]
        return self._fleet.named([*names, *sites])

    def _links_of(self, outage: Outage) -> Iterator[tuple[str, str]]:
        """Yield the links to cut. Regions stay together with their sites; a named site is alone."""
        fleet, struck = self._fleet, self._with_sites(outage.cut)
        alone = {one.name for one in fleet.named(outage.cut)} & {f"{n}.1" for n in fleet.sites}
        together = {one.name for one in struck} - alone
        others = self._with_sites(outage.off) if outage.off else [*fleet.machines.values()]
        for a in struck:
            for b in others:
                if a is not b and not (a.name in together and b.name in together):
                    yield from ((a.name, b.name), (b.name, a.name))

    def _reachable_from(self, first: list[Machine]) -> list[Machine]:
        """Return the running machines that no other outage parts from these."""
        found = [machine for machine in first if machine.up]
        others = [machine for machine in self._fleet.up() if machine not in found]
        for machine in found:
            found += [one for one in others if not self._cuts[machine.name, one.name]]
            others = [one for one in others if self._cuts[machine.name, one.name]]
        return found
