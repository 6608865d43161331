"""What the machines of a simulated world share, and what each has without its node.

``Environment`` holds time, network, settings and trace, and passes events to the watchers.
``Computer`` is a machine without its node: disk, clock and files. Executor and mesh of a node see
only these two. ``simulations.world`` adds the machines with their nodes.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any, Final

from crdtmem.crdt.limits import Limits
from crdtmem.engine import Engine
from crdtmem.errors import StoreError, StoreFailed, StoreFull
from crdtmem.replica.effects import Alarm
from crdtmem.replica.packer import OVERSHOOT_BYTES
from crdtmem.replica.replica import Replica
from crdtmem.runtime.executor import Executor
from crdtmem.runtime.history_cuts import RETENTION_US
from crdtmem.store.memory import MemoryStore
from crdtmem.store.memory_disk import FaultPlan, MemoryDisk
from crdtmem.sync.session import SyncConfig
from gossip.config import LAN, LOCAL, WAN, Config
from simulations.kernel import Kernel
from simulations.network import Network
from simulations.trace import Trace

_MILLION: Final = 1_000_000


class Clock:
    """One machine's wall clock: ``offset_us`` ahead of true time, drifting by ``drift_ppm``.

    A node sees only its own wall clock. That is the true time plus an offset and a drift, and
    faults may change both at any moment. Timers count true elapsed time, as real ones do, so a jump
    of the wall clock neither fires nor delays them.

    A reading is a whole number of microseconds and never lies before 1970. Reading a clock changes
    nothing.
    """

    __slots__ = ("_kernel", "_since_us", "changes", "drift_ppm", "offset_us")

    def __init__(self, kernel: Kernel, offset_us: int = 0, drift_ppm: int = 0) -> None:
        self._kernel = kernel
        self._since_us = kernel.now_us
        self.offset_us = offset_us
        self.drift_ppm = drift_ppm
        # The number of changes by faults. After one, deadlines of this clock are not checked.
        self.changes = 0

    def now_us(self) -> int:
        """Return the shown time, in microseconds since 1970."""
        now_us = self._kernel.now_us
        shown_us = now_us + self.offset_us
        if self.drift_ppm:
            shown_us += (now_us - self._since_us) * self.drift_ppm // _MILLION
        return max(0, shown_us)

    def jump(self, by_us: int) -> None:
        """Set the clock forward, or back if ``by_us`` is negative."""
        self.offset_us += by_us
        self.changes += 1

    def drift(self, parts_per_million: int) -> None:
        """Set the rate of the clock from now on, without a jump."""
        self.offset_us = self.now_us() - self._kernel.now_us
        self._since_us = self._kernel.now_us
        self.drift_ppm = parts_per_million
        self.changes += 1


@dataclass(slots=True)
class DeviceFaults(FaultPlan):
    """Lasting faults of a device.

    ``fails`` is the probability that an fsync fails, ``survives`` the probability that its data is
    on the disk nevertheless.
    """

    random: Random = field(default_factory=lambda: Random(0))
    full: bool = False
    fails: float = 0.0
    survives: float = 0.5

    def next_sync(self) -> tuple[StoreError, bool] | None:
        """Return the fault of the current sync, if any, and whether its data survives."""
        planned = FaultPlan.next_sync(self)
        if planned is not None:
            return planned
        if self.full:
            return StoreFull("the disk is full", hint="free some space"), False
        if self.fails and self.random.random() < self.fails:
            failed = StoreFailed("fsync failed: EIO", hint="the store will be reopened")
            return failed, self.random.random() < self.survives
        return None


class Device:
    """The disk of one machine, with its speed and its faults.

    ``MemoryDisk`` is the data that survives a crash. ``MemoryStore``, the production store on it,
    holds the open transaction that a crash loses. Data that a sync reported as durable survives
    every crash, unless a fault says otherwise. Data of a failed sync may or may not survive; the
    seed decides.
    """

    def __init__(self, random: Random, inode: int, sync_us: int) -> None:
        self.random = random
        self.disk = MemoryDisk(inode=inode)
        self.faults = DeviceFaults(random=random)
        self.sync_us = sync_us
        self.slow = 1
        self.free_at_us = 0
        self.backups: list[MemoryDisk] = []

    def delay_us(self, now_us: int) -> int:
        """Return the time until the next request is done, its wait in the queue included."""
        takes_us = int(self.sync_us * self.slow * (0.5 + self.random.random()))
        self.free_at_us = max(now_us, self.free_at_us) + takes_us
        return self.free_at_us - now_us

    def back_up(self) -> None:
        """Keep a copy of the durable data."""
        self.backups.append(self.disk.copy())

    def restore(self, backup: MemoryDisk) -> None:
        """Replace the data by an older copy. The machine must be down."""
        self.disk.restore(backup)

    def rot(self, records: int) -> None:
        """Damage the last ``records`` records."""
        self.disk.tear(records)


SMALL_LIMITS: Final = Limits(
    key_bytes=256, value_bytes=1 << 14, batch_bytes=1 << 16, frame_bytes=1 << 20
)
"""Small limits, so that runs reach them."""


@dataclass(frozen=True, slots=True)
class WorldConfig:
    """Settings of all machines in a world. Times are in microseconds.

    ``sync_us`` is a disk's mean time for one fsync. ``linger_us`` is how long a commit waits for
    further writes. A checkpoint is written whenever the log has grown by ``checkpoint_bytes``; then
    the sync log is cut to ``sync_log_bytes``. ``retention_us`` and ``is_deadline`` are those of
    ``HistoryCuts``, and ``fetches_history`` is the setting ``history.fetch``.
    ``buffer_bytes`` limits the unsent bytes on one stream.
    Nodes pack tables only if ``unpacked_bytes`` is set: then also at random, after
    ``packing_percent`` of all calls, and within a call beyond an excess of ``overshoot_bytes``.
    ``traffic_percent`` limits the bytes that a node may receive: see ``checkers.traffic``.
    """

    sync_us: int = 1_000
    linger_us: int = 0
    checkpoint_bytes: int = 1 << 16
    sync_log_bytes: int = 1 << 18
    retention_us: int = RETENTION_US
    is_deadline: bool = False
    fetches_history: bool = True
    buffer_bytes: int = 1 << 22
    unpacked_bytes: int | None = None
    packing_percent: int = 0
    overshoot_bytes: int = OVERSHOOT_BYTES
    traffic_percent: int = 0
    limits: Limits = SMALL_LIMITS
    sync: SyncConfig = field(default_factory=lambda: SyncConfig(credit_bytes=1 << 20))


@dataclass(frozen=True, slots=True)
class MeshKind:
    """How the machines of a world find each other: constants of both pools, and encryption.

    ``settled_us`` is the time within which earlier events have taken full effect on liveness.
    """

    near: Config
    wide: Config
    settled_us: int
    sealed: bool = False


_SECOND: Final = 1_000_000
_SWIFT_WIDE: Final = replace(
    LAN,
    probe_timeout_us=_SECOND,
    gossip_to_dead_us=15 * _SECOND,
    push_pull_interval_us=15 * _SECOND,
    rejoin_interval_us=5 * _SECOND,
)
"""As fast as wide-area round trips allow, so that much happens in a short run."""

_SWIFT: Final = MeshKind(LOCAL, _SWIFT_WIDE, 30 * _SECOND)
_LAN: Final = MeshKind(LAN, WAN, 240 * _SECOND)
MESHES: Final = {
    "swift": _SWIFT,
    "lan": _LAN,
    "swift sealed": replace(_SWIFT, sealed=True),
    "lan sealed": replace(_LAN, sealed=True),
}
"""The kinds of mesh by name. A plan with configured peers names none."""


class Environment:
    """What all machines of a world share."""

    def __init__(
        self,
        seed: int,
        config: WorldConfig | None = None,
        *,
        keep: bool = False,
        mesh_kind: str = "",
    ) -> None:
        """``mesh_kind`` is a key of ``MESHES``, or empty where peers are configured."""
        self.kernel = Kernel(seed)
        self.mesh_kind = mesh_kind
        self.mesh_key = self.kernel.random("mesh/key").randbytes(32)
        self.trace = Trace(keep=keep)
        self.config = config or WorldConfig()
        self.network = Network(self.kernel, self.trace)
        self.watchers: list[Any] = []
        """Objects with the methods of ``world.Watcher``."""
        self.reached: Counter[str] = Counter()
        self.alarms: Counter[str] = Counter()

    def note(self, kind: str, lane: str, other: str = "", number: int = 0) -> None:
        """Add an event to the trace."""
        self.trace.note(self.kernel.now_us, kind, lane, other, number)

    def sometimes(self, name: str) -> None:
        """Count a rare path, which campaigns must reach: see ``rare_paths``."""
        self.reached[name] += 1

    def report(self, event: str, *details: Any) -> None:
        """Call the method ``event`` of each watcher: see ``world.Watcher``."""
        for watcher in self.watchers:
            getattr(watcher, event)(*details)

    def alarmed(self, machine: Computer, alarm: Alarm) -> None:
        """Count, record and report an alarm."""
        self.alarms[alarm.name] += 1
        self.note("alarm", machine.name, alarm.name)
        self.report("alarmed", machine, alarm)


class Computer(ABC):
    """One machine as its node sees it: disk, clock, and the process that runs on it."""

    def __init__(self, world: Environment, name: str, region: str, number: int) -> None:
        self.world = world
        self.name = name
        self.region = region
        self.random = world.kernel.random(f"machine/{name}")
        self.clock = Clock(world.kernel)
        self.device = Device(world.kernel.random(f"disk/{name}"), number, world.config.sync_us)
        self.store: MemoryStore | None = None
        self.executor: Executor | None = None
        # With a mesh: its seeds, the key ring's file, and a false name.
        self.seeds: list[str] = []
        self.ring = b""
        self.name_in_mesh = ""
        self.run_number = 0
        self.paused = False
        self.storing = 0
        # The number of calls of ``enter`` that have not returned: a caller's answer may make one.
        self.depth = 0
        self.crash_after_effects: int | None = None

    @property
    def up(self) -> bool:
        """Whether a node runs here."""
        return self.executor is not None

    @property
    def engine(self) -> Engine:
        """The current engine. Only while the node is up."""
        assert self.executor is not None, f"{self.name} is down"
        return self.executor.engine

    @property
    def replica(self) -> Replica:
        """The current replica. Only while the node is up."""
        return self.engine.replica

    def draw_id(self) -> int:
        """Return a new replica id."""
        return self.random.getrandbits(63) | 1

    def fire(self, executor: Executor, work: Callable[[], None]) -> None:
        """Run work that a process scheduled, unless that process has ended."""
        if self.executor is executor:
            self.enter(work)

    @abstractmethod
    def enter(self, work: Callable[[], None]) -> None:
        """Run work in the node. Everything that a node does happens within this call."""

    def before_effect(self) -> None:
        """Crash here if a fault has requested it: called before each effect of a node."""
        if self.crash_after_effects is not None:
            if self.crash_after_effects == 0:
                raise Crashed
            self.crash_after_effects -= 1

    @abstractmethod
    def dial(self, peer: str) -> None:
        """Open a stream to a machine, unless there is one."""

    @abstractmethod
    def hang_up(self, replicas: Iterable[int]) -> None:
        """Close the streams with these replicas."""


class Crashed(BaseException):
    """Ends the handling of effects at the point where a fault crashes the machine."""
