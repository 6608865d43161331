"""Builds the world of a deployment: the nodes of its regions and sites, and their links.

A *place* is a region's data centre or an edge site. A site's node has the region that the site
belongs to, as after ``crdtmem join --region``, so only the network tells it from its neighbours.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from crdtmem.testing.world.geography import USUAL_MS, Geography
from crdtmem.testing.world.network import Link
from simulations.cluster_setup import await_mesh, found_by_mesh
from simulations.deployment.description import Deployment
from simulations.environment import NODE_DEFAULTS
from simulations.errors import LivenessViolation
from simulations.node import Machine
from simulations.region_latency import REGIONS, one_way_us
from simulations.world import World

SETTLING_S: Final = 30
"""The time that a cluster gets to open its connections, after it has formed or recovered."""


def geography_of(deployment: Deployment) -> Geography:
    """Return the links of a deployment; regions that the simulator knows have real distances."""

    def figures(name: str) -> dict[str | tuple[str, str], float]:
        given: dict[Any, Any] = dict(deployment.places())
        given |= {(link.between[0], link.between[1]): link for link in deployment.links}
        return {key: it for key, one in given.items() if (it := getattr(one, name)) is not None}

    def usual_us(here: str, there: str) -> int:
        if deployment.latency_ms is not None:
            return round(deployment.latency_ms * 1_000)
        return one_way_us(here, there) if {here, there} <= REGIONS.keys() else USUAL_MS * 1_000

    sites = {name: site.region for name, site in deployment.each_site().items()}
    latencies, bandwidths = figures("latency_ms"), figures("mbit_per_s")
    return Geography(deployment.regions, latencies, bandwidths, usual_us, sites)


class Fleet(World):
    """The machines of a deployment, with default settings and gossip. ``form`` starts them."""

    def __init__(self, deployment: Deployment) -> None:
        geography = geography_of(deployment)
        super().__init__(
            deployment.seed, NODE_DEFAULTS, mesh_kind="lan sealed", geography=geography
        )
        self.sites = deployment.each_site()
        self.at: dict[str, list[Machine]] = {}
        """The machines of each place."""
        for name, region in deployment.regions.items():
            self.at[name] = [self.add(f"{name}.{n}", name) for n in range(1, region.nodes + 1)]
        for name, site in self.sites.items():
            self.at[name] = [machine := self.add(f"{name}.1", site.region)]
            machine.is_short_lived = site.table.short_lived
        self.place_of = {one.name: place for place, own in self.at.items() for one in own}

    def latency_us(self, here: str, there: str) -> int:
        """See ``World``."""
        return self.geography.latency_us(self.place_of[here], self.place_of[there])

    def _shape(self, link: Link, here: str, there: str) -> None:
        self.geography.limit(link, self.kernel, self.place_of[here], self.place_of[there])

    def form(self) -> None:
        """Start all nodes and let them settle. Raises ``LivenessViolation`` if they cannot."""
        self.seed_mesh()
        try:
            found_by_mesh(self)
            await_mesh(self)
        except LivenessViolation as error:
            raise LivenessViolation(
                "liveness",
                f"the {len(self.machines)} nodes did not form a cluster before the first write: "
                "a link is too thin or too slow for so many members; raise its mbit_per_s",
            ) from error
        self.run(SETTLING_S)

    def named(self, names: Iterable[str]) -> list[Machine]:
        """Return the machines of these places and tables of sites."""
        wanted = dict.fromkeys(names)
        wanted |= {name: None for name, site in self.sites.items() if site.kind in wanted}
        return [machine for name in wanted for machine in self.at.get(name, ())]

    def gateway_sites(self) -> list[str]:
        """Return the sites whose node now keeps its region's connections to other regions."""
        region_of = {one.engine.replica_id: one.region for one in self.up()}
        return [
            name
            for name, site in self.sites.items()
            if (node := self.at[name][0].mesh) is not None
            and any(region_of.get(peer) != site.region for peer in node.mesh.peers_to_stream())
        ]
