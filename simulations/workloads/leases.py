"""Values that stay alive while some client prolongs them, and events that a policy keeps a day.

A wrong clock, or a removal that overtakes a prolongation, deletes such data. So lifetimes range
from seconds, which end during a partition, to a week, which only a wrong clock ends. Clients in all
regions prolong the same few keys.
"""

from __future__ import annotations

from random import Random
from typing import Final

from simulations.workloads.base import Drawing, drawn, operation, read, write, write_one

SPACE: Final = "leases"

_LIFETIMES_MS: Final = (2_000, 5_000, 5_000, 15_000, 40_000, 600_000, 7 * 86_400_000)


@drawn("values that clients in all regions prolong, and events that are kept for a day")
def leases(random: Random, number: int, _machines: int) -> Drawing:
    """Write, prolong, read and delete values with a lifetime, and publish events."""
    kind = random.choice(("register", "register", "flag", "set", "log", "map"))
    key, chance = f"l{random.randrange(3)}", random.random()
    lifetime = {"ttl_ms": random.choice(_LIFETIMES_MS)}
    if number == 0 or chance < 0.02:
        return "policy", {"space": [SPACE], "events_days": 1, "retries": 2}
    if chance < 0.1:
        return write_one(SPACE, "stream", "kept", "publish", number, "note", "", {}, "")
    if chance < 0.16:
        # After a cut of any stream, the nodes apply the policy at once.
        event = operation(SPACE, "stream", "cut", "publish", number, "note", "", {}, "")
        return write(event if chance < 0.12 else operation(SPACE, "stream", "cut", "cut"))
    if chance < 0.28:
        return read(SPACE, kind, key)
    if chance < 0.31:
        return write_one(SPACE, kind, key, "delete")
    if chance < 0.62:
        return write_one(SPACE, kind, key, "prolong", lifetime["ttl_ms"])
    name, *given = {
        "register": ("set", f"v{number}"),
        "flag": ("enable",),
        "set": ("add", f"e{number % 4}"),
        "log": ("append", f"v{number}"),
        "map": ("set", [f"m{number % 4}"], f"v{number}"),
    }[kind]
    renews = kind in ("set", "log", "map") and random.random() < 0.7
    row = operation(SPACE, kind, key, str(name), *given, **lifetime, renews=renews)
    return write(row, expect=kind == "register" and random.random() < 0.2)


leases.is_mixed = False
