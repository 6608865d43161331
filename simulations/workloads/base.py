"""The base classes of workloads, and helpers that build steps.

A ``Workload`` draws all its ``Step``s before the run, from a random stream and a few sizes. So the
load can be saved, replayed and shrunk. A step only names what depends on the moment, such as
observed dots or the holder of rights; it is looked up when the step is performed. Most workloads
are functions that draw one step; ``drawn`` spreads their steps over time, clients and machines. A
client stays at one machine and moves now and then.

Equal random streams give equal steps. Steps are JSON values in the order of time. Each workload has
its own spaces, so several can run in one world.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from copy import copy
from random import Random
from typing import Any, Final

from simulations.client_steps import Step

Drawing = tuple[str, dict[str, Any]]
"""The kind and the arguments of a step."""

Draw = Callable[[Random, int, int], Drawing]
"""Draws a step from a random stream, the step's number and the number of machines."""

_MOVES: Final = 0.1


class Workload(ABC):
    """One kind of load. ``name`` is its key in the table, ``about`` describes it.

    ``needs`` names the recordings that a workload replays; it is empty for most. Only those without
    recordings draw the same steps on every machine.
    """

    name: str
    about: str
    needs: str = ""
    is_mixed = True
    """Whether random plans and the load ``mixed`` include it, provided that it needs nothing."""

    @property
    def available(self) -> bool:
        """Whether the needed recordings are installed."""
        return True

    def after(self, count: int) -> Workload:
        """Return the workload for a world in which it has drawn ``count`` steps already."""
        return self

    @abstractmethod
    def steps(
        self, random: Random, clients: int, machines: int, duration_us: int, rate_per_s: float
    ) -> list[Step]:
        """Draw the steps of ``clients`` on ``machines``, at a total rate of ``rate_per_s``."""


class Drawn(Workload):
    """A workload that draws its steps one by one, at random times."""

    def __init__(self, draw: Draw, about: str) -> None:
        """``draw`` draws the kind and the arguments of a step from its number."""
        self.name = draw.__name__
        self.about = about
        self._draw = draw
        self._first = 0

    def after(self, count: int) -> Workload:
        """Return a copy that numbers its steps from ``count``.

        Names that clients never use twice, such as the key of a task, are made of these numbers.
        """
        continued = copy(self)
        continued._first = count
        return continued

    def steps(
        self, random: Random, clients: int, machines: int, duration_us: int, rate_per_s: float
    ) -> list[Step]:
        """Draw the steps for this time. The clients start on different machines."""
        homes = [number % machines for number in range(clients)]
        found: list[Step] = []
        for at_us in moments(random, duration_us, rate_per_s):
            client = random.randrange(clients)
            if random.random() < _MOVES:
                homes[client] = random.randrange(machines)
            kind, arguments = self._draw(random, self._first + len(found), machines)
            found.append(Step(at_us, client, homes[client], kind, arguments))
        return found


def drawn(about: str) -> Callable[[Draw], Drawn]:
    """Return a decorator that turns a function which draws one step into a workload.

    The workload is named after the function, and ``about`` describes it.
    """
    return lambda draw: Drawn(draw, about)


def moments(random: Random, duration_us: int, rate_per_s: float) -> list[int]:
    """Return random times (a Poisson process) in microseconds, in order."""
    found: list[int] = []
    at_us = 0.0
    while rate_per_s > 0:
        at_us += random.expovariate(rate_per_s) * 1e6
        if at_us >= duration_us:
            break
        found.append(int(at_us))
    return found


def operation(
    space: str, datatype: str, key: str, name: str, *arguments: Any, **options: Any
) -> list[Any]:
    """Return one operation in the form of a ``write`` step. ``space`` is a single label."""
    row: list[Any] = [[space], datatype, key, name, list(arguments)]
    return [*row, options] if options else row


def write(*operations: list[Any], **arguments: Any) -> Drawing:
    """Return the kind and arguments of a ``write`` step, with up to three attempts."""
    return "write", {"operations": list(operations), "retries": 2, **arguments}


def write_one(
    space: str, datatype: str, key: str, name: str, *arguments: Any, **terms: Any
) -> Drawing:
    """Return a ``write`` step of one operation without options; ``terms`` are those of the step."""
    return write(operation(space, datatype, key, name, *arguments), **terms)


def read(space: str, datatype: str, key: str, **arguments: Any) -> Drawing:
    """Return the kind and arguments of a ``read`` step. ``space`` is a single label."""
    return "read", {"space": [space], "datatype": datatype, "key": key, **arguments}
