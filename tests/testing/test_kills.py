"""A killed or frozen program runs nothing: no ``finally`` block, timer or thread."""

from __future__ import annotations

import asyncio
import atexit
import gc
import inspect
import queue
import signal
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, contextmanager

import anyio.to_thread
import pytest

from crdtmem import connect, connect_sync
from crdtmem.errors import InvalidValue, LocalError
from crdtmem.testing import Fault, Regions, Schedule, Turn, report
from tests.support.waiting import pass_virtual_time, pass_virtual_time_sync

KILL = Fault("kill", "eu")
POOL = ThreadPoolExecutor(1)
LOCK, REENTRANT_LOCK, SEMAPHORE = threading.Lock(), threading.RLock(), threading.Semaphore()


def run(steps, handle, names=("eu",), **options):
    """Run a schedule, close its regions, and collect what they have left."""
    schedule = Schedule(names, steps)
    with schedule.regions() as regions:
        requests = schedule.run(regions, handle, **options)
    gc.collect(1)
    return [request.result for request in requests]


# ---------------------------------------------------------------------- clean-up


async def in_finally(done):
    try:
        await pass_virtual_time(1)
    finally:
        done.append("cleaned")


async def in_except(done):
    try:
        await pass_virtual_time(1)
    except BaseException:
        done.append("cleaned")
        raise
    done.append("cleaned")


def in_finally_blocking(done):
    try:
        pass_virtual_time_sync(1)
    finally:
        done.append("cleaned")


async def in_finally_of_blocked_loop(done):
    in_finally_blocking(done)


@contextmanager
def cleaning(done):
    try:
        yield
    finally:
        done.append("cleaned")


@asynccontextmanager
async def cleaning_async(done):
    with cleaning(done):
        yield


def in_context_manager(done):
    with cleaning(done):
        pass_virtual_time_sync(1)


async def in_async_context_manager(done):
    async with cleaning_async(done), asyncio.TaskGroup() as group:
        group.create_task(pass_virtual_time(1))


async def in_timer(done):
    asyncio.get_running_loop().call_later(1, done.append, "cleaned")


async def in_done_callback(done):
    asyncio.ensure_future(pass_virtual_time(1)).add_done_callback(lambda _: done.append("cleaned"))


def in_thread(done):
    threading.Thread(target=in_finally_blocking, args=(done,)).start()


def in_timer_thread(done):
    threading.Timer(1, done.append, ["cleaned"]).start()


def in_global_pool(done):
    POOL.submit(in_finally_blocking, done)


async def in_anyio(done):
    await anyio.to_thread.run_sync(in_finally_blocking, done)


def in_own_loop(done):
    async def main():
        try:
            await asyncio.wait_for(asyncio.Event().wait(), 1)
        except TimeoutError:
            return
        finally:
            done.append("cleaned")

    asyncio.run(main())


def in_own_loop_left_open(done):
    with closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(in_finally(done))


async def in_manager_of_a_framework(done):
    await asyncio.to_thread((manager := cleaning(done)).__enter__)
    await pass_virtual_time(1)
    manager.__exit__(None, None, None)


LATER = [
    in_finally, in_except, in_finally_blocking, in_finally_of_blocked_loop, in_context_manager,
    in_async_context_manager, in_timer, in_done_callback, in_thread, in_timer_thread,
    in_global_pool, in_anyio, in_own_loop, in_own_loop_left_open, in_manager_of_a_framework,
]  # fmt: skip


def handler_of(work, done):
    async def awaiting(*_):
        await work(done)

    return awaiting if inspect.iscoroutinefunction(work) else lambda *_: work(done)


@pytest.mark.parametrize("work", LATER)
@pytest.mark.parametrize("is_killed", [False, True])
def test_program_does_its_later_work_unless_it_is_killed(work, is_killed):
    done, threads = [], threading.active_count()
    run([Turn("eu"), *[KILL] * is_killed], handler_of(work, done))
    assert done == ([] if is_killed else ["cleaned"])
    assert threading.active_count() <= threads


@pytest.mark.parametrize("work", LATER)
def test_frozen_program_does_its_later_work_after_the_freeze(work):
    class Times(list):
        def append(self, _):
            super().append(time.monotonic())

    times, began = Times(), []

    def start(_):
        began.append(time.monotonic())

    run([Turn("eu"), Fault("freeze", "eu", ms=20_000)], handler_of(work, times), start=start)
    assert times[0] - began[0] == pytest.approx(20.5, abs=0.2)


@pytest.mark.parametrize("manager", [cleaning, cleaning_async])
def test_start_is_left_at_the_end_of_the_run_but_not_after_a_kill(manager):
    done = []
    run([KILL, KILL], print, start=lambda _: manager(done))
    assert done == ["cleaned"]


