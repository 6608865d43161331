"""Gaps in a history: a memory that gets a snapshot, and a node that was away during an erasure."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from contextvars import ContextVar
from functools import partial
from itertools import count
from typing import Any
from unittest import mock

from crdtmem import Memory
from crdtmem.crdt.batch import decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.runtime.hole_filler import HoleFiller
from crdtmem.runtime.holes import read_holes
from crdtmem.store import Store
from crdtmem.store.base import KIND_BATCH
from crdtmem.store.streams.table import EventTable
from tests.support.kernel_node import snapshot_of

Send = Callable[[Memory, Memory], Awaitable[None]]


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


async def send_history(source: Memory, target: Memory) -> None:
    """Fill the holes of a memory with the batches of another one, which may have no events."""
    runtime, store = target.runtime, source.runtime.store
    assert runtime.checkpointer is not None
    filler = HoleFiller(runtime, runtime.checkpointer)
    records = await source.runtime.in_store(lambda: list(store.replay(after_ordinal=0)))
    for hole in await runtime.in_store(partial(read_holes, runtime.store)):
        page = [
            (one.arrived_at_us, one.data)
            for one in records
            if one.kind == KIND_BATCH and one.last_sequence > hole.filled.get(one.replica, 0)
        ]
        await runtime.perform(runtime.checkpointer.checkpoint_when_free())
        left = await runtime.perform(runtime.checkpointer.alone(filler.add_history(hole, page, ())))
        assert left is not None
        assert not left.lacking
    await runtime.in_store(partial(_close_event_gaps, runtime.store))


def _close_event_gaps(store: Store) -> None:
    for gap in store.read_events(EventTable.gaps):
        store.change_events(partial(EventTable.fill, gap=gap, rows=(), ended=True))
        store.sync()


@contextmanager
def before_step(
    number: int, source: Memory, target: Memory, sends: Sequence[Send]
) -> Iterator[list[Send]]:
    """Hold the block's calls of ``target`` at one step, and run ``sends``; yield those that ran.

    A step is a call of the memory, of the index of its log, or of its store. Steps within a lock
    are not counted, since an arrival may need that lock.
    """
    steps, done, log = count(), list[Send](), target.histories._log
    is_caller = ContextVar("is_caller", default=False)

    def held(call: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def step(*args: Any, **kwargs: Any) -> Any:
            is_locked = log._reading.locked() or target.runtime._aside.locked()
            if not is_locked and next(steps) == number:
                for send in sends:
                    await send(source, target)
                    done.append(send)
            return await call(*args, **kwargs)

        return lambda *args, **kwargs: (step if is_caller.get() else call)(*args, **kwargs)

    calls = {
        target: ("joined", "read", "find_facts", "commit", "changes"),
        log: ("catch_up", "with_index", "in_store"),
        target.runtime: ("in_store",),
    }
    with ExitStack() as stack:
        stack.callback(is_caller.reset, is_caller.set(True))
        for owner, names in calls.items():
            for name in names:
                stack.enter_context(mock.patch.object(owner, name, held(getattr(owner, name))))
        yield done
