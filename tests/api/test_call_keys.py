"""The procedure by which every door makes a call count once."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem import Memory
from crdtmem.api.call_keys import CallKey
from crdtmem.errors import ConditionFailed, InvalidValue, Overloaded
from crdtmem.replica.transaction import WriteOptions


async def _attempt(memory, work, *, asked=b"ship order 17", run_step=None):
    async def repeat():
        return "repeated"

    def at_memory(step):
        return step(memory.commit, WriteOptions())

    return await CallKey(b"order-17", asked).once(run_step or at_memory, work, repeat)


async def _ship():
    return "shipped"


async def _refuse():
    raise ConditionFailed("the order is not open", hint="open it")


def _run(scene):
    async def main():
        async with Memory.open("memory:", tune_gc=False) as memory:
            await scene(memory)

    asyncio.run(main())


def test_refused_call_leaves_its_id_free_and_a_done_call_uses_it():
    async def scene(memory):
        with pytest.raises(ConditionFailed):
            await _attempt(memory, _refuse)
        assert [await _attempt(memory, _ship) for _ in range(2)] == ["shipped", "repeated"]
        with pytest.raises(InvalidValue, match="has used this operation id"):
            await _attempt(memory, _ship, asked=b"ship order 18")

    _run(scene)


def test_call_that_fails_because_its_other_attempt_has_arrived_is_a_retry():
    async def scene(memory):
        async def overtaken():
            await _attempt(memory, _ship)
            await _refuse()

        assert await _attempt(memory, overtaken) == "repeated"

    _run(scene)


def test_done_call_is_answered_although_its_id_cannot_be_recorded(caplog):
    async def scene(memory):
        async def refusing_records(step):
            if step.__name__ == "record":
                raise Overloaded("the API key has used up its rate")
            return await step(memory.commit, WriteOptions())

        assert await _attempt(memory, _ship, run_step=refusing_records) == "shipped"
        assert "a retry would not be recognised" in caplog.text

    _run(scene)
