"""Sends broadcasts from random machines during a run, and some last ones after convergence.

Broadcasts share packets with membership updates, so each may delay the other, and members that come
and go may receive a broadcast twice or never. During the safety phase, random members broadcast at
random times. After the mesh has converged, every member sends ``LAST_BROADCASTS`` last ones. The
checker ``broadcasts`` requires that at least one of these arrives.

Every payload is unique in its world and names its sender.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from simulations.node import Machine
from simulations.world import World

LAST_BROADCASTS: Final = 3
"""How many last broadcasts each machine sends. Delivery is best effort, so one must arrive."""

_BROADCASTS_PER_S: Final = 2.0
_MOST_BROADCASTS: Final = 100
_LAST: Final = "last"


def schedule(world: World, base_us: int, for_us: int) -> None:
    """Schedule broadcasts of random machines from ``base_us`` on, for ``for_us``."""
    random = world.kernel.random("chatter")
    names = list(world.machines)
    for number in range(min(_MOST_BROADCASTS, int(for_us * _BROADCASTS_PER_S / 1e6))):
        at_us = base_us + random.randrange(for_us)
        world.kernel.at(at_us, _broadcast, world, random.choice(names), f"word {number}")


def send_last_broadcasts(world: World, turn: int) -> None:
    """Send one last broadcast from each machine; ``turn`` makes its payload unique."""
    for name in list(world.machines):
        _broadcast(world, name, f"{_LAST} {turn}")


def _broadcast(world: World, name: str, text: str) -> None:
    machine = world.machine(name)
    executor, mesh = machine.executor, machine.mesh
    if executor is not None and mesh is not None:
        payload = f"{name}/{machine.run_number}/{text}".encode()
        machine.fire(executor, lambda: mesh.broadcast(payload))


def sender_of(payload: bytes) -> tuple[str, bool]:
    """Return the name of the sending machine, and whether this is a last broadcast."""
    name, _, text = payload.decode().split("/")
    return name, text.startswith(_LAST)


def receivers_of(world: World, machine: Machine) -> Iterator[str]:
    """Yield the machines that should receive a machine's broadcasts: the others of its region."""
    for other in world.machines.values():
        if other is not machine and other.region == machine.region:
            yield other.name
