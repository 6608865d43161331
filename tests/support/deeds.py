"""Writes of every datatype that an undo has to take back."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import pycrdt

from crdtmem import Memory

Deed = Callable[[Any, int], Awaitable[Any]]


async def type_text(space: Any, n: int) -> None:
    async with space.document("k").edit() as document:
        text = document.get("text", type=pycrdt.Text)
        text.insert(len(text) if n % 2 else 0, f"{'abc'[n]}\n")


async def cut_text(space: Any, n: int) -> None:
    async with space.document("k").edit() as document:
        text = document.get("text", type=pycrdt.Text)
        del text[: min(2 * n + 2, len(text))]


# By datatype: what authors do. The last ones, behind ``None``, are done by the other author only
# before the agent, because without the agent they would do something else.
DEEDS: dict[str, list[Deed | None]] = {
    "register": [None, lambda s, n: s.put("k", n), lambda s, n: s.delete("k")],
    "multi_value": [None, lambda s, n: s.multi_value("k").set(n)],
    "flag": [None, lambda s, n: s.flag("k").enable(), lambda s, n: s.flag("k").disable()],
    "flag_disable_wins": [
        None,
        lambda s, n: s.flag("k", disable_wins=True).enable(),
        lambda s, n: s.flag("k", disable_wins=True).disable(),
    ],
    "counter": [
        lambda s, n: s.counter("k").increment(n + 1),
        lambda s, n: s.counter("k").decrement(n + 10),
        lambda s, n: s.counter("k").reset(),
        None,
        lambda s, n: s.counter("k").delete(),
    ],
    "set": [
        None,
        lambda s, n: s.set("k").add(n),
        lambda s, n: s.set("k").remove(n),
        lambda s, n: s.set("k").clear(),
    ],
    "set_remove_wins": [
        None,
        lambda s, n: s.set("k", remove_wins=True).add(n),
        lambda s, n: s.set("k", remove_wins=True).remove(n),
    ],
    "map": [
        lambda s, n: s.map("k").apply("hits", "counter", "increment", n + 1),
        None,
        lambda s, n: s.map("k").set(["a", str(n)], n),
        lambda s, n: s.map("k").apply("tags", "set", "add", n),
        lambda s, n: s.map("k").apply("log", "log", "append", n),
        lambda s, n: s.map("k").remove(["a", str(n)]),
        lambda s, n: s.map("k").remove("a"),
        lambda s, n: s.map("k").delete(),
    ],
    "log": [
        lambda s, n: s.log("k").append(n),
        None,
        lambda s, n: s.log("k").pop(),
        lambda s, n: s.log("k").delete(),
    ],
    "fact": [
        None,
        lambda s, n: s.facts.of(user="u").add(
            f"Tea {n}.", key="drink", tags=[f"t{n}"], metadata={"n": n}
        ),
        lambda s, n: s.facts.of(user="u").add(f"Milk {n}.", key="milk"),
        lambda s, n: s.facts.of(user="u").delete_all(),
    ],
    "document": [type_text, None, cut_text, lambda s, n: s.document("k").delete()],
}


def deed_of(datatype: str, which: int, *, any_time: bool) -> Deed | None:
    """Return what an author does; ``None`` for nothing."""
    deeds = DEEDS[datatype]
    chosen = deeds[: deeds.index(None)] if any_time else [deed for deed in deeds if deed]
    return chosen[which % len(chosen)] if chosen else None


async def value_of(memory: Memory, datatype: str) -> Any:
    space = memory.space("s")
    if datatype == "fact":
        facts = [
            (one.text, one.tags, one.metadata) for one in await space.facts.of(user="u").get_all()
        ]
        return sorted(facts, key=str)
    value = await space.handle(datatype, "k").get()
    if datatype == "document":
        # Text that returns may stand before or behind what was typed in its place.
        return Counter((value.get("text") or "").splitlines())
    if datatype == "map" and "log" in value:
        value["log"] = Counter(value["log"])
    # What returns to a log is at its end.
    return Counter(value) if datatype == "log" else value
