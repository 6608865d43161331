"""Workloads of agents: transactions, trust, policies, facts, and clients that move."""

from __future__ import annotations

from random import Random
from typing import Any, Final

from simulations.client_steps import Step
from simulations.fact_agents import key_of
from simulations.workloads.base import (
    Drawing,
    Workload,
    drawn,
    moments,
    operation,
    read,
    write,
    write_one,
)

_RESOLVERS: Final = (
    "latest", "keep_all", "maximum", "minimum", "union", "most_trusted", "most_confident",
    "majority", "manual",
)  # fmt: skip
_TRUST: Final = (0, 0, 0, 1, 1, 5)
_LEDGERS: Final = 0.35


@drawn("transactions over keys, datatypes and spaces, some of them refused")
def transactions(random: Random, number: int, _machines: int) -> Drawing:
    """Write transactions over keys, datatypes and spaces, some of which must be refused.

    A partial transaction shows only if the other part is read at the wrong moment, refused, or in
    another batch. There are transfers between two accounts (counters with a constant sum), orders
    that write a register, a log, a set and a map in two spaces, transactions whose last operation
    is refused, and some too large for a batch.
    """
    chance = random.random()
    if chance < 0.15:
        key = f"account{random.randrange(4)}"
        return read("ledger", "counter", key)
    if chance < 0.6:
        here, there = random.sample(range(4), 2)
        amount = random.randint(1, 100)
        return write(
            operation("ledger", "counter", f"account{here}", "decrement", amount),
            operation("ledger", "counter", f"account{there}", "increment", amount),
            operation("orders", "log", "transfers", "append", [here, there, amount]),
        )
    if chance < 0.85:
        return write(*_order(random, number))
    if chance < 0.95:
        # No replica has rights to this counter, so the whole transaction is refused.
        spend = operation("ledger", "bounded_counter", "nobody", "consume", 1)
        return write(*_order(random, number), spend)
    rows = [
        operation("orders", "register", f"bulk{item}", "set", f"{number}" * 40)
        for item in range(random.choice((30, 150)))
    ]
    return write(*rows)


def _order(random: Random, number: int) -> list[list[Any]]:
    item = f"item{random.randrange(5)}"
    return [
        operation("orders", "register", "newest", "set", f"order{number}"),
        operation("ledger", "multi_value", "newest", "set", f"order{number}"),
        operation("orders", "set", "open", "add", f"order{number}"),
        operation("orders", "map", item, "set", ["order"], f"order{number}"),
        operation("ledger", "g_counter", "orders", "increment", 1),
    ]


@drawn("changes of resolver and trust order under writers of different trust")
def policies(random: Random, number: int, _machines: int) -> Drawing:
    """Change resolvers and the order of trust while clients of different trust write.

    A policy is data that arrives at different times. It decides what a reader sees of a conflict,
    and at the origin also which entries a write may supersede. Two spaces change their policies now
    and then: to any resolver, to a version that no node has, or to an order of trust and back.
    """
    space = random.choice(("resolved", "trusted"))
    kind = random.choice(("register", "set_remove_wins", "flag_disable_wins", "counter", "map"))
    key = f"p{random.randrange(3)}"
    chance = random.random()
    if chance < 0.06:
        policy = {
            "space": [space],
            "resolver": random.choice(_RESOLVERS),
            "version": random.choice((1, 1, 1, 99)),
            "trust_ordered": space == "trusted" and random.random() < 0.7,
        }
        return "policy", {**policy, "retries": 2}
    if chance < 0.2:
        return read(space, kind, key)
    trust = {"trust": random.randint(0, 3), "author": f"author {random.randrange(4)}"}
    if chance < 0.3:
        return write_one(space, kind, key, "delete", **trust)
    if kind == "register":
        value = random.choice((number, f"v{number}", [number, "x"], {"n": number}))
        metadata = {"c": random.random()}
        row = operation(space, kind, key, "set", value, metadata=metadata)
        return write(row, observe=random.random() < 0.2, **trust)
    if kind == "map":
        return write_one(space, kind, key, "set", ["m"], number, **trust)
    if kind == "counter":
        return write_one(space, kind, key, "increment", 1, **trust)
    if kind == "set_remove_wins":
        name = random.choice(("add", "remove"))
        return write_one(space, kind, key, name, "e", **trust)
    name = random.choice(("enable", "disable"))
    return write_one(space, kind, key, name, **trust)


