"""Runs the benchmark's operations on crdtmem, through the public ``Memory``.

The store is durable, with a subscriber and a digest. Local updates come from 64 concurrent
committers, whose transactions share commits. The subscriber reads every batch. The digest is read
at the end, so that its deferred work is included. Joins are of batches with one transaction each,
and end when all are published, and so durable. Only nodes join, and a node tunes the garbage
collector of its process from the start, so joins are measured after ``become_node``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

from crdtmem.crdt.batch import decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.version_vector import Context
from crdtmem.memory.memory import Memory
from crdtmem.replication.framing import encode_frame
from crdtmem.replication.messages import Batches
from crdtmem.runtime.process_tuning import own_process
from tests.bench.clocks import Timing, timed
from tests.bench.shapes import Shape
from tests.support.batches import BatchQueue, listen

COMMITTERS = 64
SPACE = ("bench",)
_names = count(1)

Transactions = list[dict[str, Any]]


async def _consume(subscription: BatchQueue) -> None:
    while True:
        await subscription.next()


@contextlib.asynccontextmanager
async def subscribed(url: str) -> Any:
    """Open a memory with a subscriber that reads every batch."""
    async with await Memory.open(url, region="eu-west") as memory:
        consumer = asyncio.create_task(_consume(listen(memory)))
        await memory.space("warm").put("k", 1)
        yield memory
        consumer.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await consumer


async def _commit_one(memory: Memory, shape: Shape, items: dict[str, Any]) -> None:
    async with memory.transaction() as transaction:
        if shape.counts:
            transaction.count_many(SPACE, items)
        else:
            transaction.put_many(SPACE, items)


async def write(memory: Memory, shape: Shape, transactions: Transactions) -> Timing:
    """Commit all transactions from concurrent committers; return once all are durable."""
    queue: Iterator[dict[str, Any]] = iter(transactions)

    async def committer() -> None:
        for items in queue:
            await _commit_one(memory, shape, items)

    with timed() as timing:
        await asyncio.gather(*(committer() for _ in range(COMMITTERS)))
        memory.engine.replica.state.digest()
    return timing


async def written(url: str, shape: Shape, transactions: Transactions) -> tuple[Timing, Timing]:
    """Write into a new store, then read every key; return both times."""
    async with subscribed(url) as memory:
        writing = await write(memory, shape, transactions)
        reading = read(memory, [key for items in transactions for key in items])
    return writing, reading


def read(memory: Memory, keys: list[str]) -> Timing:
    """Read every key from the state, without awaiting."""
    get = memory.reader(*SPACE)
    with timed() as timing:
        for key in keys:
            get(key)
    return timing


async def captured(shape: Shape, transactions: Transactions) -> list[bytes]:
    """Return one batch per transaction, as another replica would receive it."""
    async with await Memory.open(f"memory:bench-{next(_names)}", region="us-east") as memory:
        await memory.space("warm").put("k", 1)
        subscription = listen(memory, len(transactions) + 1)
        for items in transactions:
            await _commit_one(memory, shape, items)
        batches = [batch.data for batch in subscription.pending()]
        first = memory.engine.replica.state.vector[memory.replica_id]
        assert len(batches) == len(transactions), (len(batches), first)
        return batches


def become_node() -> None:
    """Tune the garbage collector as a node does, for all memories that are opened from now on."""
    own_process()


async def joined(url: str, batches: list[bytes], measured: Callable[[], Any] = timed) -> Timing:
    """Join a replica's batches into a new store; return once all are published."""
    last = decode_batch(batches[-1], known_fields=NESTED).header
    async with subscribed(url) as memory:
        replica, runtime = memory.engine.replica, memory.runtime
        # The founding and warming batches of the other replica are not part of the measure.
        first = decode_batch(batches[0], known_fields=NESTED).header
        replica.state.vector[first.replica] = first.first - 1
        replica.tips[first.replica] = (first.first - 1, first.previous_hash)
        with measured() as timing:
            for index, data in enumerate(batches):
                _, effects = replica.offer(decode_batch(data, known_fields=NESTED))
                runtime.apply(effects)
                if index % 16 == 15:
                    await asyncio.sleep(0)
            await memory.wait_for(Context({last.replica: last.last}), timeout_ms=120_000)
            replica.state.digest()
    return timing


def framed(batch: bytes) -> bytes:
    """Return a batch as the frame that a stream carries."""
    return encode_frame(Batches((batch,)))
