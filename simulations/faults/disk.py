"""Faults of disks: slow, full, failing, lying, damaged, torn.

A replica may only acknowledge what its disk has confirmed, and must detect damaged data. Some
faults affect the device for a while. Others damage its contents while the machine is down.

Only data that other members hold is damaged or lost for good. Otherwise, the machine just crashes.
"""

from __future__ import annotations

from abc import abstractmethod
from contextlib import suppress
from random import Random
from typing import Any, Final

from crdtmem.errors import StoreError, StoreFailed
from crdtmem.runtime.executor import write_flight
from crdtmem.store.memory_disk import MemoryDisk
from simulations.faults.base import (
    Arguments,
    Downtime,
    Fault,
    Impairment,
    OfOneMachine,
    Shape,
    is_held_elsewhere,
    later,
    restart_later,
)
from simulations.node import Machine
from simulations.world import World

_ATTEMPTS: Final = 400
_RETRY_US: Final = 250


class SlowDisk(Impairment):
    """Slow syncs."""

    name = "slow_disk"
    kind = "disk"
    about = "each fsync takes up to five hundred times as long"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the factor as well."""
        factor = int(3 * 160 ** random.random())
        return {**super().draw(random, shape), "factor": factor}

    def begin(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Slow the disk down."""
        machine.device.slow = int(arguments["factor"])

    def end(self, world: World, machine: Machine) -> None:
        """Restore the disk's speed."""
        machine.device.slow = 1


class FullDisk(Impairment):
    """A disk without free space."""

    name = "full_disk"
    kind = "disk"
    about = "commits fail until there is space"

    def begin(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Fill the disk."""
        machine.device.faults.full = True
        world.note("disk full", machine.name)

    def end(self, world: World, machine: Machine) -> None:
        """Free the disk's space."""
        machine.device.faults.full = False
        world.note("disk mended", machine.name)


class FailingDisk(Impairment):
    """Syncs that fail, with or without having written the data."""

    name = "failing_disk"
    kind = "disk"
    about = "some fsyncs fail, with or without having written the data"

    def draw_more(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the probabilities of failure and of survival."""
        return {
            "fails": round(random.uniform(0.02, 0.9), 3),
            "survives": random.choice((0.0, 0.5, 1.0)),
        }

    def begin(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Let syncs fail."""
        machine.device.faults.fails = float(arguments["fails"])
        machine.device.faults.survives = float(arguments["survives"])
        world.note("disk fails", machine.name)

    def end(self, world: World, machine: Machine) -> None:
        """Let syncs succeed."""
        machine.device.faults.fails = 0.0
        world.note("disk mended", machine.name)


class AmbiguousSync(OfOneMachine):
    """One failed sync, whose data may have been written."""

    name = "ambiguous_sync"
    kind = "disk"
    about = "one fsync fails, and so do some attempts to reopen the store"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machine, whether the data survives, and how often reopening fails."""
        return {
            "machine": shape.one(random),
            "after": random.randint(0, 5),
            "survives": random.random() < 0.5,
            "reopens": random.randint(0, 3),
        }

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Prepare the failures."""
        faults = machine.device.faults
        failed = StoreFailed("fsync failed: EIO", hint="the store will be reopened")
        faults.fail_sync(
            failed, after=int(arguments["after"]), survives=bool(arguments["survives"])
        )
        for _ in range(int(arguments["reopens"])):
            faults.fail_reopen(StoreFailed("open failed: EIO", hint="try again"))


class _Harm(Downtime):
    """The machine crashes, its disk is damaged, and it starts again."""

    kind = "disk"
    what: str

    def draw_more(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the number of records."""
        return {"records": int(40 ** random.random())}

    def take_down(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Crash the machine, and damage its disk if other members hold the data."""
        if machine.up:
            is_replicated = is_held_elsewhere(world, machine)
            machine.crash()
            if is_replicated and self.harm(machine, arguments):
                world.sometimes(f"a disk harmed: {self.what}")
                world.harmed(machine, self.what)

    @abstractmethod
    def harm(self, machine: Machine, arguments: Arguments) -> bool:
        """Damage the disk; return false if there was nothing to damage."""


class Rot(_Harm):
    """Damaged records."""

    name = "rot"
    about = "the last records are damaged"
    what = "rot"

    def harm(self, machine: Machine, arguments: Arguments) -> bool:
        """Damage the last records."""
        disk = machine.device.disk
        count = min(int(arguments["records"]), len(disk.records))
        machine.device.rot(count)
        return bool(count)


class LostTail(_Harm):
    """A disk that lost synced records."""

    name = "lost_tail"
    about = "records vanish that the disk had reported as synced"
    what = "lost tail"

    def harm(self, machine: Machine, arguments: Arguments) -> bool:
        """Remove the last records."""
        disk = machine.device.disk
        count = min(int(arguments["records"]), _exposed(disk))
        if count:
            disk.lose_tail(count)
        return bool(count)


def _exposed(disk: MemoryDisk) -> int:
    """Return how many of the last records may vanish while the checkpoint stays.

    A disk loses its latest writes, so it keeps the records before its newest checkpoint.
    """
    held = disk.checkpoints[-1].after_ordinal if disk.checkpoints else 0
    return sum(record.ordinal > held for record in disk.records)


class RottenCheckpoint(_Harm):
    """A damaged checkpoint."""

    name = "rotten_checkpoint"
    about = "the newest checkpoint is damaged"
    what = "rot"

    def harm(self, machine: Machine, arguments: Arguments) -> bool:
        """Damage the newest checkpoint."""
        if not machine.device.disk.checkpoints:
            return False
        machine.device.disk.damage_checkpoint()
        return True


class TornWrite(OfOneMachine):
    """A crash in the middle of a write."""

    name = "torn_write"
    kind = "disk"
    about = "a machine dies during a commit, and the last record is half written"

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Wait for a commit, and crash the machine within it."""
        self._wait(world, machine, int(arguments["for_us"]), _ATTEMPTS)

    def _wait(self, world: World, machine: Machine, for_us: int, attempts_left: int) -> None:
        executor = machine.executor
        if executor is None or attempts_left == 0:
            return
        flight = executor.engine.replica.flight
        # While the store is being reopened, no commit is being written.
        writing = machine.storing and executor.broken is None and not machine.paused
        if not writing or flight is None or not flight.batches:
            later(world, _RETRY_US, self._wait, world, machine, for_us, attempts_left - 1)
            return
        store, disk = machine.store, machine.device.disk
        assert store is not None
        before = len(disk.records)
        machine.crash_with(lambda: _tear(store, flight, executor.date_us(), disk, before))
        world.sometimes("a torn write")
        restart_later(world, machine, for_us)


def _tear(store: Any, flight: Any, now_us: int, disk: Any, before: int) -> None:
    """Write a commit, then damage the second half of its last record."""
    # Another fault may fail this write, and the data may be on the disk nevertheless.
    with suppress(StoreError):
        write_flight(store, flight, now_us)
    if len(disk.records) > before:
        disk.tear(1)


DISKS: Final[tuple[Fault, ...]] = (
    SlowDisk(), FullDisk(), FailingDisk(), AmbiguousSync(), Rot(), LostTail(),
    RottenCheckpoint(), TornWrite(),
)  # fmt: skip


def mend_disk(machine: Machine) -> None:
    """End all lasting faults of a disk."""
    machine.device.slow = 1
    faults = machine.device.faults
    faults.full, faults.fails = False, 0.0
    machine.packing.shelf.is_full, machine.packing.shelf.fails = False, 0.0
    faults.syncs.clear()
    faults.reopens.clear()
