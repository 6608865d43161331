"""Checkers of the mesh: members, incarnations, departures, false deaths and broadcasts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from crdtmem.testing.world.network import Link
from gossip.effects import Deliver, MemberChanged
from gossip.messages import Record, State
from gossip.pool.swim import Swim
from simulations.broadcast_load import receivers_of, sender_of
from simulations.checkers.base import Checker
from simulations.cluster_setup import mesh_converged
from simulations.environment import MESHES
from simulations.faults.mesh import LIED
from simulations.ground_truth import History
from simulations.node import Machine
from simulations.world import SECOND, World


class MeshConvergence(Checker):
    """Checks that after healing, all meshes list exactly the running nodes, with one key ring.

    A mesh may fail silently: two halves never meet again, or a dead member stays listed for ever.
    The runner waits for convergence and reports a timeout in this checker's name. At the end the
    checker looks once more, and compares what follows from the lists: key rings, and the gateways
    of each region. It also checks that a member's id equals its replica id.

    Gateways may differ while some node damps a member for instability.
    """

    name = "mesh_convergence"
    about = "after healing, each node's mesh lists exactly the running nodes, with one key ring"

    def finished(self) -> None:
        """Compare the meshes of all running nodes."""
        machines = [machine for machine in self.world.up() if machine.mesh is not None]
        if not machines:
            return
        if not mesh_converged(self.world):
            raise self.late("the mesh had converged, but its nodes list different members again")
        for machine in machines:
            self._require_own_id(machine)
        self._require_one_ring(machines)
        self._require_same_gateways(machines)

    def _require_own_id(self, machine: Machine) -> None:
        assert machine.mesh is not None, "the caller passes only machines with a mesh"
        member = machine.mesh.mesh.me.member
        if member != machine.engine.replica_id:
            raise self.fail(f"its member id is {member:016x}, which is not its replica id", machine)

    def _require_one_ring(self, machines: list[Machine]) -> None:
        rings = {m.name: m.mesh.ring.ids for m in machines if m.mesh and m.mesh.ring is not None}
        if len(set(rings.values())) > 1:
            raise self.late(f"the key rings differ: {rings}")

    def _require_same_gateways(self, machines: list[Machine]) -> None:
        meshes = [machine.mesh.mesh for machine in machines if machine.mesh is not None]
        if any(view.damped for mesh in meshes for view in mesh.members()):
            return
        for region in sorted({machine.region for machine in machines}):
            gateways_seen = {mesh.gateways(region) for mesh in meshes}
            if len(gateways_seen) > 1:
                raise self.late(
                    f"the nodes disagree about the gateways of {region}: {gateways_seen}"
                )


_Numbers = tuple[int, int]


class _MemberChecker(Checker):
    """A checker that records in ``_homes`` on which machines each member has run."""

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._homes: dict[int, set[str]] = {}

    def _is_doubtful(self, member: int) -> bool:
        """Return whether two machines may share a member's id."""
        homes = self._homes.get(member, set())
        return (
            len(homes) > 1
            or member in self.history.copied
            or any(self.history.harms.get(home) for home in homes)
        )


class Incarnations(_MemberChecker):
    """Checks that generations and incarnation numbers only rise, and that no table exceeds them.

    These two numbers decide which news of a member is the latest. If a member starts with an old
    generation, its news is taken for outdated. If other members accept a number that it never
    chose, its own later news looks outdated, and it stays dead for ever. The checker reads the
    numbers that a member uses from its own machine, per pool. No table may hold higher ones.

    With the fault ``liar``, only entries that a member has proven itself are checked: forged ones
    may be listed until the member is probed or refutes them. Invented members are not checked, nor
    members whose store was copied or harmed, because two machines may share the id.
    """

    name = "incarnations"
    about = (
        "generations and incarnation numbers only rise, and are accepted only as members chose them"
    )

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        # By member and pool, the highest numbers that it has used.
        self._used: dict[tuple[int, str], _Numbers] = {}
        self._started: dict[int, tuple[int, str, int]] = {}

    def meshed(self, machine: Machine) -> None:
        """Check that the new generation is higher than the member's last one."""
        assert machine.mesh is not None, "a machine in a mesh has one"
        me = machine.mesh.mesh.me
        self._homes.setdefault(me.member, set()).add(machine.name)
        start = (me.generation, machine.name, machine.run_number)
        before = self._started.get(me.member)
        self._started[me.member] = start
        if before is not None and not self._is_doubtful(me.member) and before[0] >= me.generation:
            message = f"member {me.member:016x} starts generation {me.generation} after {before[0]}"
            raise self.fail(message, machine)

    def ended(self, machine: Machine) -> None:
        """Record the numbers that the member used last."""
        self._record(machine)

    def left(self, machine: Machine) -> None:
        """Record the numbers that the member used last."""
        self._record(machine)

    def outlived(self, machine: Machine) -> None:
        """Record the numbers that the member used last."""
        self._record(machine)

    def member_changed(self, machine: Machine, change: MemberChanged) -> None:
        """Compare the numbers in a node's table with those that the member has used."""
        member = change.record.member
        homes = self._homes.get(member)
        if homes is None or self._is_doubtful(member):
            return
        for home in sorted(homes):
            self._record(self.world.machine(home))
        for pool in _pools(machine):
            highest = self._used.get((member, pool.pool), (0, 0))
            entry = pool._pool.table.get(member)
            if entry is None or (self.world.reached[LIED] and not entry.proven):
                continue
            if _numbers_of(entry.record) > highest:
                message = (
                    f"member {member:016x} is listed with {_numbers_of(entry.record)} in "
                    f"{pool.pool}, but has used {highest} at most"
                )
                raise self.fail(message, machine)

    def _record(self, machine: Machine) -> None:
        for pool in _pools(machine):
            key, pair = (pool.me.member, pool.pool), _numbers_of(pool.me)
            before = self._used.get(key, (0, 0))
            if pair < before and not self._is_doubtful(pool.me.member):
                raise self.fail(f"its own numbers went back from {before} to {pair}", machine)
            self._used[key] = max(before, pair)


