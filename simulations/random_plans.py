"""Draws a random plan from a seed, by swarm testing.

Tests that use every feature at an even rate miss defects that need one feature often and another
never. So the seed first draws what a plan contains (machines, kinds of faults, workloads and their
rates, tiny limits), and then the faults and steps. Each choice has its own random stream, so two
plans that differ in one choice are alike in the others.

One plan in eight also replays a recording of real events, if it is installed. If not, only those
steps are missing: they have their own random stream, and their clients come last. A saved plan
contains its steps and runs anywhere.

The same seed always gives the same plan, as long as the tables of faults and workloads and the
recordings do not change.

Source: Groce, Zhang, Eide, Chen and Regehr, "Swarm Testing" (ISSTA 2012).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from random import Random
from typing import Final

from crdtmem.crdt.limits import DEFAULT_LIMITS
from simulations.client_steps import Step
from simulations.environment import MESHES
from simulations.faults import FAULTS, Fault, Shape
from simulations.faults.clocks import CORRECTED_CLOCKS
from simulations.faults.machines import FREEZES
from simulations.faults.mesh import MESH
from simulations.faults.network import ACCESS_LINES
from simulations.faults.shelf import SHELF
from simulations.faults.short_lived import SHORT_LIVED
from simulations.kernel import Kernel
from simulations.plan import Injection, Place, Plan
from simulations.region_latency import REGIONS, one_way_us
from simulations.workloads import WORKLOADS
from simulations.workloads.bulky import LARGE_VALUES, bulky
from simulations.workloads.failover import Failover
from simulations.workloads.leases import leases
from simulations.workloads.tenants import tenants

_SECOND: Final = 1_000_000
_SIZES: Final = (2, 3, 3, 3, 4, 4, 5, 5, 6, 7)
_STEPS: Final = 300
"""The highest number of steps in a plan, which limits the duration of a run."""

_ALONE: Final = 1 / 16
"""The share of plans whose only workload is one that cannot be mixed with others."""

_THIN: Final = 1 / 12
"""The share of plans with large values on thin lines."""

_SHORT_LIVED: Final = 1 / 5
"""The share of plans with short-lived members; in half of these, lasting members retire too."""

_SILENCE_US: Final = 10 * _SECOND
_REMOVAL_US: Final = (2 * _SECOND, 10 * _SECOND, 90 * _SECOND, 90 * _SECOND)
"""How long a member may be away. With the longest time, every member returns before its removal."""

_FAILOVER: Final = 1 / 5
"""The share of plans with freezes and with clients that live on through them."""

_LEASES: Final = 1 / 4
"""The share of plans with clocks that are corrected, long partitions, and prolonged values."""

_LEASES_US: Final = 100 * _SECOND
"""The safety phase of such a plan: nodes compare clocks and wait for absent members in seconds."""

_FIRST_LEASE_CLIENT: Final = -100

_RECORDED: Final = 1 / 8
_ADDED_STEPS: Final = 60
"""The highest number of steps that a recording, or the workload ``tenants``, adds to a plan."""

_PACKING: Final = 1 / 3
"""The share of plans in which nodes pack tables."""

_WITH_TENANTS: Final = 1 / 3
_PACKING_SETTINGS: Final[dict[str, tuple[int, ...]]] = {
    "unpacked_bytes": (0, 10_000, 10_000, 50_000, 50_000, 1 << 30),
    "packing_percent": (1, 2, 5),
    "overshoot_bytes": (0, 1 << 25),
}

_UNUSUAL: Final[dict[str, tuple[int, ...]]] = {
    "linger_us": (0, 0, 500, 5_000),
    "sync_us": (200, 1_000, 10_000),
    "checkpoint_bytes": (2_000, 8_000, 1 << 16),
    "sync_log_bytes": (0, 4_000, 1 << 16, 1 << 18),
    "buffer_bytes": (150_000, 1 << 22),
    "limits.siblings": (2, 4, 64),
    "limits.batch_deltas": (20, 200, 10_000),
    "limits.early_batches_per_peer": (3, 30, 10_000),
    "limits.queue_transactions": (10, 100_000),
    "limits.waiters": (4, 10_000),
    "sync.credit_bytes": (1 << 18, 1 << 20),
    "sync.read_bytes": (2_000, 1 << 18),
    "sync.acknowledge_us": (1_000, 10_000, 200_000),
    "sync.unhurried_us": (1_000, 30_000, 1_000_000),
    "sync.relay_us": (5_000, 50_000, 500_000),
    "sync.push_us": (300_000, 2_000_000),
    "sync.request_us": (2_000_000, 10_000_000),
    "sync.digest_us": (500_000, 5_000_000),
    "sync.transfer_us": (5_000_000, 30_000_000),
    "sync.reconcile_from": (0, 10, 100, 10_000),
    "sync.capture_bytes": (2_000, 1 << 25),
    "sync.transfers": (1, 4),
    "sync.chunk_entries": (3, 50, 1_000),
    "sync.turn_bytes": (500, 1 << 16),
    "sync.repair_dots": (4, 256),
}
"""The settings that a plan may override, each with its possible values."""

_COMMIT_US: Final = 50_000
"""The time that is allowed for reading a requested batch, and for committing it on a slow disk."""

_MEMBERSHIP_FAULTS: Final = frozenset({"clone", "restored_backup", "lost_disk", "join", "evict"})
"""Faults that change the membership. A plan has at most three of them."""


def draw_plan(seed: int) -> Plan:
    """Return the plan of a seed."""
    # This kernel only provides random streams. No event runs in it.
    chance = Kernel(seed).random
    if chance("swarm/thin").random() < _THIN:
        return draw_thin_plan(seed)
    machines = _machines(chance("swarm/machines"))
    safety_us = int(chance("swarm/time").choice((3, 6, 6, 12, 12, 25)) * _SECOND)
    shape = _shape_of(machines, safety_us)
    drawn = _alone(chance("swarm/alone"), len(machines), safety_us)
    workloads, steps = drawn or _steps(chance("swarm/workloads"), len(machines), safety_us)
    recorded = _recorded(chance("swarm/recordings"), len(machines), safety_us)
    topology = chance("swarm/topology")
    mesh, mesh_faults = _mesh(chance("swarm/mesh"), shape)
    packing, shelf_faults = _packing(chance("swarm/packing"), shape)
    spaces = _tenants(chance("swarm/tenants"), shape) if packing and drawn is None else {}
    injections = (*_injections(chance("swarm/faults"), shape), *mesh_faults, *shelf_faults)
    config = _config(chance("swarm/config")) | packing
    plan = Plan(
        seed=seed,
        machines=machines,
        topology=topology.choice(("mesh",) * 8 + ("ring", "star")),
        config=config,
        mesh=mesh,
        workloads=(*workloads, *spaces, *recorded),
        steps=_merged(_merged(steps, spaces), recorded),
        injections=_by_time(*injections),
        safety_us=safety_us,
        steady_per_s=min(
            chance("swarm/steady").choice((0, 0, 20)), fetched_per_s(config, shape.regions)
        ),
    )
    if drawn is None and chance("swarm/failovers").random() < _FAILOVER:
        plan = with_failover(plan)
    if chance("swarm/pods").random() < _SHORT_LIVED:
        plan = with_short_lived(plan)
    return with_leases(plan) if chance("swarm/leases").random() < _LEASES else plan


def fetched_per_s(config: Mapping[str, int], regions: Mapping[str, str]) -> int:
    """Return how many batches of one origin every node can fetch in a second, at least 1.

    A node that is behind requests half of its inbox for each round trip and commit. So with room
    for 3 batches and a round trip of 300 ms, no node can keep up with 20 writes a second.
    """
    room = config.get("limits.early_batches_per_peer", DEFAULT_LIMITS.early_batches_per_peer)
    longest_us = max(one_way_us(a, b) for a in regions.values() for b in regions.values())
    return max(1, room // 2 * _SECOND // (2 * longest_us + _COMMIT_US))


def with_leases(plan: Plan) -> Plan:
    """Return a plan to which prolonged values are added, with wrong clocks and long partitions."""
    random = Kernel(plan.seed).random("swarm/wrong-clocks")
    shape = _shape_of(plan.machines, _LEASES_US)
    rate_per_s = 3 * _ADDED_STEPS * _SECOND / shape.safety_us
    steps = leases.steps(random, 6, len(shape.machines), shape.safety_us, rate_per_s)
    own = [replace(step, client=_FIRST_LEASE_CLIENT - step.client) for step in steps]
    added = _strikes(random, shape, CORRECTED_CLOCKS)
    for name in random.choices(("split", "isolate", "one_way", "crash"), k=random.randint(0, 2)):
        for_us = random.randrange(5 * _SECOND, 70 * _SECOND)
        arguments = FAULTS[name].draw(random, shape) | {"for_us": for_us}
        added.append(Injection(random.randrange(shape.safety_us // 2), name, arguments))
    return _extended(plan, leases.name, own, added, shape)


def with_failover(plan: Plan) -> Plan:
    """Return a plan to which freezes are added, and clients that live on through them."""
    random = Kernel(plan.seed).random("swarm/failover")
    shape = _shape_of(plan.machines, max(plan.safety_us, 12 * _SECOND))
    rate_per_s = 2 * _ADDED_STEPS * _SECOND / shape.safety_us
    steps = Failover().steps(random, 6, len(shape.machines), shape.safety_us, rate_per_s)
    # Negative numbers keep these clients apart from those of the plan, however many it has.
    own = [replace(step, client=-1 - step.client) for step in steps]
    added = []
    for _ in range(random.randint(1, 3)):
        # At a node that has clients, whose requests then wait in its socket.
        step = random.choice(steps)
        arguments = FAULTS["freeze"].draw(random, shape) | {"machine": shape.machines[step.machine]}
        added.append(Injection(step.at_us * 3 // 4, "freeze", arguments))
    return _extended(plan, Failover.name, own, added, shape)


def _shape_of(machines: Iterable[Place], safety_us: int) -> Shape:
    regions = {place.name: place.region for place in machines}
    return Shape(tuple(regions), regions, safety_us)


def _extended(
    plan: Plan, workload: str, steps: list[Step], injections: list[Injection], shape: Shape
) -> Plan:
    """Return a plan with a further workload and faults, which were drawn for a shape."""
    return replace(
        plan,
        workloads=(*plan.workloads, workload),
        steps=_by_time(*plan.steps, *steps),
        injections=_by_time(*plan.injections, *injections),
        safety_us=max(plan.safety_us, shape.safety_us),
    )


def _by_time[T: (Step, Injection)](*items: T) -> tuple[T, ...]:
    return tuple(sorted(items, key=lambda item: item.at_us))


def with_short_lived(plan: Plan) -> Plan:
    """Return a plan to which short-lived members are added; every second client uses those."""
    random = Kernel(plan.seed).random("swarm/short-lived")
    # The silence has to pass within the safety phase, or no member would return after its eviction.
    shape = _shape_of(plan.machines, plan.safety_us + 2 * _SILENCE_US)
    names = ["short_lived"] * random.randint(1, 2) + ["retirement"] * (random.random() < 0.5)
    added = [
        Injection(random.randrange(plan.safety_us // 2), name, FAULTS[name].draw(random, shape))
        for name in names
    ]
    # Negative numbers name the newest machines.
    steps = [replace(s, machine=-1 - s.machine % 3) if _uses_pods(s) else s for s in plan.steps]
    # Clients that live on go on working while their nodes are away, and afterwards.
    scale = shape.safety_us / plan.safety_us
    steps = [
        replace(s, at_us=int(s.at_us * scale)) if "lasting" in s.arguments else s for s in steps
    ]
    absences = {"remove_after_us": random.choice(_REMOVAL_US), "most_away": random.choice((1, 64))}
    return replace(
        plan,
        config={**plan.config, "evict_after_us": _SILENCE_US, **absences},
        steps=_by_time(*steps),
        injections=_by_time(*plan.injections, *added),
        safety_us=shape.safety_us,
    )


def _uses_pods(step: Step) -> bool:
    return bool(step.arguments.get("stays", step.client % 2))


def draw_thin_plan(seed: int) -> Plan:
    """Return a plan with large values, a thin line, and perhaps routers and a broken connection.

    It has no other fault, so that the checker ``traffic`` can count bytes.
    """
    chance = Kernel(seed).random
    machines, random = _machines(chance("swarm/machines"))[:4], chance("swarm/lines")
    safety_us = 90 * _SECOND
    shape = _shape_of(machines, safety_us)
    names = ["thin", *["routers"] * (random.random() < 0.7)]
    lasting = [(name, FAULTS[name].draw(random, shape) | {"for_us": safety_us}) for name in names]
    injections = [Injection(0, name, arguments) for name, arguments in lasting]
    if random.random() < 0.6:
        at_us = random.randrange(30 * _SECOND)
        injections.append(Injection(at_us, "reset", FAULTS["reset"].draw(random, shape)))
    return Plan(
        seed=seed,
        machines=machines,
        config=LARGE_VALUES | {"traffic_percent": 125},
        mesh=random.choice(("", "", "lan")),
        workloads=(bulky.name,),
        steps=tuple(bulky.steps(random, 3, len(machines), 15 * _SECOND, 1.0)),
        injections=tuple(injections),
        safety_us=safety_us,
    )


def _mesh(random: Random, shape: Shape) -> tuple[str, list[Injection]]:
    """Draw the kind of mesh and its faults. Half of the plans have configured peers instead."""
    kind = random.choice(("swift", "lan", "swift", "lan", *sorted(MESHES)))
    if random.random() < 0.5:
        return "", []
    return kind, _strikes(random, shape, MESH)


def _packing(random: Random, shape: Shape) -> tuple[dict[str, int], list[Injection]]:
    """Draw the settings of packing, and the faults of shelves. Some plans pack nothing."""
    if random.random() >= _PACKING:
        return {}, []
    config = {name: random.choice(values) for name, values in _PACKING_SETTINGS.items()}
    return config, _strikes(random, shape, SHELF)


def _tenants(random: Random, shape: Shape) -> dict[str, list[Step]]:
    """Draw whether a plan that packs has many small spaces too; returns their steps, or nothing."""
    if random.random() >= _WITH_TENANTS:
        return {}
    rate_per_s = _ADDED_STEPS * _SECOND / shape.safety_us
    drawn = tenants.steps(random, 3, len(shape.machines), shape.safety_us, rate_per_s)
    return {tenants.name: drawn[:_ADDED_STEPS]}


def _strikes(random: Random, shape: Shape, faults: Iterable[Fault]) -> list[Injection]:
    """Draw some of these faults, each once or twice."""
    names = [fault.name for fault in faults if random.random() < 0.4]
    return [
        Injection(
            int(random.random() * shape.safety_us * 0.9), name, FAULTS[name].draw(random, shape)
        )
        for name in names
        for _ in range(random.choice((1, 1, 2)))
    ]


def _machines(random: Random) -> tuple[Place, ...]:
    count = random.choice(_SIZES)
    regions = random.sample(sorted(REGIONS), random.randint((count + 1) // 2, count))
    places: list[Place] = []
    for number in range(count):
        region = regions[number] if number < len(regions) else random.choice(regions)
        copies = sum(place.region == region for place in places)
        places.append(Place(region if not copies else f"{region}-{copies + 1}", region))
    return tuple(places)


def _config(random: Random) -> dict[str, int]:
    """Draw a few unusual settings."""
    names = [name for name in _UNUSUAL if random.random() < 0.25]
    return {name: random.choice(_UNUSUAL[name]) for name in names}


def _alone(
    random: Random, machines: int, safety_us: int
) -> tuple[tuple[str, ...], tuple[Step, ...]] | None:
    """Draw whether a workload has the plan to itself; returns what ``_steps`` does, or ``None``."""
    if random.random() >= _ALONE:
        return None
    unmixed = {name for name, load in WORKLOADS.items() if not (load.is_mixed or load.needs)}
    name = random.choice(sorted(unmixed - {tenants.name, bulky.name, Failover.name, leases.name}))
    rate_per_s = _STEPS * _SECOND / safety_us
    steps = WORKLOADS[name].steps(random, random.randint(2, 6), machines, safety_us, rate_per_s)
    return (name,), _by_time(*steps[:_STEPS])


def _steps(
    random: Random, machines: int, safety_us: int
) -> tuple[tuple[str, ...], tuple[Step, ...]]:
    """Draw workloads, clients and rates; returns the workloads' names and all steps by time."""
    # Without recordings, which may be missing: a seed must give the same steps everywhere.
    drawable = sorted(name for name, load in WORKLOADS.items() if load.is_mixed and not load.needs)
    names = tuple(random.sample(drawable, min(len(drawable), random.choice((1, 2, 3, 5)))))
    rate_per_s = 2.0 * 40 ** random.random() / len(names)
    rate_per_s = min(rate_per_s, _STEPS * _SECOND / safety_us / len(names))
    steps: list[Step] = []
    first_client = 0
    for name in names:
        clients = random.randint(1, 6)
        drawn = WORKLOADS[name].steps(random, clients, machines, safety_us, rate_per_s)
        steps += [replace(step, client=step.client + first_client) for step in drawn[:_STEPS]]
        first_client += clients
    return names, _by_time(*steps)


