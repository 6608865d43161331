"""Agents with default arguments leave tasks exactly while their space has a learner."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest

from crdtmem import AgentMemory, NewFact
from crdtmem.crdt.facts.turns import LEARNER_SIGN, NO_TURNS
from crdtmem.learning.learner import Learner
from crdtmem.learning.presence import has_learner, spaces_with_turns
from crdtmem.testing import Regions
from tests.support.waiting import eventually_answered

SPACE = ("memories",)


class Model:
    name, version = "model", "1"

    async def extract(self, turn, before, known):
        return [NewFact(f"Learned: {turn}")]


@pytest.fixture
def regions():
    with Regions("eu") as started:
        yield started


@asynccontextmanager
async def learning(memory):
    find_spaces = partial(spaces_with_turns, memory, SPACE, spread=False)
    learner = Learner(memory, SPACE, Model())
    running = asyncio.create_task(learner.serve(find_spaces, stop=asyncio.Event()))
    await eventually_answered(lambda: has_learner(memory, SPACE), "the sign")
    yield
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running


async def learned(facts):
    return sorted(map(str, await facts.of(user="alice").get_all(where=NO_TURNS)))


def test_learner_that_starts_later_gets_the_turns_of_a_running_agent(regions):
    async def scene():
        memory = regions["eu"]
        agent = AgentMemory(memory)
        await agent.of("alice").abefore("Rome")
        assert not await agent.await_learning()
        assert not await memory.space(*SPACE, "learning").tasks.list()
        async with learning(memory):
            await agent.of("alice").abefore("Oslo")
            assert len(agent.parts.work.tasks) == 1
            assert await agent.await_learning()
        assert await learned(memory.space(*SPACE).facts) == ["Learned: Oslo", "Learned: Rome"]

    regions.run(scene())


@pytest.mark.slow
def test_learner_follows_a_space_that_is_spread_after_its_start(regions):
    async def scene():
        async with learning(memory := regions["eu"]):
            agent = AgentMemory(memory, spread=True)
            await agent.of("alice").abefore("Rome")
            assert len(agent.parts.work.tasks) == 1
            assert await agent.await_learning()
        assert await learned(memory.space(*SPACE).spread_facts) == ["Learned: Rome"]

    regions.run(scene())


def test_extractor_of_a_default_agent_learns_in_the_groups(regions):
    async def scene():
        facts = regions["eu"].space(*SPACE).spread_facts
        await facts.of(user="bruno").add("I like rain.")
        async with AgentMemory(regions["eu"], Model()) as agent:
            await agent.of("alice").abefore("Rome")
        assert await learned(facts) == ["Learned: Rome"]

    regions.run(scene())


@pytest.mark.parametrize("spread", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_extractor_of_a_program_learns_the_turns_of_another_program(regions, spread):
    async def scene():
        memory = regions["eu"]
        async with AgentMemory(memory, Model(), spread=spread) as worker:
            assert await worker.await_learning()
            await AgentMemory(memory, spread=spread).of("alice").abefore("Rome")
            assert await worker.await_learning()
        space = memory.space(*SPACE)
        assert await learned(space.spread_facts if spread else space.facts) == ["Learned: Rome"]

    regions.run(scene())


def test_learner_that_only_stores_a_turn_leaves_a_sign_which_the_next_does_not_rewrite(regions):
    def sign_after_a_turn():
        with AgentMemory(regions.shared("eu"), Model()) as agent:
            agent.of("alice").before("Rome")
        return regions.sync("eu").space(*SPACE, "learning").register(LEARNER_SIGN).read().siblings

    (first,) = sign_after_a_turn()
    assert [one.dot for one in sign_after_a_turn()] == [first.dot]


def test_tasks_wait_for_a_stopped_learner_until_its_sign_expires(regions, monkeypatch):
    monkeypatch.setattr("crdtmem.learning.presence._KEPT_MS", 20_000)

    async def run_learner():
        async with learning(regions["eu"]):
            pass

    regions.run(run_learner())
    agent = AgentMemory(regions.shared("eu"))
    agent.of("alice").before("Rome")
    assert not agent.wait_for_learning(timeout_ms=100)
    regions.advance(21_000)
    agent.of("alice").before("Oslo")
    assert regions.sync("eu").space(*SPACE, "learning").tasks.counts().waiting == 1


def test_running_learner_renews_its_sign(regions, monkeypatch):
    monkeypatch.setattr("crdtmem.learning.presence._KEPT_MS", 4_000)
    monkeypatch.setattr("crdtmem.learning.presence._RENEW_S", 1.0)

    async def scene():
        async with learning(regions["eu"]):
            later = asyncio.Event()
            asyncio.get_running_loop().call_later(10, later.set)
            await later.wait()
            assert await has_learner(regions["eu"], SPACE)

    regions.run(scene())
