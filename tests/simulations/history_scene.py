"""A simulated cluster for tests that compare reads of the past with recorded moments."""

from __future__ import annotations

from random import Random

from crdtmem.crdt.datatypes.codes import REGISTER
from simulations import operators
from simulations.environment import WorldConfig
from simulations.node_services import finish
from simulations.workloads.base import operation, write
from simulations.year.cluster import AgingCluster
from simulations.year.past import Past, require_gone, text

KEYS = [(("s",), REGISTER, f"k{number}") for number in range(3)]


class Scene(AgingCluster):
    """Three nodes, with a recorded moment after each write."""

    def __init__(self, seed=1, **config):
        super().__init__(seed, WorldConfig(**config))
        self.a, self.b, self.c = self.machines
        self.past = Past(Random(seed))

    def put(self, machine, key, number, space="s", **more):
        self.do(machine, *write(operation(space, "register", key, "set", text(number)), **more))
        self.past.record(machine, [((space,), REGISTER, key), *KEYS])

    def write_and_cut(self, count=6):
        """Overwrite some keys, and cut the sync logs, so that a returning node gets a snapshot."""
        running = [*self.world.up()]
        for number in range(count):
            self.put(running[number % len(running)], f"k{number % 3}", number)
        self.settle(fills=False)
        for _ in range(2):
            for machine in running:
                operators.cut_log(machine)
            self.world.run(0.5)

    def gaps(self, machine):
        return finish(self.past.reader(machine).gaps())

    def check(self, gone=()):
        self.settle()
        self.world.run(0.1)
        for machine in self.machines:
            self.past.require_readable(machine, len(KEYS) + 1)
            require_gone(machine, {text(number) for number in gone})
