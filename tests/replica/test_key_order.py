"""Keys are listed in order and by pages, whatever is written meanwhile."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.crdt.slices import finish
from crdtmem.replica import key_order, lazy_order
from tests.support.kernel_node import REGISTER, SPACE, KernelNode, operation, puts
from tests.support.memories import fresh_url, with_memory


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (key_order, lazy_order):
        monkeypatch.setattr(module, "FEW", 10)
        monkeypatch.setattr(module, "SLICE", 16)
    monkeypatch.setattr(lazy_order, "_LEAST_BEHIND", 20)


async def _pages(space: Any, limit: int) -> list[str]:
    found: list[str] = []
    while page := await space.keys(after=found[-1] if found else "", limit=limit):
        assert len(page) <= limit
        found += page
    return found


def test_pages_hold_the_keys_that_exist_after_each_kind_of_write() -> None:
    async def scenario(memory: Memory) -> None:
        space, chance = memory.space("a"), random.Random(7)
        held: set[str] = set()
        for _ in range(40):
            names = {f"k{chance.randrange(400)}" for _ in range(chance.choice((1, 5, 60)))}
            if chance.random() < 0.4:
                await asyncio.gather(*[space.delete(name) for name in names])
                held -= names
            else:
                await space.put_many(dict.fromkeys(names, 1))
                held |= names
            assert await _pages(space, chance.choice((1, 7, 100))) == sorted(held)
            assert await space.keys() == sorted(held)

    with_memory(fresh_url(), scenario)


def test_pages_omit_expired_keys() -> None:
    async def scenario(memory: Memory) -> None:
        space = memory.space("a")
        names = [f"k{number:03}" for number in range(100)]
        await space.put_many(dict.fromkeys(names, 1))
        assert await space.keys(limit=1) == names[:1]
        async with memory.transaction() as transaction:
            for name in names[2:90]:
                transaction.space("a").put(name, 1, ttl_ms=1)
        now_us = memory.now_us() + 1_000_000
        work = memory.engine.replica.keys(("a",), 1, now_us, "k001", 3)
        page: list[str] = []
        while not page:
            try:
                next(work)
            except StopIteration as done:
                page = done.value
        assert page == names[90:93]

    with_memory(fresh_url(), scenario)


def test_list_of_all_keys_shows_a_transaction_whole_or_not_at_all() -> None:
    async def scenario(memory: Memory) -> None:
        space = memory.space("a")
        await space.put_many({f"k{number:03}": 1 for number in range(300)})
        await space.put("moved 0", 1)

        async def move() -> None:
            for number in range(1, 30):
                async with memory.transaction() as transaction:
                    # Now before and now behind all others, so that a slice could miss it.
                    transaction.space("a").delete(_moved(number - 1))
                    transaction.space("a").put(_moved(number), 1)

        async def look() -> None:
            while not moving.done():
                keys = await space.keys()
                assert keys == sorted(keys)
                assert len(keys) == 301
                # A reader that never pauses would leave no processor time to the store's thread.
                await memory.runtime.in_store(memory.runtime.store.last_ordinal)

        moving = asyncio.create_task(move())
        await asyncio.gather(moving, look(), look())

    with_memory(fresh_url(), scenario)


def _moved(number: int) -> str:
    return f"moved {number}" if number % 2 == 0 else f"a moved {number}"


def test_concurrent_pages_are_equal() -> None:
    async def scenario(memory: Memory) -> None:
        space = memory.space("a")
        names = [f"k{number:03}" for number in range(300)]
        await space.put_many(dict.fromkeys(reversed(names), 1))
        pages = await asyncio.gather(*[space.keys(after="k100", limit=50) for _ in range(5)])
        assert pages == [names[101:151]] * 5

    with_memory(fresh_url(), scenario)


def test_page_does_not_pass_deleted_keys_again() -> None:
    node = KernelNode()
    names = [f"k{number:03}" for number in range(300)]
    node.commit(puts(dict.fromkeys(names, 1)))
    orders, table = node.replica.key_orders, node.replica.state.table(SPACE, REGISTER)
    # So long a page builds the order.
    assert finish(orders.page(table, "", 300, table.slots.__contains__)) == names
    for number in range(100):
        node.commit(operation("register", names[number], "delete"))
        looked_at: list[str] = []

        def is_shown(name: str, looked_at: list[str] = looked_at) -> bool:
            looked_at.append(name)
            return name in table.slots

        assert finish(orders.page(table, "", 1, is_shown)) == [names[number + 1]]
        assert len(looked_at) <= 3
    node.commit(puts({names[0]: 1}))
    assert finish(orders.page(table, "", 1, table.slots.__contains__)) == names[:1]


def test_first_page_is_right_before_the_order_is_built() -> None:
    node = KernelNode()
    node.commit(puts({f"k{number * 7 % 500:03}": 1 for number in range(500)}))
    replica = node.replica
    table = replica.state.tables[SPACE, REGISTER]
    for limit, after in ((1, ""), (7, "k100"), (24, "k490")):
        page = finish(replica.key_orders.page(table, after, limit, table.slots.__contains__))
        assert page == [key for key in sorted(table.slots) if key > after][:limit]
    ((place, order),) = replica.key_orders.unbuilt.items()
    assert place == (SPACE, REGISTER)
    assert not order.is_built


def test_reader_of_many_pages_does_not_pass_all_keys_for_each() -> None:
    node = KernelNode()
    node.commit(puts({f"k{number:03}": 1 for number in range(500)}))
    orders, table = node.replica.key_orders, node.replica.state.tables[SPACE, REGISTER]
    after, read = "", list[str]()
    while page := finish(orders.page(table, after, 10, table.slots.__contains__)):
        read += page
        after = page[-1]
    assert read == sorted(table.slots)
    assert orders.unbuilt[SPACE, REGISTER].is_built