@drawn("overwrites between agents of different trust")
def trust(random: Random, number: int, machines: int) -> Drawing:
    """Let agents of different trust overwrite each other where trust orders a space.

    The order of trust must hold against observed and blind writes and deletes, in every datatype,
    while policy and values are still in transit. There is one space whose policy orders trust from
    the start, a few keys, and writers of four levels of trust. The policy is written again now and
    then, so that no client has to wait for that of another one.
    """
    chance = random.random()
    if number < machines or chance < 0.03:
        resolver = random.choice(("latest", "most_trusted"))
        policy = {"space": ["ranked"], "resolver": resolver, "trust_ordered": True}
        return "policy", {**policy, "retries": 2}
    trust = random.choice((0, 0, 1, 1, 2, 3))
    who: dict[str, Any] = {"trust": trust, "author": f"author {trust}"}
    key = f"t{random.randrange(4)}"
    if chance < 0.1:
        return read("ranked", "register", key)
    if chance < 0.2:
        kind = random.choice(("register", "set", "flag", "map", "document"))
        return write_one("ranked", kind, key, "delete", **who)
    if chance < 0.75:
        return write_one(
            "ranked", "register", key, "set", f"v{number}", observe=random.random() < 0.3, **who
        )
    if chance < 0.85:
        name = random.choice(("add", "remove"))
        return write_one("ranked", "set", key, name, "e", **who)
    if chance < 0.93:
        return write_one("ranked", "map", key, "set", ["m"], number, **who)
    name = random.choice(("enable", "disable"))
    return write_one("ranked", "flag", key, name, **who)


class Sessions(Workload):
    """Moves clients to another machine with every step, and lets them answer each other.

    Causality matters most to a client that moves: it answers in one region to what it read in
    another, or reads what it has just written before that has arrived. Clients form pairs that
    write to one key. Each one reads, moves, and writes an answer based on what it read.
    """

    name = "sessions"
    about = "clients that move to another region with every step and answer each other"
    space = "sessions"

    def steps(
        self, random: Random, clients: int, machines: int, duration_us: int, rate_per_s: float
    ) -> list[Step]:
        """Draw steps by turns: read, move, write based on the read, move."""
        found: list[Step] = []
        steps_done = [0] * clients
        current_machines = [random.randrange(machines) for _ in range(clients)]
        for number, at_us in enumerate(moments(random, duration_us, rate_per_s)):
            client = random.randrange(clients)
            current_machines[client] = (
                current_machines[client] + random.randrange(1, max(2, machines))
            ) % machines
            key = f"talk{client // 2}"
            steps_done[client] += 1
            if steps_done[client] % 2:
                kind, arguments = read(self.space, "multi_value", key, timeout_ms=8_000, retries=1)
            else:
                row = operation(self.space, "multi_value", key, "set", f"{client}: {number}")
                kind, arguments = write(
                    row,
                    observe=True,
                    remembered=random.random() < 0.8,
                    timeout_ms=random.choice((500, 8_000)),
                )
            found.append(Step(at_us, client, current_machines[client], kind, arguments))
        return found


@drawn("blind writes of one key by all clients")
def hot_key(random: Random, number: int, _machines: int) -> Drawing:
    """Write one key from all clients, mostly without reading it.

    Siblings, superseded dots and refused conditions pile up at one place, which shows costs per
    sibling and enforces the limit. Most writes observe nothing (an empty ``Observed`` supersedes
    nothing), so siblings accumulate until the limit refuses them. A few writes read the key first
    and so resolve the siblings.
    """
    kind = "register" if random.random() < 0.8 else "multi_value"
    chance = random.random()
    row = operation("hot", kind, "the key", "set", f"v{number}")
    if chance < 0.08:
        return write(row, observe=True)
    if chance < 0.12:
        return write(row, expect=True)
    if chance < 0.6:
        # Observes nothing, unless this client has read the key before.
        return write(row, observe=True, remembered=True, session=random.random() < 0.5)
    if chance < 0.65:
        return read("hot", kind, "the key")
    return write(row)


