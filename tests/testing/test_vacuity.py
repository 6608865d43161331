"""A run fails if its programs have not done their work, and passes if a fault explains that."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from crdtmem import AgentMemory, ModelExtractor, connect
from crdtmem.errors import Unreachable
from crdtmem.testing import Fault, ProgramFailed, Regions, Schedule, Turn
from tests.support.waiting import pass_virtual_time


@pytest.fixture
def regions():
    with Regions("eu") as made:
        yield made


def run(regions, handle, steps=(Turn("eu"),), **options):  # noqa: B008 - a turn is frozen
    return Schedule(regions.names, steps).run(regions, handle, **options)


async def idle(*_):
    return None


@pytest.mark.sampled
@pytest.mark.parametrize("function", ["handle", "serve", "start"])
@pytest.mark.parametrize("faults", [[], [Fault("kill", "eu"), Fault("skew", "eu", ms=1_000)]])
def test_program_that_connects_to_no_node_fails_the_run(regions, tmp_path, function, faults):
    async def astray(*_):
        await connect(tmp_path / "node.sock")

    functions = {"handle": idle, function: astray}
    with pytest.raises(ProgramFailed, match=r"no fault explains.*no node at") as raised:
        run(regions, steps=[*faults, Turn("eu")], **functions)
    assert isinstance(raised.value.__cause__, Unreachable)


def test_outage_explains_a_request_only_for_a_minute(regions):
    async def fail(*_):
        raise Unreachable("the node is away", hint="retry")

    restart = Fault("restart", "eu")
    assert not run(regions, fail, [restart, Turn("eu")])[0].is_answered
    with pytest.raises(ProgramFailed, match="request 0"):
        run(regions, fail, [restart, Fault("advance", ms=61_000), Turn("eu")])


async def streaming(*_):
    yield


def yielding(*_):
    yield


@pytest.mark.sampled
@pytest.mark.parametrize("function", ["handle", "serve", "start"])
@pytest.mark.parametrize("generator", [streaming, yielding])
def test_generator_that_never_runs_fails_the_run(regions, function, generator):
    with pytest.raises(ProgramFailed, match=f"{function} has returned.*{generator.__name__}"):
        run(regions, **{"handle": idle, function: generator})


def test_missing_await_fails_the_run(regions):
    async def forget(memory, _):
        memory.space("s").get("a")

    with pytest.raises(ProgramFailed, match=r"Space.get never ran.*test_vacuity.py"):
        run(regions, forget)


async def in_executor(*_):
    asyncio.get_running_loop().run_in_executor(None, divmod, 1, 0)


def in_pool(*_):
    ThreadPoolExecutor().submit(divmod, 1, 0)


def in_thread(*_):
    threading.Thread(target=divmod, args=(1, 0)).start()


@pytest.mark.parametrize("handle", [in_executor, in_pool, in_thread])
def test_error_of_a_thread_that_nothing_retrieves_fails_the_run(regions, handle):
    with pytest.raises(ZeroDivisionError):
        run(regions, handle)


def test_error_of_a_thread_that_the_program_handles_fails_nothing(regions):
    async def handle(*_):
        pool = ThreadPoolExecutor()
        calls = asyncio.to_thread(divmod, 1, 0), asyncio.wrap_future(pool.submit(divmod, 1, 0))
        errors = await asyncio.gather(*calls, return_exceptions=True)
        return [type(one) for one in (*errors, pool.submit(divmod, 1, 0).exception())]

    assert run(regions, handle)[0].result == [ZeroDivisionError] * 3


def worker_of(handler):
    async def serve(memory):
        await memory.space("s").tasks.work(handler, stop=asyncio.Event())

    return serve


async def add(memory, request):
    await memory.space("s").tasks.add("order", max_claims=request.action or 3)


async def decline(_task):
    raise ConnectionError("declined")


@pytest.mark.slow
def test_task_that_errors_have_failed_fails_the_run_unless_the_test_expects_that(regions):
    with pytest.raises(ProgramFailed, match=r"'order' in s has used up its 3.*declined") as raised:
        run(regions, add, serve=worker_of(decline))
    assert isinstance(raised.value.__cause__, ConnectionError)
    run(regions, add, serve=worker_of(decline), allow_failed_tasks=True)
    run(regions, add, serve=worker_of(idle))
    assert regions.sync("eu").space("s").tasks.counts().failed == 2


def test_handler_that_never_succeeds_fails_the_run_before_its_attempts_are_used_up(regions):
    with pytest.raises(ProgramFailed, match=r"has failed all its 4 calls.*declined"):
        run(regions, add, [Turn("eu", 100)], serve=worker_of(decline))


def test_handler_of_a_worker_that_is_a_generator_fails_the_run(regions):
    with pytest.raises(ProgramFailed, match="a worker's handler has returned"):
        run(regions, add, serve=worker_of(streaming))


def test_task_that_a_kill_has_failed_or_that_succeeds_later_fails_nothing(regions):
    attempts = []

    async def slow_or_flaky(task):
        attempts.append(task.id)
        await pass_virtual_time(1)
        if attempts.count(task.id) < 3:
            raise ConnectionError

    steps = [Turn("eu", 1), Fault("kill", "eu"), Turn("eu")]
    run(regions, add, steps, serve=worker_of(slow_or_flaky))
    counts = regions.sync("eu").space("s").tasks.counts()
    assert (counts.failed, counts.done) == (1, 1)


@pytest.mark.slow
def test_model_that_never_answers_fails_the_run(regions):
    def model(_instructions, _question):
        raise KeyError("choices")

    async def chat(memory, _):
        conversation = memory.of("alice", "monday")
        await conversation.aafter("Nice!", await conversation.abefore("I moved to Oslo."))

    def start(region):
        return AgentMemory(regions.url(region), ModelExtractor.using(model, "stand-in"))

    with pytest.raises(ProgramFailed, match=r"model has failed all.*choices"):
        run(regions, chat, start=start, drain_ms=40_000)


def adding_to(*spaces):
    async def add(memory, request):
        for space in spaces:
            await memory.space(space).tasks.add(request.number)

    return add


def test_worker_that_claims_in_another_space_than_that_of_the_tasks_fails_the_run(regions):
    async def serve(memory):
        await memory.space("job").tasks.work(idle)

    assert run(regions, idle, serve=serve)[0].is_answered
    with pytest.raises(ProgramFailed, match="claim in job, but the tasks are in jobs"):
        run(regions, adding_to("jobs"), serve=serve)
    assert run(regions, adding_to("jobs", "job"), serve=serve)[0].is_answered


def test_run_outlasts_the_default_lease_of_a_killed_worker(regions):
    async def serve(memory):
        tasks = memory.space("jobs").tasks
        while True:
            if task := await tasks.claim():
                await pass_virtual_time(1)
                await tasks.done(task)

    run(regions, adding_to("jobs"), [Turn("eu"), Fault("kill", "eu")], serve=serve)
    (task,) = regions.sync("eu").space("jobs").tasks.list()
    assert (task.state, task.number) == ("done", 2)
