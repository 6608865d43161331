"""Bounds the Python calls and the commits of a turn, a recall and a write.

The bounds are at least a fifth above the measured counts. A change that exceeds one has made every
user's program slower: profile it before raising the bound.
"""

from __future__ import annotations

import json
import sys
import threading
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from statistics import median

import pytest

import crdtmem
from crdtmem import AgentMemory, Memory, ModelExtractor, Policy, attach_sync
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, USER_TURN
from crdtmem.recall.index_state import CallbackSubscription
from tests.support.inside import run
from tests.support.waiting import eventually

SOURCE = str(Path(crdtmem.__file__).parent)
ROUNDS = 9
THINGS = ["garden", "bicycle", "piano", "kitchen", "camera", "boat", "office", "library", "cellar"]
VERBS = ["painted", "repaired", "bought", "cleaned", "rented", "love", "showed", "photographed"]
TOWNS = ["Leeds", "Porto", "Graz", "Turku", "Ghent", "Lyon", "Bergen", "Cork", "Split", "Basel"]


def statement(number):
    draw = Random(number)
    return f"I {draw.choice(VERBS)} the {draw.choice(THINGS)} {number} in {draw.choice(TOWNS)}."


def question(number):
    return f"What do you know about my {THINGS[number % 9]} in {TOWNS[number % 10]}?"


def answer(number):
    return " ".join([statement(1_000 * part + number).replace("I ", "You ") for part in range(9)])


async def model(_instructions, asked):
    quote = json.loads(asked)["user"].split(" What")[0]
    return json.dumps({"facts": [{"quote": quote, "text": f"The user says: {quote}"}]})


class Costs:
    """Counts the calls of the package's functions in all new threads, and the commits."""

    def __init__(self):
        self._calls, self._commits, self._rounds = 0, 0, []

    def count_call(self, frame, event, _):
        self._calls += event == "call" and frame.f_code.co_filename.startswith(SOURCE)

    def count_commits(self, batches):
        self._commits += len([*batches])

    @asynccontextmanager
    async def of_round(self, memory):
        """Count a block, with the indexing that follows from it."""
        calls, commits = self._calls, self._commits
        sys.setprofile(self.count_call)
        try:
            yield
            await eventually(lambda: not memory.recall_indexer.backlog, "the index")
        finally:
            sys.setprofile(None)
        self._rounds.append((self._calls - calls, self._commits - commits))

    def medians(self):
        """Return the calls and commits of a round; a timer that fires in one is left out so."""
        return [median(counts) for counts in zip(*self._rounds, strict=True)]


@pytest.fixture
def costs_of(tmp_path):
    def measure(body):
        async def main():
            async with Memory.open(f"sqlite:///{tmp_path}/m.db", tune_gc=False) as memory:
                await memory.space("memories").set_policy(Policy(facts_per_user=True))
                memory.runtime.subscriptions.append(CallbackSubscription(costs.count_commits))
                await body(memory, costs)

        costs = Costs()
        threading.setprofile(costs.count_call)
        try:
            run(main)
        finally:
            threading.setprofile(None)
        return costs.medians()

    return measure


def test_learned_turn_after_a_hundred_stays_within_its_calls_and_commits(costs_of):
    async def body(memory, costs):
        async with memory.transaction() as together:
            for number in range(100):
                facts = together.space("memories").facts.of(user="ann", session=f"{number // 10}")
                await facts.add(f"{statement(number)} {question(number)}", source=USER_TURN)
                await facts.add(answer(number), source=ASSISTANT_TURN)
                await facts.add(f"The user says: {statement(number)}")
        async with AgentMemory(memory, ModelExtractor.using(model, "instant")) as agent:
            assert await agent.await_learning()
            chat, workers = agent.of("ann", "new"), agent._work._learner._workers
            for number in range(100, 100 + ROUNDS):
                await eventually(lambda: workers and workers["memories",]._free, "a free slot")
                await eventually(lambda: memory.task_reads.awaited_queues(), "the idle claim")
                said = f"{statement(number)} {question(number)}"
                async with costs.of_round(memory):
                    memories = await chat.abefore([{"role": "user", "content": said, "id": said}])
                    await chat.aafter(answer(number), memories)
                    assert await agent.await_learning()
                assert len(memories.text) > 3_000
            assert agent.learned.facts == ROUNDS

    calls, commits = costs_of(body)
    assert commits == 3
    assert 1_000 < calls < 16_000


def test_recall_among_a_hundred_facts_stays_within_its_calls(costs_of):
    async def body(memory, costs):
        async with memory.transaction() as together:
            for number in range(100):
                await together.space("memories").facts.of(user="ann").add(statement(number))
        facts = memory.space("memories").facts.of(user="ann")
        for number in range(ROUNDS):
            async with costs.of_round(memory):
                assert len([hit.fact.text for hit in await facts.recall(question(number))]) == 10

    calls, commits = costs_of(body)
    assert commits == 0
    assert 100 < calls < 950


def test_single_write_stays_within_its_calls_and_one_commit(costs_of):
    async def body(memory, costs):
        for number in range(ROUNDS):
            async with costs.of_round(memory):
                await memory.space("notes").register(f"key {number}").set(number)

    calls, commits = costs_of(body)
    assert commits == 1
    assert 10 < calls < 400


@pytest.mark.parametrize(
    ("call", "most"),
    [
        (lambda memory: memory.space("notes").get("key"), 75),
        (lambda memory: memory.space("notes").put("key", statement(1)), 440),
        (lambda memory: memory.space("notes").stream("runs").publish(statement(1)), 540),
        (lambda memory: _put_in_a_transaction(memory, 1_000), 17_500),
    ],
    ids=["get", "put", "publish", "transaction"],
)
def test_blocking_call_at_the_own_host_stays_within_its_calls(tmp_path, call, most):
    costs, counts = Costs(), []
    threading.setprofile_all_threads(costs.count_call)
    try:
        with attach_sync(tmp_path / "m.db") as memory:
            for _ in range(ROUNDS):
                before = costs._calls
                call(memory)
                counts.append(costs._calls - before)
    finally:
        threading.setprofile_all_threads(None)
    assert 10 < median(counts) < most


def _put_in_a_transaction(memory, count):
    with memory.transaction() as together:
        space = together.space("notes")
        for number in range(count):
            space.put(f"key {number}", number)
