"""Defines ``Plan``: everything that a run consists of, as data.

A failure must be repeatable at any later time, and shrinkable without turning into another failure.
So a plan lists the machines, every step of every client, and every fault with its time and
arguments. ``random_plans`` draws plans from seeds, and ``runner`` runs them. Saved as JSON, a plan
is the *trace* that ``replay`` and ``shrink`` read. All remaining randomness (jitter, lost pieces,
new ids) comes from the plan's seed, with one stream per user.

``from_json(to_json(plan)) == plan`` always holds. ``check`` rejects names that are in no table of
faults, workloads or checkers.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, Final

from crdtmem.crdt.limits import Limits
from crdtmem.errors import CrdtmemError
from crdtmem.replication.session import SyncConfig
from simulations.client_steps import Step
from simulations.environment import MESHES, SMALL_LIMITS, WorldConfig
from simulations.errors import BadPlan
from simulations.region_latency import REGIONS
from simulations.world import World

FORMAT: Final = 1
"""The version of the JSON form."""

TOPOLOGIES: Final = ("mesh", "ring", "star")
"""Which peers a machine has: all others, the one before it, or only the first machine.

In ``ring`` and ``star``, the first machine has no peers and founds the cluster.
"""

_LIMITS: Final = "limits."
_SYNC: Final = "sync."


@dataclass(frozen=True, slots=True)
class Injection:
    """One fault: ``at_us`` counts from the start of the safety phase; see ``faults.FAULTS``."""

    at_us: int
    fault: str
    arguments: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Place:
    """One machine and its region, a key of ``region_latency.REGIONS``."""

    name: str
    region: str


@dataclass(frozen=True, slots=True)
class Plan:
    """One run. Times are microseconds from the start of the safety phase.

    ``config`` overrides settings of all machines, by the names of the fields of ``WorldConfig``,
    ``limits.…`` and ``sync.…``. In the safety phase, ``safety_us`` long, clients work and faults
    strike. Then everything is healed. All nodes must keep up with ``steady_per_s`` writes a second
    on each machine, if it is not 0, and converge when these end, each within ``liveness_us``.
    ``checkers`` are names; none means all. ``mesh`` is a key of ``mesh.MESHES`` if machines find
    each other by gossip, from seeds that follow the topology. It is empty if peers are configured.
    """

    seed: int
    machines: tuple[Place, ...]
    topology: str = "mesh"
    config: Mapping[str, int] = field(default_factory=dict)
    mesh: str = ""
    workloads: tuple[str, ...] = ()
    steps: tuple[Step, ...] = ()
    injections: tuple[Injection, ...] = ()
    safety_us: int = 10_000_000
    liveness_us: int = 180_000_000
    checkers: tuple[str, ...] = ()
    steady_per_s: int = 0

    def to_json(self) -> str:
        """Return the plan as JSON, one step or fault per line."""
        head = {
            "format": FORMAT,
            "seed": self.seed,
            "machines": [[place.name, place.region] for place in self.machines],
            "topology": self.topology,
            "config": dict(self.config),
            "mesh": self.mesh,
            "workloads": list(self.workloads),
            "safety_us": self.safety_us,
            "liveness_us": self.liveness_us,
            "steady_per_s": self.steady_per_s,
            "checkers": list(self.checkers),
        }
        lines = [f"{json.dumps(name)}: {json.dumps(value)}" for name, value in head.items()]
        injections = ([i.at_us, i.fault, dict(i.arguments)] for i in self.injections)
        steps = ([s.at_us, s.client, s.machine, s.kind, dict(s.arguments)] for s in self.steps)
        lines += [_listed("injections", injections), _listed("steps", steps)]
        return "{\n " + ",\n ".join(lines) + "\n}\n"

    @classmethod
    def from_json(cls, text: str) -> Plan:
        """Return the plan from its JSON form. Raises ``BadPlan``."""
        try:
            read = json.loads(text)
            if read.pop("format") != FORMAT:
                raise BadPlan(
                    f"the trace does not have format {FORMAT}: was it written by another version?"
                )
            return cls(
                machines=tuple(Place(*place) for place in read.pop("machines")),
                injections=tuple(Injection(*item) for item in read.pop("injections")),
                steps=tuple(Step(*step) for step in read.pop("steps")),
                workloads=tuple(read.pop("workloads")),
                checkers=tuple(read.pop("checkers")),
                **read,
            )
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise BadPlan(f"the file is not a trace of a simulation: {error!r}") from error

    def check(self, known: Mapping[str, Iterable[str]]) -> None:
        """Raise ``BadPlan`` for an unknown name, or a topology that does not exist."""
        named = {
            "fault": {injection.fault for injection in self.injections},
            "workload": set(self.workloads),
            "checker": set(self.checkers),
        }
        for what, names in named.items():
            unknown = sorted(names - set(known.get(what, names)))
            if unknown:
                raise BadPlan(f"there is no {what} named {', '.join(unknown)}")
        if not self.machines or self.topology not in TOPOLOGIES:
            raise BadPlan(
                "a plan needs machines and one of these topologies: " + ", ".join(TOPOLOGIES)
            )
        if self.mesh and self.mesh not in MESHES:
            raise BadPlan("the mesh must be one of: " + ", ".join(MESHES))
        if len({place.name for place in self.machines}) < len(self.machines):
            raise BadPlan("two machines have the same name")
        for place in self.machines:
            if place.region not in REGIONS:
                raise BadPlan(f"there is no region {place.region}; region_latency.py lists them")
        world_config(self.config)


def _listed(name: str, items: Iterable[Any]) -> str:
    """Return a JSON field whose value is a list, one item per line."""
    lines = [json.dumps(item) for item in items]
    inner = "\n  " + ",\n  ".join(lines) + "\n " if lines else ""
    return f"{json.dumps(name)}: [{inner}]"


def world_config(overrides: Mapping[str, int]) -> WorldConfig:
    """Return a world's configuration with these overrides. Raises ``BadPlan``."""
    parts: dict[str, dict[str, int]] = {"": {}, _LIMITS: {}, _SYNC: {}}
    for name, value in overrides.items():
        prefix, dot, rest = name.rpartition(".")
        if prefix + dot not in parts:
            raise BadPlan(f"there is no setting {name}")
        parts[prefix + dot][rest] = value
    kinds = {"": WorldConfig, _LIMITS: Limits, _SYNC: SyncConfig}
    for prefix, given in parts.items():
        unknown = sorted(given.keys() - {item.name for item in fields(kinds[prefix])})
        if unknown:
            raise BadPlan(f"there is no setting {prefix}{unknown[0]}")
    try:
        limits = replace(SMALL_LIMITS, **parts[_LIMITS])
    except CrdtmemError as error:
        raise BadPlan(str(error)) from error
    plain: dict[str, Any] = dict(parts[""])
    base = WorldConfig()
    return replace(base, limits=limits, sync=replace(base.sync, **parts[_SYNC]), **plain)


def build_world(plan: Plan, *, keep: bool = False) -> World:
    """Return a plan's world: its machines with their peers, not started."""
    world = World(plan.seed, world_config(plan.config), keep=keep, mesh_kind=plan.mesh)
    for place in plan.machines:
        world.add(place.name, place.region)
    if plan.mesh:
        world.seed_mesh(chain=plan.topology == "ring")
        return world
    names = [place.name for place in plan.machines]
    if plan.topology == "mesh":
        world.mesh()
    for number, name in enumerate(names[1:], 1):
        if plan.topology == "star":
            world.machines[name].peers = [names[0]]
        elif plan.topology == "ring":
            last = [names[0]] if number == len(names) - 1 > 1 else []
            world.machines[name].peers = [names[number - 1], *last]
    return world
