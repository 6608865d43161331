"""Workload of persons whose data is written, erased, and written again."""

from __future__ import annotations

from random import Random
from typing import Any, Final

from simulations.fact_agents import key_of
from simulations.workloads.base import Drawing, drawn, operation, read, write, write_one

_SUBJECTS: Final = ("ann", "ben", "cleo")
_SPACE: Final = "people"


def private(number: int) -> str:
    """Return a unique marker text, which the checker ``erasure`` later searches the disks for."""
    return f"private{number:06};"


@drawn("writes about a few persons, who are erased now and then and return")
def erasure(random: Random, number: int, _machines: int) -> Drawing:
    """Write about a few persons in every datatype, erase them, and write about them again.

    Erased data comes back with a node that was away, with an old store or in a snapshot. Or an
    erasure takes what was written after it. So each text is written once, and names the step.
    Persons share keys with each other and with writes about nobody. Elements of sets and names in
    maps are private too.
    """
    chance = random.random()
    subject = random.choice(_SUBJECTS)
    if chance < 0.05:
        return "erase", {"subject": subject}
    text, key = private(number), f"k{random.randrange(4)}"
    about = random.choice(([subject], [subject], [subject], sorted({subject, "ann"}), []))
    options: dict[str, Any] = {"about": about, "timeout_ms": random.choice((300, 5_000))}
    if random.random() < 0.2:
        options["author"] = random.choice(_SUBJECTS)
    if chance < 0.1:
        kind = random.choice(("register", "set", "log", "map", "document"))
        return read(_SPACE, kind, key, retries=1)
    if chance < 0.2:
        verb = random.choice(("add", "update", "update", "delete"))
        name = f"person {random.randrange(3)}"
        fact = {"space": [_SPACE], "key": key_of(name), "name": name}
        return "remember", {**fact, "verb": verb, "said": {"text": text}, **options}
    if chance < 0.27:
        key += "".join(about)  # An edit cannot add a person to a document.
        place: dict[str, Any] = {"space": [_SPACE], "key": key, "position": random.randrange(9)}
        return "edit", {**place, "insert": text, "delete": 0, "retries": 2, **options}
    if chance < 0.35:
        return write_one(_SPACE, "stream", key, "publish", text, **options)
    rows = [
        operation(_SPACE, "register", key, "set", text),
        operation(_SPACE, "multi_value", key, "set", [text]),
        operation(_SPACE, "set", key, "add", text),
        operation(_SPACE, "set_remove_wins", key, random.choice(("add", "remove")), text),
        operation(_SPACE, "log", key, "append", text),
        operation(_SPACE, "map", key, "set", [text], number),
        operation(_SPACE, "map", key, "apply", ["notes", "log"], "log", "append", text),
        operation(_SPACE, "counter", key, "increment", 1),
    ]
    if chance < 0.4:
        kind = random.choice(("register", "set", "log", "map"))
        return write_one(_SPACE, kind, key, "delete")
    count = random.choice((1, 1, 1, 3))
    rows = random.sample(rows, count)
    if about and (marked := [row for row in rows if row[1] != "counter"]):
        rows = marked
    elif about:
        options["about"] = []  # A counter refuses a mark.
    return write(*rows, observe=random.random() < 0.2, **options)
