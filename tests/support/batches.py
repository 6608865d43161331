"""Lets a test watch the batches that a memory publishes."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable

from crdtmem.crdt.batch import Batch
from crdtmem.errors import Closed
from crdtmem.memory.memory import Memory


class BatchQueue:
    """A bounded queue of published batches, for one consumer.

    A full queue drops its oldest batches, and ``missed`` counts their deltas. The consumer must
    then read the state again, or replay from its last context.
    """

    def __init__(self, limit_batches: int = 10_000) -> None:
        self._queue: deque[Batch] = deque()
        self._limit = limit_batches
        self._event = asyncio.Event()
        self._closed = False
        self.missed = 0

    def close(self) -> None:
        """Close the queue: ``next`` raises ``Closed`` after the last queued batch."""
        self._closed = True
        self._event.set()

    def push(self, batches: Iterable[Batch]) -> None:
        """Add published batches."""
        for batch in batches:
            if len(self._queue) >= self._limit:
                self.missed += self._queue.popleft().header.count
            self._queue.append(batch)
        self._event.set()

    async def next(self) -> Batch:
        """Wait for the next published batch, and return it."""
        while not self._queue:
            if self._closed:
                raise Closed("this subscription has ended", hint="open another")
            self._event.clear()
            await self._event.wait()
        return self._queue.popleft()

    def pending(self) -> list[Batch]:
        """Remove and return all queued batches."""
        batches = list(self._queue)
        self._queue.clear()
        return batches


def listen(memory: Memory, limit_batches: int = 10_000) -> BatchQueue:
    """Return a bounded queue of the batches published from now on; they must not be changed."""
    queue = BatchQueue(limit_batches)
    memory.runtime.subscriptions.append(queue)
    return queue
