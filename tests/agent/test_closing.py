"""Tests in virtual time what ``close`` does about the turns that are not learned yet."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from crdtmem import AgentMemory, NewFact, Unreachable
from crdtmem.testing import Regions
from tests.support.learner_sign import with_absent_learner


class Model:
    """Takes some seconds for a turn, and makes its text a fact. It fails at the word "fail"."""

    name, version = "model", "1"

    def __init__(self, seconds):
        self.seconds, self.asked = seconds, []

    async def extract(self, turn, before, known):
        self.asked.append(str(turn))
        if str(turn) == "fail":
            raise Unreachable("the model is down")
        answered = asyncio.Event()
        asyncio.get_running_loop().call_later(self.seconds, answered.set)
        await answered.wait()
        return [NewFact(f"The user has a {turn}.")]


@pytest.fixture
def shared():
    with Regions("eu") as regions:
        yield regions.shared("eu")


def now_s(shared):
    return shared.run(lambda _: asyncio.get_running_loop().time())


def seconds_to_close(shared, memory):
    began_s = now_s(shared)
    memory.close()
    return now_s(shared) - began_s


def test_close_waits_until_its_own_turns_are_learned(shared, caplog):
    memory = AgentMemory(shared, model := Model(2))
    memory.of("alice").store(["cat", "dog"])
    assert 3 < seconds_to_close(shared, memory) < 5
    assert (model.asked, memory.learned.facts, caplog.text) == (["cat", "dog"], 2, "")


def test_close_leaves_a_turn_to_the_next_learner_after_ten_seconds(shared, caplog):
    memory = AgentMemory(shared, Model(60))
    memory.of("alice").store(["cat"])
    assert seconds_to_close(shared, memory) == pytest.approx(10, abs=0.5)
    assert "left to the next learner: they were not learned within 10 s" in caplog.text
    assert seconds_to_close(shared, memory) < 0.1
    with AgentMemory(shared, Model(0)) as later:
        assert (later.wait_for_learning(), later.learned.facts) == (True, 1)


def test_close_does_not_wait_for_the_turns_of_others(shared):
    with with_absent_learner(AgentMemory(shared)) as other:
        other.of("bob").store(["cat"])
        assert seconds_to_close(shared, other) < 0.1
    memory = AgentMemory(shared, Model(60))
    memory.of("alice").before("Hello", store=False)
    assert seconds_to_close(shared, memory) < 0.1


def test_close_waits_for_the_last_call_of_the_budget_and_no_longer(shared, caplog):
    memory = AgentMemory(shared, Model(2), calls_per_hour=1)
    memory.of("alice").store(["cat", "dog"])
    memory.of("bob").store(["fish"])
    assert seconds_to_close(shared, memory) < 3
    assert memory.learned.facts == 1
    assert "left to the next learner: calls_per_hour" in caplog.text


def test_close_skips_a_failing_turn_and_waits_for_another_users(shared, caplog):
    memory = AgentMemory(shared, Model(0.5))
    memory.of("alice").store(["fail"])
    memory.of("bob").store(["cat"])
    assert seconds_to_close(shared, memory) < 1
    assert memory.learned.facts == 1
    assert "left to the next learner: the model is down" in caplog.text


@pytest.mark.parametrize("is_open", [True, False])
def test_async_with_waits_on_the_memorys_own_loop(shared, is_open):
    async def handle(client):
        async with AgentMemory(client if is_open else shared, Model(2)) as memory:
            await memory.of("alice").astore(["cat"])
        return memory.learned.facts

    assert shared.run(handle) == 1


def test_close_on_the_memorys_own_loop_finishes_in_the_background(shared):
    async def handle(client):
        with AgentMemory(client, Model(2)) as memory:
            await memory.of("alice").astore(["cat"])
        await asyncio.wait([memory._work._learning], timeout=3)
        return memory._work._learning.done(), memory.learned.facts

    assert shared.run(handle) == (True, 1)


def test_close_does_not_wait_for_a_loop_that_the_program_has_stopped(shared):
    async def handle(client):
        memory = AgentMemory(client, Model(2))
        await memory.of("alice").astore(["cat"])
        return [memory]

    (memory,) = shared.run(handle)
    assert seconds_to_close(shared, memory) < 0.1


def test_interrupt_ends_a_block_at_once(shared):
    began_s = now_s(shared)
    with suppress(KeyboardInterrupt), AgentMemory(shared, Model(60)) as memory:
        memory.of("alice").store(["cat"])
        raise KeyboardInterrupt
    assert now_s(shared) - began_s < 1


def test_cancellation_ends_a_block_at_once(shared):
    async def handle(client):
        with suppress(TimeoutError):
            async with asyncio.timeout(1), AgentMemory(client, Model(60)) as memory:
                await memory.of("alice").astore(["cat"])
                await asyncio.Event().wait()

    began_s = now_s(shared)
    shared.run(handle)
    assert now_s(shared) - began_s < 2
