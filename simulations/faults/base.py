"""The base classes of faults, and helpers that they share.

A ``Fault`` has a name, a description, and two methods. ``draw`` returns random arguments as JSON
values, and ``apply`` causes the fault. Lasting faults end by themselves after ``for_us``. Arguments
name machines; names that a shrunk plan no longer has are ignored. Most faults affect one machine
for a while: it is down (``Downtime``) or impaired (``Impairment``).

``apply`` must work in every state of the world. ``heal_all`` must undo everything that a fault
leaves behind, except wrong clocks, which nothing may depend on. No fault destroys data that only
one disk holds, since no system could survive that: see ``is_held_elsewhere``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from simulations.node import Machine
from simulations.world import World

Arguments = Mapping[str, Any]

_SHORTEST_US: Final = 50_000
_TRIES: Final = 4


@dataclass(frozen=True, slots=True)
class Shape:
    """The part of a plan that faults need for drawing arguments."""

    machines: tuple[str, ...]
    regions: Mapping[str, str]
    safety_us: int

    def duration_us(self, random: Random) -> int:
        """Draw a duration: mostly short, at most half of the safety phase."""
        longest_us = max(_SHORTEST_US + 1, self.safety_us // 2)
        return int(_SHORTEST_US * (longest_us / _SHORTEST_US) ** random.random())

    def one(self, random: Random) -> str:
        """Draw a machine."""
        return random.choice(self.machines)

    def some(self, random: Random) -> list[str]:
        """Draw some machines: at least one, and not all if there are two."""
        most = max(1, len(self.machines) - 1)
        return random.sample(self.machines, random.randint(1, most))


class Fault(ABC):
    """One kind of fault. ``kind`` groups faults, such as those of the network."""

    name: str
    kind: str
    about: str

    @abstractmethod
    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the arguments of one fault of this kind."""

    @abstractmethod
    def apply(self, world: World, arguments: Arguments) -> None:
        """Cause the fault."""


class Lasting(Fault):
    """A fault that ends after ``for_us``."""

    def apply(self, world: World, arguments: Arguments) -> None:
        """Start the fault, and schedule its end."""
        self.strike(world, arguments)
        world.kernel.after(int(arguments["for_us"]), self.lift, world, arguments)

    @abstractmethod
    def strike(self, world: World, arguments: Arguments) -> None:
        """Start the fault."""

    @abstractmethod
    def lift(self, world: World, arguments: Arguments) -> None:
        """End the fault. Does nothing if it has ended."""


class OfOneMachine(Fault):
    """A fault of one ``machine``, by default for ``for_us``."""

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machine, further arguments, and the duration."""
        machine, more = shape.one(random), self.draw_more(random, shape)
        return {"machine": machine, **more, "for_us": shape.duration_us(random)}

    def draw_more(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw further arguments; by default there are none."""
        return {}

    def apply(self, world: World, arguments: Arguments) -> None:
        """Cause the fault, if its machine exists."""
        for machine in machines_named(world, arguments["machine"]):
            self.hit(world, machine, arguments)

    @abstractmethod
    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Cause the fault on a machine."""


class Downtime(OfOneMachine):
    """A machine goes down, and starts again after ``for_us``."""

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Take the machine down, and schedule its start."""
        self.take_down(world, machine, arguments)
        restart_later(world, machine, int(arguments["for_us"]))

    @abstractmethod
    def take_down(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """End the process, now or soon. It may be down already."""


class Impairment(OfOneMachine):
    """A machine is impaired for ``for_us``."""

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Start the fault, and schedule its end."""
        self.begin(world, machine, arguments)
        world.kernel.after(int(arguments["for_us"]), self._lift, world, machine.name)

    def _lift(self, world: World, name: str) -> None:
        """End the fault, unless the machine was removed meanwhile."""
        for machine in machines_named(world, name):
            self.end(world, machine)

    @abstractmethod
    def begin(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Start the fault on one machine."""

    @abstractmethod
    def end(self, world: World, machine: Machine) -> None:
        """End the fault on one machine. Does nothing if it has ended."""


def later(world: World, after_us: int, strike: Callable[..., None], *arguments: Any) -> None:
    """Schedule a further part of a fault, which is dropped if everything is healed before."""
    world.kernel.after(after_us, _strike, world, world.heals, strike, arguments)


def _strike(
    world: World, heals: int, strike: Callable[..., None], arguments: tuple[Any, ...]
) -> None:
    if world.heals == heals:
        strike(*arguments)


def machines_named(world: World, names: Any) -> list[Machine]:
    """Return the existing machines with these names, or with this name."""
    listed = [names] if isinstance(names, str) else names
    return [world.machines[name] for name in listed if name in world.machines]


def restart_later(world: World, machine: Machine, after_us: int) -> None:
    """Schedule a machine's start, with further attempts in case its disk fails."""
    for attempt in range(_TRIES):
        world.kernel.after(after_us << attempt, machine.start)


def cut_off(world: World, names: list[str], for_us: int) -> None:
    """Cut some machines off from all others for a while."""
    others = [name for name in world.machines if name not in names]
    world.network.cut(names, others)
    world.kernel.after(for_us, world.network.heal, names, others)


def is_held_elsewhere(world: World, machine: Machine) -> bool:
    """Return whether lasting members hold everything that a running machine has published.

    Only then may a fault destroy its data. Quarantined records exist on one machine only, so a
    machine that has any is spared.
    """
    if machine.device.disk.quarantine:
        return False
    # Only members count: a node that waits for admission may still have to start anew.
    members = [other for other in world.up() if other.replica.writable and not other.is_short_lived]
    vectors = [other.engine.state.vector for other in members if other is not machine]
    return all(
        any(vector.get(replica, 0) >= last for vector in vectors)
        for replica, last in machine.engine.state.vector.items()
    )
