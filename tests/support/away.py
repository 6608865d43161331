"""Gaps in a history: a memory that gets a snapshot, and a node that was away during an erasure."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from crdtmem import Memory
from crdtmem.crdt.batch import decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.store.base import KIND_BATCH
from tests.support.kernel_node import snapshot_of


def between(memory: Memory) -> int:
    """Return a time after all earlier writes and before all later ones."""
    moment = max(memory.now_us(), memory.engine.replica.latest_order) + 1
    while memory.now_us() <= moment:
        pass
    return moment


async def send_batches(source: Memory, target: Memory) -> None:
    """Join at a memory the batches of another one that it lacks."""
    store, replica, joined = source.runtime.store, target.engine.replica, await source.joined()
    for record in await source.runtime.in_store(lambda: list(store.replay(after_ordinal=0))):
        known = replica.state.vector.get(record.replica, 0)
        if record.kind == KIND_BATCH and record.last_sequence > known:
            _, effects = replica.offer(decode_batch(record.data, known_fields=NESTED))
            target.runtime.apply(effects)
    await target.wait_for(joined)


async def send_snapshot(source: Memory, target: Memory) -> None:
    """Join at a memory the whole state of another one."""
    joined = await source.joined()
    target.runtime.apply(target.engine.replica.install(snapshot_of(source.engine.replica)))
    await target.wait_for(joined)


@asynccontextmanager
async def two_memories() -> AsyncIterator[tuple[Memory, Memory]]:
    """Yield a memory that writes, and one that gets only what a test sends to it."""
    async with (
        await Memory.open("memory:", region="eu") as present,
        await Memory.open("memory:", region="us") as away,
    ):
        yield present, away
