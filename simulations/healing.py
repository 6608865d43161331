"""Times the catch-up of a world's nodes after a healing, for the outcome of a run."""

from __future__ import annotations

from crdtmem.testing.world.catch_up import CatchUp
from simulations.node import Machine
from simulations.world import Watcher, World


class Healing(Watcher):
    """Keeps the time of the last catch-up in which any node was behind."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._open: CatchUp | None = None
        self._took_us = 0
        world.watchers.append(self)

    @property
    def took_us(self) -> int:
        """The time of that catch-up; while it lasts, the time since its beginning."""
        now_us = self._world.kernel.now_us
        return self._took_us if self._open is None else now_us - self._open.began_us

    def begin(self, *, keep_earlier: bool = False) -> None:
        """Begin a catch-up now. ``keep_earlier`` is for a healing that has found nothing broken."""
        world = self._world
        vectors = {machine.name: machine.engine.state.vector for machine in world.up()}
        catch_up = CatchUp(vectors, world.kernel.now_us)
        if catch_up.behind and not (keep_earlier and (self._open or self._took_us)):
            self._open = catch_up

    def published(self, machine: Machine) -> None:
        """See ``Watcher``."""
        if self._open is not None:
            self._open.note(machine.name, machine.engine.state.vector, self._world.kernel.now_us)
            if not self._open.behind:
                self.end()

    def end(self) -> None:
        """End the catch-up, also if the nodes are equal without writes that were given up."""
        self._took_us, self._open = self.took_us, None
