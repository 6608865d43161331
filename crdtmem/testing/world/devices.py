"""The wall clock and the disk of a simulated machine, with their faults."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random
from typing import Final

from crdtmem.errors import StoreError, StoreFailed, StoreFull
from crdtmem.store.memory_disk import FaultPlan, MemoryDisk
from crdtmem.testing.world.event_heap import EventHeap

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

    def __init__(self, kernel: EventHeap, offset_us: int = 0, drift_ppm: int = 0) -> None:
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
