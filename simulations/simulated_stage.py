"""Runs scenarios in virtual time, with all checkers watching.

``start`` creates a ``Run`` for a plan that contains only machines. Each further method changes the
world at once, like the faults and steps of a campaign. When the scenario returns, everything is
healed and the run's ordinary liveness phase follows. The result is an ordinary ``Outcome``.

A scenario and a seed always give the same trace hash. Time passes only in methods that say so.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from random import Random
from typing import Any, Final

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.version_vector import Context
from crdtmem.replica.read_results import Reading
from gossip.messages import State
from simulations.checkers.base import slots_of
from simulations.client_steps import Step
from simulations.cluster_setup import await_mesh, found_in_waves, link_hubs
from simulations.environment import MESHES
from simulations.errors import BadPlan
from simulations.faults import FAULTS, clean_links
from simulations.faults.disk import mend_disk
from simulations.faults.network import spoil
from simulations.faults.system import copy_disk
from simulations.ground_truth import Call
from simulations.kernel import Kernel
from simulations.mesh import name_of
from simulations.node import Machine
from simulations.operators import add_short_lived, evict, rejoin, terminate
from simulations.plan import Place, Plan
from simulations.runner import Outcome, Run
from simulations.scenarios import load_scenario
from simulations.stage import (
    FINAL_S,
    PEERS,
    SPACE,
    Receipt,
    Scenario,
    Stage,
    Whom,
)
from simulations.svg_timeline import Divergence
from simulations.world import SECOND, World

HUBS: Final = "hubs"
_FIRST_WRITER_CLIENT: Final = 1_000_000


def _silent(_: str) -> None:
    """Print nothing."""


class SimulatedStage(Stage):
    """A stage with simulated machines, clocks, disks and network."""

    def __init__(
        self, seed: int, *, keep: bool = False, tell: Callable[[str], None] = _silent
    ) -> None:
        super().__init__(seed, Kernel(seed).random("stage"), tell)
        self.played: Run | None = None
        self.divergence: Divergence | None = None
        self._keep = keep
        self._places: list[Place] = []
        self._config: dict[str, int] = {}
        self._mesh = ""
        self._clients = 0
        self._writes = 0

    @property
    def world(self) -> World:
        """The world, for scenarios that need more than ``Stage`` offers. Only after ``start``."""
        return self._played().world

    def _played(self) -> Run:
        if self.played is None:
            raise BadPlan("the stage has no cluster yet: call start first")
        return self.played

    # ------------------------------------------------------------------ building

    def settings(self, **settings: int) -> None:
        """See ``Stage``."""
        self._config.update({name.replace("__", "."): item for name, item in settings.items()})

    def regions(self, *names: str, machines: int = 1, by: str = PEERS) -> list[str]:
        """See ``Stage``."""
        if self.played is not None:
            raise BadPlan("the cluster is running already: use add")
        mesh = "" if by == PEERS else by.replace("mesh", "lan")
        if (mesh and mesh not in MESHES) or (self._places and mesh != self._mesh):
            raise BadPlan(f"{by} is unknown, or differs from the argument by of earlier regions")
        self._mesh = mesh
        added = [
            Place(region if machines == 1 else f"{region}-{number}", region)
            for region in names
            for number in range(1, machines + 1)
        ]
        self._places += added
        return [place.name for place in added]

    def start(self, *, topology: str = "mesh") -> None:
        """See ``Stage``."""
        plan = Plan(
            seed=self.seed,
            machines=tuple(self._places),
            topology="star" if topology == HUBS else topology,
            config=self._config,
            mesh=self._mesh,
            liveness_us=int(FINAL_S * SECOND),
        )
        self.played = Run(plan, keep=self._keep)
        if self._keep:
            self.divergence = Divergence(self.world)
            self.world.watchers.append(self.divergence)
        first = self.machines[0]
        if topology == HUBS and not self._mesh:
            hubs = link_hubs(self.world)
            found_in_waves(self.world, [[first], hubs, self.others(hubs)])
        elif topology == "star" and not self._mesh:
            found_in_waves(self.world, [[first], self.others(first)])
        else:
            self.played.found()

    def add(self, name: str, region: str) -> None:
        """See ``Stage``."""
        others = self.machines
        machine = self.world.add(name, region)
        machine.configure_peers(others)
        machine.start()

    def add_short_lived(self, region: str) -> str:
        """See ``Stage``."""
        peers = [name for name in self.world.lasting() if name in self._in_region(region)]
        if not peers:
            raise BadPlan(f"{region} has no lasting machine: use add first")
        return add_short_lived(self.world, region, peers).name

    @property
    def machines(self) -> list[str]:
        """See ``Stage``."""
        if self.played is None:
            return [place.name for place in self._places]
        return list(self.world.machines)

    @property
    def now_s(self) -> float:
        """See ``Stage``."""
        return 0.0 if self.played is None else self.world.elapsed_s

    def _in_region(self, region: str) -> list[str]:
        return [m.name for m in self.world.machines.values() if m.region == region]

    def _machine(self, name: str) -> Machine:
        (name,) = self.named(name)
        return self.world.machines[name]

    def _running(self, name: str) -> Machine:
        machine = self._machine(name)
        if not machine.up:
            raise BadPlan(f"{machine.name} is down: restart it first")
        return machine

    # ------------------------------------------------------------------ agents

    def _random_for(self, workload: str) -> Random:
        return self.world.kernel.random(f"load/{self._clients}/{workload}")

    def _schedule(self, steps: list[Step], machines: list[str], clients: int) -> None:
        numbers = [*map(self.machines.index, machines)]
        for step in steps:
            machine = numbers[step.machine % len(machines)]
            moved = replace(step, client=self._clients + step.client, machine=machine)
            self.world.kernel.after(step.at_us, self._played().clients.perform, moved)
        # Each workload has its own clients, so that its sessions stay coherent.
        self._clients += clients

    def do(self, machine: str, datatype: str, key: str, operation: str, *arguments: Any) -> Receipt:
        """See ``Stage``."""
        row = [list(SPACE), datatype, key, operation, list(arguments)]
        return self.ask(machine, "write", operations=[row])

    def ask(self, machine: str, kind: str, **arguments: Any) -> Receipt:
        """See ``Stage``."""
        (name,) = self.named(machine)
        played = self._played()
        self._writes += 1
        # Each write has its own client, so that none waits for the answer to another.
        step = Step(
            at_us=0,
            client=_FIRST_WRITER_CLIENT + self._writes,
            machine=self.machines.index(name),
            kind=kind,
            arguments={"author": "scenario", "session": False, **arguments},
        )
        played.clients.perform(step)
        call, receipt = played.history.calls[-1], Receipt()
        if call.is_open:
            client_ended = call.ended

            def ended(call: Call) -> None:
                if client_ended is not None:
                    client_ended(call)
                _fill(receipt, call)

            call.ended = ended
        else:
            _fill(receipt, call)
        return receipt

    def reading(self, machine: str, key: str, datatype: str = "register") -> Reading:
        """See ``Stage``."""
        node = self._running(machine)
        return node.replica.read(SPACE, DATATYPES[datatype].code, key, node.date_us())

    # ------------------------------------------------------------------ the network

    def cut(self, whom: Whom, off: Whom | None = None) -> None:
        """See ``Stage``."""
        for a, b in self._pairs(whom, off):
            self.world.network.cut([a], [b])

    def one_way(self, deaf: Whom, to: Whom | None = None) -> None:
        """See ``Stage``."""
        for a, b in self._pairs(deaf, to):
            self.world.network.cut([b], [a], one_way=True)

    def heal(self) -> None:
        """See ``Stage``."""
        for (a, b), link in self.world.network.links.items():
            if link.cut:
                self.world.note("heal", a, b)
        clean_links(self.world)
        self._played().healing.begin()

    def links(self, whom: Whom, to: Whom | None = None, **wrong: float) -> None:
        """See ``Stage``."""
        for a, b in self._pairs(whom, to):
            for here, there in ((a, b), (b, a)):
                spoil(self.world.network.link(here, there), wrong, self.world.kernel.now_us)
                self.world.note(next(iter(wrong)), here, there)

    # ------------------------------------------------------------------ machines

    def crash(self, whom: Whom, *, silent: bool = False) -> None:
        """See ``Stage``."""
        for name in self.named(whom):
            self._machine(name).crash(silent=silent)

    def stop(self, whom: Whom) -> None:
        """See ``Stage``."""
        for name in self.named(whom):
            self._machine(name).stop()

    def restart(self, whom: Whom) -> None:
        """See ``Stage``."""
        for name in self.named(whom):
            self._machine(name).start()
        self._played().healing.begin()

    def pause(self, whom: Whom) -> None:
        """See ``Stage``."""
        for name in self.named(whom):
            self._machine(name).pause()

    def resume(self, whom: Whom) -> None:
        """See ``Stage``."""
        for name in self.named(whom):
            self._machine(name).resume()
        self._played().healing.begin()

    def is_up(self, machine: str) -> bool:
        """See ``Stage``."""
        return self._machine(machine).up

    # ------------------------------------------------------------------ the system

    def fault(self, name: str, **arguments: Any) -> None:
        """See ``Stage``."""
        if name not in FAULTS:
            raise BadPlan(f"there is no fault {name}; known are {', '.join(FAULTS)}")
        self.world.note("fault", name)
        FAULTS[name].apply(self.world, arguments)

    def clock(self, whom: Whom, *, jump_s: float = 0.0, drift_ppm: int | None = None) -> None:
        """See ``Stage``."""
        for name in self.named(whom):
            clock = self._machine(name).clock
            clock.jump(int(jump_s * SECOND))
            if drift_ppm is not None:
                clock.drift(drift_ppm)
            self.world.note("clock", name, number=int(jump_s * SECOND))

    def correct_clock(self, whom: Whom) -> None:
        """See ``Stage``."""
        for name in self.named(whom):
            self._machine(name).clock.correct()
            self.world.note("clock corrected", name)

    def disk(
        self,
        whom: Whom,
        *,
        full: bool | None = None,
        fails: float | None = None,
        slow: int | None = None,
    ) -> None:
        """See ``Stage``."""
        for name in self.named(whom):
            device = self._machine(name).device
            device.faults.full = device.faults.full if full is None else full
            device.faults.fails = device.faults.fails if fails is None else fails
            device.slow = device.slow if slow is None else slow
            self.world.note("disk", name)

    def mend_disks(self) -> None:
        """See ``Stage``."""
        for machine in self.world.machines.values():
            mend_disk(machine)
            self.world.note("disk mended", machine.name)

    def backup(self, machine: str) -> None:
        """See ``Stage``."""
        self._machine(machine).device.back_up()

    def restore(self, machine: str, *, hidden: bool = False) -> None:
        """See ``Stage``."""
        node = self._machine(machine)
        if not node.device.backups:
            raise BadPlan(f"there is no backup of {machine}")
        node.crash()
        node.device.disk.restore(node.device.backups[-1], with_mark=hidden)
        self.world.harmed(node, "restored")
        node.start()

    def clone(self, machine: str, name: str, *, hidden: bool = False) -> None:
        """See ``Stage``."""
        original = self._machine(machine)
        copy = self.world.add(name, original.region)
        copy.configure_peers(self.machines)
        copy_disk(self.world, original, copy, hidden=hidden)
        copy.start()

    def evict(self, victim: str, *, by: str, forced: bool = False) -> None:
        """See ``Stage``."""
        # The history also knows the last id of a node that is down.
        replica = self._played().history.views[self._machine(victim).name].replica
        refused = evict(self._running(by), replica, forced=forced)
        if refused is not None:
            raise BadPlan(f"{by} refuses to evict {victim}: {refused}")

    def retire(self, whom: Whom) -> None:
        """See ``Stage``."""
        for name in self.named(whom):
            terminate(self.world, self._running(name))

    def remove(self, whom: Whom) -> None:
        """See ``Stage``."""
        for name in self.named(whom):
            self.world.remove(self._machine(name))

    def rejoin(self, whom: Whom) -> None:
        """See ``Stage``."""
        for name in self.named(whom):
            refused = rejoin(self._running(name))
            if refused is not None:
                raise BadPlan(f"{name} cannot rejoin: {refused}")

    def upgrade(self, whom: Whom, version: int = 2) -> None:
        """See ``Stage``."""
        for name in self.named(whom):
            machine = self._machine(name)
            machine.stop()
            machine.protocol_versions = (1, version)
            self.world.note("upgrade", name, number=version)
            machine.start()

    # ------------------------------------------------------------------ looking

    def replica_id(self, machine: str) -> int:
        """See ``Stage``."""
        return self._running(machine).engine.replica_id

    def members(self, machine: str) -> frozenset[int]:
        """See ``Stage``."""
        return self._running(machine).engine.epoch.members

    def stores(self, machine: str, key: str) -> bool:
        """See ``Stage``."""
        return key in slots_of(self._running(machine), SPACE, DATATYPES["register"].code)

    def token(self, machine: str) -> str:
        """See ``Stage``."""
        state = self._running(machine).engine.state
        return str(Context(state.folds.fold(state.vector)))

    def is_writable(self, machine: str) -> bool:
        """See ``Stage``."""
        return self._running(machine).replica.writable

    def is_acknowledged(self, machine: str) -> bool:
        """See ``Stage``."""
        engine = self._running(machine).engine
        own = {engine.replica_id: engine.state.vector.get(engine.replica_id, 0)}
        is_idle = engine.replica.flight is None and not engine.replica.has_work
        return is_idle and engine.epoch.acknowledged_by(own) == engine.epoch.members

    def shown(self, machine: str) -> list[str]:
        """See ``Stage``."""
        virtual_mesh = self._running(machine).mesh
        if virtual_mesh is None:
            raise BadPlan("these machines have no mesh: see the argument by of regions")
        addresses = {
            name_of(view.record.profile.gossip_address)
            for view in virtual_mesh.mesh.members()
            if view.state <= State.SUSPECT
        }
        return [name for name in self.machines if name in addresses]

    def gather(self) -> float:
        """See ``Stage``."""
        return await_mesh(self.world)

    def alarms(self, name: str) -> int:
        """See ``Stage``."""
        return self.world.alarms[name]

    def reached(self, name: str) -> int:
        """See ``Stage``."""
        return self.world.reached[name]

    # ------------------------------------------------------------------ time

    def run(self, seconds: float) -> None:
        """See ``Stage``."""
        self.world.run(seconds)

    def wait_until(
        self, condition: Callable[[], bool], what: str, *, within_s: float = 60.0
    ) -> float:
        """See ``Stage``."""
        return self.world.run_until(condition, what, within_s=within_s)

    def converge(self, within_s: float = 60.0, *, whom: Whom | None = None) -> float:
        """See ``Stage``."""
        took_s = super().converge(within_s, whom=whom)
        self.world.note("converged", "")
        return took_s

    def _await_agreement(self, condition: Callable[[], bool], within_s: float) -> float:
        return self.world.run_until(condition, "convergence", within_s=within_s, step_s=0.1)

    def _vectors_of(self, names: list[str]) -> dict[str, Mapping[int, int]]:
        machines = map(self.world.machine, names)
        return {machine.name: machine.engine.state.vector for machine in machines if machine.up}

    def _agree(self, names: list[str]) -> bool:
        return self.world.converged(set(names))

    # ------------------------------------------------------------------ telling

    def say(self, text: str) -> None:
        """See ``Stage``."""
        super().say(text)
        if self.played is not None:
            self.world.note("say", "", text)


def run_scenario(
    name_or_path: str | Scenario,
    seed: int | None = None,
    *,
    keep: bool = False,
    tell: Callable[[str], None] = _silent,
    stage: SimulatedStage | None = None,
) -> Outcome:
    """Run a scenario in virtual time, and return its outcome.

    ``keep`` keeps the trace for pictures. A caller that wants to inspect the stage afterwards
    passes a new one as ``stage``. Raises ``BadPlan`` for a scenario that cannot run.
    """
    scenario = name_or_path
    if isinstance(scenario, str):
        scenario = load_scenario(scenario)
    if stage is None:
        stage = SimulatedStage(scenario.seed if seed is None else seed, keep=keep, tell=tell)
    failed: Exception | None = None
    try:
        scenario.play(stage)
    except Exception as fault:  # noqa: BLE001 - every exception is judged below
        failed = fault
    if stage.played is None:
        raise failed or BadPlan(f"{scenario.name} never starts its stage")
    played = stage.played

    def end() -> None:
        if failed is not None:
            raise failed
        stage.mend_disks()
        played.liveness()

    try:
        return played.judge(end)
    finally:
        stage.say("the scenario has ended")


def _fill(receipt: Receipt, call: Call) -> None:
    receipt.outcome, receipt.result, receipt.code = call.outcome, call.result, call.code