def _pools(machine: Machine) -> Iterator[Swim]:
    if machine.mesh is not None:
        mesh = machine.mesh.mesh
        yield from (pool for pool in (mesh._local, mesh._wide) if pool is not None)


def _numbers_of(record: Record) -> _Numbers:
    return record.generation, record.incarnation


class Departures(_MemberChecker):
    """Checks that a departed member stays away until its next incarnation.

    Members learn of each other indirectly, so a member that missed a departure could bring the
    departed member back into every table. The checker records each departure with its generation,
    and per machine the last generation of each member that it listed as departed. A machine must
    not list that generation, or an earlier one, as alive again. It also must not list a member as
    departed that has not departed. A later generation is always accepted.

    With the fault ``liar``, a forged departure of an unresponsive member is accepted, like a false
    accusation; ``false_deaths`` checks that healthy members are safe from it. Members whose store
    was copied or harmed are not checked, because two machines may share the id.
    """

    name = "departures"
    about = (
        "a departed member stays away until its next incarnation, and no other member is called "
        "departed"
    )

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        # By member, the last generation that departed.
        self._left: dict[int, int] = {}
        # By machine and member, the last generation that the machine listed as departed.
        self._departed: dict[str, dict[int, int]] = {}

    def meshed(self, machine: Machine) -> None:
        """Record on which machine a member runs. The machine starts with an empty table."""
        self._departed[machine.name] = {}
        assert machine.mesh is not None, "a machine in a mesh has one"
        self._homes.setdefault(machine.mesh.mesh.me.member, set()).add(machine.name)

    def left(self, machine: Machine) -> None:
        """Record the generation that departs."""
        assert machine.mesh is not None, "a machine that leaves a mesh has one"
        me = machine.mesh.mesh.me
        self._left[me.member] = max(me.generation, self._left.get(me.member, 0))

    def member_changed(self, machine: Machine, change: MemberChanged) -> None:
        """Fail if a departed generation is alive again, or a member wrongly called departed."""
        record = change.record
        departed = self._departed[machine.name]
        if change.gone:
            # The machine has removed the member from its table.
            departed.pop(record.member, None)
            return
        homes = self._homes.get(record.member)
        if homes is None or self._is_doubtful(record.member):
            return
        has_left = record.generation <= self._left.get(record.member, 0)
        subject = f"member {record.member:016x} in generation {record.generation}"
        if change.state is State.LEFT:
            if not has_left and not self.world.reached[LIED]:
                raise self.fail(
                    f"{subject} is listed as departed, but has not left the mesh", machine
                )
            departed[record.member] = max(record.generation, departed.get(record.member, 0))
        elif change.state <= State.SUSPECT and has_left:
            if record.generation <= departed.get(record.member, 0):
                raise self.fail(f"{subject} has departed, but is listed as alive", machine)


_IMPAIRMENTS: Final = (
    "loss", "burst", "corrupt", "duplicate", "replay", "reorder", "bytes_per_s", "cut",
)  # fmt: skip


