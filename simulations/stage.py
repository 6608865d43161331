"""Defines ``Stage``, the stable interface in which scenarios are written.

A scenario should be readable without knowledge of the simulator, stay valid when the simulator
changes, and also run with real processes. It is one file with a docstring that says what must hold,
a ``TITLE``, and ``def play(stage: Stage) -> None``. Time passes only in ``run`` and ``converge``,
and in methods that call them. There are two implementations: ``simulated_stage`` runs scenarios in
virtual time with every checker watching, and ``real_stage`` runs most of them with processes,
sockets and files.

    \"\"\"A region is cut off for a minute; both sides continue, and nothing is lost.\"\"\"
    from simulations.stage import Stage

    TITLE = "A minute alone"

    def play(stage: Stage) -> None:
        stage.regions("eu-west", "us-east", "ap-southeast")
        stage.start()
        stage.load("mixed", rate_per_s=20, for_s=90)
        stage.run(10)
        stage.cut("eu-west")
        stage.run(60)
        stage.heal()
        stage.converge(within_s=30)

When a scenario returns, all its faults are healed: links work, stopped machines start, and the
cluster must converge within ``FINAL_S``. A scenario fails with a ``Violation``: of a checker or an
``expect`` (safety), or of a ``converge`` that took too long (liveness).

A scenario file may also set ``SEED`` (7), ``SLOW`` (it takes a minute of real time),
``SIMULATOR_ONLY`` (why it cannot run with real processes) and ``REAL_PACE`` (real seconds per
second of the scenario, 0.1).

Arguments of the type ``Whom`` name machines: a machine, a region (all its machines), or several of
either. Times are in seconds.
"""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Any, ClassVar, Final, NoReturn

from crdtmem.crdt.units import SECOND_US
from crdtmem.crdt.version_vector import Context
from crdtmem.replica.read_results import Reading
from crdtmem.testing.world.catch_up import CatchUp
from simulations.client_steps import Step
from simulations.errors import BadPlan, LivenessViolation, SafetyViolation
from simulations.workloads import WORKLOADS
from simulations.workloads.bulky import LARGE_VALUES, noise

FINAL_S: Final = 180.0
"""The time limit for convergence after a scenario has ended and all faults are healed."""

LAG_S: Final = 3.0
"""How far a node may be behind the others while they write."""

SPACE: Final = ("stage",)
"""The space for the scenario's own writes."""

PEERS: Final = "peers"
"""Machines find each other by configured peers."""

Whom = str | Iterable[str]
"""Machines, by name or by region."""


@dataclass(slots=True)
class Receipt:
    """The outcome of one write: ``waiting``, ``ok``, ``refused`` (with ``code``) or ``unknown``.

    ``result`` is the ``Committed`` of a write that was acknowledged.
    """

    outcome: str = "waiting"
    result: Any = None
    code: str = ""

    @property
    def ok(self) -> bool:
        """Whether the write was acknowledged."""
        return self.outcome == "ok"

    @property
    def returned(self) -> Any:
        """What the operation returned, such as the list with the entry that ``pop`` removed.

        ``None`` without an answer, and if an earlier attempt had done it.
        """
        results = self.result.results if self.result is not None else ()
        return next(iter(results), None)


