"""Tests in virtual time that one learner of a replica follows the feeds, and another takes over."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import ExitStack
from itertools import count

import pytest

from crdtmem import AgentMemory, ModelExtractor, Overloaded
from crdtmem.api.facts import Facts
from crdtmem.learning.concurrent_facts import ConcurrentFacts
from crdtmem.learning.feed_lease import FeedLease
from crdtmem.membership.rescue import is_data
from crdtmem.testing import Regions
from tests.support.scripted_model import homes_and_pets

TAKEOVER_MS = 80_000
IDS = count()


async def answer(_, question):
    return homes_and_pets(question)


class Workers:
    """Agents in two regions; notes their leases, the leases' writes and the finders' work."""

    def __init__(self, regions, stack, monkeypatch):
        self.regions, self._stack = regions, stack
        self.leases, self.writes, self.checks = [], [], Counter()
        self.killed = set()
        run, write, check = FeedLease.run, FeedLease._set, ConcurrentFacts.check_changes

        def running(lease, followers):
            self.leases.append((lease, asyncio.current_task()))
            return run(lease, followers)

        async def writing(lease, *given, **more):
            if lease not in self.killed:
                self.writes.append(lease)
                await write(lease, *given, **more)

        def checking(finder, *given):
            self.checks[finder._own] += 1
            return check(finder, *given)

        monkeypatch.setattr(FeedLease, "run", running)
        monkeypatch.setattr(FeedLease, "_set", writing)
        monkeypatch.setattr(ConcurrentFacts, "check_changes", checking)

    def start(self, region="eu"):
        agent = AgentMemory(self.regions.shared(region), ModelExtractor.using(answer, "scripted"))
        self._stack.enter_context(agent).wait_for_learning()
        self.regions.advance(2_500)
        return agent

    def kill_followers(self, at):
        """End the followers of a learner as a crash does, without giving their lease up."""
        lease, task = self.leases[at]
        self.killed.add(lease)
        task.cancel()
        self.regions.advance(100)

    def following(self, *agents):
        """Return for each agent whether its finder sees a new turn."""
        self.checks.clear()
        tell(agents[0], "Hello.")
        return [agent._work._learner.own_writes in self.checks for agent in agents]

    def facts(self, region="eu"):
        return self.regions.sync(region).space("memories").facts.of(user="alice")


def tell(agent, text):
    # Without an id, a repeated text would count as a retry.
    message = {"role": "user", "content": text, "id": f"m{next(IDS)}"}
    agent.of("alice", "may").before([message])
    assert agent.wait_for_learning()


@pytest.fixture
def workers(monkeypatch):
    with Regions("eu", "us") as regions, ExitStack() as stack:
        yield Workers(regions, stack, monkeypatch)


@pytest.mark.slow
def test_one_learner_of_each_replica_follows_and_another_after_its_end(workers):
    agents = [workers.start(region) for region in ("us", "eu", "eu", "eu")]
    assert workers.following(*agents[1:]) == [False, False, True]
    assert workers.following(agents[0]) == [True]
    agents.pop().close()
    workers.regions.advance(5_000)
    assert sorted(workers.following(*agents[1:])) == [False, True]


def test_learner_that_takes_over_after_a_crash_finds_concurrent_facts(workers):
    here, _, there = workers.start(), workers.start(), workers.start("us")
    workers.kill_followers(1)
    workers.kill_followers(2)
    workers.regions.cut("eu")
    tell(here, "I live in Oslo.")
    tell(there, "I live in Lima.")
    workers.regions.heal()
    workers.regions.advance(5_000)
    assert not workers.facts().conflicts()
    workers.regions.advance(TAKEOVER_MS)
    assert len(workers.facts().conflicts()) == 1


@pytest.mark.slow
def test_lease_costs_no_write_for_a_turn_or_while_idle(workers):
    first = workers.start()
    tell(first, "I live in Rome.")
    workers.regions.advance(130_000)
    assert len(workers.writes) == 1
    second = workers.start()
    workers.writes.clear()
    for agent in (first, second) * 3:
        tell(agent, "Hello.")
    workers.regions.advance(200_000)
    assert len(workers.writes) == 2  # One question, and its answer.
    assert workers.following(first, second) == [False, True]


@pytest.mark.slow
def test_learner_that_cannot_write_the_lease_follows_without_it(workers, monkeypatch):
    async def refuse(*_):
        raise Overloaded("the node is full")

    workers.start()
    workers.kill_followers(0)
    with monkeypatch.context() as patch:
        patch.setattr(FeedLease, "_set", refuse)
        agents = workers.start(), workers.start()
        assert workers.following(*agents) == [True, True]
    workers.regions.advance(TAKEOVER_MS)
    assert workers.following(*agents) == [False, True]


def test_lease_and_sign_are_no_data_that_a_departing_node_would_lose(workers):
    workers.start()
    lease, sign = workers.regions.sync("eu").space("memories", "learning").keys()
    for key in lease, sign:
        assert (is_data(("memories", "learning"), key), is_data(("notes",), key)) == (False, True)


def test_finder_reads_nothing_for_the_turns_of_its_own_process(workers, monkeypatch):
    agent, read, cursors = workers.start(), Facts._without_verdicts, []

    def reading(facts, name, at_least=None):
        cursors.append(at_least)
        return read(facts, name, at_least)

    monkeypatch.setattr(Facts, "_without_verdicts", reading)
    for text in ("I live in Rome. I have a cat.", "I moved to Oslo."):
        tell(agent, text)
    workers.regions.advance(100)
    assert (agent.learned.verdicts, bool(workers.checks), any(cursors)) == (1, True, False)


@pytest.mark.slow
def test_finder_reads_own_lesson_that_has_missed_a_concurrent_one(workers):
    there = workers.start("us")
    workers.kill_followers(0)
    tell(there, "I live in Rome.")
    workers.regions.converge()
    workers.regions.cut("eu")
    tell(there, "I live in Lima.")

    async def meet_and_answer(_, question):
        workers.regions.heal()
        await workers.regions.advance(5_000)
        return homes_and_pets(question)

    extractor = ModelExtractor.using(meet_and_answer, "scripted")
    with AgentMemory(workers.regions.shared("eu"), extractor) as here:
        tell(here, "I live in Oslo.")
        workers.regions.advance(10_000)
    assert len(workers.facts().conflicts()) == 1
