"""Shares a few places for costly work among API keys.

The last free place is only for a key that holds none, so a key that is slow to give its places back
cannot shut out the others. A place that becomes free goes to the waiting key that holds the fewest,
and among equals to each in turn. The node's owner, whose key is ``""``, may take all places.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class Places:
    """A semaphore that is fair to API keys. Belongs to the event loop."""

    def __init__(self, count: int) -> None:
        self.free = count
        self._held: Counter[str] = Counter()
        # The keys in the order of their turns, each with its requests in the order of arrival.
        self._waiting: dict[str, dict[asyncio.Future[None], None]] = {}

    @property
    def waiting(self) -> int:
        """Number of requests that wait for a place."""
        return sum(map(len, self._waiting.values()))

    @asynccontextmanager
    async def held_by(self, key_id: str) -> AsyncIterator[None]:
        """Hold a place during a block."""
        await self.take(key_id)
        try:
            yield
        finally:
            self.give_back(key_id)

    async def take(self, key_id: str) -> None:
        """Wait for a place, which must be given back."""
        if self._is_open_to(key_id):
            self._count(key_id, 1)
            return
        turn = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(key_id, {})[turn] = None
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():
                self.give_back(key_id)
            elif turn in (queue := self._waiting.get(key_id, {})):
                del queue[turn]
                if not queue:
                    del self._waiting[key_id]
            raise

    def give_back(self, key_id: str) -> None:
        """Free a place, and pass it on."""
        self._count(key_id, -1)
        while ready := [one for one in self._waiting if self._is_open_to(one)]:
            chosen = min(ready, key=self._held.__getitem__)
            queue = self._waiting.pop(chosen)
            del queue[turn := next(iter(queue))]
            if queue:
                self._waiting[chosen] = queue
            if not turn.cancelled():
                self._count(chosen, 1)
                turn.set_result(None)

    def _is_open_to(self, key_id: str) -> bool:
        return self.free > (1 if key_id and key_id in self._held else 0)

    def _count(self, key_id: str, change: int) -> None:
        self.free -= change
        self._held[key_id] += change
        if not self._held[key_id]:
            del self._held[key_id]
