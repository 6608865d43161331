"""Holds back the searches of a node, so that its pages have to answer without them."""

from __future__ import annotations

import asyncio
from typing import Any

from tests.support.serving import Served

WORDS = "/persons?words=miller"


class Held:
    """Holds back the results of a coroutine method until ``free`` is set, and counts its calls."""

    def __init__(self, owner: Any, name: str) -> None:
        self.free = asyncio.Event()
        self.calls = self.waiting = 0
        self.error: Exception | None = None
        self._method = getattr(owner, name)
        setattr(owner, name, self._call)

    async def _call(self, *given: Any, **named: Any) -> Any:
        self.calls += 1
        result = await self._method(*given, **named)
        self.waiting += 1
        try:
            await self.free.wait()
        finally:
            self.waiting -= 1
        if self.error is not None:
            raise self.error
        return result


async def held_searches(served: Served, count: int = 1) -> Held:
    """Store entries with the words, and hold back all searches."""
    team = served.node.memory.session(about="bob").space("team")
    await team.put_many({f"t{number:03}": "Miller called" for number in range(count)})
    return Held(served.node.memory.local_reads, "mentions_among")
