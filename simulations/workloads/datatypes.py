"""Workloads of one datatype each, and of values that expire or are large.

Each writes few keys from many clients, so that operations on one key meet.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

from simulations.workloads.base import Drawing, drawn, operation, read, write, write_one

_ELEMENTS: Final = ("a", "b", "1", 1, True, 1.5, "", [1, "a"], None)
_PATHS: Final = (["a"], ["a", "b"], ["a", "c"], ["d", "e", "f"], ["d"])
_TYPED: Final[tuple[tuple[str, str, list[Any]], ...]] = (
    ("counter", "increment", [2]),
    ("counter", "reset", []),
    ("set", "add", ["x"]),
    ("set", "remove", ["x"]),
    ("set_remove_wins", "add", ["y"]),
    ("set_remove_wins", "remove", ["y"]),
    ("flag_disable_wins", "enable", []),
    ("flag_disable_wins", "disable", []),
    ("log", "append", ["entry"]),
    ("multi_value", "set", ["seen"]),
)
_LIFETIMES_MS: Final = (1, 40, 200, 1_000, 4_000, 3_600_000)
_SIZES: Final = (10, 1_000, 5_000, 16_000, 17_000)


@drawn("blind, observed, conditional and expiring writes of registers, and deletes")
def registers(random: Random, number: int, _machines: int) -> Drawing:
    """Write few registers in every way: blind, observed, conditional and expiring.

    Concurrent writes of one key can lose a value, or bring it back, if a write supersedes an entry
    that its writer never saw, or misses a removal. All values are unique, so each can be traced to
    its write. Writes are blind, based on a read at the same node or on an earlier one elsewhere, or
    under a condition. Some values expire, and some are deleted.
    """
    kind = random.choice(("register", "register", "multi_value"))
    key = f"k{min(random.randrange(12), random.randrange(12))}"
    chance = random.random()
    if chance < 0.2:
        return read("registers", kind, key, retries=1)
    if chance < 0.32:
        return write_one("registers", kind, key, "delete", observe=random.random() < 0.5)
    options: dict[str, Any] = {}
    if chance < 0.4:
        options["ttl_ms"] = random.choice((50, 500, 3_000, 20_000))
    row = operation("registers", kind, key, "set", f"v{number}", **options)
    return write(row, **_write_options(random))


def _write_options(random: Random) -> dict[str, Any]:
    """Draw the options of a write: blind, observed or conditional."""
    chance = random.random()
    if chance < 0.5:
        return {"durability": random.choice(("local", "local", "region", "majority", "all"))}
    if chance < 0.65:
        return {"observe": True}
    if chance < 0.75:
        return {"observe": True, "remembered": True}
    if chance < 0.9:
        return {"expect": True}
    return {"expect": True, "remembered": True}


@drawn("increments, decrements, resets and deletes, with retries")
def counters(random: Random, _number: int, _machines: int) -> Drawing:
    """Increment, decrement, reset and delete counters, with retries.

    A counter may count an operation twice, miss one, or let a reset take back an increment that it
    never saw. Each defect needs a retry, a late arrival or a concurrent reset. So there are few
    keys, many writers, and frequent resets and deletes. Some amounts are powers of two, so that a
    wrong sum shows which one is missing. Some keys are never reset, so that they grow old.
    """
    kind = random.choice(("counter", "counter", "g_counter"))
    key = f"{random.choice(('kept', 'reset'))}{random.randrange(3)}"
    chance = random.random()
    amount = random.choice((1, 1, 3, 1 << random.randrange(20)))
    if chance < 0.12:
        return read("counters", kind, key, retries=1)
    if chance < 0.24 and key.startswith("reset"):
        name = "reset" if kind == "counter" and random.random() < 0.7 else "delete"
        return write_one("counters", kind, key, name)
    if chance < 0.4 and kind == "counter":
        return write_one("counters", kind, key, "decrement", amount)
    rows = [operation("counters", kind, key, "increment", amount)]
    if random.random() < 0.2:
        # Several increments in one transaction, two of them of one key.
        rows.append(operation("counters", kind, "kept0", "increment", 1))
        rows.append(operation("counters", kind, key, "increment", 2))
    return write(*rows, timeout_ms=random.choice((200, 5_000)))


@drawn("bounded counters: minted, spent, returned, burned and transferred between regions")
def budgets(random: Random, number: int, machines: int) -> Drawing:
    """Spend bounded counters on all machines at once, while rights move between them.

    A budget is overspent when rights exist twice: moved but kept, spent but forgotten in a crash,
    or restored with a backup. So little is minted and much is requested, which leaves most machines
    short of rights. Rights are transferred all the time, and some are released or burned.
    """
    key = f"b{random.randrange(3)}"
    chance = random.random()
    amount = random.randint(1, 20)
    if chance < 0.12 or number < 3:
        return write_one("budgets", "bounded_counter", key, "mint", 10 * amount)
    if chance < 0.35:
        to = random.randrange(machines)
        place = {"space": ["budgets"], "key": key}
        return "transfer", {**place, "amount": amount, "to": to, "retries": 1}
    if chance < 0.42:
        return read("budgets", "bounded_counter", key)
    if chance < 0.5:
        return write_one("budgets", "bounded_counter", key, "release", amount)
    if chance < 0.53:
        return write_one("budgets", "bounded_counter", key, "burn", amount)
    if chance < 0.55:
        return write_one("budgets", "bounded_counter", "short", "delete")
    if chance < 0.6:
        name = random.choice(("mint", "consume"))
        return write_one("budgets", "bounded_counter", "short", name, 1)
    return write_one("budgets", "bounded_counter", key, "consume", amount)


@drawn("sets and flags of both kinds, filled and emptied by all clients")
def sets(random: Random, _number: int, _machines: int) -> Drawing:
    """Add and remove elements of sets and flags of both kinds, from all clients.

    If an addition and a removal are concurrent, the same one must win on every replica, whatever
    arrives late, and removals are collected while they still race. So few elements are added and
    removed at equal rates. Some elements are easily confused, such as 1, "1" and true. Sets are
    cleared now and then.
    """
    kind = random.choice(("set", "set_remove_wins", "flag", "flag_disable_wins"))
    key = f"s{random.randrange(3)}"
    chance = random.random()
    if chance < 0.15:
        return read("sets", kind, key, retries=1)
    if chance < 0.2:
        return write_one("sets", kind, key, "delete")
    if kind.startswith("flag"):
        name = random.choice(("enable", "disable"))
        return write_one("sets", kind, key, name, observe=random.random() < 0.2)
    if chance < 0.24:
        return write_one("sets", kind, key, "clear")
    if chance < 0.3:
        return write_one("sets", kind, key, "update", list(_ELEMENTS[:4]))
    name = "add" if chance < 0.65 else "remove"
    return write_one(
        "sets", kind, key, name, random.choice(_ELEMENTS), observe=random.random() < 0.15
    )


@drawn("nested maps with members of every datatype, and deletes of whole branches")
def maps(random: Random, number: int, _machines: int) -> Drawing:
    """Change nested maps with members of every datatype, and delete whole branches.

    Datatypes meet in a map: a branch is deleted while a counter in it counts, or one name is
    written both as a value and as a map. There is a small tree of names, with values, counters,
    sets, flags and logs at its leaves, and deletes at every level.
    """
    key = f"m{random.randrange(2)}"
    path = list(random.choice(_PATHS))
    chance = random.random()
    if chance < 0.15:
        return read("maps", "map", key, retries=1)
    if chance < 0.35:
        return write_one(
            "maps", "map", key, "set", path, f"v{number}", observe=random.random() < 0.3
        )
    if chance < 0.45:
        values = {"x": number, "y": [number], "z": None}
        return write_one("maps", "map", key, "update", values, path)
    if chance < 0.57:
        target = [path] if random.random() < 0.8 else []
        return write_one("maps", "map", key, "delete", *target)
    datatype, name, arguments = random.choice(_TYPED)
    row = operation("maps", "map", key, "apply", [*path, datatype], datatype, name)
    row[4] += arguments
    return write(row, timeout_ms=random.choice((300, 5_000)))


@drawn("appends by clients that do not wait, removals, pops and deletes")
def logs(random: Random, number: int, _machines: int) -> Drawing:
    """Append to logs from clients that do not wait, with removals, pops and deletes.

    A log must show each entry once and in one order everywhere, although a client without an answer
    writes its entry again through another node. So values are appended with short timeouts and many
    retries. Some steps append several, remove the oldest entries, take the last one, or delete the
    log.
    """
    key = f"l{random.randrange(3)}"
    chance = random.random()
    if chance < 0.15:
        return read("logs", "log", key, retries=1)
    if chance < 0.25:
        # No definition says what a log shows after removals of the oldest entries: see the
        # checker ``semantics``. So one log has removals, and the others pops.
        if key == "l0":
            return write_one("logs", "log", key, "remove", random.randint(1, 3))
        return write_one("logs", "log", key, "pop")
    if chance < 0.28:
        return write_one("logs", "log", key, "delete")
    if chance < 0.4:
        # Pairs of equal values: a pop takes one of them.
        values = [f"e{number}.{part // 2}" for part in range(random.randint(2, 5))]
        return write_one("logs", "log", key, "extend", values)
    return write_one(
        "logs", "log", key, "append", f"e{number}", timeout_ms=random.choice((100, 5_000))
    )


@drawn("events that several regions publish to the same streams")
def streams(random: Random, number: int, _machines: int) -> Drawing:
    """Publish events, some of them several in one write.

    Clients wait only briefly and try again through other nodes, so a region may get an event twice,
    and must never get none. Two streams have consumers, each for a group of its own; the
    policy may cut the third one sooner. Now and then a client cuts the events that it may have
    read.
    """
    stream = f"s{random.randrange(3)}"
    if random.random() < 0.04:
        return write_one("streams", "stream", stream, "cut")
    if stream != "s0" and random.random() < 0.4:
        place = {"space": ["streams"], "key": stream, "retries": 2}
        return "consume", {**place, "count": random.choice((1, 5, 100))}
    count = random.randint(2, 6) if random.random() < 0.2 else 1
    kind, answered = random.choice((("call", ""), ("result", "latest"), ("note", "")))
    events = [
        operation(
            "streams", "stream", stream, "publish", f"e{number}.{part}", kind, "", {}, answered
        )
        for part in range(count)
    ]
    return write(*events, timeout_ms=random.choice((100, 5_000)))


@drawn("concurrent edits, compactions and some deletes")
def documents(random: Random, number: int, _machines: int) -> Drawing:
    """Edit documents from several clients at once, with some deletes.

    Entries of a document are updates of another library and depend on each other. They are
    compacted once stable, while clients still edit and deletes race with both. Edits are small and
    frequent, so that compaction (from 64 stable updates on) takes place.
    """
    key = f"d{int(random.random() < 0.2)}"
    chance = random.random()
    if chance < 0.08:
        return read("documents", "document", key)
    if chance < 0.1:
        return write_one("documents", "document", key, "delete")
    place = {"space": ["documents"], "key": key, "retries": 1}
    position = random.randrange(40)
    if chance < 0.3:
        return "edit", {**place, "position": position, "delete": random.randint(1, 4)}
    return "edit", {**place, "position": position, "insert": f"<{number}>"}


@drawn("values that expire in transit, are renewed, or are read as they expire")
def expiring(random: Random, number: int, _machines: int) -> Drawing:
    """Write values that expire in transit, and renew them around their expiry.

    Readers apply expiry by their own clocks, the removal arrives late from the origin, and a
    renewal must survive it. Lifetimes range from less than a message's latency to more than the
    run, on registers, set elements, log entries and map members. Many values are written again,
    some under a condition, at about the time when they expire.
    """
    kind = random.choice(("register", "register", "set", "log", "map"))
    key = f"x{random.randrange(5)}"
    chance = random.random()
    if chance < 0.25:
        return read("expiring", kind, key)
    if chance < 0.3:
        return write_one("expiring", kind, key, "delete")
    lifetime = {} if chance < 0.4 else {"ttl_ms": random.choice(_LIFETIMES_MS)}
    if kind == "register":
        row = operation("expiring", kind, key, "set", f"v{number}", **lifetime)
        return write(row, expect=random.random() < 0.2)
    if kind == "set":
        element = f"e{random.randrange(4)}"
        return write(operation("expiring", kind, key, "add", element, **lifetime))
    if kind == "log":
        return write(operation("expiring", kind, key, "append", f"v{number}", **lifetime))
    return write(operation("expiring", kind, key, "set", ["lease"], f"v{number}", **lifetime))


@drawn("values, keys and transactions at and beyond their limits")
def large(random: Random, number: int, _machines: int) -> Drawing:
    """Write values, keys and transactions at and beyond their limits.

    Buffers, credits, chunks and batches are all split at some size, and a wrong split loses data
    only if something large arrives. So there are values up to the limit and slightly above (which
    must be refused), transactions with many deltas, long keys, and many spaces.
    """
    chance = random.random()
    letter = random.choice("abcdefgh")
    if chance < 0.3:
        size = random.choice(_SIZES)
        key = f"k{random.randrange(6)}"
        return write_one("large", "register", key, "set", letter * size)
    if chance < 0.5:
        elements = [f"{letter}{item}" for item in range(random.choice((5, 60, 300)))]
        return write_one("large", "set", "wide", "update", elements)
    if chance < 0.6:
        return write_one("large", "set", "wide", "clear")
    if chance < 0.8:
        space = f"large{random.randrange(12)}"
        key = letter * random.choice((1, 50, 256, 257))
        return write_one(space, "register", key, "set", number)
    if chance < 0.9:
        return read("large", "set", "wide")
    return write_one("large", "log", "lines", "append", letter * 500)
