"""Conflicts are listed in order and in pages, while others begin and end."""

from __future__ import annotations

import random
from itertools import islice
from typing import Any

import pytest

from crdtmem import Memory, Observed
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.replica import key_order
from tests.support.memories import fresh_url, with_memory

UNSEEN = Observed(())


def _pages(memory: Memory, limit: int) -> list[Any]:
    replica, found = memory.engine.replica, list[Any]()
    after: Any = None
    while page := list(islice(replica.conflicts(None, memory.now_us(), after), limit)):
        found += page
        space, datatype, key, field, *_ = page[-1]
        after = (space, DATATYPES[datatype].code, key, field)
    return found


def test_conflict_pages_list_every_contested_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_order, "FEW", 5)
    monkeypatch.setattr(key_order, "_CONTESTED_PART", 3)

    async def scenario(memory: Memory) -> None:
        chance, space = random.Random(5), memory.space("a")
        contested: set[tuple[str, str]] = set()
        for number in range(150):
            key, member = f"k{chance.randrange(40):02}", chance.choice("xyz")
            is_map = chance.random() < 0.4
            place = (key, member) if is_map else (key, "")
            settles = chance.random() < 0.4
            for value in (number,) if settles else (number, -number - 1):
                seen = None if settles else UNSEEN
                if is_map:
                    await space.map(key).set(member, value, observed=seen)
                else:
                    await space.register(key).set(value, observed=seen)
            if settles:
                contested.discard(place)
            else:
                contested.add(place)
            if number % 5 == 0:
                rows = _pages(memory, chance.choice((1, 4, 100)))
                assert len(rows) == len(contested)
                assert {(row[1], row[2]) for row in rows} == {
                    ("map" if name else "register", key) for key, name in contested
                }
                keys = [(DATATYPES[row[1]].code, row[2]) for row in rows]
                assert keys == sorted(keys)
                assert len(await memory.conflicts()) == len(rows)

    with_memory(fresh_url(), scenario)
