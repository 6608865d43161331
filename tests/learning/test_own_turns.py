"""Tests that a process learns the turns that it stores by three commits, also across failures."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from dataclasses import replace

import pytest

from crdtmem import AgentMemory, DurabilityTimeout, NewFact, Unreachable, connect
from crdtmem.api.tasks.tasks import Tasks
from crdtmem.crdt.facts.turns import NO_TURNS
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.learning.turn_worker import TurnWorker
from crdtmem.replica.tasks import claimed
from crdtmem.testing import Regions
from tests.support import inside
from tests.support.keyed import make_key
from tests.support.waiting import eventually

SPACE = "memories"


class Model:
    """Words its facts anew in each call, and answers after ``takes_s`` of the loop's time."""

    name, version = "model", "1"

    def __init__(self, takes_s=0, asked=None):
        self.takes_s, self.asked = takes_s, [] if asked is None else asked

    async def extract(self, turn, before, known):
        self.asked.append(str(turn))
        answered = asyncio.Event()
        asyncio.get_running_loop().call_later(self.takes_s, answered.set)
        await answered.wait()
        return [NewFact(f"{turn} {len(self.asked)}", replaces=[one.id for one in known])]


@pytest.fixture
def regions():
    with Regions("eu", "us") as started:
        yield started


@pytest.fixture
def agent(regions):
    """Return a function that makes an agent whose learner waits for work."""
    with ExitStack() as stack:

        def make(model, region="eu"):
            made = stack.enter_context(AgentMemory(regions.shared(region), model))
            made.wait_for_learning(timeout_ms=1)
            regions.advance(100)
            return made

        yield make


def learned(regions, region="eu"):
    facts = regions.sync(region).space(SPACE).facts.of(user="alice").get_all(where=NO_TURNS)
    return [(fact.text.split()[0], bool(fact.replaced_by), fact.contested) for fact in facts][::-1]


def tasks(regions, region="eu"):
    return regions.sync(region).space(SPACE, "learning").tasks.list()


async def spaces_of_commits(memory, agent):
    """Return the last labels of the spaces that each commit of two learned turns has changed."""
    await agent.await_learning()
    workers = agent._work._learner._workers
    await eventually(lambda: workers and workers[SPACE,]._free, "a free slot")
    await eventually(lambda: memory.task_reads.awaited_queues(), "the idle claim")
    commits, chat = [], agent.of("alice", "may")

    class Commits:
        def push(self, batches):
            commits.extend(
                sorted({main_space_of(one.space)[-1] for one in batch.segments})
                for batch in batches
            )

        def close(self):
            pass

    memory.runtime.subscriptions.append(Commits())
    for town in ("Rome", "Oslo"):
        memories = await chat.abefore([{"role": "user", "content": town, "id": town}])
        assert await agent.await_learning()
        await chat.aafter("Noted.", memories)
    assert (agent.learned.turns, agent.learned.verdicts) == (2, 1)
    assert not await memory.space(SPACE, "learning").tasks.list()
    return [one for one in commits if one != ["audit"]]  # The node records a key's first uses.


THREE_COMMITS = [[SPACE, "tasks"], [SPACE, "tasks"], [SPACE]]


def test_embedded_turn_takes_three_commits(regions):
    async def scene():
        async with AgentMemory(regions["eu"], Model()) as agent:
            assert await spaces_of_commits(regions["eu"], agent) == 2 * THREE_COMMITS

    regions.run(scene())


@pytest.mark.sampled
@pytest.mark.parametrize("knows_author", [True, False])
def test_turn_takes_three_commits_with_key_that_is_no_admins(tmp_path, knows_author):
    async def scene():
        url = f"unix://{tmp_path}/n/sock"
        async with inside.started(inside.settings_of(tmp_path, "n")) as node, connect(url) as owner:
            key = (await make_key(owner, "write", SPACE))["key"]
            async with connect(url, key=key) as client, AgentMemory(client, Model()) as agent:
                if knows_author:
                    assert await spaces_of_commits(node.memory, agent) == 2 * THREE_COMMITS
                    return
                client.options = replace(client.options, author="")
                await agent.await_learning()
                await eventually(node.memory.task_reads.awaited_queues, "the idle claim")
                await agent.of("alice").abefore("Rome")
                assert await agent.await_learning()
                (task,) = await owner.space(SPACE, "learning").tasks.list()
                assert (task.state, task.holder, agent._work._may_claim) == ("done", "ada", False)

    inside.run(scene)


@pytest.mark.sampled
@pytest.mark.parametrize("commits", ["turn", "turn answer", "turn facts", "turn answer facts"])
def test_crash_between_commits_neither_loses_nor_doubles_a_fact(regions, agent, commits):
    chat = (first := agent(model := Model(takes_s=1))).of("alice", "may")
    memories = chat.before("Rome")
    assert [(one.state, one.number) for one in tasks(regions)] == [("claimed", 1)]
    if "answer" in commits:
        chat.after("Noted.", memories)
    regions.advance(1_500 if "facts" in commits else 500)
    regions.crash("eu")
    first.close()
    regions.restart("eu")
    assert agent(Model(asked=model.asked)).wait_for_learning()
    regions.advance(40_000)
    assert learned(regions) == [("Rome", False, False)]
    assert len(model.asked) == (1 if "facts" in commits else 2)


