"""Workload of many small spaces, of which few are in use at a time."""

from __future__ import annotations

from random import Random
from typing import Any, Final

from simulations.workloads.base import Drawing, drawn, operation, read, write, write_one

SPACES: Final = 24
_ACTIVE: Final = 3
_STEPS_PER_TURN: Final = 6


@drawn("many small spaces, which are used for a while and then left alone")
def tenants(random: Random, number: int, _machines: int) -> Drawing:
    """Write, delete and read in a few spaces, and move on; now and then return to any other.

    So most tables are packed, and each is unpacked again by a read, a write, a peer's batch or the
    expiry of an entry.
    """
    active = number // _STEPS_PER_TURN + random.randrange(_ACTIVE)
    space = f"tenant {(random.randrange(SPACES) if random.random() < 0.2 else active) % SPACES}"
    keys, chance = [f"k{at}" for at in random.sample(range(12), 4)], random.random()
    if chance < 0.15:
        return read(space, "register", keys[0], retries=1)
    if chance < 0.35:
        return write(*[operation(space, "register", key, "delete") for key in keys[:2]])
    if chance < 0.45:
        verb = random.choice(("add", "add", "remove"))
        return write_one(space, "set_remove_wins", "tags", verb, keys[0])
    lifetime: dict[str, Any] = {"ttl_ms": random.randrange(500, 4_000)} if chance < 0.5 else {}
    return write(*[operation(space, "register", key, "set", number, **lifetime) for key in keys])


tenants.is_mixed = False
