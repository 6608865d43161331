"""One user's facts in a region with a clock that tests move."""

from __future__ import annotations

import asyncio
from typing import Any

from crdtmem.api.facts import Facts
from tests.api.facts.kernel_memory import KernelMemory, finish

TEXT = "Refunds take five days."
HOUR_MS = 3_600_000


class Ann:
    """Ann's facts in one region, whose clock moves with each call."""

    def __init__(self, number: int = 1) -> None:
        self.memory = KernelMemory(number, f"region {number}")
        self.memory.node.now_us = 1_800_000_000_000_000 + number

    def by(self, author: str = "ada", trust: int = 0) -> Facts:
        self.memory.node.now_us += 1_000
        return self.memory.facts(author, trust).of(user="ann")

    def add(self, text: str = TEXT, author: str = "ada", trust: int = 0, **said: Any) -> Any:
        return finish(self.by(author, trust).add(text, **said))

    def lives(self, home: str | None, trust: int = 0, **said: Any) -> Any:
        return finish(self.by(trust=trust).set("Ann", "lives in", home, **said))

    def fact(self) -> Any:
        (fact,) = finish(self.by().get_all())
        return fact

    def count(self, **where: Any) -> int:
        return finish(self.by().count(where=where))

    def drop(self, source: Any) -> tuple[int, int]:
        done = asyncio.run(self.by().delete_all(where={"source": source}))
        return done.deleted, done.kept

    def wait(self, hours: float) -> None:
        self.memory.node.now_us += int(hours * HOUR_MS * 1_000)


def homes(fact: Any) -> list[str]:
    return sorted(claim.object for claim in fact.claims or (fact,))
