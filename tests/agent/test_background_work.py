"""Tests in virtual time that retired learners hand their turns over, and waste no call."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import pytest

from crdtmem import AgentMemory
from crdtmem.testing import Regions

pytestmark = pytest.mark.slow


class SlowExtractor:
    """Takes eight seconds for a turn."""

    name, version = "slow", "1"

    def __init__(self):
        self.asked = []

    async def extract(self, turn, before, known):
        self.asked.append(str(turn))
        answered = asyncio.Event()
        asyncio.get_running_loop().call_later(8, answered.set)
        await answered.wait()
        return []


@pytest.fixture
def agents():
    with Regions("eu") as regions, ExitStack() as stack:
        model, shared = SlowExtractor(), regions.shared("eu")
        made = [stack.enter_context(AgentMemory(shared, model)) for _ in range(5)]
        made[0].of("alice").store(["cat", "dog"])
        regions.advance(1_000)
        yield regions, model, made


def test_retired_learner_finishes_its_call_and_hands_the_other_turns_over(agents):
    regions, model, (first, second, *_) = agents
    first._work.retire()
    regions.advance(100)
    second.of("bob").before("Hello", store=False)
    second._work.retire()
    regions.advance(30_000)
    assert (model.asked, first.learned.turns, second.learned.turns) == (["cat", "dog"], 1, 1)
    assert all(one._work._learning.done() and not one._work.tasks for one in (first, second))


def test_agents_in_rotation_cancel_no_call_of_the_model(agents):
    regions, model, made = agents
    for agent in made * 2:
        agent.of("bob").before("Hello", store=False)
        regions.advance(500)
    assert made[0].wait_for_learning()
    assert model.asked == ["cat", "dog"]