def _recorded(random: Random, machines: int, safety_us: int) -> dict[str, list[Step]]:
    """Draw whether to replay a recording; returns its steps by name, or nothing."""
    name = random.choice(sorted(name for name, load in WORKLOADS.items() if load.needs))
    if random.random() >= _RECORDED or not WORKLOADS[name].available:
        return {}
    clients = random.randint(1, 4)
    rate_per_s = _ADDED_STEPS * _SECOND / safety_us
    drawn = WORKLOADS[name].steps(random, clients, machines, safety_us, rate_per_s)
    return {name: drawn[:_ADDED_STEPS]}


def _merged(steps: tuple[Step, ...], more: Mapping[str, list[Step]]) -> tuple[Step, ...]:
    """Return all steps by time. The clients of the further workloads get the highest numbers."""
    first_client = 1 + max((step.client for step in steps), default=-1)
    added = (
        replace(step, client=step.client + first_client)
        for drawn in more.values()
        for step in drawn
    )
    return _by_time(*steps, *added)


def _injections(random: Random, shape: Shape) -> tuple[Injection, ...]:
    """Draw the kinds, number and times of faults. Some plans have none."""
    special = MESH + SHELF + ACCESS_LINES + SHORT_LIVED + FREEZES + CORRECTED_CLOCKS
    ordinary = sorted(name for name, fault in FAULTS.items() if fault not in special)
    enabled = [name for name in ordinary if random.random() < random.choice((0.1, 0.3, 0.6))]
    count = random.choice((0, 1, 2, 3, 5, 8, 13, 20)) if enabled else 0
    drawn: list[Injection] = []
    membership_faults = 0
    for _ in range(count):
        name = random.choice(enabled)
        at_us = int(random.random() * shape.safety_us * 0.9)
        arguments = FAULTS[name].draw(random, shape)
        membership_faults += name in _MEMBERSHIP_FAULTS
        if name not in _MEMBERSHIP_FAULTS or membership_faults <= 3:
            drawn.append(Injection(at_us, name, arguments))
    return _by_time(*drawn)
