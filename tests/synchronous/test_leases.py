"""Tests memories that are made again and again, dropped, or inherited by a fork."""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import threading

import pytest

from crdtmem import AgentMemory, Closed, ModelExtractor, Shared, SyncMemory, attach_sync
from crdtmem.synchronous.leases import Lease
from tests.support.scripted_model import homes_and_pets
from tests.support.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

EXTRACTOR = ModelExtractor.using(lambda _, question: homes_and_pets(question), "scripted")


def thread_of(shared):
    return shared.run(lambda _: threading.current_thread())


def learners(shared):
    tasks = shared._run_directly(lambda _: asyncio.all_tasks())
    # asyncio closes an abandoned asynchronous generator in a task whose coroutine has no name.
    names = [getattr(task.get_coro(), "__qualname__", "") for task in tasks]
    return names.count("Learner.keep_running")


def test_leases_share_a_thread_until_the_last_is_closed(tmp_path):
    with Lease(tmp_path / "a.db") as first, Lease(tmp_path / "a.db") as second:
        thread = thread_of(first)
        assert thread_of(second) is thread
        first.close()
        with pytest.raises(Closed):
            thread_of(first)
        assert thread_of(second) is thread
    wait_until(lambda: not thread.is_alive(), "the end of the thread")


def test_relative_url_names_another_store_in_another_folder(tmp_path, monkeypatch):
    with Lease("sqlite:///a.db") as first, Lease("sqlite:///a.db") as second:
        monkeypatch.chdir(tmp_path)
        first.run(lambda memory: memory.space("a").put("k", 1))
        (tmp_path / "b").mkdir()
        monkeypatch.chdir("b")
        assert second.run(lambda memory: memory.space("a").get("k")) is None


def test_dropped_memory_frees_its_store_after_its_last_handle(tmp_path):
    before = set(threading.enumerate())
    space = attach_sync(tmp_path / "a.db").space("a")
    thread_of(Shared(tmp_path / "a.db"))
    gc.collect()
    space.put("k", 1)
    del space
    wait_until(lambda: set(threading.enumerate()) <= before, "the end of the threads")
    with SyncMemory.open(tmp_path / "a.db", tune_gc=False) as memory:
        assert memory.space("a").get("k") == 1


def test_learner_of_a_dropped_agent_ends_after_its_turn():
    with Shared("memory:") as shared:
        AgentMemory(shared, EXTRACTOR).of("alice").before("I moved to Oslo.")
        wait_until(lambda: gc.collect() >= 0 and not learners(shared), "the end of the learner")
        assert "lives in Oslo" in AgentMemory(shared).of("alice").before("Where?").text


def test_fifth_learner_retires_and_starts_again_at_its_next_call():
    with Shared("memory:") as shared:
        first, *others = agents = [AgentMemory(shared, EXTRACTOR) for _ in range(5)]
        for agent in agents:
            assert agent.wait_for_learning()
        wait_until(lambda: learners(shared) == 4, "the end of the first learner")
        for agent in others:
            agent.close()
        first.of("alice").before("I moved to Oslo.")
        assert first.wait_for_learning()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_connects_anew_and_leaves_the_parent_working(tmp_path):
    def work():
        agent.of("alice").before("I moved to Oslo.")
        assert agent.wait_for_learning()
        assert learners(agent._memory._reach) == 1
        client.space("a").counter("n").increment()
        gc.collect()

    store = tmp_path / "a.db"
    with AgentMemory(store, EXTRACTOR) as agent, attach_sync(store) as client:
        work()
        child = multiprocessing.get_context("fork").Process(target=work, daemon=True)
        child.start()
        child.join(PATIENCE_S)
        assert child.exitcode == 0
        work()
        assert client.space("a").counter("n").get() == 3