class Stage(ABC):
    """The interface of scenarios. See the module. ``random`` is the scenario's random stream."""

    real: ClassVar[bool] = False
    """Whether the machines are real processes."""

    def __init__(self, seed: int, random: Random, tell: Callable[[str], None]) -> None:
        self.seed = seed
        self.random = random
        self.story: list[tuple[float, str]] = []
        self._tell = tell
        self._drawn: Counter[str] = Counter()

    # ------------------------------------------------------------------ building

    def settings(self, **settings: int) -> None:
        """Change settings of all machines, before there are any.

        Names are those of a plan's ``config``: the fields of ``WorldConfig``, and ``limits__…`` and
        ``sync__…`` for those of ``Limits`` and ``SyncConfig``.
        """
        self._refuse("settings")

    def allow_large_values(self, **settings: int) -> None:
        """Like ``settings``, with a node's default limits; ``traffic`` then counts bytes."""
        self.settings(**LARGE_VALUES | settings)

    def write_noise(self, machine: str, key: str, size: int) -> None:
        """Write a text of about so many letters that hardly compresses."""
        self.write(machine, key, noise(Random(key), size))

    @abstractmethod
    def regions(self, *names: str, machines: int = 1, by: str = PEERS) -> list[str]:
        """Add machines to regions (keys of ``region_latency.REGIONS``); return their names.

        A single machine has its region's name, several are numbered: ``eu-west-1``. ``by`` is how
        the machines find each other: by configured ``peers``, by the ``mesh``, or by another key of
        ``mesh.MESHES``: ``swift``, ``swift sealed``, ``lan sealed``.
        """

    @abstractmethod
    def start(self, *, topology: str = "mesh") -> None:
        """Start every machine and wait until all are members of one cluster.

        In a ``mesh`` each machine has all others as peers; in a ``ring`` the one before it; in a
        ``star`` the first machine. In ``hubs`` the first machines of all regions are peers, and
        each other machine has that of its region.
        """

    def start_regions(self, *names: str, machines: int = 1, by: str = PEERS) -> list[str]:
        """Call ``regions`` and ``start``; return the names of the machines."""
        added = self.regions(*names, machines=machines, by=by)
        self.start()
        return added

    @abstractmethod
    def add(self, name: str, region: str) -> None:
        """Add a machine to the running cluster, with all others as peers, and start it."""

    def add_short_lived(self, region: str) -> str:
        """Start a short-lived member, with the region's lasting ones as peers; return its name."""
        self._refuse("short-lived members")

    @property
    @abstractmethod
    def machines(self) -> list[str]:
        """The names of all machines, in the order of their creation."""

    @property
    @abstractmethod
    def now_s(self) -> float:
        """The age of the cluster, in seconds."""

    def named(self, whom: Whom) -> list[str]:
        """Return the names of these machines. Raises ``BadPlan`` for an unknown name."""
        found: list[str] = []
        for word in [whom] if isinstance(whom, str) else whom:
            meant = [word] if word in self.machines else self._in_region(word)
            if not meant:
                raise BadPlan(f"this stage has no machine or region {word}")
            found += [name for name in meant if name not in found]
        return found

    def others(self, whom: Whom) -> list[str]:
        """Return the names of all other machines."""
        named = self.named(whom)
        return [name for name in self.machines if name not in named]

    def _pairs(self, here: Whom, there: Whom | None) -> list[tuple[str, str]]:
        """Return all pairs of these machines and others, by default all others."""
        near = self.named(here)
        far = self.others(near) if there is None else self.named(there)
        return [(a, b) for a in near for b in far if a != b]

    def links_of(self, machine: str) -> list[list[str]]:
        """Return the links from a machine and then those to it, as the ``pairs`` of a ``fault``."""
        others = self.others(machine)
        return [[machine, other] for other in others] + [[other, machine] for other in others]

    @abstractmethod
    def _in_region(self, region: str) -> list[str]:
        """Return the names of a region's machines."""

    # ------------------------------------------------------------------ agents

    def load(
        self,
        workload: str = "mixed",
        *,
        rate_per_s: float = 10.0,
        for_s: float = 10.0,
        clients: int | None = None,
        on: Whom | None = None,
    ) -> None:
        """Let clients run a workload of ``workloads.WORKLOADS`` from now on.

        ``mixed`` is all of them but recordings. ``rate_per_s`` is the total rate. By default there
        are two clients per machine, on all machines.
        """
        names = mixed(workload)
        machines = self.named(on) if on is not None else self.machines
        clients = clients or 2 * len(machines)
        for name in names:
            continued = WORKLOADS[name].after(self._drawn[name])
            steps = continued.steps(
                self._random_for(name),
                clients,
                len(machines),
                int(for_s * SECOND_US),
                rate_per_s / len(names),
            )
            self._drawn[name] += len(steps)
            self._schedule(steps, machines, clients)

    def _random_for(self, workload: str) -> Random:
        """Return the random stream from which the next steps of a workload are drawn."""
        return self.random

    @abstractmethod
    def _schedule(self, steps: list[Step], machines: list[str], clients: int) -> None:
        """Let so many new clients perform steps on these machines, from now on."""

    @abstractmethod
    def do(self, machine: str, datatype: str, key: str, operation: str, *arguments: Any) -> Receipt:
        """Start one operation on a key of the space ``stage``. Does not wait."""

    def ask(self, machine: str, kind: str, **arguments: Any) -> Receipt:
        """Start one step of any kind that ``simulations.client`` lists. Does not wait."""
        self._refuse("single steps")

    @abstractmethod
    def reading(self, machine: str, key: str, datatype: str = "register") -> Reading:
        """Return the reading of a key of the space ``stage`` on a running machine."""

    def write(self, machine: str, key: str, value: Any) -> Receipt:
        """Write a register; see ``do``."""
        return self.do(machine, "register", key, "set", value)

    def read(self, machine: str, key: str, datatype: str = "register") -> Any:
        """Return the value of a key on a machine, ``None`` if it has none."""
        return self.reading(machine, key, datatype).value

    def has_committed(self, machine: str, stream: str, group: str, published: Receipt) -> bool:
        """Return whether a machine shows that a group has committed a published event."""
        cursor = (self.read(machine, stream, "stream") or {}).get("groups", {}).get(group)
        return bool(
            published.ok and cursor and Context.of(cursor).vector.covers(published.returned)
        )

    # ------------------------------------------------------------------ the network

    @abstractmethod
    def cut(self, whom: Whom, off: Whom | None = None) -> None:
        """Block all traffic between some machines and others, by default all others."""

    @abstractmethod
    def one_way(self, deaf: Whom, to: Whom | None = None) -> None:
        """Block traffic to some machines from others, but not the other way."""

    @abstractmethod
    def heal(self) -> None:
        """Restore all links."""

    @abstractmethod
    def links(self, whom: Whom, to: Whom | None = None, **wrong: float) -> None:
        """Impair links, both ways, until ``heal``.

        ``loss``, ``corrupt``, ``duplicate``, ``replay`` and ``reorder`` are probabilities.
        ``latency_ms``, ``jitter_ms`` and ``kib_per_s`` replace the link's values. ``clog_s`` holds
        all traffic back for so long.
        """

    def flap(self, whom: Whom, off: Whom | None = None, *, every_s: float, for_s: float) -> None:
        """Cut and heal links by turns for some time. Ends healed."""
        listed = self.named(whom)
        ends_s = self.now_s + for_s
        while self.now_s < ends_s - every_s / 2:
            self.cut(listed, off)
            self.run(every_s)
            self.heal()
            self.run(every_s)

    # ------------------------------------------------------------------ machines

    @abstractmethod
    def crash(self, whom: Whom, *, silent: bool = False) -> None:
        """Kill processes, which lose unsynced data. ``silent``: as in a power cut."""

    @abstractmethod
    def stop(self, whom: Whom) -> None:
        """Stop processes cleanly."""

    @abstractmethod
    def restart(self, whom: Whom) -> None:
        """Start the machines that are down."""

    @abstractmethod
    def pause(self, whom: Whom) -> None:
        """Pause processes. Their connections stay open."""

    @abstractmethod
    def resume(self, whom: Whom) -> None:
        """Continue paused processes."""

    @abstractmethod
    def is_up(self, machine: str) -> bool:
        """Return whether a node runs on this machine."""

    # ------------------------------------------------------------------ the system

    def _refuse(self, what: str) -> NoReturn:
        """Refuse what only the simulator can do."""
        raise BadPlan(f"{what}: not possible with real processes; use the simulator")

    def fault(self, name: str, **arguments: Any) -> None:
        """Apply a fault of ``faults.FAULTS`` with its own arguments."""
        self._refuse(f"the fault {name}")

    def clock(self, whom: Whom, *, jump_s: float = 0.0, drift_ppm: int | None = None) -> None:
        """Set clocks forward or back, or let them run fast or slow."""
        self._refuse("setting clocks")

    def correct_clock(self, whom: Whom) -> None:
        """Let clocks show true time again."""
        self._refuse("setting clocks")

    def disk(
        self,
        whom: Whom,
        *,
        full: bool | None = None,
        fails: float | None = None,
        slow: int | None = None,
    ) -> None:
        """Make disks full, fail this share of all syncs, or be this many times slower."""
        self._refuse("breaking disks")

    def mend_disks(self) -> None:
        """Remove all faults of disks."""
        self._refuse("mending disks")

    def backup(self, machine: str) -> None:
        """Keep a copy of a machine's durable data."""
        self._refuse("copying stores")

    def restore(self, machine: str, *, hidden: bool = False) -> None:
        """Replace a machine's store by its last backup, and start it.

        A node detects a copied folder. With ``hidden``, the whole disk is set back, which only its
        peers can detect.
        """
        self._refuse("restoring stores")

    def clone(self, machine: str, name: str, *, hidden: bool = False) -> None:
        """Copy a machine's disk to a new machine, and start that."""
        self._refuse("cloning machines")

    @abstractmethod
    def evict(self, victim: str, *, by: str, forced: bool = False) -> None:
        """Let a machine propose to evict another one. The evicted node keeps running."""

    def retire(self, whom: Whom) -> None:
        """Let members retire; each machine is removed when that ends, or after a grace period."""
        self._refuse("retiring")

    def remove(self, whom: Whom) -> None:
        """Kill machines and destroy their disks. They never return."""
        self._refuse("removing machines")

    def rejoin(self, whom: Whom) -> None:
        """Let evicted machines join the cluster that evicted them, like ``crdtmem rejoin``."""
        self._refuse("rejoining")

    def upgrade(self, whom: Whom, version: int = 2) -> None:
        """Restart machines with a program that speaks the protocol versions from 1 to ``version``.

        Version 2 is that of the next program: its frames cannot be parsed by version 1. With 1,
        machines return to the current program.
        """
        self._refuse("another version of the program")

    # ------------------------------------------------------------------ looking

    @abstractmethod
    def replica_id(self, machine: str) -> int:
        """Return the current replica id of a running machine."""

    def members(self, machine: str) -> frozenset[int]:
        """Return the replica ids that a running machine counts as members."""
        self._refuse("looking at members")

    def stores(self, machine: str, key: str) -> bool:
        """Return whether a machine holds an entry of a register, also an expired one."""
        self._refuse("looking at expired entries")

    def token(self, machine: str) -> str:
        """Return the context of a running machine as it travels in an HTTP header."""
        self._refuse("looking at tokens")

    def is_writable(self, machine: str) -> bool:
        """Return whether a running machine is admitted, and accepts writes."""
        self._refuse("looking at admissions")

    def is_acknowledged(self, machine: str) -> bool:
        """Return whether a machine knows that all members hold all of its writes."""
        self._refuse("looking at acknowledgements")

    def shown(self, machine: str) -> list[str]:
        """Return the machines that a running machine's mesh considers alive."""
        self._refuse("a mesh")

    def gather(self) -> float:
        """Wait until every node's mesh lists exactly the running nodes; return the seconds.

        Raises ``LivenessViolation`` if it takes too long.
        """
        self._refuse("a mesh")

    @abstractmethod
    def alarms(self, name: str) -> int:
        """Return how often an alarm with this name was raised, on all machines."""

    @abstractmethod
    def reached(self, name: str) -> int:
        """Return how often a rare path was reached; 0 with real processes. See ``rare_paths``."""

    # ------------------------------------------------------------------ time

    @abstractmethod
    def run(self, seconds: float) -> None:
        """Let time pass."""

    @abstractmethod
    def wait_until(
        self, condition: Callable[[], bool], what: str, *, within_s: float = 60.0
    ) -> float:
        """Let time pass until a condition holds; return the seconds.

        Raises ``LivenessViolation``, which names ``what``, if it takes longer than ``within_s``.
        """

    def converge(self, within_s: float = 60.0, *, whom: Whom | None = None) -> float:
        """Let time pass until all running machines are equal; return the seconds of the catch-up.

        Clients continue their work meanwhile. If their writes leave no moment of equality, the call
        ends after ``within_s``; the machines then have to hold what any of them held ``LAG_S``
        before. With new writes, the result is the time until all machines held the earlier ones.

        Raises ``LivenessViolation`` if it takes too long.
        """
        names = self.machines if whom is None else self.named(whom)
        first: list[CatchUp] = []
        recent: deque[CatchUp] = deque()

        def is_equal() -> bool:
            vectors, now_us = self._vectors_of(names), round(self.now_s * 1e6)
            for catch_up in *first, *recent:
                for name, vector in vectors.items():
                    catch_up.note(name, vector, now_us)
            recent.append(CatchUp(vectors, now_us))
            first[:] = first or [recent[0]]
            while len(recent) > 1 and recent[1].began_us <= now_us - LAG_S * 1e6:
                recent.popleft()
            return self._agree(names)

        try:
            took_s = self._await_agreement(is_equal, within_s)
        except LivenessViolation:
            keeps_up = bool(first) and not (first[0].behind or recent[0].behind)
            if not (keeps_up and recent[-1].target != recent[0].target):
                raise
            return (first[0].total_us or 0) / 1e6
        has_new_writes = recent[-1].target != first[0].target
        return first[0].total_us / 1e6 if has_new_writes and first[0].total_us else took_s

    def _await_agreement(self, condition: Callable[[], bool], within_s: float) -> float:
        return self.wait_until(condition, "convergence", within_s=within_s)

    @abstractmethod
    def _vectors_of(self, names: list[str]) -> dict[str, Mapping[int, int]]:
        """Return the version vector of each running machine among these."""

    @abstractmethod
    def _agree(self, names: list[str]) -> bool:
        """Return whether the running machines among these are equal."""

    def agree(self, within_s: float = 60.0) -> None:
        """Let all running machines converge, and say how long it took."""
        took_s = self.converge(within_s)
        self.say(f"all agree after {took_s:.1f} s")

    # ------------------------------------------------------------------ telling

    def say(self, text: str) -> None:
        """Add a line to the scenario's story, in the output and in the picture."""
        self.story.append((self.now_s, text))
        self._tell(f"{self.now_s:9.1f} s  {text}")

    def expect(self, condition: bool, sentence: str) -> None:
        """Raise ``SafetyViolation`` unless a condition holds now; ``sentence`` states it."""
        if not condition:
            raise SafetyViolation("expectation", f"this does not hold: {sentence}")
        self.say(f"this holds: {sentence}")

    def expect_write(
        self, machine: str, key: str, value: Any, sentence: str, *, after_s: float
    ) -> None:
        """Write a register, let time pass, and ``expect`` that the write is acknowledged."""
        receipt = self.write(machine, key, value)
        self.run(after_s)
        self.expect(receipt.ok, sentence)

    def expect_value(
        self, whom: Whom, key: str, value: Any, sentence: str, *, datatype: str = "register"
    ) -> None:
        """``expect`` that each of some machines reads a value under a key."""
        for machine in self.named(whom):
            self.expect(self.read(machine, key, datatype) == value, f"on {machine}, {sentence}")


# ---------------------------------------------------------------------- scenarios


def mixed(workload: str) -> list[str]:
    """Return the workloads that this name stands for. Raises ``BadPlan``."""
    if workload == "mixed":
        return [name for name, item in WORKLOADS.items() if item.is_mixed and not item.needs]
    if workload not in WORKLOADS:
        raise BadPlan(f"there is no workload {workload}; known are {', '.join(WORKLOADS)}")
    return [workload]


@dataclass(frozen=True, slots=True)
class Scenario:
    """A scenario: its function, and what a file sets beside it. ``about`` is the docstring."""

    name: str
    title: str
    about: str
    play: Callable[[Stage], None] = field(repr=False)
    seed: int = 7
    slow: bool = False
    simulator_only: str = ""
    real_pace: float = 0.1


def scenario(title: str, **settings: Any) -> Callable[[Callable[[Stage], None]], Scenario]:
    """Return a decorator that turns a function into a ``Scenario``.

    ``settings`` may be ``seed``, ``slow``, ``simulator_only`` and ``real_pace``.
    """

    def made(play: Callable[[Stage], None]) -> Scenario:
        return Scenario(play.__name__, title, inspect.getdoc(play) or "", play, **settings)

    return made
