"""Faults of whole systems: lost regions, long absences, old backups, clones, evictions.

In practice, operators and platforms cause most data loss: a backup restored over a live store, a
machine cloned with its identity, an evicted node that returns, or an upgrade that stops half-way.
Each fault does the same as such an operator or platform.

A store is set back only if other members hold the data that this removes. At the end, every machine
runs.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

from crdtmem.store.memory_disk import MemoryDisk
from simulations.faults.base import (
    Arguments,
    Downtime,
    Fault,
    OfOneMachine,
    Shape,
    cut_off,
    is_held_elsewhere,
    later,
    machines_named,
    restart_later,
)
from simulations.node import Machine
from simulations.operators import cut_log, evict
from simulations.world import World

_MOST_MACHINES: Final = 12


class RegionLoss(Fault):
    """A region without power."""

    name = "region_loss"
    kind = "system"
    about = "all machines of a region lose power at once, and return much later"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the region."""
        region = shape.regions[shape.one(random)]
        return {"region": region, "for_us": shape.duration_us(random)}

    def apply(self, world: World, arguments: Arguments) -> None:
        """Crash all machines of the region."""
        for machine in list(world.machines.values()):
            if machine.region == arguments["region"]:
                machine.crash(silent=True)
                restart_later(world, machine, int(arguments["for_us"]))


