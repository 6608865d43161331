"""Tests the calls of an adapter whose own process hosts the store."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest

from crdtmem import AgentMemory, Client, Closed, Memory, ModelExtractor, SyncMemory, attach_sync
from crdtmem.errors import StoreFailed, Unreachable
from crdtmem.hosting.candidate import CANDIDATES
from crdtmem.hosting.host import Host
from crdtmem.synchronous.hosted import identity_of
from crdtmem.synchronous.leases import Lease
from tests.support.waiting import PATIENCE_S, wait_until


@pytest.fixture
def store(tmp_path):
    return tmp_path.resolve() / "a.db"


def test_every_kind_of_call_gets_the_hosts_memory(store):
    with Lease(store) as lease:
        assert lease._run_directly(type) is lease._run_directly(type) is Memory
        assert (
            asyncio.run(lease._ask_directly(type))
            is lease._run_directly(type, PATIENCE_S)
            is Memory
        )


def test_traced_program_gets_a_client(store, monkeypatch):
    monkeypatch.setattr("crdtmem.synchronous.hosted.tracer", object)
    with Lease(store) as lease:
        assert issubclass(lease._run_directly(type), Client)
    SyncMemory.open(store, tune_gc=False).close()


def test_caller_shares_no_value_with_the_store(store):
    async def change_values(memory):
        space, value = memory.space("a"), {"in": {"list": [1]}}
        await space.put("k", value)
        await space.map("m").set("f", value)
        read = [await space.get("k"), *await space.get_many(["k"]), await space.map("m").get("f")]
        read += [item.value for item in await memory.select(("a",))]
        for one in (value, (await space.register("k").read()).value, *read):
            one["in"]["list"].append(2)
            one["in"]["more"] = 3

    with Lease(store) as lease, attach_sync(store) as client:
        lease._run_directly(change_values)
        space = client.space("a")
        assert space.get("k") == space.map("m").get("f") == {"in": {"list": [1]}}


@pytest.mark.parametrize("ending", ["lease", "candidate"])
def test_call_under_way_raises_closed(store, ending):
    begun = threading.Event()
    with ThreadPoolExecutor() as threads, attach_sync(store), Lease(store) as lease:
        lease._run_directly(type)
        call = threads.submit(lease._run_directly, lambda _: begun.set() or asyncio.Event().wait())
        assert begun.wait(PATIENCE_S)
        (lease if ending == "lease" else CANDIDATES.of(store)).close()
        assert isinstance(call.exception(PATIENCE_S), Closed)


def test_call_times_out_while_the_hosts_loop_is_blocked(store):
    freed = threading.Event()
    with Lease(store) as lease:
        lease._run_directly(type)
        with pytest.raises(TimeoutError):
            lease._run_directly(lambda _: freed.wait(PATIENCE_S), 0.01)
        freed.set()


def test_close_does_not_wait_for_a_thread_in_a_model_call(store):
    freed, answers = threading.Event(), []

    def ask_model(_):
        loop = asyncio.get_running_loop()
        loop.run_in_executor(None, lambda: answers.append(freed.wait(PATIENCE_S)))

    with Lease(store) as lease:
        lease._run_directly(ask_model)
    assert not answers
    freed.set()


@pytest.mark.slow
@pytest.mark.parametrize("blocking", ["model", "extractor"])
def test_callback_that_blocks_its_loop_does_not_stop_the_host(store, blocking):
    asked, freed, threads = threading.Event(), threading.Event(), []

    async def complete(*_):
        threads.append(threading.current_thread())
        asked.set()
        freed.wait(PATIENCE_S)
        threads.clear()
        return "[]" if blocking == "model" else []

    own = SimpleNamespace(
        name="own", version="1", extract=lambda *_: asyncio.create_task(complete())
    )
    extractor = ModelExtractor.using(complete, "blocking") if blocking == "model" else own
    with AgentMemory(store, extractor) as agent:
        agent.of("alice").before("I moved to Oslo.")
        assert asked.wait(PATIENCE_S)
        with attach_sync(store) as client:
            client.space("a").put("k", 1)
        (blocked,) = threads
        freed.set()
    wait_until(lambda: not blocked.is_alive(), "the end of the side loop")


@pytest.mark.slow
def test_judge_runs_beside_the_loop_of_the_host(store):
    loops = []

    async def judge(_earlier, _later):
        loops.append(asyncio.get_running_loop())
        return "compatible"

    async def body(memory):
        facts = memory.space("a").facts.of(user="ada")
        for city in ("Oslo", "Rome"):
            await facts.add(f"Ada lives in {city}.")
        await facts.judge(judge)
        assert loops
        assert asyncio.get_running_loop() not in loops

    with closing(Lease(store)) as lease:
        lease._run_directly(body)


def test_call_may_close_its_own_lease(store):
    lease = Lease(store)
    lease._run_directly(type)
    candidate = CANDIDATES.of(store)
    lease._run_directly(lambda _: lease.close())
    wait_until(lambda: candidate.has_ended, "the end of the host")


def test_host_that_fails_to_close_does_not_open_the_store_again(store, monkeypatch, caplog):
    async def fail_once(host):
        monkeypatch.setattr(Host, "close", close)
        await close(host)
        raise StoreFailed("the folder is gone")

    close = Host.close
    monkeypatch.setattr(Host, "close", fail_once)
    with Lease(store) as lease:
        lease._run_directly(type)
        CANDIDATES.of(store).close().result(PATIENCE_S)
    assert "not closed cleanly: the folder is gone" in caplog.text


def test_calls_go_on_after_a_defect_of_the_host(store):
    with Lease(store) as lease:
        lease._run_directly(lambda memory: memory.space("a").put("k", 1))
        former, identity = CANDIDATES.of(store).hosted, lease._run_directly(identity_of)
        lease._run_directly(lambda memory: memory.runtime.stop_for(RuntimeError("a test's defect")))
        wait_until(lambda: CANDIDATES.of(store).hosted is not former, "the end of the host")
        assert lease._run_directly(lambda memory: memory.space("a").get("k")) == 1
        assert lease._run_directly(identity_of) == identity
        wait_until(lambda: lease._run_directly(type) is Memory, "the next host")


@pytest.mark.sampled
@pytest.mark.parametrize("option", ["store_filter", "timezone"])
@pytest.mark.parametrize("is_host", [True, False])
def test_filter_and_time_zone_may_block_on_the_memory(store, option, is_host):
    def read_from_memory(*given):
        # This call would be refused on the loop of a memory, and wait for ever on that of the host.
        setting = memory.space("settings").get(option)
        return given[1].replace("bees", setting) if option == "store_filter" else setting

    with attach_sync(store, timeout_ms=None if is_host else PATIENCE_S * 1_000) as memory:
        memory.space("settings").put_many({"store_filter": "goats", "timezone": "Asia/Tokyo"})
        with AgentMemory(memory, **{option: read_from_memory}) as agent:
            chat = agent.of("alice", "chat")
            chat.after("Noted.", chat.before("I keep bees."))
            kept = "I keep goats." if option == "store_filter" else "I keep bees."
            assert kept in [one.text for one in chat.find("What do I keep?")]


def test_slow_filter_ends_in_the_time_out_of_the_agent(store):
    freed = threading.Event()

    def wait_on_memory_loop(_role, text):
        if threading.current_thread() is not threading.main_thread():
            freed.wait(PATIENCE_S)
        return text

    options = {"store_filter": wait_on_memory_loop, "timeout_ms": 200}
    with attach_sync(store) as memory, AgentMemory(memory, **options) as agent:
        with pytest.raises(Unreachable):
            agent.of("alice").before("I keep bees.")
        memory.space("a").put("k", 1)
        freed.set()
