"""Tests the condition with which a LangGraph run writes."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem import Memory
from crdtmem.api.backend import NO_ERASURES
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.own_records import LEAVES, REQUIRE_RUN
from crdtmem.errors import ConditionFailed, InvalidValue
from crdtmem.replica.transaction import Operation, Transaction
from tests.support.inside import run

SPACE = ("c", "channels", "t", "-")


def in_memory(body):
    async def scene():
        async with Memory.open("memory:") as memory:
            await body(memory)

    run(scene)


def write(memory, value, *terms):
    transaction = Transaction()
    transaction.add(Operation(SPACE, REGISTER, LEAVES, REQUIRE_RUN, terms))
    transaction.put(SPACE, REGISTER, "key", value)
    return memory.commit(transaction)


def test_write_behind_a_marker_of_the_same_group_is_refused():
    async def body(memory):
        assert (await write(memory, "first", 0, None)).count == 1
        marker = memory.space(SPACE).put(LEAVES, {"generation": 1})
        late = write(memory, "late", 0, None)
        _, refusal = await asyncio.gather(marker, late, return_exceptions=True)
        assert refusal.details["outdated"] == "generation"
        assert await memory.space(SPACE).get("key") == "first"
        await write(memory, "new", 1, None)
        await write(memory, "unread", None, None)

    in_memory(body)


def test_write_that_has_missed_an_erasure_is_refused():
    async def body(memory):
        await write(memory, "first", 0, 0)
        await memory.erase("bob", reason="asked")
        with pytest.raises(ConditionFailed) as refusal:
            await write(memory, "late", 0, 0)
        assert refusal.value.details["outdated"] == "erasures"
        await write(memory, "new", 0, await memory.erasures_digest() - NO_ERASURES)

    in_memory(body)


@pytest.mark.parametrize("terms", [(), (0,), ("0", 0), (0, [0]), (0, 0, 0)])
def test_malformed_condition_is_refused(terms):
    async def body(memory):
        with pytest.raises(InvalidValue):
            await write(memory, "value", *terms)

    in_memory(body)
