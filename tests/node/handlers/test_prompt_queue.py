"""Tests that prompts start one after another, and that a waiting prompt blocks no other."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import count

import pytest

from crdtmem.node.handlers.prompt_queue import PromptQueue
from tests.support.waiting import Scenario


def run(scenario):
    async def bounded():
        async with asyncio.timeout(Scenario.limit_s):
            return await scenario

    return asyncio.run(bounded())


def test_prompts_do_not_overlap_while_the_processor_is_busy():
    queue, parts = PromptQueue(count().__next__), []

    async def build(name):
        for _ in range(3):
            parts.append(name)
            await asyncio.sleep(0)
        if name == "b":
            raise ValueError(name)
        return name

    async def scenario():
        prompts = [queue.run(partial(build, name)) for name in "abc"]
        return await asyncio.gather(*prompts, return_exceptions=True)

    assert [*map(repr, run(scenario()))] == ["'a'", "ValueError('b')", "'c'"]
    assert "".join(parts) == "aaabbbccc"


@pytest.mark.parametrize(("used_s", "readings"), [(0, 2), (1, 20)], ids=["idle", "busy"])
def test_next_prompt_starts_while_a_prompt_waits(used_s, readings):
    clock = count()
    queue, second_started = PromptQueue(lambda: used_s * next(clock)), asyncio.Event()

    async def second():
        second_started.set()
        return next(clock)

    async def scenario():
        return await asyncio.gather(queue.run(second_started.wait), queue.run(second))

    assert run(scenario()) == [True, readings]


def test_cancelled_prompts_leave_the_queue_usable():
    queue = PromptQueue()

    async def scenario():
        left = [asyncio.create_task(queue.run(asyncio.Event().wait)) for _ in range(3)]
        await asyncio.sleep(0)
        for prompt in left:
            prompt.cancel()
        return await queue.run(partial(asyncio.sleep, 0, "built"))

    assert run(scenario()) == "built"
