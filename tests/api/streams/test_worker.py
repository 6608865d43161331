"""Tests ``Stream.work``: order, failed attempts, its end, and a node that is away."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from pathlib import Path
from typing import Any

import pytest

from crdtmem import ConditionFailed, InvalidValue, Memory, Policy, SyncMemory, connect
from crdtmem.api.streams import worker
from crdtmem.api.streams.shared import SharedSubscription
from tests.support.memories import fresh_url, with_memory
from tests.support.processes import NodeProcess
from tests.support.waiting import PATIENCE_S, eventually, eventually_answered

HOURS: dict[str, Any] = {"lease_ms": 36_000_000, "max_handling_ms": 36_000_000}


async def _until_committed(orders: Any) -> None:
    async def is_committed() -> bool:
        return "g" in await orders.groups() and not await orders.lag("g")

    await eventually_answered(is_committed, "commit of all events")


@pytest.mark.sampled
@pytest.mark.parametrize("round_s", [1.0, 0.002])
def test_handlers_of_several_buckets_run_at_once_and_keep_the_order_of_each_key(
    round_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "_ROUND_S", round_s)

    async def body(memory: Memory) -> None:
        orders, stop = memory.space("shop").stream("orders"), asyncio.Event()
        handled: dict[str, list[int]] = {}
        running, most = set(), [0]

        async def handle(event: Any) -> None:
            running.add(event.dot)
            most.append(len(running))
            await memory.space("shop").put("last", event.value)
            handled.setdefault(event.key, []).append(event.value)
            running.remove(event.dot)

        for number in range(60):
            await orders.publish(number, key=f"customer-{number % 6}")
        working = asyncio.create_task(orders.work("g", handle, concurrency=3, stop=stop, **HOURS))
        await _until_committed(orders)
        stop.set()
        await working
        assert handled == {f"customer-{at}": [*range(at, 60, 6)] for at in range(6)}
        assert max(most) == 3
        assert (await orders.group("g")).consumers == ()

    with_memory(fresh_url(), body)


def test_failing_event_comes_after_growing_pauses_and_is_rejected_at_last(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pauses, fail = [], SharedSubscription.fail

    async def failing(subscription: Any, event: Any, error: Any, *, retry_ms: int) -> bool:
        pauses.append(retry_ms)
        return await fail(subscription, event, error, retry_ms=0)

    monkeypatch.setattr(SharedSubscription, "fail", failing)

    async def body(memory: Memory) -> None:
        shop, stop, handled = memory.space("shop"), asyncio.Event(), []
        orders = shop.stream("orders")
        for value in (1, 0, 2):
            await orders.publish(value, key="customer")
        terms = {"max_attempts": 5, "retry_ms": 100, "longest_retry_ms": 500, "stop": stop}
        work = orders.work("g", lambda event: handled.append(2 // event.value), **terms, **HOURS)
        working = asyncio.create_task(work)
        await _until_committed(orders)
        stop.set()
        await working
        assert (handled, pauses) == ([2, 1], [100, 200, 400, 500, 500])
        (copy,) = (await shop.stream("orders.rejected").read()).events
        assert copy.headers["error"].startswith("ZeroDivisionError")

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_worker_that_ends_commits_only_what_it_has_finished(is_cancelled: bool) -> None:
    async def body(memory: Memory) -> None:
        orders, stop, begun = memory.space("shop").stream("orders"), asyncio.Event(), []
        for number in range(8):
            await orders.publish(number, key="customer")

        async def handle(event: Any) -> None:
            begun.append(event.value)
            if event.value == 4:
                await asyncio.Event().wait()

        work = orders.work("g", handle, max_attempts=1, grace_ms=0, stop=stop, **HOURS)
        working = asyncio.create_task(work)
        await eventually(lambda: 4 in begun, "handler that hangs")
        working.cancel() if is_cancelled else stop.set()
        await asyncio.wait([working])
        assert working.cancelled() == is_cancelled
        async with await orders.subscribe("g", shared=True, max_attempts=1) as heir:
            assert [event.value for event in await heir.take()] == [4, 5, 6, 7]

    with_memory(fresh_url(), body)


@pytest.mark.sampled
@pytest.mark.parametrize("in_thread", [False, True])
def test_handler_that_hangs_fails_its_event_and_other_events_go_on(
    in_thread: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "CLEAN_UP_S", 0.01)
    released, begun = threading.Event(), []

    def block(event: Any) -> None:
        begun.append(event.value)
        if event.value == 0:
            released.wait(PATIENCE_S)

    async def hang(event: Any) -> None:
        begun.append(event.value)
        if event.value == 0:
            await asyncio.Event().wait()

    async def body(memory: Memory) -> None:
        shop, stop = memory.space("shop"), asyncio.Event()
        orders, terms = shop.stream("orders"), {"max_handling_ms": 300, "max_attempts": 2}
        for number in range(6):
            await orders.publish(number, key=f"customer-{number % 3}")
        work = orders.work("g", block if in_thread else hang, retry_ms=0, stop=stop, **terms)
        working = asyncio.create_task(work)
        await _until_committed(orders)
        stop.set()
        await working
        released.set()
        assert {*begun} == {*range(6)}
        assert begun.count(0) == (1 if in_thread else 2)
        rejected = (await shop.stream("orders.rejected").read()).events
        assert rejected[0].headers["error"].startswith("TimeoutError")
        assert 0 in [one.value for one in rejected]

    with_memory(fresh_url(), body)


def test_worker_waits_for_room_to_reject_an_event(caplog: pytest.LogCaptureFixture) -> None:
    async def body(memory: Memory) -> None:
        shop, stop = memory.space("shop"), asyncio.Event()
        orders = shop.stream("orders")
        await orders.publish(0)
        await shop.set_policy(Policy(quota_keys=1))
        terms = {"max_attempts": 1, "retry_ms": 10, "stop": stop, **HOURS}
        working = asyncio.create_task(orders.work("g", lambda event: 1 / event.value, **terms))
        await eventually(lambda: "is not counted" in caplog.text, "refusal of the copy")
        await shop.set_policy(Policy())
        await _until_committed(orders)
        stop.set()
        await working
        assert len((await shop.stream("orders.rejected").read()).events) == 1

    with_memory(fresh_url(), body)


def test_worker_ends_with_the_reason_when_its_group_is_forgotten() -> None:
    async def body(memory: Memory) -> None:
        orders, stop = memory.space("shop").stream("orders"), asyncio.Event()
        with pytest.raises(InvalidValue, match="retry_ms"):
            await orders.work("g", print, retry_ms=-1, stop=stop)
        await orders.publish(1)
        working = asyncio.create_task(orders.work("g", lambda _: None, lease_ms=300, stop=stop))
        await _until_committed(orders)
        await orders.forget("g")
        with pytest.raises(ConditionFailed, match="forgotten"):
            await working

    with_memory(fresh_url(), body)


def test_synchronous_worker_finishes_its_event_at_sigterm() -> None:
    with SyncMemory.open(fresh_url()) as memory:
        orders = memory.space("shop").stream("orders")
        orders.publish(1)

        def handle(event: Any) -> None:
            os.kill(os.getpid(), signal.SIGTERM)
            memory.space("shop").put("last", event.value)

        orders.work("g", handle, grace_ms=int(PATIENCE_S * 1_000), **HOURS)
        assert (memory.space("shop").get("last"), orders.lag("g")) == (1, 0)


@pytest.mark.slow
@pytest.mark.parametrize("outage", ["pause", "kill"])
def test_worker_goes_on_after_its_node_was_away(
    outage: str, short_folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scene(node: NodeProcess) -> None:
        async with connect(node.url, timeout_ms=500) as memory, connect(node.url) as patient:
            stop, handled = asyncio.Event(), []

            async def handle(event: Any) -> None:
                handled.append(event.value)
                if handled == [0]:
                    node.signal(signal.SIGSTOP) if outage == "pause" else node.kill()

            orders = patient.space("shop").stream("orders")
            await orders.publish(0)
            work = memory.space("shop").stream("orders").work("g", handle, lease_ms=300, stop=stop)
            working = asyncio.create_task(work)
            await eventually(lambda: handled, "first event")
            caplog.clear()
            await eventually(
                lambda: "cannot renew" in caplog.text or "waits for" in caplog.text, "outage"
            )
            if outage == "pause":
                node.signal(signal.SIGCONT)
            else:
                await asyncio.to_thread(node.start)
            await orders.publish(1)
            await _until_committed(orders)
            stop.set()
            await working
            assert {*handled} == {0, 1}

    with NodeProcess(short_folder) as node:
        asyncio.run(scene(node))