@pytest.mark.parametrize("is_blocking", [False, True])
def test_program_shuts_down_with_its_node_at_the_end_of_the_run(is_blocking):
    @contextmanager
    def blocking(region):
        with connect_sync(regions.url(region)) as memory:
            yield
            memory.space("s").put("flushed", True)
        raise KeyError("at shutdown")

    @asynccontextmanager
    async def awaiting(region):
        with blocking(region):
            yield

    with Regions("eu") as regions:
        with pytest.raises(KeyError, match="at shutdown"):
            Schedule(("eu",), []).run(regions, print, start=blocking if is_blocking else awaiting)
        assert regions.sync("eu").space("s").get("flushed")


def test_thread_that_ignores_its_cancellation_ends_with_the_run():
    def stubborn():
        while True:
            try:
                threading.Event().wait()
            except BaseException as error:  # noqa: BLE001 - the mistake under test
                errors.append(error)

    errors, thread = [], threading.Thread(target=stubborn)
    run([Turn("eu")], lambda *_: thread.start())
    assert errors
    assert not thread.is_alive()


def test_kill_leaves_no_warning_of_a_coroutine_that_a_new_task_would_have_awaited(recwarn):
    async def handle(*_):
        async with anyio.create_task_group() as group:
            group.start_soon(pass_virtual_time, 1)
            regions.kill("eu")

    with Regions("eu") as regions:
        (request,) = Schedule(("eu",), [Turn("eu")]).run(regions, handle)
    gc.collect(1)
    assert (request.is_answered, recwarn.list) == (False, [])


def test_kill_rolls_a_transaction_of_sqlite_back(tmp_path):
    def note(memory, request):
        with closing(sqlite3.connect(tmp_path / "side.db", timeout=0)) as side, side:
            side.execute("CREATE TABLE IF NOT EXISTS seen (number)")
            side.execute("INSERT INTO seen VALUES (?)", [request.number])
            memory.space("s").put("a", 1)
            return side.execute("SELECT * FROM seen").fetchall()

    assert run([Turn("eu", fault=Fault("kill")), Turn("eu")], note) == [None, [(1,)]]


def test_program_may_handle_signals_and_its_exit_functions_never_run():
    async def start(_):
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print)
        atexit.register(pytest.fail, "a program's function has run at the exit")

    before = atexit._ncallbacks()
    assert run([KILL], print, start=start) == []
    assert atexit._ncallbacks() == before


# ---------------------------------------------------------------------- locks and queues


@pytest.mark.parametrize("name", ["LOCK", "REENTRANT_LOCK", "SEMAPHORE"])
def test_global_lock_orders_threads_and_a_kill_releases_it(name):
    def count(memory, _):
        with globals()[name]:
            memory.space("s").put("n", (number := memory.space("s").get("n", 0) + 1))
        return number

    steps = [Turn("eu", fault=Fault("kill"), at_frame=1), Turn("eu", gap_ms=0), Turn("eu")]
    assert run(steps, count) == [None, 1, 2]
    assert globals()[name].acquire(blocking=False)
    globals()[name].release()


def test_lock_that_a_fake_had_before_the_regions_opened_is_released_by_a_kill():
    class Payments:
        def __init__(self):
            self.lock = threading.Lock()

        def charge(self, _memory, request):
            with self.lock:
                pass_virtual_time_sync(1)
            return request.number

    payments = Payments()
    assert run([Turn("eu"), KILL, Turn("eu")], payments.charge) == [None, 1]


def test_lock_of_asyncio_serves_several_examples():
    async def charge(_, request):
        async with lock:
            return await pass_virtual_time(1) or request.number

    lock = asyncio.Lock()
    assert [run([Turn("eu"), Turn("eu")], charge) for _ in range(2)] == [[0, 1]] * 2


@pytest.mark.parametrize("kind", [asyncio.Lock, asyncio.Semaphore])
@pytest.mark.parametrize("killed", ["eu", "us"])
def test_lock_of_a_fake_service_outlives_its_killed_holder_or_waiter(kind, killed):
    lock, inside = kind(), []

    async def charge(_, request):
        async with lock:
            inside.append(request.region)
            await pass_virtual_time(2)
        return request.region

    steps = [Turn("eu"), Turn("us"), Turn("ap"), Fault("kill", killed)]
    results = run(steps, charge, names=("eu", "us", "ap"))
    assert results == [None if name == killed else name for name in ("eu", "us", "ap")]
    assert inside == (["eu", "us", "ap"] if killed == "eu" else ["eu", "ap"])
    assert not lock.locked()


@pytest.mark.parametrize("make", [queue.Queue, lambda: queue.SimpleQueue()])
def test_queue_between_threads_waits_in_virtual_time(make):
    def handle(*_):
        mails, began = make(), time.monotonic()
        with pytest.raises(queue.Empty):
            mails.get(timeout=5)
        threading.Timer(3, mails.put, ["mail"]).start()
        return mails.get(timeout=60), round(time.monotonic() - began)

    assert run([Turn("eu")], handle) == [("mail", 8)]


def test_pool_keeps_its_size_and_order_in_each_program():
    def work(number):
        pass_virtual_time_sync(1)
        return number, threading.get_ident()

    def handle(*_):
        began = time.monotonic()
        numbers, threads = zip(*POOL.map(work, range(3)), strict=True)
        return numbers, len({*threads}), round(time.monotonic() - began)

    results = run([Turn("eu", gap_ms=0), Turn("us")], handle, names=("eu", "us"))
    assert results == [((0, 1, 2), 1, 3)] * 2


