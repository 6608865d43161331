"""Reads and pops from the end of a long log follow the whole log, after any changes."""

from __future__ import annotations

import asyncio
import random
import sys
from collections.abc import Callable
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.crdt.datatypes.codes import LOG
from crdtmem.crdt.slices import finish
from crdtmem.errors import ConditionFailed
from crdtmem.replica import lazy_order, log_order, reader
from crdtmem.replica.read_results import SpaceReader
from tests.replica.staged_writes import set_policy
from tests.support.kernel_node import NOW_US, SPACE, KernelNode, operation, transaction_of
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions


@pytest.fixture(autouse=True)
def _every_log_is_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "FEW", 0)
    monkeypatch.setattr(log_order, "FEW", 0)
    monkeypatch.setattr(lazy_order, "_LEAST_BEHIND", 20)


async def _pages(log: Any, last: int) -> list[Any]:
    found: list[Any] = []
    before = None
    while True:
        page = await log.read(last=last, before=before)
        assert page.exists or not page.value
        found = page.value + found
        before = page.before
        if before is None:
            return found
        assert len(page.value) == last


@pytest.mark.slow
def test_pages_from_the_end_hold_the_log_after_each_kind_of_write() -> None:
    async def scenario(memory: Memory) -> None:
        chance, logs = random.Random(3), [memory.space("a").log(name) for name in ("x", "y")]
        for number in range(120):
            log = chance.choice(logs)
            whole = await log.read()
            if chance.random() < 0.6 or not whole.siblings:
                await log.extend([(number, part) for part in range(chance.choice((1, 3, 40)))])
            elif chance.random() < 0.9:
                held = [entry.dot for entry in whole.siblings]
                await log.remove(*chance.sample(held, min(len(held), 5)))
            else:
                await log.delete()
            assert await _pages(log, chance.choice((1, 9, 200))) == await log.get()

    with_memory(fresh_url(), scenario)


def test_duplicate_of_a_retry_is_shown_after_removal_of_the_original() -> None:
    async def scenario(regions: Regions) -> None:
        for number, region in enumerate(regions[:2]):
            async with region.transaction(operation_id=b"once") as transaction:
                transaction.space("a").log("x").append("said")
            await region.space("a").log("x").append(number)
        first = regions[0].space("a").log("x")
        seen = (await first.read()).observed
        await regions.exchange()
        for region in regions:
            log = region.space("a").log("x")
            assert await _pages(log, 2) == await log.get()
        await first.delete(observed=seen)
        await regions.exchange()
        for region in regions:
            log = region.space("a").log("x")
            assert await _pages(log, 2) == await log.get()

    in_regions(scenario)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(4))
def test_pops_in_one_flight_take_the_last_entries_that_are_shown(seed: int) -> None:
    chance = random.Random(seed)

    async def scenario(regions: Regions) -> None:
        for number in range(40):
            at = chance.choice((0, 1))
            log = regions[at].space("a").log("x")
            kind = chance.random()
            if kind < 0.45:
                # A retry through the other region leaves a copy of the entries.
                for region in regions[:2] if chance.random() < 0.4 else (regions[at],):
                    async with region.transaction(operation_id=b"%d" % number) as transaction:
                        values = [(number, part) for part in range(chance.choice((1, 3)))]
                        transaction.space("a").log("x").extend(values)
            elif kind < 0.8:
                count = chance.choice((1, 2, 5))
                shown = await log.get()
                popped = await asyncio.gather(*[log.pop() for _ in range(count)])
                assert [value for value in popped if value] == shown[::-1][:count]
            else:
                await regions.exchange()
            for region in regions[:2]:
                log = region.space("a").log("x")
                assert await _pages(log, 2) == await log.get()

    in_regions(scenario)


def _pop(node: KernelNode, **shared: Any) -> Any:
    return node.commit(transaction_of(operation("log", "x", "pop"), **shared)).results[0]


def _copied() -> tuple[KernelNode, KernelNode]:
    """Return a log with two entries, and a node that wrote a later copy of the first one."""
    first, other = KernelNode(1), KernelNode(2)
    other.now_us += 1_000
    said = operation("log", "x", "append", "said")
    first.commit(transaction_of(said, operation_id=b"1"))
    first.commit(operation("log", "x", "append", "later"))
    other.commit(transaction_of(said, operation_id=b"1"))
    return first, other


def test_pop_takes_a_published_entry_rather_than_an_older_one_that_arrives() -> None:
    first, other = KernelNode(1), KernelNode(2)
    first.now_us += 1_000
    first.commit(operation("log", "x", "append", "newer"))
    other.commit(operation("log", "x", "append", "older"))
    for batch in other.written:
        first.offer(batch)
    assert _pop(first) == ["newer"]
    assert first.value("x", "log") == ["older"]


def test_pop_passes_a_copy_that_arrives_in_its_flight() -> None:
    first, other = _copied()
    for batch in other.written:
        first.offer(batch)
    assert _pop(first) == ["later"]
    assert first.value("x", "log") == ["said"]
    assert _pop(first) == ["said"]
    assert first.value("x", "log") == []


