"""Plays random histories of four replicas that sync in pairs: chains, criss-cross, many siblings.

Every scalar and line that a history writes is unique, so that each can be followed.
"""

from __future__ import annotations

import copy
import itertools
import random
from collections.abc import Iterator
from typing import Any

from tests.crdt.edits.registers import Register, exchange

BASE = {
    "a": "ba",
    "b": "bb",
    "in": {"a": "bc", "b": "bd", "c": "be"},
    "tags": ["bf", "bg", "bh"],
    "todos": [{"id": "bi", "a": "bj", "b": "bk"}, {"id": "bl", "a": "bm", "b": "bn"}],
    "text": "bo\nbp\n\nbq\nbr\n",
}


def atoms(value: Any) -> list[str]:
    if isinstance(value, dict):
        return atoms([*value.values()])
    if isinstance(value, list | tuple):
        return [atom for one in value for atom in atoms(one)]
    return [line for line in value.split("\n") if line]


class History:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        unites = self.random.random() < 0.3
        self.replicas = [
            Register(number, skew_us=self.random.randint(0, 30), unites=unites)
            for number in range(1, 5)
        ]
        self.replicas[0].put(BASE, 1)
        exchange(*self.replicas)
        self._words = map("".join, itertools.product("cdefghijkl", repeat=3))
        self.written = set(atoms(BASE))

    def fresh(self) -> str:
        self.written.add(word := next(self._words))
        return word

    def writers(self) -> Iterator[tuple[Register, int]]:
        """Yield who writes next and when, with syncs in between, and one of all at the end."""
        for now in range(100, 100 + self.random.randint(4, 24)):
            one, other = self.random.sample(self.replicas, 2)
            step = self.random.random()
            if step < 0.6:
                yield one, now
            elif step < 0.8:
                one.pull(other)
            else:
                exchange(one, other)
        exchange(*self.replicas)

    def edited(self, before: Any, own: set[str] | None = None, name: str = "") -> Any:
        """Return a value with a part added, changed, removed or moved: any, or one of ``own``."""
        value, pick = copy.deepcopy(before), self.random.choice
        where, action = pick(["", *[*BASE][2:]]), pick(["add", "change", "remove", "move"])
        if where in ("", "in"):
            record, name = value.get(where, value), name + pick("abcd")
            if action == "remove":
                record.pop(name, None)
            else:
                record[name] = self.fresh()
            return value
        items = value["text"].split("\n")[:-1] if where == "text" else value[where]
        places = [at for at, item in enumerate(items) if own is None or own & {*atoms(item)}]
        if action == "add" or not places or len(items) < 2 or (action == "move" and name):
            new = {"id": self.fresh(), "a": self.fresh()} if where == "todos" else self.fresh()
            items.insert(self.random.randint(0, len(items)), new)
        elif action == "change" and where == "todos":
            items[pick(places)][pick("ab")] = self.fresh()
        elif action == "change":
            items[pick(places)] = self.fresh()
        elif action == "remove":
            del items[pick(places)]
        else:
            items.append(items.pop(pick(places)))
        return value | {"text": "\n".join([*items, ""])} if where == "text" else value

    def play(self) -> Register:
        for one, now in self.writers():
            value = self.edited(one.read())
            one.put(value, now)
            assert one.read() == value
        return self.replicas[0]
