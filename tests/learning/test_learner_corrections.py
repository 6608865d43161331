"""Tests a learner whose known facts change while its model answers."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem import NewFact
from crdtmem.api.facts.messages import Message
from crdtmem.learning.learner import Learner
from tests.support.memories import fresh_url, with_memory
from tests.support.turns import store_turn

SPACE = ("memories",)


@pytest.mark.parametrize("is_corrected", [False, True])
def test_known_fact_is_replaced_unless_it_was_corrected_meanwhile(is_corrected):
    async def body(memory):
        facts, stop = memory.space(*SPACE).facts.of(user="alice"), asyncio.Event()
        old = await facts.add("The user lives in Rome.")

        class Extractor:
            name, version = "scripted", "1"

            async def extract(self, turn, before, known):
                if is_corrected:
                    await facts.update(old.id, text="The user was born in Rome.")
                return [NewFact("The user lives in Oslo.", replaces=[old.id])]

        turn = Message("user", "I moved to Oslo.")
        stored = await store_turn(memory, SPACE, {"user": "alice"}, "turn", turn, learn=True)
        running = asyncio.create_task(Learner(memory, SPACE, Extractor()).run(stop=stop))
        task = await memory.space(*SPACE, "learning").tasks.wait(stored.task, timeout_ms=50_000)
        stop.set()
        await running
        assert task.state == "done"
        assert bool((await facts.get(old.id)).replaced_by) is not is_corrected

    with_memory(fresh_url(), body)
