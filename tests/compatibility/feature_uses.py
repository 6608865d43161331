"""Writes and reads an example of each feature that has data, with any version that has the feature.

As a program it takes ``write`` or ``read``, and a JSON object of stores with their features. For
each store it prints what it has read, or the code of the error that refused the store.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from crdtmem import InvalidValue, Policy, StoreError, SyncMemory

DAY_MS = 86_400_000
_DATE = {"format": "date"}
PLAIN = "plain"
"""The example that needs no feature."""


class Use(NamedTuple):
    """An example. Both functions take a memory and a space of it."""

    write: Callable[[Any, Any], object]
    read: Callable[[Any, Any], object]
    expected: object


def _policy(**settings: Any) -> Policy:
    """Return a policy for its own space only, also in 0.2.0, which has no other kind."""
    return Policy(**settings, **({"below": False} if hasattr(Policy(), "below") else {}))


def _write_plain(_: Any, space: Any) -> None:
    space.put("city", "Rome")
    space.counter("visits").increment(3)
    space.set("tags").add("new")
    space.facts.of(user="alice").add("Alice likes tea.")
    # Values that only look like the data of features.
    space.put("shards", {"needs": "task-scheduling", "below": "policies-below"})


def _read_plain(_: Any, space: Any) -> object:
    facts = space.facts.of(user="alice").count()
    return [space.get("city"), space.counter("visits").get(), [*space.set("tags").get()], facts]


def _prolong(_: Any, space: Any) -> None:
    space.register("lease").set("held", ttl_ms=DAY_MS)
    space.register("lease").prolong(ttl_ms=2 * DAY_MS)


def _write_below(memory: Any, space: Any) -> None:
    space.set_policy(Policy("keep_all"))
    memory.space("policies-below", "ward").put("bed", 1)


def _is_date_checked(_: Any, space: Any) -> bool:
    try:
        space.stream("days").publish("no date")
    except InvalidValue:
        return True
    return False


def _write_per_user(_: Any, space: Any) -> None:
    space.set_policy(_policy(facts_per_user=True))
    space.facts.of(user="alice").add("Alice cannot eat nuts.")


def _write_verdict(_: Any, space: Any) -> None:
    alice = space.facts.of(user="alice")
    rome, oslo = alice.add("Alice lives in Rome."), alice.add("Alice lives in Oslo.")
    alice.relate(oslo.id, "conflicts", rome.id)


def _write_named_worker(memory: Any, space: Any) -> None:
    """Write a task as a home leaves it after the claim of a named worker with an API key."""
    key, registers = f"task/{space.tasks.add('mow').id}", memory.space(*space.name, "tasks")
    registers.put(key, {**registers.get(key), "worker": "pod-1", "key_author": "pool"})


USES = {
    PLAIN: Use(_write_plain, _read_plain, ["Rome", 3, ["new"], 1]),
    "resolver-merge": Use(
        lambda _, space: space.set_policy(_policy(resolver="merge")),
        lambda _, space: space.policy().resolver,
        "merge",
    ),
    "resolver-support": Use(
        lambda _, space: space.set_policy(_policy(resolver="support")),
        lambda _, space: space.policy().resolver,
        "support",
    ),
    "resolvers-by-trust": Use(
        lambda _, space: space.set_policy(_policy(trust_ordered=True)),
        lambda _, space: space.policy().resolver_version,
        2,
    ),
    "prolonging": Use(_prolong, lambda _, space: space.get("lease"), "held"),
    "policies-below": Use(
        _write_below, lambda memory, _: memory.space("policies-below", "ward").get("bed"), [1]
    ),
    "subject-erasure": Use(
        lambda memory, _: memory.erase("kezia", reason="asked"),
        lambda memory, _: len(memory.erasures()),
        1,
    ),
    "streams": Use(
        lambda _, space: space.stream("calls").publish("rang"),
        lambda _, space: [event.value for event in space.stream("calls").read().events],
        ["rang"],
    ),
    "rule-formats": Use(
        lambda _, space: space.stream("days").rule("*", version=1, schema=_DATE, formats=True),
        _is_date_checked,
        True,
    ),
    "task-scheduling": Use(
        lambda _, space: space.tasks.add("cancel the trial", delay_ms=DAY_MS),
        lambda _, space: space.tasks.counts().delayed,
        1,
    ),
    "facts-per-user": Use(
        _write_per_user, lambda _, space: space.facts.of(user="alice").count(), 1
    ),
    "verdicts": Use(
        _write_verdict, lambda _, space: len(space.facts.of(user="alice").conflicts()), 1
    ),
    "lenient-rules": Use(
        lambda _, space: space.stream("days").rule("*", version=1, schema={"format": "time"}),
        lambda _, space: bool(space.stream("days").publish("03:04:05")),
        True,
    ),
    "task-handover": Use(
        lambda _, space: space.set_policy(_policy(task_handover=True)),
        lambda _, space: space.policy().task_handover,
        True,
    ),
    "task-retention": Use(
        lambda _, space: space.set_policy(_policy(tasks_hours=2)),
        lambda _, space: space.policy().tasks_hours,
        2,
    ),
    "kafka-topics": Use(
        lambda _, space: space.stream("orders").set("topic", {"retention.ms": DAY_MS}),
        lambda memory, space: memory.read(space.name, "stream", "orders").value["attributes"],
        {"topic": {"retention.ms": DAY_MS}},
    ),
    "worker-names": Use(
        _write_named_worker, lambda _, space: [task.holder for task in space.tasks.list()], ["pool"]
    ),
}
"""The examples by feature. Each has the space of its name."""


def write(memory: Any, names: Iterable[str]) -> None:
    for name in names:
        USES[name].write(memory, memory.space(name))


def read(memory: Any, names: Iterable[str]) -> dict[str, object]:
    return {name: USES[name].read(memory, memory.space(name)) for name in names}


def expected(names: Iterable[str]) -> dict[str, object]:
    return {name: USES[name].expected for name in names}


def visit(action: str, url: str, names: list[str]) -> object:
    """Open a store, perhaps write, and return what is read, or the code of the refusal."""
    try:
        with SyncMemory.open(url) as memory:
            write(memory, names if action == "write" else ())
            return read(memory, names)
    except StoreError as error:
        return error.code


if __name__ == "__main__":
    stores = json.loads(sys.argv[2])
    print(json.dumps({url: visit(sys.argv[1], url, names) for url, names in stores.items()}))
