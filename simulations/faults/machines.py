"""Faults of clocks, processes and memory: wrong clocks, crashes, pauses, lost entries.

A process may die between two steps that belong together, or pause and continue as if no time had
passed. Besides crashes at a time there are crashes after a number of effects, which fall between
any two of them.

Every machine that a fault took down starts again.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.snapshot import SnapshotHeader
from crdtmem.crdt.table import State
from crdtmem.crdt.units import DAY_US
from crdtmem.replica.install_snapshot import Installation, Kind
from simulations.faults.base import (
    Arguments,
    Downtime,
    Fault,
    Impairment,
    OfOneMachine,
    Shape,
    cut_off,
    later,
    machines_named,
)
from simulations.node import Machine
from simulations.world import SECOND, World


class Skew(OfOneMachine):
    """A clock that is set to a wrong time."""

    name = "skew"
    kind = "clock"
    about = "a clock is set forward or back, by milliseconds to days"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machine and the shift."""
        by_us = int(1_000 * (30 * DAY_US // 1_000) ** random.random())
        return {"machine": shape.one(random), "by_us": random.choice((-1, 1)) * by_us}

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Shift the clock."""
        machine.clock.jump(int(arguments["by_us"]))
        world.note("skew", machine.name, number=int(arguments["by_us"]))


class Jumps(OfOneMachine):
    """A clock that jumps back and forth."""

    name = "jumps"
    kind = "clock"
    about = "a clock jumps back and forth"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machine, the interval and the jumps."""
        return {
            "machine": shape.one(random),
            "every_us": shape.duration_us(random),
            "jumps_us": [
                random.choice((-1, 1)) * int(1_000 * 1_000_000 ** random.random())
                for _ in range(random.randint(2, 8))
            ],
        }

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Schedule the jumps."""
        for number, by_us in enumerate(arguments["jumps_us"]):
            later(world, number * int(arguments["every_us"]), machine.clock.jump, by_us)


class Drift(OfOneMachine):
    """A clock that runs fast or slow."""

    name = "drift"
    kind = "clock"
    about = "a clock runs up to a fifth too fast or too slow"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machine and the drift."""
        parts = int(10 * 20_000 ** random.random())
        return {"machine": shape.one(random), "ppm": random.choice((-1, 1)) * parts}

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Change the clock's rate."""
        machine.clock.drift(int(arguments["ppm"]))


class Crash(Downtime):
    """A process that dies."""

    name = "crash"
    kind = "process"
    about = "a process dies without its last sync, and starts again later"

    def draw_more(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw whether its peers are notified."""
        return {"silent": random.random() < 0.3}

    def take_down(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Crash the machine."""
        machine.crash(silent=bool(arguments["silent"]))


class Die(Downtime):
    """A process that dies between two effects."""

    name = "die"
    kind = "process"
    about = "a process dies between two effects"

    def draw_more(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the number of effects."""
        return {"effects": int(300 ** random.random()) - 1}

    def take_down(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Let the machine crash after some more effects."""
        if machine.up:
            machine.crash_after_effects = int(arguments["effects"])


class CrashLoop(OfOneMachine):
    """A process that dies again and again."""

    name = "crash_loop"
    kind = "process"
    about = "a process dies soon after each of several starts"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machine, the number of crashes and the interval."""
        return {
            "machine": shape.one(random),
            "times": random.randint(2, 8),
            "every_us": int(5_000 * 400 ** random.random()),
        }

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Schedule crashes and starts by turns."""
        every_us = int(arguments["every_us"])
        for number in range(int(arguments["times"])):
            later(world, number * every_us, machine.crash)
            world.kernel.after(number * every_us + every_us // 8, machine.start)


class Stop(Downtime):
    """A process that stops cleanly."""

    name = "stop"
    kind = "process"
    about = "a process stops cleanly, and starts again later"

    def take_down(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Stop the machine."""
        machine.stop()


class Pause(Impairment):
    """A paused process."""

    name = "pause"
    kind = "process"
    about = "a process stands still, then continues"

    def begin(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Pause the process."""
        machine.pause()

    def end(self, world: World, machine: Machine) -> None:
        """Continue the process."""
        machine.resume()


class Freeze(OfOneMachine):
    """A process that stands still for seconds, and hears its clients before its peers."""

    name = "freeze"
    kind = "process"
    about = "a process stands still until its clients have left, and wakes before its links do"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machine, the time that it stands still, and the delay of its links."""
        return {
            "machine": shape.one(random),
            "for_us": random.randrange(SECOND, 6 * SECOND),
            "cut_us": random.choice((0, 100_000, 3 * SECOND)),
        }

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Pause the process and cut it off; schedule the end of both."""
        for_us, cut_us = int(arguments["for_us"]), int(arguments["cut_us"])
        machine.pause()
        world.kernel.after(for_us, machine.resume)
        cut_off(world, [machine.name], for_us + cut_us)


FREEZES: Final[tuple[Fault, ...]] = (Freeze(),)

MACHINES: Final[tuple[Fault, ...]] = (
    Skew(), Jumps(), Drift(), Crash(), Die(), CrashLoop(), Stop(), Pause(),
)  # fmt: skip


_ATTEMPTS: Final = 400
_RETRY_S: Final = 0.25


class LittleMemory(Impairment):
    """A machine with less memory than the others."""

    name = "little_memory"
    kind = "memory"
    about = "a machine has memory for a few entries only"

    def draw_more(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the limit."""
        return {"bytes": int(1_000 * 2 ** (4 * random.random()))}

    def begin(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Limit the memory."""
        machine.memory.limit(int(arguments["bytes"]))

    def end(self, world: World, machine: Machine) -> None:
        """Lift the limit."""
        machine.memory.limit(0)


class LostEntry(Fault):
    """An entry that one replica has lost.

    A lost entry, as by a defect of program or hardware, tests the repair, which nothing else
    triggers. The entry is removed from memory and, with a correction, from the store. This happens
    once the world has healed and converged, so that the entry is the only difference.

    All replicas must hold the entry, so that they can restore it. Only registers without a lifetime
    are affected, since nothing else depends on them meanwhile.
    """

    name = "lost_entry"
    kind = "memory"
    about = "one replica loses an entry from memory and store"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machine and the entry."""
        return {"machine": shape.one(random), "which": random.randrange(1 << 16)}

    def apply(self, world: World, arguments: Arguments) -> None:
        """Wait until the world has healed and converged, then remove the entry."""
        world.kernel.after(SECOND, self._wait, world, world.heals, arguments, _ATTEMPTS)

    def _wait(self, world: World, heals: int, arguments: Arguments, attempts_left: int) -> None:
        if world.heals > heals:
            attempts_left -= 1
            if _is_at_rest(world):
                for machine in machines_named(world, arguments["machine"]):
                    self._take(world, machine, int(arguments["which"]))
                return
        if attempts_left:
            world.after(_RETRY_S, self._wait, world, heals, arguments, attempts_left)

    def _take(self, world: World, machine: Machine, which: int) -> None:
        executor = machine.executor
        dots = _candidates(machine)
        if executor is None or not dots:
            return
        dot, engine = dots[which % len(dots)], executor.engine
        vector = engine.state.vector
        empty_state = State(engine.state.shapes)
        empty_state.vector = vector.copy()
        loss = Installation(
            Kind.CORRECTION, SnapshotHeader(vector.copy()), empty_state, dropped={dot}
        )
        world.sometimes("an entry lost, to be repaired")
        world.harmed(machine, f"lost entry {dot}")
        machine.enter(lambda: executor.attempt(lambda: engine.install(loss, executor.steady_us())))


def _is_at_rest(world: World) -> bool:
    """Return whether all nodes run, are writable and hold the same."""
    machines = list(world.machines.values())
    if not all(machine.up and machine.replica.writable for machine in machines):
        return False
    held = {(str(m.engine.state.vector), m.engine.state.digest()) for m in machines}
    tips = {str(sorted(machine.replica.tips.items())) for machine in machines}
    return len(machines) > 1 and world.converged() and len(held) == len(tips) == 1


def _candidates(machine: Machine) -> list[int]:
    """Return the dots of the entries that may be removed, sorted."""
    return sorted(
        dot
        for table, _, _, (dot, _, stamp) in machine.engine.state.entries()
        if table.datatype == REGISTER
        and table.space != SYSTEM_SPACE
        and stamp.expires_at_us is None
    )


MEMORY: Final[tuple[Fault, ...]] = (LittleMemory(), LostEntry())
