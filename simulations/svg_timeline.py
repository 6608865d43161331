"""Measures the divergence of a run, and draws the run by ``crdtmem.testing.world.timeline``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from crdtmem.testing.world.timeline import draw_timeline
from crdtmem.testing.world.trace import Record
from simulations.node import Machine
from simulations.runner import Outcome
from simulations.world import Watcher, World

_Known = tuple[tuple[int, int], ...]


class Divergence(Watcher):
    """Records the number of different vectors among the running nodes whenever it changes."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.points: list[tuple[int, int]] = []
        self._held: dict[str, _Known] = {}
        self._count: Counter[_Known] = Counter()

    def started(self, machine: Machine) -> None:
        """Count the recovered vector."""
        self._note(machine)

    def published(self, machine: Machine) -> None:
        """Count the new vector."""
        self._note(machine)

    def ended(self, machine: Machine) -> None:
        """Remove the vector of a node that has ended."""
        self._drop(machine.name)
        self._point()

    def _note(self, machine: Machine) -> None:
        mark = tuple(sorted(machine.engine.state.vector.items()))
        self._drop(machine.name)
        self._held[machine.name] = mark
        self._count[mark] += 1
        self._point()

    def _drop(self, name: str) -> None:
        mark = self._held.pop(name, None)
        if mark is not None:
            self._count[mark] -= 1
            if not self._count[mark]:
                del self._count[mark]

    def _point(self) -> None:
        apart = len(self._count)
        if not self.points or self.points[-1][1] != apart:
            self.points.append((self.world.kernel.now_us, apart))


def picture_of(title: str, world: World, divergence: Divergence | None, outcome: Outcome) -> str:
    """Return a run as an HTML page. Its world must have kept the trace."""
    verdict = f"Seed {outcome.seed}, trace {outcome.trace_hash}: {outcome.verdict}"
    if not outcome.passed:
        verdict += f", {outcome.checker}: {outcome.message}"
    machines = [*world.machines.values(), *world.former.values()]
    return draw(title, world.trace.records(), machines, divergence, verdict)


def draw(
    title: str,
    records: Sequence[Record],
    machines: Iterable[Machine],
    divergence: Divergence | None = None,
    verdict: str = "",
) -> str:
    """Return an HTML page for a run; ``records`` are those that its trace kept."""
    regions = {machine.name: machine.region for machine in machines}
    points = None if divergence is None else divergence.points
    return draw_timeline(title, records, regions, points, verdict)