@drawn("agents of different trust remember, correct, label and settle a few facts")
def facts(random: Random, number: int, _machines: int) -> Drawing:
    """Let agents of different trust remember, correct and settle the same few facts.

    Agents write based on what they read, in all regions at once, and most have little trust. A
    defect would look like an ordinary change of mind. So a handful of facts is written with the
    verbs that agents use, with and without conditions, and with labels, lifetimes and deletes. A
    few ledgers only ever grow: see ``fact_agents``.
    """
    chance = random.random()
    if chance < _LEDGERS:
        name = f"ledger {random.randrange(2)}"
        return _remember(random, name, "append", word=f"w{number}")
    name = f"fact {random.randrange(4)}"
    if chance < 0.42:
        return read("facts", "fact", key_of(name), retries=1)
    if chance < 0.5:
        return _remember(random, name, "delete")
    if chance < 0.6:
        return _remember(random, name, "resolve", choice=random.randrange(4))
    verb = "add" if chance < 0.78 else "update"
    said: dict[str, Any] = {"text": f"it is {random.randrange(5)}"}
    if random.random() < 0.3:
        said["tags"] = random.sample(["a", "b", "c"], random.randrange(3))
    if random.random() < 0.3:
        said["metadata"] = {random.choice("mn"): number}
    if random.random() < 0.1:
        said["ttl_ms"] = random.randrange(100, 3_000)
    return _remember(random, name, verb, said=said)


_SCHEDULES: tuple[dict[str, Any], ...] = (
    {}, {}, {"priority": 1}, {"retry_ms": 500}, {"delay_ms": 2_000}, {"key": "k"},
)  # fmt: skip


@drawn("tasks that workers of all regions claim, finish, give back, abandon and cancel")
def tasks(random: Random, number: int, _machines: int) -> Drawing:
    """Add tasks everywhere, and claim, finish, extend and release them everywhere.

    A task is given to two workers when a lease ends, a home is evicted, or a claim goes to another
    home because the first one is silent. So leases are short, most claims find their tasks
    elsewhere, and some are never used. What a claim got is looked up some steps later. Some tasks
    are delayed, some have a key that several regions add, and some are cancelled, removed or
    retried.
    """
    place = {"space": ["jobs", "tasks"], "retries": 2}
    kind = random.choice(("build", "test"))
    turn, part = divmod(number, 4)
    if part == 0:
        given: dict[str, Any] = {"kind": kind, "max_claims": random.choice((1, 3, 50))}
        given |= random.choice(_SCHEDULES)
        return "task", {**place, "key": _task_key(turn, given), "do": "add", "given": given}
    if part == 1:
        given = {"kinds": random.choice(([], [kind])), "worker": f"w{turn}"}
        given["for_ms"] = random.choice((300, 3_000, 10_000))
        return "task", {**place, "key": f"request/{turn:05}", "do": "claim", "given": given}
    earlier = max(turn - random.randrange(1, 6), 0)
    if part == 3 and random.random() < 0.6:
        do, given = random.choice(("cancel", "cancel", "cancel", "retry", "remove")), {}
        of = _task_key(max(turn - random.randrange(3), 0), random.choice(_SCHEDULES))
    else:
        do = random.choice(("done", "done", "done", "extend", "release"))
        given = {"for_ms": 1_000, "error": random.choice(("", "failed"))}
        given["next"], of = random.random() < 0.3, f"request/{earlier:05}"
    return "task", {
        **place,
        "key": f"request/{number:05}.{part}",
        "do": do,
        "of": of,
        "given": given,
    }


def _task_key(turn: int, given: dict[str, Any]) -> str:
    """Return the register of a task; the tasks with a key share it for several turns."""
    return f"task/key-{turn // 8}" if "key" in given else f"task/{turn:05}"


def _remember(random: Random, name: str, verb: str, **extra: Any) -> Drawing:
    trust = random.choice(_TRUST)
    return "remember", {
        "space": ["facts"],
        "key": key_of(name),
        "name": name,
        "verb": verb,
        "expect": random.random() < 0.4,
        "trust": trust,
        "author": f"author {trust}.{random.randrange(2)}",
        "retries": 2,
        **extra,
    }
