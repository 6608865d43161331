"""A client or adapter that all programs reach through one variable follows its caller."""

from __future__ import annotations

import os
import time
from functools import cache
from time import monotonic as now
from types import SimpleNamespace

import pytest
from cachetools import TTLCache

from crdtmem import AgentMemory, ModelExtractor, Shared, connect, connect_sync
from crdtmem.errors import Forbidden
from crdtmem.testing import Fault, Regions, Schedule, Turn
from tests.support.waiting import pass_virtual_time_sync

NAMES = ("eu", "us")
APART = [Fault("cut", "eu"), Turn("eu"), Turn("us"), Fault("kill", "us"), Turn("us")]
CACHE = TTLCache(1, 10)


@pytest.fixture
def regions():
    with Regions(*NAMES) as made:
        yield made


def run(regions, steps, handle, **options):
    return [one.result for one in Schedule(NAMES, steps).run(regions, handle, **options)]


def count(space):
    space.counter("n").increment()
    return space.counter("n").get()


def count_shared(shared):
    shared.run(lambda memory: memory.space("s").counter("n").increment())
    return shared.run(lambda memory: memory.space("s").counter("n").get())


GLOBALS = {
    "client": (lambda regions: connect_sync(regions.url("eu")), lambda one: count(one.space("s"))),
    "space": (lambda regions: connect_sync(regions.url("eu")).space("s"), count),
    "sync": (lambda regions: regions.sync("eu").session(author="shop").space("s"), count),
    "Shared": (lambda regions: Shared(regions.url("eu")), count_shared),
    "shared": (lambda regions: regions.shared("eu"), count_shared),
}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", GLOBALS)
@pytest.mark.parametrize("is_lazy", [False, True])
def test_global_client_uses_the_node_of_its_caller(regions, kind, is_lazy):
    make, use = GLOBALS[kind]
    memory = cache(lambda: make(regions))
    if not is_lazy:
        memory()
    steps = [*APART, Fault("kill", "eu"), Turn("eu")]
    assert run(regions, steps, lambda *_: use(memory())) == [1, 1, 2, 2]


@pytest.mark.parametrize("kind", GLOBALS)
def test_kill_strikes_within_the_call_of_a_global_client(regions, kind):
    make, use = GLOBALS[kind]
    memory = make(regions)
    steps = [Turn("us", fault=Fault("kill"), at_frame=0), Turn("us")]
    assert run(regions, steps, lambda *_: use(memory)) == [None, 1]


def test_global_client_of_earlier_regions_follows_its_caller(regions):
    with Regions(*NAMES) as earlier:
        space = earlier.sync("eu").space("s")
    assert run(regions, APART, lambda *_: count(space)) == [1, 1, 2]


@pytest.mark.parametrize(("node", "results"), [(None, ["eu", "us"]), ("us", ["us", "us"])])
def test_global_that_each_start_sets_is_the_callers_own_client(regions, node, results):
    state = SimpleNamespace()

    async def start(region):
        state.memory = await connect(regions.url(node or region))

    async def handle(*_):
        await state.memory.space("s").put("a", 1)
        return state.memory.region

    assert run(regions, [Turn("eu"), Turn("us")], handle, start=start) == results


def test_copy_of_a_client_has_its_key(regions):
    memory = connect_sync(regions.url("eu"), key=regions.create_key("shop", spaces=["s"]))

    def handle(*_):
        memory.space("s").put("a", 1)
        with pytest.raises(Forbidden):
            memory.space("other").put("a", 1)
        return memory.space("s").register("a").read().siblings[0].as_value()

    (sibling,) = run(regions, [Turn("us")], handle)
    assert (sibling["author"], sibling["region"]) == ("shop", "us")


def test_global_agent_memory_learns_in_each_program_and_after_a_kill(regions):
    found = '{"facts": [{"quote": "moved to Oslo", "text": "The user lives in Oslo."}]}'
    memory = AgentMemory(regions.url("eu"), ModelExtractor.using(lambda *_: found, "stand-in"))

    async def chat(_, request):
        conversation = memory.of(f"user {request.number}", "monday")
        await conversation.aafter("Nice!", await conversation.abefore("I moved to Oslo."))
        return await memory.await_learning(), memory.learned.turns

    steps = [
        Fault("cut", "eu"),
        Turn("eu"),
        Turn("us", gap_ms=2_000),
        Fault("kill", "us"),
        Turn("us"),
    ]
    assert run(regions, steps, chat) == [(True, 1)] * 3


def test_each_program_has_its_own_environment(regions):
    def start(region):
        assert "SHOP_REGION" not in os.environ
        os.environ["SHOP_REGION"] = region

    assert run(regions, APART, lambda *_: os.getenv("SHOP_REGION"), start=start) == [*NAMES, "us"]
    assert "SHOP_REGION" not in os.environ


def read_clocks(clock=time.perf_counter):
    return now(), clock(), time.perf_counter_ns() / 1e9


def test_clocks_are_simulated_under_any_name_and_as_default_arguments(regions):
    def handle(*_):
        began, CACHE["a"], later["a"] = read_clocks(), 1, 1
        pass_virtual_time_sync(11)
        passed = [round(b - a) for a, b in zip(began, read_clocks(), strict=True)]
        return passed, CACHE.get("a"), later.get("a")

    with Regions("eu") as earlier:
        earlier.url("eu")
    later = TTLCache(1, 10)
    assert run(regions, [Turn("eu")], handle) == [([11] * 3, None, None)]
