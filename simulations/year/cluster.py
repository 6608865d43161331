"""Three simulated nodes that age: their clients, and what happens to their machines."""

from __future__ import annotations

from typing import Any, Final

from crdtmem.runtime.holes import read_holes
from crdtmem.store.memory_disk import MemoryDisk
from simulations import operators
from simulations.client import Clients
from simulations.client_steps import Step
from simulations.cluster_setup import await_members
from simulations.environment import WorldConfig
from simulations.errors import SafetyViolation
from simulations.ground_truth import Call, History
from simulations.node import Machine
from simulations.world import World

_REGIONS: Final = ("eu-west", "us-east", "ap-southeast")
_PATIENCE_S: Final = 600


class AgingCluster:
    """A world of three machines, whose nodes are members."""

    def __init__(self, seed: int, config: WorldConfig) -> None:
        self.world = World(seed, config)
        self.machines = [self.world.add(region) for region in _REGIONS]
        self.world.mesh()
        self._history = History(self.world)
        self._clients = Clients(self.world, self._history)
        self.world.start()
        await_members(self.world)

    def do(self, machine: Machine, kind: str, arguments: dict[str, Any]) -> Call:
        """Perform a step at a machine, and return its call once it is answered."""
        number = self.machines.index(machine)
        self._clients.perform(Step(0, number, number, kind, {"session": False, **arguments}))
        self.world.run_until(lambda: self._clients.idle, "answer", within_s=60, step_s=0.005)
        call = self._history.calls[-1]
        if call.outcome != "ok":
            raise SafetyViolation("calls", f"{machine.name} answers {arguments} with {call.error}")
        return call

    def pass_time(self, time_us: int) -> None:
        """Skip some time, and let the nodes do what has become due."""
        self.world.kernel.skip(time_us)
        self.world.run(2)
        self.settle(fills=False)

    def settle(self, *, fills: bool = True) -> None:
        """Wait until the running nodes agree and are idle; with ``fills``, also without holes."""

        def is_settled() -> bool:
            running = [*self.world.up()]
            return self.world.converged() and all(
                len(one.engine.sync.by_replica) == len(running) - 1 and _is_idle(one, fills)
                for one in running
            )

        self.world.run_until(is_settled, "idle cluster without gaps", within_s=_PATIENCE_S)

    def replace(self, machine: Machine, backup: MemoryDisk | None = None) -> None:
        """Lose the disk of a machine, evict its replica, and start it empty or on a backup."""
        former = machine.engine.replica_id
        machine.crash()
        machine.device.restore(backup or MemoryDisk())
        other = next(self.world.up())
        operators.evict(other, former)
        self.world.run_until(
            lambda: all(former not in one.engine.epoch.members for one in self.world.up()),
            "eviction",
            within_s=_PATIENCE_S,
        )
        machine.start()
        await_members(self.world)


def _is_idle(machine: Machine, fills: bool) -> bool:
    assert machine.executor is not None
    checkpointer, store = machine.executor.checkpointer, machine.executor.store
    assert checkpointer is not None
    return not (machine.storing or checkpointer.has_to_scrub or (fills and read_holes(store)))
