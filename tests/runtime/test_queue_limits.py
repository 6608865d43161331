"""Queues are bounded by bytes and count, and free their room when a waiter leaves."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from crdtmem.api.session import OpenTransaction
from crdtmem.crdt.limits import DEFAULT_LIMITS, FRAME_OVERHEAD_BYTES, Limits
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import ConfigError, DurabilityTimeout, NotCovered, Overloaded
from crdtmem.membership.durability import DurabilityWaits
from crdtmem.memory.memory import Memory
from crdtmem.replica.causal_delivery import OfferResult
from crdtmem.replica.effects import Reply, SetTimer
from crdtmem.replica.transaction import Transaction, WriteOptions
from tests.support.engines import PATIENCE_US, World
from tests.support.homes import TwoRegions
from tests.support.kernel_node import NOW_US, KernelNode, puts

# ----------------------------------------------------------------------------------- full queues


SMALL = Limits(
    key_bytes=64,
    value_bytes=1_000,
    batch_bytes=2_000,
    queue_bytes=10_000,
    queue_transactions=30,
    waiters=5,
    frame_bytes=2_000 + FRAME_OVERHEAD_BYTES,
)


def refused(effects: list[Any]) -> bool:
    """Return whether the only effect is the refusal of a request for lack of room."""
    return [type(effect.error) for effect in effects if type(effect) is Reply] == [Overloaded]


def fill(node: KernelNode, size: int, **more: Any) -> int:
    """Submit transactions of one value of that size until one is refused; return how many fit."""
    taken = 0
    while True:
        transaction = puts({f"k{taken}": "v" * size}).finalize(node.replica.limits)
        effects = node.replica.submit(object(), transaction, NOW_US, **more)
        # What waits asks to be looked at again at its deadline; it has been taken.
        if any(type(effect) is not SetTimer for effect in effects):
            assert refused(effects)
            return taken
        taken += 1


def test_transaction_queue_is_bounded_in_bytes() -> None:
    """Large transactions filled the memory before they filled the queue."""
    node = KernelNode(limits=SMALL)
    assert 8 <= fill(node, 950) <= 10
    assert node.replica.queues()["transaction_bytes"] <= SMALL.queue_bytes
    # Each is staged once, whatever did not fit a batch and was put back meanwhile.
    node.run()
    assert node.replica.queues()["transaction_bytes"] == 0
    assert 8 <= fill(node, 950) <= 10


def test_transaction_queue_is_bounded_in_count() -> None:
    node = KernelNode(limits=SMALL)
    assert fill(node, 1) == SMALL.queue_transactions


def test_transactions_waiting_for_dependencies_count_towards_queue() -> None:
    node = KernelNode(limits=SMALL)
    waiting = fill(node, 950, after={9: 9}, deadline_us=NOW_US + 10)
    assert 4 <= waiting <= 5, "half of the room is for what need not wait"
    assert 8 <= waiting + fill(node, 950) <= 10
    assert len(node.replica.handle_timeout(NOW_US + 10)) >= waiting
    node.run()
    assert node.replica.queues()["transaction_bytes"] == 0
    assert fill(node, 950) >= 8
    node.replica.refuse_queued(Overloaded("a test"))
    assert node.replica.queues()["transaction_bytes"] == 0


def test_full_queue_accepts_transactions_of_the_replica_itself() -> None:
    """A replica with a full queue refused its own promises, and never repeated them."""
    node = KernelNode(limits=SMALL)
    fill(node, 950)
    promise = puts({"promise": "kept"}).finalize(SMALL)
    assert node.replica.submit(None, promise, NOW_US, first=True) == []
    node.run()
    assert node.value("promise") == "kept"


def test_waiting_readers_are_bounded() -> None:
    replica = KernelNode(limits=SMALL).replica
    for number in range(SMALL.waiters):
        assert replica.wait(number, {9: 9}, NOW_US, NOW_US + 10) == []
    assert refused(replica.wait("one more", {9: 9}, NOW_US, NOW_US + 10))
    assert not refused(replica.wait("covered", {}, NOW_US, NOW_US + 10)), "it need not wait"
    answers = replica.handle_timeout(NOW_US + 10)
    assert [type(answer.error) for answer in answers if type(answer) is Reply] == [
        NotCovered
    ] * SMALL.waiters
    assert replica.wait("later", {9: 9}, NOW_US + 10, NOW_US + 20) == []


def test_writers_waiting_for_durability_are_bounded() -> None:
    world = World()
    a, _ = world.cluster("ab", limits=SMALL)
    unreached, later_us = {a.id: 1 << 40}, world.now_us + 1_000_000
    for number in range(SMALL.waiters):
        effects = a.engine.await_durability(number, unreached, "all", world.now_us, later_us)
        assert not any(isinstance(effect, Reply) for effect in effects)
    (answer,) = a.engine.await_durability("x", unreached, "all", world.now_us, later_us)
    assert isinstance(answer, Reply)
    assert isinstance(answer.error, DurabilityTimeout)
    assert answer.ticket == "x"
    world.spend(2)
    assert len(a.replies) >= SMALL.waiters


def test_compensation_refused_by_full_queue_is_written_later() -> None:
    world = World(7)
    limits = Limits(queue_transactions=1)
    a, b = world.cluster("ab", limits=limits)
    world.cut(a)
    for node in (a, b):
        world.spend(1)
        node.operate("counter", "n", "increment", 5, retry=b"one operation")
    world.spend(1)
    # Somebody waits on b for what never comes, and fills its queue.
    ticket = b.operate("register", "k", "set", 1, after={9: 9})
    world.link(a, b)
    world.until(lambda: b.get("n", "counter") == 10, "second copy")
    world.spend(1)
    assert b.get("n", "counter") == 10
    assert not any(isinstance(key, Transaction) for key in b.replies)
    world.spend(PATIENCE_US / 1e6)
    assert isinstance(b.replies[ticket].error, NotCovered)
    b.put("something", "else")
    world.settle()
    assert (a.get("n", "counter"), b.get("n", "counter")) == (5, 5)


def test_queue_limit_below_one_batch_is_refused() -> None:
    with pytest.raises(ConfigError, match="queue_bytes"):
        Limits(queue_bytes=DEFAULT_LIMITS.batch_bytes - 1)


def test_batch_resent_during_failed_commit_counts_once_in_inbox() -> None:
    """After failed commits an empty inbox counted as full."""
    writer, reader = KernelNode(1), KernelNode(2)
    writer.commit(puts({"k": "v" * 100}))
    (batch,) = writer.log
    inbox = reader.replica.inbox
    assert reader.replica.offer(batch)[0] is OfferResult.ACCEPTED
    for _ in range(3):
        assert reader.stage() is not None
        assert (len(inbox), inbox.size) == (0, 0)
        # A peer connects again meanwhile, and sends it again.
        assert reader.replica.offer(batch)[0] is OfferResult.ACCEPTED
        reader.fail()
        assert (len(inbox), inbox.size) == (1, len(batch.data))
        # Given back alone it is counted too.
        assert reader.stage() is not None
        reader.fail()
        assert (len(inbox), inbox.size) == (1, len(batch.data))
    reader.run()
    assert reader.replica.state.vector == writer.replica.state.vector
    assert not reader.replica.has_work


# ---------------------------------------------------------------------------- waiters that leave


_NEVER = Context({1 << 40: 1})
_DAY_MS = 24 * 3_600_000


async def _give_up(*waits: asyncio.Task[object]) -> None:
    await asyncio.sleep(0)
    for wait in waits:
        assert not wait.done()
        wait.cancel()
    await asyncio.gather(*waits, return_exceptions=True)


def test_cancelled_reader_frees_its_place() -> None:
    """Waits of disconnected clients kept their places until their timeout, up to a day."""

    async def scene() -> None:
        limits = Limits(waiters=3)
        async with await Memory.open("memory:", limits=limits, tune_gc=False) as memory:
            waits: list[asyncio.Task[object]] = [
                asyncio.ensure_future(memory.wait_for(_NEVER, timeout_ms=_DAY_MS))
                for _ in range(limits.waiters)
            ]
            await asyncio.sleep(0)
            with pytest.raises(Overloaded):
                await memory.wait_for(_NEVER, timeout_ms=1)
            await _give_up(*waits)
            with pytest.raises(NotCovered):
                await memory.wait_for(_NEVER, timeout_ms=1)
            assert memory.engine.next_deadline_us() is None

    asyncio.run(scene())


def test_cancelled_durability_wait_is_forgotten() -> None:
    async def scene() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            waits = DurabilityWaits(TwoRegions(), "eu")  # type: ignore[arg-type]
            memory.engine.durability = waits
            deadline_us = memory.runtime.steady_us() + 1_000 * _DAY_MS
            wait: asyncio.Task[object] = asyncio.ensure_future(
                memory.local_writes.durable(_NEVER, "all", deadline_us)
            )
            await asyncio.sleep(0)
            assert len(waits) == 1
            await _give_up(wait)
            assert len(waits) == 0

    asyncio.run(scene())


def test_waiting_writes_leave_room_for_immediate_writes() -> None:
    """Writes that waited for a missing context filled the whole queue."""

    async def scene() -> None:
        limits = Limits(queue_transactions=8)
        async with await Memory.open("memory:", limits=limits, tune_gc=False) as memory:
            options = WriteOptions(after=_NEVER, timeout_ms=_DAY_MS)

            def begun() -> asyncio.Task[object]:
                opened: OpenTransaction = memory.transaction()
                opened.space("team").put("city", "Rome")
                return asyncio.ensure_future(memory.commit(opened.transaction, options))

            waits = [begun() for _ in range(limits.queue_transactions // 2)]
            await asyncio.sleep(0)
            with pytest.raises(Overloaded):
                await begun()
            assert not any(wait.done() for wait in waits)
            await memory.space("team").put("city", "Oslo")
            await _give_up(*waits)

    asyncio.run(scene())