def test_threads_of_a_program_give_one_run():
    def handle(memory, request):
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(memory.space("s").log("l").append, range(8)))
        return memory.space("s").log("l").get(), time.time()

    steps = [Turn("eu", gap_ms=0), Turn("us")]
    assert run(steps, handle, names=("eu", "us")) == run(steps, handle, names=("eu", "us"))


# ---------------------------------------------------------------------- a blocked event loop


def test_blocking_call_in_a_coroutine_stops_only_its_own_program():
    async def count(memory, request):
        notes = memory.space(request.region)
        number = notes.get("n", 0) + 1
        pass_virtual_time_sync(request.action)
        notes.put("n", number)
        return number, round(time.monotonic() - began[0])

    async def start(region):
        began[:] = [time.monotonic()]
        return [connect_sync(regions.url(region))]

    began = []
    schedule = Schedule(("eu", "us"), [Turn("eu", 5, gap_ms=0), Turn("eu", 0), Turn("us", 0)])
    with schedule.regions() as regions:
        requests = schedule.run(regions, lambda held, one: count(held[0], one), start=start)
    assert [one.result for one in requests] == [(1, 5), (2, 5), (1, 1)]


def test_coroutine_may_block_on_a_pool_that_calls_the_node():
    async def handle(_, request):
        with connect_sync(regions.url("eu")) as memory, ThreadPoolExecutor() as pool:
            return pool.submit(memory.space("s").get, "a", "absent").result()

    with Regions("eu") as regions:
        (request,) = Schedule(("eu",), [Turn("eu")]).run(regions, handle)
    assert request.result == "absent"


def test_thread_of_the_test_is_refused_while_programs_run():
    orders, refusals = queue.Queue(), []

    def deliver():
        orders.get()
        with pytest.raises(LocalError) as raised:
            notes.put("mail", True)
        refusals.append(raised.value)

    def handle(*_):
        orders.put("order")
        thread.join()

    with Regions("eu") as regions:
        notes = regions.sync("eu").space("s")
        (thread := threading.Thread(target=deliver, name="mailer")).start()
        with pytest.raises(LocalError, match=r"'mailer'.*belongs to none") as raised:
            Schedule(("eu",), [Turn("eu")]).run(regions, handle)
    assert refusals == [raised.value]


# ---------------------------------------------------------------------- replicas


def test_replicas_take_requests_in_turn_and_die_one_by_one():
    async def note(cache, request):
        cache.append(request.number)
        return request.replica, [*cache]

    turns = [Turn("eu"), Turn("eu")]
    steps = [*turns, Fault("kill", "eu", replica=2), *turns, KILL, *turns]
    assert run(steps, note, start=lambda _: [], replicas=2) == [
        (1, [0]), (2, [1]), (1, [0, 2]), (2, [3]), (1, [4]), (2, [5]),
    ]  # fmt: skip


def test_fault_at_a_frame_strikes_only_that_replica_and_the_report_names_it():
    async def write(memory, request):
        await pass_virtual_time(request.action)
        await memory.space("s").put("a", 1)

    schedule = Schedule(("eu",), [Turn("eu", 1), Turn("eu", 0, fault=Fault("kill"))])
    with schedule.regions() as regions:
        assert [one.is_answered for one in schedule.run(regions, write, replicas=2)] == [
            True,
            False,
        ]
        assert "kill('eu', replica=2)" in report(regions)
        assert "eu#1 request 0 wrote" in report(regions)


@pytest.mark.parametrize(("steps", "replicas"), [([], 0), ([Fault("kill", "eu", replica=3)], 2)])
def test_replica_that_cannot_exist_is_refused(steps, replicas):
    with pytest.raises(InvalidValue, match="replica"):
        run(steps, print, replicas=replicas)


def test_program_that_cancels_all_tasks_at_its_end_cancels_only_its_own():
    ended = []

    async def beat(region):
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(region)

    @asynccontextmanager
    async def start(region):
        own = {asyncio.create_task(beat(region)), asyncio.create_task(asyncio.Event().wait())}
        async with connect(regions.url(region)) as memory:
            yield memory
            assert asyncio.all_tasks() == {*own, asyncio.current_task()}
            for task in own:
                task.cancel()
            await asyncio.wait(own)

    with Regions("eu", "us") as regions:
        Schedule(regions.names, [Turn("eu")]).run(regions, lambda *_: None, start=start)
    assert sorted(ended) == ["eu", "us"]


def test_plain_worker_may_set_a_signal_handler_that_the_test_does_not_get():
    before, set_by = signal.getsignal(signal.SIGTERM), []

    def serve(memory):
        signal.signal(signal.SIGTERM, print)
        set_by.append(memory.region)

    with Regions("eu") as regions:
        Schedule(regions.names, []).run(regions, lambda *_: None, serve=serve)
    assert (set_by, signal.getsignal(signal.SIGTERM)) == (["eu"], before)
