"""Faults of the shelf, on which a node keeps the chunks of its packed tables.

The shelf holds only copies of what the store holds. So a full shelf costs memory, a failed read
ends the process, and neither may lose data. In a world that does not pack they change nothing.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

from simulations.faults.base import Arguments, Fault, Impairment, Shape
from simulations.node import Machine
from simulations.world import World


class FullShelf(Impairment):
    """A shelf without free space."""

    name = "full_shelf"
    kind = "shelf"
    about = "the disk under the packed tables takes no more chunks"

    def begin(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Fill the shelf."""
        machine.packing.shelf.is_full = True

    def end(self, world: World, machine: Machine) -> None:
        """Free the shelf's space."""
        machine.packing.shelf.is_full = False


class FailingShelf(Impairment):
    """Reads of chunks that fail."""

    name = "failing_shelf"
    kind = "shelf"
    about = "some reads of packed tables fail, and the node is started again"

    def draw_more(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the probability of a failure."""
        return {"fails": random.choice((0.02, 0.2, 1.0))}

    def begin(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Let reads fail."""
        machine.packing.shelf.fails = float(arguments["fails"])

    def end(self, world: World, machine: Machine) -> None:
        """Let reads succeed."""
        machine.packing.shelf.fails = 0.0


SHELF: Final[tuple[Fault, ...]] = (FullShelf(), FailingShelf())
