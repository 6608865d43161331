"""``Schedule.run``: programs, the faults that strike them, and their errors."""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import Context
from datetime import UTC, datetime

import pytest
from hypothesis import given, settings

from crdtmem import AgentMemory, Shared, connect, connect_sync
from crdtmem.errors import InvalidValue, LocalError, UnknownName
from crdtmem.testing import Fault, Regions, Schedule, Turn
from crdtmem.testing.strategies import schedules
from tests.support.depth import examples
from tests.support.waiting import pass_virtual_time, pass_virtual_time_sync

NAMES = ("eu", "us")
KILL = Fault("kill")


@pytest.fixture
def regions():
    with Regions(*NAMES) as made:
        yield made


def run(regions, steps, handle, **options):
    return Schedule(regions.names, steps).run(regions, handle, **options)


def keys(regions):
    return regions.sync("us").space("s").keys()


async def write_twice(memory, _):
    try:
        await memory.space("s").put("a", 1)
        await memory.space("s").put("b", 1)
    finally:
        await memory.space("s").put("c", 1)


def write_twice_blocking(memory, _):
    try:
        memory.space("s").put("a", 1)
        memory.space("s").put("b", 1)
    finally:
        memory.space("s").put("c", 1)


@pytest.mark.parametrize("handle", [write_twice, write_twice_blocking])
@pytest.mark.parametrize(
    ("frame", "written"), [(0, ""), (1, "a"), (2, "a"), (3, "ab"), (4, "ab"), (6, "abc")]
)
def test_kill_falls_between_any_two_frames(regions, handle, frame, written):
    (request,) = run(regions, [Turn("eu", fault=KILL, at_frame=frame)], handle)
    assert (keys(regions), request.is_answered) == ([*written], frame == 6)


@pytest.mark.parametrize("fault", [Fault("restart"), Fault("cut"), Fault("freeze", ms=40_000)])
@pytest.mark.parametrize("frame", range(3))
def test_request_survives_a_fault_that_does_not_kill_it(regions, fault, frame):
    (request,) = run(regions, [Turn("eu", fault=fault, at_frame=frame)], write_twice)
    assert (keys(regions), request.is_answered) == (["a", "b", "c"], True)


@pytest.mark.slow
def test_request_to_a_node_that_stays_down_is_unanswered_until_it_is_resent(regions):
    def count(memory, request):
        memory.space("s").counter("n").increment()
        return request.number

    steps = [Turn("eu"), Turn("eu", fault=Fault("crash"), at_frame=1)]
    assert [one.is_answered for one in run(regions, steps, count)] == [True, False]
    assert [one.result for one in run(regions, steps, count, resend=True)] == [0, 1]
    # The first attempt of each second request was committed before the crash.
    assert regions.sync("us").space("s").counter("n").get() == 5


@pytest.mark.parametrize(("gap_ms", "total"), [(0, 1), (20, 2)])
def test_requests_of_one_program_overlap(regions, gap_ms, total):
    async def count(memory, _):
        await memory.space("s").put("n", await memory.space("s").get("n", 0) + 1)

    run(regions, [Turn("eu", gap_ms=gap_ms), Turn("us")], count, home="eu")
    assert regions.sync("us").space("s").get("n") == total


def test_frozen_worker_goes_on_after_another_has_taken_its_task(regions):
    ends = []

    async def add(memory, _):
        await memory.space("s").tasks.add("order")

    async def work(memory):
        tasks = memory.space("s").tasks
        await pass_virtual_time(0 if memory.region == "eu" else 1)
        task = await tasks.claim(for_ms=5_000, timeout_ms=60_000)
        await pass_virtual_time(1)
        ends.append((memory.region, task.number))

    run(regions, [Turn("eu"), Fault("freeze", "eu", ms=20_000)], add, serve=work)
    assert ends == [("us", 2), ("eu", 1)]


@pytest.mark.parametrize("kind", ["plain", "async", "block", "async block"])
def test_kill_loses_the_state_that_start_has_made(regions, kind):
    async def coroutine(_):
        return []

    @contextmanager
    def block(region):
        with connect_sync(regions.url(region)):
            yield []

    @asynccontextmanager
    async def async_block(region):
        async with connect(regions.url(region)):
            yield []

    async def note(cache, request):
        cache.append(request.number)
        return [*cache]

    start = {"plain": lambda _: [], "async": coroutine, "block": block, "async block": async_block}
    steps = [Turn("eu"), Turn("eu"), Fault("kill", "eu"), Turn("eu")]
    assert [one.result for one in run(regions, steps, note, start=start[kind])] == [
        [0], [0, 1], [2],
    ]  # fmt: skip


def test_program_fails_over_across_the_link_and_a_cut_stops_that(regions):
    async def write(memory, request):
        began_s = time.monotonic()
        await memory.space("s").put(str(request.number), 1)
        return memory.region, time.monotonic() - began_s > 0.08

    def start(_):
        return connect(regions.url("eu"), regions.url("us"))

    wait = Fault("advance", ms=1_000)
    steps = [Turn("eu"), Fault("crash", "eu"), Turn("eu"), wait, Fault("cut", "eu"), Turn("eu")]
    results = [one.result for one in run(regions, steps, write, start=start)]
    assert results == [("eu", False), ("us", True), None]


def test_shared_of_the_test_outlives_the_program_that_used_it_first(regions):
    shared = Shared(regions.url("eu"))

    async def write(_, request):
        await shared.ask(lambda memory: memory.space("s").put(str(request.number), 1))

    run(regions, [Turn("eu", gap_ms=0), Fault("kill", "eu"), Turn("eu")], write)
    assert "1" in keys(regions)


