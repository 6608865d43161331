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
from typing import Any, Final

from crdtmem.crdt.limits import Limits
from crdtmem.engine import Engine
from crdtmem.membership.node_info import EVICT_AFTER_US, MOST_AWAY, REMOVE_AFTER_US
from crdtmem.replica.effects import Alarm
from crdtmem.replica.packer import OVERSHOOT_BYTES
from crdtmem.replica.replica import Replica
from crdtmem.replication.session import SyncConfig
from crdtmem.runtime.executor import Executor
from crdtmem.runtime.history_cuts import RETENTION_US
from crdtmem.store.memory import MemoryStore
from crdtmem.testing.world.devices import Device
from crdtmem.testing.world.network import Network, Stream
from crdtmem.testing.world.trace import Trace
from gossip.config import LAN, LOCAL, WAN, Config
from simulations.clock_records import Contacts, RecordedClock
from simulations.kernel import Kernel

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
    A short-lived member is away after a silence of ``evict_after_us``. It is removed after a
    further ``remove_after_us``, or if more than ``most_away`` are away.
    ``buffer_bytes`` limits the unsent bytes on one stream.
    Nodes pack tables only if ``unpacked_bytes`` is set: then also at random, after
    ``packing_percent`` of all calls, and within a call beyond an excess of ``overshoot_bytes``.
    ``traffic_percent`` limits the bytes that a node may receive: see ``checkers.traffic``.
    With ``seals_streams``, replication is encrypted, and has the record sizes of real nodes.
    """

    sync_us: int = 1_000
    linger_us: int = 0
    checkpoint_bytes: int = 1 << 16
    sync_log_bytes: int = 1 << 18
    retention_us: int = RETENTION_US
    is_deadline: bool = False
    fetches_history: bool = True
    evict_after_us: int = EVICT_AFTER_US
    remove_after_us: int = REMOVE_AFTER_US
    most_away: int = MOST_AWAY
    buffer_bytes: int = 1 << 22
    unpacked_bytes: int | None = None
    packing_percent: int = 0
    overshoot_bytes: int = OVERSHOOT_BYTES
    traffic_percent: int = 0
    seals_streams: bool = False
    limits: Limits = SMALL_LIMITS
    sync: SyncConfig = field(default_factory=lambda: SyncConfig(credit_bytes=1 << 20))


NODE_DEFAULTS: Final = WorldConfig(
    checkpoint_bytes=64 << 20, sync_log_bytes=256 << 20, buffer_bytes=24 << 20,
    limits=Limits(), sync=SyncConfig(), seals_streams=True,
)  # fmt: skip
"""The settings of a node that has no configuration."""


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
        self.overhead_bytes: Counter[str] = Counter()
        """By receiving machine, the bytes of probes, acknowledgements and frame headers."""
        self.meter: Callable[[Stream, int, int], None] | None = None
        """Gets the stream, the message's code and the size of all that a connection writes."""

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
        self.clock = RecordedClock(world.kernel)
        self.contacts = Contacts()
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
    def unproven(self) -> int:
        """Return how many streams that this machine has dialled wait for the peer's proof."""

    @abstractmethod
    def hang_up(self, replicas: Iterable[int]) -> None:
        """Close the streams with these replicas."""


class Crashed(BaseException):
    """Ends the handling of effects at the point where a fault crashes the machine."""