@pytest.mark.slow
def test_turns_of_a_user_keep_their_order_with_two_workers(regions, agent):
    slow = agent(model := Model(takes_s=2))
    fast = agent(Model(asked=model.asked))
    for worker, town in (slow, "Rome"), (fast, "Oslo"), (slow, "Lima"), (fast, "Pune"):
        worker.of("alice").before(town)
    fast.of("bob").before("Bonn")
    regions.advance(500)
    assert model.asked == ["Rome", "Bonn"]
    assert fast.wait_for_learning()
    assert learned(regions) == [
        (town, town != "Pune", False) for town in ("Rome", "Oslo", "Lima", "Pune")
    ]
    assert len(model.asked) == 5


@pytest.mark.slow
def test_long_call_keeps_its_claim_and_ends_its_task(regions, agent, caplog):
    worker = agent(model := Model(takes_s=70))
    agent(Model(asked=model.asked), "us")
    worker.of("alice").before("Rome")
    assert worker.wait_for_learning(timeout_ms=100_000)
    regions.converge()
    assert (model.asked, tasks(regions, "us"), caplog.text) == (["Rome"], [], "")


@pytest.mark.parametrize("after_ms", [0, 500])
def test_closed_agent_gives_its_turn_back_at_once(regions, agent, after_ms):
    first = agent(Model(takes_s=9))

    async def store_and_close():
        async with first:
            await first.of("alice").abefore("Rome")
            await (regions.advance(after_ms) if after_ms else asyncio.sleep(0))

    regions.run(store_and_close())
    assert agent(Model()).wait_for_learning(timeout_ms=1_000)
    assert learned(regions) == [("Rome", False, False)]


def test_worker_that_ends_during_the_commit_of_a_turn_gives_it_back(regions, agent, monkeypatch):
    first, add = agent(model := Model()), Tasks._add_claimed

    async def stop_and_add(*given):
        first._work.stop()
        await regions.advance(100)
        return await add(*given)

    monkeypatch.setattr(Tasks, "_add_claimed", stop_and_add)
    first.of("alice").before("Rome")
    regions.advance(1_000)
    assert [(one.state, one.number) for one in tasks(regions)] == [("waiting", 1)]
    assert not model.asked


def test_turn_whose_commit_has_timed_out_is_learned_at_once(regions):
    with AgentMemory(regions.shared("eu"), Model(), durability="all", timeout_ms=1_000) as worker:
        worker.wait_for_learning()
        regions.advance(100)
        regions.cut("eu")
        with pytest.raises(DurabilityTimeout):
            worker.of("alice").before("Rome")
        regions.advance(1_000)
        assert (learned(regions), tasks(regions)) == ([("Rome", False, False)], [])


@pytest.mark.slow
def test_turn_that_is_sent_again_frees_its_slot(regions, agent):
    worker, said = agent(model := Model()), [{"role": "user", "content": "Rome", "id": "1"}]
    for _ in range(6):
        worker.of("alice", "may").before(said)
        regions.advance(100)
    worker.of("alice", "may").before("Oslo")
    assert worker.wait_for_learning()
    assert (model.asked, tasks(regions)) == (["Rome", "Oslo"], [])


@pytest.mark.sampled
@pytest.mark.parametrize("skew_s", [-60, -25, 3_600])
def test_process_with_wrong_clock_claims_by_requests(regions, agent, monkeypatch, skew_s):
    def skewed(*given):
        leases.append(claimed(*given[:-1], given[-1] + skew_s * 1_000_000))
        return leases[-1]

    monkeypatch.setattr("crdtmem.api.tasks.tasks.claimed", skewed)
    worker, leases = agent(model := Model(takes_s=0.1)), []
    for town in ("Rome", "Oslo"):
        worker.of("alice").before(town)
        assert worker.wait_for_learning(timeout_ms=2_000)
        regions.advance(100)
    assert (model.asked, len(leases)) == (["Rome", "Oslo"], 1)


@pytest.mark.slow
def test_failed_call_leaves_the_task_in_the_queue(regions, agent, monkeypatch):
    worker = agent(model := Model())
    with monkeypatch.context() as patch:

        async def fail(*_):
            raise Unreachable("down")

        patch.setattr(model, "extract", fail)
        worker.of("alice").before("Rome")
        assert not worker.wait_for_learning(timeout_ms=500)
        assert [one.state for one in tasks(regions)] == ["waiting"]
    assert worker.wait_for_learning()
    assert learned(regions) == [("Rome", False, False)]


def test_deleted_task_does_not_interrupt_the_commit_that_deleted_it(regions, agent):
    worker, learn = agent(Model()), TurnWorker._learn_oldest

    async def with_late_answer(self, claim):
        outcomes = await learn(self, claim)
        await regions.advance(3_000)
        ended.append(claim.id)
        return outcomes

    ended, (turns,) = [], worker._work._learner._workers.values()
    turns._handler = with_late_answer.__get__(turns)
    worker.of("alice").before("Rome")
    assert worker.wait_for_learning()
    assert (len(ended), tasks(regions)) == (1, [])
