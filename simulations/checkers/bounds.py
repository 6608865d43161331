"""Checkers of limits: queues, buffers and memory."""

from __future__ import annotations

from typing import Any, NamedTuple

from crdtmem.crdt.version_vector import VersionVector
from gossip.mesh import Mesh
from gossip.pool.member_table import GONE_PER_MEMBER
from gossip.pool.swim import Swim
from simulations.checkers.base import Checker, SampledChecker
from simulations.executor import Ticket
from simulations.ground_truth import History
from simulations.mesh import VirtualMesh
from simulations.node import Machine
from simulations.world import World


class Bounds(SampledChecker):
    """Checks that every queue, window and buffer stays within its limit.

    At random moments a node's sizes are compared with the configured limits: queued and waiting
    transactions, early batches per origin, bytes queued per peer, members, known operation ids,
    waits for durability and unsent bytes in the network. ``mesh_sizes`` adds those of the mesh.

    Joins have no limit: a joined state may have more siblings than a write may create.
    """

    name = "bounds"
    about = "every queue, inbox, window and buffer stays within its limit"
    looks = 0.05

    def look(self, machine: Machine) -> None:
        """Compare each size of a node with its limit."""
        sizes = _sizes(machine)
        if machine.mesh is not None:
            sizes |= mesh_sizes(machine.mesh)
        for what, (size, limit) in sizes.items():
            if size > limit:
                raise self.fail(f"{what}: {size}, the limit is {limit}", machine)


def _sizes(machine: Machine) -> dict[str, tuple[int, int]]:
    """Return each limited size with its limit, by description."""
    engine, config = machine.engine, machine.world.config
    replica, limits = engine.replica, engine.limits
    queues, inbox = replica.queues(), replica.inbox
    early = max((len(batches) for batches in inbox._waiting.values()), default=0)
    callers = [item for item in replica._queue if type(item.ticket) is Ticket]
    # The replica's own transactions are queued without admission.
    own_transactions = 64
    sizes = {
        "queued transactions of callers": (len(callers), limits.queue_transactions),
        "queued and waiting transactions": (
            queues["transactions"] + queues["waiting"],
            limits.queue_transactions + limits.waiters + own_transactions,
        ),
        "bytes of queued transactions": (
            queues["transaction_bytes"],
            limits.queue_bytes + own_transactions * limits.batch_bytes,
        ),
        # The one batch that can be joined next is always accepted.
        "early batches of one origin": (early, limits.early_batches_per_peer + 1),
        "bytes of early batches": (inbox.size, (16 + len(inbox._waiting)) * limits.batch_bytes),
        "members": (len(engine.epoch.members), limits.members),
        "known operation ids": (max(map(len, replica.operations.windows)), limits.operation_ids),
        "waits for durability": (len(engine.durability), limits.waiters),
    }
    for peer in engine.sync.info():
        allowed = 2 * config.sync.read_bytes + 4 * limits.batch_bytes
        sizes[f"bytes queued for {peer.node}"] = (peer.queued_bytes, allowed)
    for stream in machine.world.network.streams.values():
        if stream.owner_name == machine.name:
            allowed = config.buffer_bytes + limits.frame_bytes
            sizes[f"bytes unsent to {stream.peer_name}"] = (stream.unread_bytes, allowed)
    return sizes


class _OverLimitSample(NamedTuple):
    """A node's state at its latest publication, recorded if it then exceeded its memory limit."""

    process: object
    used_bytes: int
    received: VersionVector
    installs: bool


class MemoryLimits(Checker):
    """Checks that a node whose memory is used up takes in nothing from its peers.

    A flight that brings a node above its limit cannot be taken back, but no further one may bring
    changes of other replicas until there is memory again. Only an installation that has begun is
    completed. That the node catches up afterwards is checked by ``liveness``.
    """

    name = "memory"
    about = "a node whose memory is used up takes in nothing from its peers"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._above: dict[str, _OverLimitSample] = {}

    def published(self, machine: Machine) -> None:
        """Compare what a node above its limit has received with the time before."""
        before = self._above.pop(machine.name, None)
        limit_bytes = machine.memory.limit_bytes
        if not limit_bytes:
            return
        used_bytes = machine.memory.used_bytes()
        received = _received(machine)
        if before is not None and before.process is machine.process and not before.installs:
            # A second fault may have raised the limit, which gives the node memory again.
            if before.used_bytes > limit_bytes and not before.received.dominates(received):
                raise self.fail(
                    f"used {before.used_bytes} of {limit_bytes} bytes, then {used_bytes} after "
                    "further changes of its peers",
                    machine,
                )
        if used_bytes > limit_bytes:
            installs = bool(machine.replica.installations)
            self._above[machine.name] = _OverLimitSample(
                machine.process, used_bytes, received, installs
            )

    def packed(self, machine: Machine) -> None:
        """Let a node go on that has made room by packing."""
        if machine.name in self._above:
            self.published(machine)


def _received(machine: Machine) -> VersionVector:
    """Return a copy of a node's vector without its own id."""
    vector: Any = machine.engine.state.vector
    own = machine.engine.replica_id
    return VersionVector({replica: last for replica, last in vector.items() if replica != own})


_SLOTS_PER_MEMBER = 2 + GONE_PER_MEMBER


def mesh_sizes(life: VirtualMesh) -> dict[str, tuple[int, int]]:
    """Return each limited size of a mesh with its limit, by description.

    Both are read from the production objects: tables, queues, exchanges, sessions and regions.
    """
    mesh = life.mesh
    sizes: dict[str, tuple[int, int]] = {}
    for pool in (mesh._local, mesh._wide):
        if pool is not None:
            sizes.update(_pool_sizes(pool))
    config = mesh._local._pool.config
    sizes["bytes of a datagram"] = (life.largest_datagram, config.packet_bytes)
    sizes["sessions of the seal"] = (mesh._seal.sessions, mesh._seal._most)
    sizes["members of other regions"] = (_elsewhere(mesh), config.members)
    return sizes


def _pool_sizes(swim: Swim) -> dict[str, tuple[int, int]]:
    pool, config = swim._pool, swim._pool.config
    tag, table = pool.tag, pool.table
    living = table.count - 1
    return {
        f"live members of {tag}": (living, config.members),
        f"dead and gone of {tag}": (len(list(table)) - living, GONE_PER_MEMBER * config.members),
        f"slots in the queue of {tag}": (
            len(pool.queue._updates),
            _SLOTS_PER_MEMBER * config.members,
        ),
        f"bytes queued for users in {tag}": (pool.queue.octets, config.user_queue_bytes),
        f"exchanges of {tag}": (len(swim._exchanges), config.exchanges),
        f"warnings remembered in {tag}": (len(pool._warned), 256),
    }


def _elsewhere(mesh: Mesh) -> int:
    return len(mesh._regions.rows())
