"""Keeps the methods working that ``Memory`` had in releases, and that are internal now.

The reference leaves them out, and crdtmem itself does not call them. Add no name here unless a
release had it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any, Concatenate, ParamSpec, TypeVar

from crdtmem.local.reads import LocalReads
from crdtmem.local.writes import LocalWrites
from crdtmem.replica.changes import PublishedBatch
from crdtmem.runtime.asyncio_runtime import BatchQueue, Runtime

P = ParamSpec("P")
T = TypeVar("T")


def _forwarded(
    attribute: str, method: Callable[Concatenate[Any, P], T]
) -> Callable[Concatenate[Any, P], T]:
    """Return a method that calls ``method`` on an attribute of its memory."""

    def call(memory: Any, /, *args: Any, **kwargs: Any) -> Any:
        if "sealed" in kwargs:  # The released name of this argument.
            kwargs["finalized"] = kwargs.pop("sealed")
        return method(getattr(memory, attribute), *args, **kwargs)

    async def awaited(memory: Any, /, *args: Any, **kwargs: Any) -> Any:
        return await call(memory, *args, **kwargs)

    return wraps(method)(awaited if iscoroutinefunction(method) else call)


class FormerNames:
    """The base of ``Memory`` with its former methods."""

    runtime: Runtime

    durable = _forwarded("local_writes", LocalWrites.durable)
    is_long = _forwarded("local_writes", LocalWrites.is_long)
    put_together = _forwarded("local_writes", LocalWrites.put_together)
    seal = _forwarded("local_writes", LocalWrites.finalize)
    seal_in_slices = _forwarded("local_writes", LocalWrites.finalize_in_slices)
    submit = _forwarded("local_writes", LocalWrites.submit)
    written = _forwarded("local_writes", LocalWrites.written)
    count_among = _forwarded("local_reads", LocalReads.count_among)
    export_about = _forwarded("local_reads", LocalReads.export_about)
    mentions_among = _forwarded("local_reads", LocalReads.mentions_among)
    move_reporting = _forwarded("local_reads", LocalReads.move_reporting)
    of_this_shard = _forwarded("local_reads", LocalReads.of_this_shard)
    recall_plain = _forwarded("local_reads", LocalReads.recall_plain)
    select_among = _forwarded("local_reads", LocalReads.select_among)

    def subscribe(self, limit_batches: int = 10_000) -> BatchFeed:
        """Return a bounded queue of the batches published from now on.

        It drops batches when it is full; a feed of ``changes`` does not.
        """
        return BatchFeed(self.listen(limit_batches))

    def unsubscribe(self, feed: BatchFeed) -> None:
        """End a subscription of ``subscribe``."""
        self.stop_listening(feed.subscription)

    def listen(self, limit_batches: int) -> BatchQueue:
        """Begin a subscription to the joined batches themselves, which must not be changed."""
        subscription = BatchQueue(limit_batches)
        self.runtime.subscriptions.append(subscription)
        return subscription

    def stop_listening(self, subscription: BatchQueue) -> None:
        """End a subscription."""
        if subscription in self.runtime.subscriptions:
            self.runtime.subscriptions.remove(subscription)


class BatchFeed:
    """A bounded queue of published batches, for one consumer: see ``BatchQueue``."""

    __slots__ = ("subscription",)

    def __init__(self, subscription: BatchQueue) -> None:
        self.subscription = subscription

    @property
    def missed(self) -> int:
        """The number of deltas that were dropped because the queue was full."""
        return self.subscription.missed

    async def next(self) -> PublishedBatch:
        """Wait for the next published batch; raises ``Closed`` after the last one."""
        return PublishedBatch(await self.subscription.next())

    def pending(self) -> list[PublishedBatch]:
        """Remove and return all queued batches."""
        return [PublishedBatch(batch) for batch in self.subscription.pending()]

    def close(self) -> None:
        """End the feed: ``next`` raises ``Closed`` after the queued batches."""
        self.subscription.close()