def test_kill_ends_a_task_with_a_context_of_its_own(regions):
    ticks = []

    async def tick():
        while True:
            await pass_virtual_time(0.1)
            ticks.append(time.monotonic())

    async def start_ticking(*_):
        return asyncio.create_task(tick(), context=Context())

    run(regions, [Turn("eu"), Fault("kill", "eu")], start_ticking)
    assert len(ticks) == 2


def test_each_program_reads_the_clock_of_its_region(regions):
    def read(_memory, _request):
        pass_virtual_time_sync(1)
        return round(time.time()), round(datetime.now(UTC).timestamp())

    steps = [Fault("skew", "us", ms=60_000), Turn("eu", gap_ms=0), Turn("us")]
    eu, us = (one.result for one in run(regions, steps, read))
    assert (us[0] - eu[0], us[1] - eu[1], eu[0] - eu[1]) == (60, 60, 0)


def test_lambda_around_an_async_function_gets_the_async_client(regions):
    run(regions, [Turn("eu")], lambda memory, request: write_twice(memory, request))
    assert keys(regions) == ["a", "b", "c"]


@pytest.mark.parametrize("names", [NAMES, (*NAMES, "ap")])
def test_task_is_done_although_its_home_has_lost_its_disk(names):
    done = []

    async def add_widely(memory, _):
        await memory.session(durability="majority").space("s").tasks.add("order", delay_ms=5_000)

    async def work(memory):
        await memory.space("s").tasks.work(done.append, stop=asyncio.Event())

    with Regions(*names) as regions:
        run(regions, [Turn("eu", gap_ms=1_000), Fault("lose", "eu")], add_widely, serve=work)
    assert [task.value for task in done] == ["order"]


@pytest.mark.slow
def test_program_cannot_reach_into_a_node(regions):
    space = regions["eu"].space("s")
    for handle in lambda *_: regions["eu"], lambda *_: space.put("a", 1), lambda *_: space.get("a"):
        with pytest.raises(LocalError, match="process of its own"):
            run(regions, [Turn("eu")], handle)


def test_wrong_arguments_are_refused(regions):
    with pytest.raises(InvalidValue, match="handle"):
        run(regions, [], None)
    with pytest.raises(UnknownName):
        run(regions, [], print, home="mars")
    with pytest.raises(LocalError, match="no program"):
        regions.kill("eu")
    with pytest.raises(InvalidValue, match="cannot strike"):
        Turn("eu", fault=Fault("advance", ms=1))


# ---------------------------------------------------------------------- errors


async def fail(*_):
    await pass_virtual_time(0.1)
    raise AssertionError("sold twice")


async def fail_in_background(*_):
    asyncio.create_task(fail())  # noqa: RUF006 - the mistake under test


async def fail_in_callback(*_):
    asyncio.get_running_loop().call_later(0.1, exec, "assert False, 'sold twice'")


async def add(memory, _):
    await memory.space("s").tasks.add("order")


async def fail_in_rule(memory):
    await memory.space("s").put("k", memory.region)
    await memory.space("s").settle(fail)


async def fail_in_dropped_future(*_):
    asyncio.get_running_loop().run_in_executor(None, exec, "assert False, 'sold twice'")


async def fail_in_handler(memory):
    await memory.space("s").tasks.work(fail, stop=asyncio.Event())


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("handle", "options"),
    [
        (fail, {}),
        (fail_in_background, {}),
        (fail_in_callback, {}),
        (add, {"serve": fail}),
        (add, {"start": fail}),
        (add, {"serve": fail_in_handler}),
        (add, {"serve": fail_in_rule}),
        (fail_in_dropped_future, {}),
    ],
)
def test_failed_assertion_anywhere_in_a_program_fails_the_run(regions, handle, options):
    with pytest.raises(AssertionError, match="sold twice"):
        run(regions, [Turn("eu"), Fault("kill", "eu")], handle, **options)


@pytest.mark.sampled
@pytest.mark.parametrize("kind", [AttributeError, ConnectionError])
def test_typing_mistake_in_a_handler_fails_the_run_but_an_outage_does_not(regions, kind):
    async def handler(_):
        raise kind

    async def work(memory):
        await memory.space("s").tasks.work(handler, stop=asyncio.Event())

    with pytest.raises(kind) if kind is AttributeError else nullcontext():
        run(regions, [Turn("eu")], add, serve=work, drain_ms=1_000)


def test_task_that_the_test_has_left_behind_fails_it_with_a_report():
    with pytest.raises(AssertionError, match=r"(?s)sold twice.*seed=0"), Regions() as regions:  # noqa: PT012
        regions.run(fail_in_background())
        regions.advance(1_000)


def test_error_that_is_handled_and_a_call_to_a_crashed_memory_fail_nothing(regions):
    async def main():
        with suppress(AssertionError):
            await asyncio.create_task(fail())
        regions.crash("eu")
        return [asyncio.create_task(regions["eu"].space("s").get("a"))]

    (task,) = regions.run(main())
    regions.advance(10)
    regions.close()
    assert "has crashed" in str(task.exception())


# ---------------------------------------------------------------------- any schedule


@pytest.mark.slow
@settings(max_examples=examples(60))
@given(schedules("eu", "us", "ap", lose_disk=True))
def test_schedule_gives_one_run_and_its_text_gives_the_schedule(schedule):
    def play(played):
        with played.regions(model="hashed") as regions:
            key = regions.create_key("app")

            async def chat(memory, request):
                return (await memory.of("alice", "trip").abefore(f"Note {request.number}.")).text

            requests = played.run(
                regions, chat, start=lambda region: AgentMemory(regions.url(region), key=key)
            )
            return requests, regions.trace.digest()

    assert play(schedule) == play(eval(repr(schedule)))
