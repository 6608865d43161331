"""Lets a test watch the batches that a memory publishes."""

from __future__ import annotations

from crdtmem.memory.memory import Memory
from crdtmem.runtime.asyncio_runtime import BatchQueue


def listen(memory: Memory, limit_batches: int = 10_000) -> BatchQueue:
    """Return a bounded queue of the batches published from now on; they must not be changed."""
    queue = BatchQueue(limit_batches)
    memory.runtime.subscriptions.append(queue)
    return queue