def test_pop_passes_a_published_copy_whose_original_arrives_in_its_flight() -> None:
    first, other = _copied()
    for batch in first.written:
        other.offer(batch)
    assert _pop(other) == ["later"]
    assert other.value("x", "log") == ["said"]


def test_remove_of_an_arriving_copy_removes_its_original() -> None:
    first, other = _copied()
    for batch in other.written:
        first.offer(batch)
    first.commit(operation("log", "x", "remove", [other.dot(1)]))
    assert first.value("x", "log") == ["later"]


def test_pop_sees_a_copy_whose_original_was_removed_in_the_same_flight() -> None:
    first, other = _copied()
    first.join(other)
    original = first.dot(1)
    removal = operation("log", "x", "remove", [original], observed=frozenset({original}))
    tickets = [first.submit(transaction_of(operation("log", "x", "pop")))]
    tickets.append(first.submit(transaction_of(removal)))
    tickets.append(first.submit(transaction_of(operation("log", "x", "pop"))))
    first.run()
    assert [first.answer(ticket).results[0] for ticket in tickets] == [["later"], 1, ["said"]]


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("retried", [False, True])
def test_pop_takes_one_of_several_equal_values_of_an_operation(
    together: bool, retried: bool
) -> None:
    first, other = KernelNode(1), KernelNode(2)
    said = operation("log", "x", "extend", ["ping", "ping", "ping"])
    first.submit(transaction_of(said, operation_id=b"1"))
    if not together:
        first.run()
    if retried:
        other.commit(transaction_of(said, operation_id=b"1"))
        for batch in other.written:
            first.offer(batch)
    for left in (2, 1, 0):
        assert _pop(first) == ["ping"]
        assert first.value("x", "log") == ["ping"] * left


def test_page_shows_a_copy_once_its_original_has_expired() -> None:
    first, other = KernelNode(1), KernelNode(2)
    for node, life_us in ((first, 10), (other, 20)):
        said = operation("log", "x", "append", "said", expires_at_us=NOW_US + life_us)
        node.commit(transaction_of(said, operation_id=b"1"))
    first.join(other)
    for passed_us, shown in ((0, ["said"]), (15, ["said"]), (25, [])):
        reader = SpaceReader(NOW_US + passed_us)
        table = first.replica.state.table(SPACE, LOG)
        page, _ = finish(first.replica.log_orders.last(table, "x", reader, 5, None))
        assert [entry[1] for entry in page] == shown
        whole = first.replica.read(SPACE, LOG, "x", NOW_US + passed_us)
        assert whole.value == shown


def test_author_cannot_pop_an_entry_of_higher_trust() -> None:
    node = KernelNode(1)
    set_policy(node, trust_ordered=True)
    node.commit(transaction_of(operation("log", "x", "append", "task"), trust=5))
    with pytest.raises(ConditionFailed, match="trust of 5"):
        _pop(node, trust=1)
    assert node.value("x", "log") == ["task"]
    assert _pop(node, trust=5) == ["task"]


def _lines_of(action: Callable[[], Any]) -> int:
    """Count the lines that a call executes."""
    lines = 0

    def trace(_: Any, event: str, __: Any) -> Any:
        nonlocal lines
        lines += event == "line"
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(before)
    return lines


def test_pop_costs_as_much_after_many_pops() -> None:
    node = KernelNode(1)
    node.commit(operation("log", "x", "extend", list(range(1_000))))
    _pop(node)
    first = _lines_of(lambda: _pop(node))
    for _ in range(500):
        _pop(node)
    assert _lines_of(lambda: _pop(node)) < 1.2 * first


def test_log_orders_evict_the_least_recently_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_order, "ENTRIES_KEPT", 25)

    async def scenario(memory: Memory) -> None:
        logs = [memory.space("a").log(f"l{number}") for number in range(6)]
        for log in logs:
            await log.extend(range(10))
            assert await log.get(last=2) == [8, 9]
        await logs[0].append(10)
        assert await logs[0].get(last=2) == [9, 10]
        kept = memory.engine.replica.log_orders
        assert sum(1 for log in logs if kept.holds(("a",), log.key)) == 2

    with_memory(fresh_url(), scenario)


def test_log_is_read_from_its_end_under_either_form_of_its_name() -> None:
    async def scenario(memory: Memory) -> None:
        await memory.space("Zoe\u0301").log("Zoe\u0301").extend([1, 2])
        assert await memory.space("Zo\u00e9").log("Zo\u00e9").get(last=1) == [2]

    with_memory(fresh_url(), scenario)


def test_new_order_does_not_unpack_logs_that_were_read_before() -> None:
    async def scenario() -> None:
        async with Memory.open("memory:", unpacked_bytes=0) as memory:
            for user in range(5):
                log = memory.space(f"u{user}").log("chat")
                await log.append("hello")
                assert (await log.read(last=1)).value == ["hello"]
            assert memory.engine.state.packing.misses == 5

    asyncio.run(scenario())
