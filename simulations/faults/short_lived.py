"""Members that go: short-lived ones in several ways, and lasting ones by retirement.

A platform removes a pod with its disk, whatever only that disk holds. So unlike all other faults,
``short_lived`` may destroy acknowledged writes; the checker ``acknowledged`` knows which ones.
"""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any, Final

from simulations.faults.base import (
    Arguments,
    Fault,
    Shape,
    cut_off,
    later,
    machines_named,
    restart_later,
)
from simulations.node import Machine
from simulations.operators import add_short_lived, retire, terminate
from simulations.world import World

_ENDS: Final = ("retires", "retires", "killed", "loses power", "restarts", "stays")


class ShortLived(Fault):
    """Some short-lived members of one region."""

    name = "short_lived"
    kind = "system"
    about = "short-lived members join, and then retire, die or return, some of them cut off"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw their peers, their ends, and the time for which they are cut off around the end."""
        return {
            "peers": shape.some(random),
            "ends": random.choices(_ENDS, k=random.randint(1, 3)),
            "for_us": random.randrange(shape.safety_us // 4),
            "cut_us": random.choice((0, random.randrange(shape.safety_us))),
        }

    def apply(self, world: World, arguments: Arguments) -> None:
        """Start the members in the region of their first peer, and schedule their ends."""
        peers = [name for name in arguments["peers"] if name in world.machines]
        if not peers:
            return
        for_us, cut_us = int(arguments["for_us"]), int(arguments["cut_us"])
        names = []
        for end in arguments["ends"]:
            machine = add_short_lived(world, world.machines[peers[0]].region, peers)
            later(world, for_us + cut_us // 8, self._end, world, machine, end)
            names.append(machine.name)
        if cut_us:
            later(world, for_us, cut_off, world, names, cut_us)

    def _end(self, world: World, machine: Machine, end: str) -> None:
        if end == "retires":
            terminate(world, machine)
        elif end == "restarts":
            machine.crash()
            down_us = machine.random.randrange(2 * world.config.evict_after_us)
            world.kernel.after(down_us, machine.start)
        elif end != "stays":
            machine.crash(silent=end == "loses power")
            world.remove(machine)


class Retirement(Fault):
    """Lasting members that retire at the same moment, possibly all of them."""

    name = "retirement"
    kind = "system"
    about = "some or all lasting members retire at once, and their stores join again later"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machines, and the time until they start again."""
        machines = random.sample(shape.machines, random.randint(1, len(shape.machines)))
        return {"machines": machines, "for_us": shape.duration_us(random)}

    def apply(self, world: World, arguments: Arguments) -> None:
        """Begin the retirements."""
        for machine in machines_named(world, arguments["machines"]):
            retire(world, machine, partial(self._ended, world, machine, int(arguments["for_us"])))

    def _ended(self, world: World, machine: Machine, for_us: int, has_retired: bool) -> None:
        if has_retired:
            machine.stop()
            restart_later(world, machine, for_us)


SHORT_LIVED: Final[tuple[Fault, ...]] = (ShortLived(), Retirement())