class FalseDeaths(Checker):
    """Checks that no node calls a member dead while both and the links between them are healthy.

    A false death costs a stream, a gateway or a key, and one slow or malicious member must not get
    healthy ones declared dead. Once a second, the checker examines every machine and link. A
    machine is healthy if it has had no restart, no pause, no change of its disk's speed and no
    impaired link for longer than its mesh takes to settle. Of two healthy machines, neither may
    call the other dead, whatever third ones report. No exception is allowed: failure detection
    depends on luck only where packets are lost.

    Only conclusions of a node's own pools count. A member of a remote region is judged where its
    region concludes its death.
    """

    name = "false_deaths"
    about = "no node calls a member dead while both and the links between them are healthy"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._unhealthy_us: dict[str, int] = {}
        self._seen: dict[str, tuple[int, int, int]] = {}
        self._is_examining = False
        if world.mesh_kind:
            self._settled_us = MESHES[world.mesh_kind].settled_us

    def meshed(self, machine: Machine) -> None:
        """Resume the examinations, which pause while no machine is running."""
        if not self._is_examining:
            self._is_examining = True
            self.world.kernel.after(0, self._examine)

    def _examine(self) -> None:
        world = self.world
        now_us = world.kernel.now_us
        for name, machine in world.machines.items():
            seen = (machine.run_number, machine.pauses, machine.device.slow)
            if not machine.up or machine.paused or self._seen.get(name) != seen:
                self._unhealthy_us[name] = now_us
            self._seen[name] = seen
        for (here, there), link in world.network.links.items():
            if self._is_impaired(here, there, link):
                self._unhealthy_us[here] = self._unhealthy_us[there] = now_us
        self._is_examining = any(world.up())
        if self._is_examining:
            world.kernel.after(SECOND, self._examine)

    def _is_impaired(self, here: str, there: str, link: Link) -> bool:
        latency_us = self.world.latency_us(here, there)
        return (
            any(getattr(link, sign) for sign in _IMPAIRMENTS)
            or not (link.streams and link.datagrams)
            or link.latency_us != latency_us
            or link.mtu_bytes < Link(self.world.kernel, "clean", latency_us).mtu_bytes
            or link.clogged_until_us > self.world.kernel.now_us
        )

    def member_changed(self, machine: Machine, change: MemberChanged) -> None:
        """Fail if a healthy machine calls a healthy member dead."""
        if change.state < State.DEAD or change.previous == change.state or change.gone:
            return
        mesh = machine.mesh
        assert mesh is not None, "a machine that lists members has a mesh"
        view = mesh.mesh.view(change.record.member)
        if view is None or view.tier == "remote":
            return
        for other in self.world.up():
            if other.mesh is None or other.mesh.mesh.me.stamp[:2] != change.record.stamp[:2]:
                continue
            if other.mesh.left:
                continue
            if self._is_healthy(machine) and self._is_healthy(other):
                message = (
                    f"{other.name} is called {change.state.name.lower()}, but both are healthy"
                )
                raise self.fail(message, machine)

    def _is_healthy(self, machine: Machine) -> bool:
        since_us = self._unhealthy_us.get(machine.name, self.world.kernel.now_us)
        return self.world.kernel.now_us - since_us > self._settled_us


class Broadcasts(Checker):
    """Checks that broadcasts arrive unchanged, at most once, and at every connected member.

    Each payload in a world is unique (see ``broadcast_load``) and recorded when it is sent. A node
    must receive it under the sender's member id, within the sender's region, and once per
    incarnation. After the mesh has converged, every machine sends some last broadcasts, of which at
    least one must reach each listener.

    After a restart, a node may receive an earlier broadcast again.
    """

    name = "broadcasts"
    about = "broadcasts arrive unchanged, at most once, and at every connected member"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._sent: dict[bytes, tuple[int, str]] = {}
        self._received: set[tuple[str, int, int, int, bytes]] = set()
        self._last: set[tuple[str, str]] = set()

    def broadcast(self, machine: Machine, payload: bytes) -> None:
        """Record a payload with its sender and region."""
        assert machine.mesh is not None, "only a machine with a mesh sends broadcasts"
        self._sent[payload] = (machine.mesh.mesh.me.member, machine.region)

    def delivered(self, machine: Machine, delivery: Deliver) -> None:
        """Compare a delivery with the recorded broadcast."""
        sent = self._sent.get(delivery.payload)
        if sent != (delivery.origin, machine.region):
            message = (
                f"it received {delivery.payload!r} from {delivery.origin:016x}; sent was: {sent}"
            )
            raise self.fail(message, machine)
        assert machine.mesh is not None, "only a machine with a mesh receives broadcasts"
        me = machine.mesh.mesh.me
        received = (machine.name, machine.run_number, me.member, me.generation, delivery.payload)
        if received in self._received:
            raise self.fail(f"it received {delivery.payload!r} a second time", machine)
        self._received.add(received)
        name, is_last = sender_of(delivery.payload)
        if is_last:
            self._last.add((name, machine.name))

    def finished(self) -> None:
        """Fail for each listener that received none of a machine's last broadcasts."""
        for machine in self.world.up():
            if machine.mesh is None:
                continue
            for listener in receivers_of(self.world, machine):
                if (machine.name, listener) not in self._last:
                    raise self.late(
                        f"it received none of the last broadcasts of {machine.name}", listener
                    )