class Absence(OfOneMachine):
    """A long absence of one machine."""

    name = "absence"
    kind = "system"
    about = "a machine is away until its peers have cut their logs, and needs a snapshot"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machine, and a duration of most of the safety phase."""
        for_us = int(shape.safety_us * random.uniform(0.4, 0.95))
        return {"machine": shape.one(random), "for_us": for_us}

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Stop the machine, and cut the logs of the others before it returns."""
        for_us = int(arguments["for_us"])
        machine.stop()
        later(world, for_us * 9 // 10, self._cut_logs, world, machine)
        restart_later(world, machine, for_us)

    def _cut_logs(self, world: World, absent: Machine) -> None:
        for machine in world.up():
            if machine is not absent:
                cut_log(machine)


class RestoredBackup(OfOneMachine):
    """A store that is set back to a backup."""

    name = "restored_backup"
    kind = "system"
    about = "a copy of a store replaces the live one later"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machine, the age of the backup, and the downtime."""
        return {
            "machine": shape.one(random),
            "age_us": shape.duration_us(random),
            "for_us": shape.duration_us(random) // 4,
            "hidden": random.random() < 0.3,
        }

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Copy the store now, and restore the copy later."""
        backup = machine.device.disk.copy()
        age_us = int(arguments["age_us"])
        later(world, age_us, self._restore, world, machine, backup, arguments)

    def _restore(
        self, world: World, machine: Machine, backup: MemoryDisk, arguments: Arguments
    ) -> None:
        if not machine.up:
            return
        is_replicated = is_held_elsewhere(world, machine)
        machine.crash()
        if is_replicated:
            # Hidden: the mark is set back as well, as in a snapshot of a virtual machine.
            machine.device.disk.restore(backup, with_mark=bool(arguments.get("hidden")))
            world.sometimes("a backup restored")
            world.harmed(machine, "restored")
        restart_later(world, machine, int(arguments["for_us"]))


class Clone(OfOneMachine):
    """A machine that runs twice."""

    name = "clone"
    kind = "system"
    about = "a store is copied to another machine, and both run"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machine, and whether the copy can detect that it is one."""
        return {"machine": shape.one(random), "hidden": random.random() < 0.3, "apart_us": 0}

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Copy the machine's disk to a new one, and start that."""
        name = f"{machine.name}-copy"
        if name in world.machines or len(world.machines) >= _MOST_MACHINES:
            return
        copy = world.add(name, machine.region)
        copy.configure_peers([machine.name, *machine.known])
        world.sometimes("a store cloned")
        copy_disk(world, machine, copy, hidden=bool(arguments.get("hidden")))
        if arguments.get("apart_us"):
            self._part(world, machine, copy, int(arguments["apart_us"]))
        copy.start()

    def _part(self, world: World, machine: Machine, copy: Machine, for_us: int) -> None:
        """Connect half of the other machines to the original only, and half to the copy."""
        others = [name for name in world.machines if name not in (machine.name, copy.name)]
        near, far = [machine.name, *others[::2]], [copy.name, *others[1::2]]
        world.network.cut(near, far)
        world.kernel.after(for_us, world.network.heal, near, far)


class LostDisk(Downtime):
    """A machine that lost its disk."""

    name = "lost_disk"
    kind = "system"
    about = "a machine returns with an empty disk"

    def take_down(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Remove the disk, if other members hold its data."""
        if machine.up:
            is_replicated = is_held_elsewhere(world, machine) and self._is_only_one(world, machine)
            machine.crash()
            # Without peers, the machine would found another cluster.
            if is_replicated and machine.known:
                replace_disk(world, machine)

    def _is_only_one(self, world: World, machine: Machine) -> bool:
        """Return whether all others are members, as a node that joins needs one."""
        others = [other for other in world.machines.values() if other is not machine]
        return all(other.up and other.replica.writable for other in others)


class Join(Fault):
    """A new machine."""

    name = "join"
    kind = "system"
    about = "a new machine joins the cluster"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the region."""
        return {"region": shape.regions[shape.one(random)]}

    def apply(self, world: World, arguments: Arguments) -> None:
        """Add a machine and start it."""
        known = world.lasting()
        if len(world.machines) < _MOST_MACHINES:
            name = f"joined-{len(world.machines) + len(world.former)}"
            machine = world.add(name, str(arguments["region"]))
            machine.configure_peers(known)
            machine.start()


class Evict(OfOneMachine):
    """An evicted member that returns."""

    name = "evict"
    kind = "system"
    about = "a running, unreachable or dead member is evicted, and returns later"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the evicted machine, its state, and the machines that evict it."""
        return {
            "machine": shape.one(random),
            "by": shape.some(random),
            "condition": random.choice(("running", "isolated", "down")),
            "after_us": shape.duration_us(random) // 4,
            "for_us": shape.duration_us(random),
        }

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Bring the machine into that state, and evict it a little later."""
        if not machine.up:
            return
        replica = machine.engine.replica_id
        after_us, for_us = int(arguments["after_us"]), int(arguments["for_us"])
        if arguments["condition"] == "down":
            machine.crash(silent=True)
            restart_later(world, machine, after_us + for_us)
        elif arguments["condition"] == "isolated":
            cut_off(world, [machine.name], after_us + for_us)
        later(world, after_us, self._evict, world, machine.name, replica, arguments)

    def _evict(self, world: World, victim: str, replica: int, arguments: Arguments) -> None:
        for operator in machines_named(world, arguments["by"]):
            if operator.name != victim and operator.up and not operator.paused:
                evict(operator, replica)


class Upgrade(Fault):
    """A cluster of two versions."""

    name = "upgrade"
    kind = "system"
    about = "some machines restart with the next version, or with the old one again"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machines, the interval, and the versions that the new program speaks."""
        return {
            "machines": shape.some(random),
            "every_us": shape.duration_us(random) // 2,
            "down_us": shape.duration_us(random) // 8,
            "speaks": random.choice(([1, 2], [1, 2], [1, 2], [2, 2], [1, 1])),
        }

    def apply(self, world: World, arguments: Arguments) -> None:
        """Restart the machines one after another."""
        for number, machine in enumerate(machines_named(world, arguments["machines"])):
            at_us = number * int(arguments["every_us"])
            later(world, at_us, self._upgrade, world, machine, arguments)

    def _upgrade(self, world: World, machine: Machine, arguments: Arguments) -> None:
        lowest, highest = arguments["speaks"]
        machine.stop()
        machine.protocol_versions = (lowest, highest)
        world.note("upgrade", machine.name, number=highest)
        restart_later(world, machine, int(arguments["down_us"]))


def copy_disk(world: World, original: Machine, copy: Machine, *, hidden: bool) -> None:
    """Give a new machine the store of another; if ``hidden``, it cannot tell that it is a copy."""
    copy.device.disk.restore(original.device.disk.copy(), with_mark=hidden)
    if hidden:
        copy.device.disk.inode = original.device.disk.inode
    world.harmed(copy, "restored")


def replace_disk(world: World, machine: Machine) -> None:
    """Replace the disk of a machine that is down by an empty one."""
    machine.device.disk = MemoryDisk(inode=machine.device.disk.inode + 1_000_000)
    world.sometimes("a disk replaced by an empty one")
    world.harmed(machine, "lost disk")


SYSTEM: Final[tuple[Fault, ...]] = (
    RegionLoss(), Absence(), RestoredBackup(), Clone(), LostDisk(), Join(), Evict(),
    Upgrade(),
)  # fmt: skip
