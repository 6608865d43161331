"""``tasks.work`` on real memories: kinds of handlers, failures, signals and a node's restart."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Closed, InvalidValue, Memory, SyncMemory, Task, connect
from crdtmem.api.working import stop_flag
from tests.support.memories import fresh_url, with_memory
from tests.support.processes import NodeProcess
from tests.support.waiting import PATIENCE_S, eventually

_HOUR_MS = 3_600_000
_WAIT_MS = int(PATIENCE_S * 1_000)


@pytest.fixture
def signals() -> Iterator[list[int]]:
    """Install a program's own SIGTERM handler; yield its calls, and check that it is back."""
    received: list[int] = []

    def own(number: int, _: Any) -> None:
        received.append(number)

    before = signal.signal(signal.SIGTERM, own)
    yield received
    assert signal.signal(signal.SIGTERM, before) is own


def _plain(task: Task) -> Any:
    if task.value == "raise":
        raise TimeoutError
    if task.value == "exit":
        raise SystemExit(3)
    return {"double": 2, "object": object(), "huge": "x" * 9_000_000}[task.value]


async def _coroutine(task: Task) -> Any:
    return _plain(task)


@pytest.mark.sampled
@pytest.mark.parametrize("handler", [_plain, _coroutine, lambda task: _coroutine(task)])
def test_worker_reports_results_and_failures_of_each_kind_of_handler(handler: Any) -> None:
    async def scene(memory: Memory) -> None:
        tasks, stop = memory.space("team").tasks, asyncio.Event()
        values = ("raise", "exit", "object", "huge", "double")
        added = [await tasks.add(one, kind="mine", max_claims=2, retry_ms=0) for one in values]
        other = await tasks.add("double", kind="other")
        options = {"kinds": ["mine"], "concurrency": 2, "for_ms": _HOUR_MS, "worker": "ada"}
        working = asyncio.create_task(tasks.work(handler, stop=stop, **options))
        *failed, done = [await tasks.wait(task, timeout_ms=_WAIT_MS) for task in added]
        stop.set()
        await working
        assert (done.state, done.result, done.worker) == ("done", 2, "ada")
        assert {(task.state, task.claims) for task in failed} == {("failed", 2)}
        causes = [task.error.partition(":")[0] for task in failed]
        assert causes == ["TimeoutError", "RuntimeError", "InvalidValue", "LimitExceeded"]
        assert await tasks.get(other.id) == other

    with_memory(fresh_url(), scene)


def test_handler_is_cancelled_with_its_task() -> None:
    async def scene(memory: Memory) -> None:
        tasks, stop = memory.space("team").tasks, asyncio.Event()

        async def handle(task: Task) -> None:
            try:
                await tasks.cancel(task, timeout_ms=_WAIT_MS)
                await asyncio.Event().wait()
            finally:
                stop.set()

        await tasks.add("mow")
        await tasks.work(handle, for_ms=_HOUR_MS, stop=stop)
        assert [task.state for task in await tasks.list()] == ["cancelled"]

    with_memory(fresh_url(), scene)


def test_sigterm_ends_all_workers_and_reaches_the_handler_of_the_program(
    signals: list[int],
) -> None:
    async def scene(memory: Memory) -> None:
        tasks, idle = memory.space("team").tasks, memory.space("other").tasks

        async def handle(_: Task) -> None:
            signal.raise_signal(signal.SIGTERM)
            await asyncio.Event().wait()

        await tasks.add("mow", max_claims=1)
        await asyncio.gather(idle.work(handle), tasks.work(handle, for_ms=_HOUR_MS, grace_ms=0))
        assert [(task.state, task.claims) for task in await tasks.list()] == [("waiting", 0)]

    with_memory(fresh_url(), scene)
    assert signals == [signal.SIGTERM]


@pytest.mark.slow
@pytest.mark.usefixtures("signals")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("receiver", [threading.main_thread, threading.current_thread])
def test_synchronous_worker_gives_the_task_of_a_thread_back_at_a_signal(
    memory: SyncMemory, number: int, receiver: Any
) -> None:
    """A signal at another thread does not wake the main thread, like one just before its wait."""
    tasks = memory.space(f"signal-{number}-{receiver.__name__}").tasks
    may_end = threading.Event()

    def handle(task: Task) -> None:
        assert tasks.get(task.id) == task
        signal.pthread_kill(receiver().ident, number)
        may_end.wait()

    tasks.add("mow", max_claims=1)
    # A shell starts background jobs with SIGINT ignored.
    before, ended_by = signal.signal(signal.SIGINT, signal.default_int_handler), signal.SIGTERM
    try:
        tasks.work(handle, for_ms=_HOUR_MS, grace_ms=0)
    except KeyboardInterrupt:
        ended_by = signal.SIGINT
    finally:
        signal.signal(signal.SIGINT, before)
    held = [(task.state, task.claims) for task in tasks.list()]
    may_end.set()
    assert (ended_by, held) == (number, [("waiting", 0)])


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.usefixtures("signals")
def test_forked_child_of_a_worker_has_the_signal_handler_of_the_program() -> None:
    own = signal.getsignal(signal.SIGTERM)
    with stop_flag(None):
        if (child := os.fork()) == 0:
            os._exit(0 if signal.getsignal(signal.SIGTERM) is own else 1)
        assert signal.getsignal(signal.SIGTERM) is not own
    assert os.waitpid(child, 0)[1] == 0


def test_worker_off_the_main_thread_ends_by_its_flag_or_with_its_memory() -> None:
    with ThreadPoolExecutor() as threads, SyncMemory.open("memory:") as memory:
        tasks, stop = memory.space("team").tasks, threading.Event()
        flagged = threads.submit(tasks.work, _plain, kinds=["a"], for_ms=_HOUR_MS, stop=stop)
        endless = threads.submit(tasks.work, _plain, kinds=["b"], for_ms=_HOUR_MS)
        for kind in "ab":
            assert tasks.wait(tasks.add("double", kind=kind), timeout_ms=_WAIT_MS).result == 2
        stop.set()
        flagged.result()
    with pytest.raises(Closed):
        endless.result()


def test_idle_worker_raises_closed_when_its_memory_is_closed() -> None:
    async def scene(memory: Memory) -> None:
        tasks = memory.space("team").tasks
        working = asyncio.create_task(tasks.work(_coroutine, concurrency=2, for_ms=_HOUR_MS))
        await tasks.wait(await tasks.add("double"), timeout_ms=_WAIT_MS)
        await memory.close()
        with pytest.raises(Closed):
            await working

    with_memory(fresh_url(), scene)


@pytest.mark.parametrize(
    "wrong",
    [{"concurrency": 0}, {"grace_ms": -1}, {"for_ms": 0}, {"kinds": "docs"}, {"stop": True}],
)
def test_worker_refuses_wrong_arguments(wrong: dict[str, Any]) -> None:
    with SyncMemory.open("memory:") as memory, pytest.raises(InvalidValue):
        memory.space("team").tasks.work(_plain, **wrong)


@pytest.mark.slow
def test_worker_rides_out_the_restart_of_its_node(
    short_folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scene(node: NodeProcess) -> None:
        stop, killed, begun = asyncio.Event(), asyncio.Event(), list[str]()

        async def handle(task: Task) -> str:
            begun.append(task.value)
            if task.value == "before":
                await asyncio.to_thread(node.kill)
                killed.set()
            return task.value

        async with connect(node.url, timeout_ms=_WAIT_MS, retry=False) as memory:
            tasks = memory.space("team").tasks
            first = await tasks.add("before")
            work = tasks.work(handle, concurrency=2, for_ms=_HOUR_MS, stop=stop)
            working = asyncio.create_task(work)
            await eventually(lambda: "waits for its node" in caplog.text, "outage")
            await killed.wait()
            await asyncio.to_thread(node.start)
            async with connect(node.url, timeout_ms=_WAIT_MS) as other:
                queue = other.space("team").tasks
                for task in (first, await queue.add("after")):
                    assert (await queue.wait(task, timeout_ms=_WAIT_MS)).result == task.value
            stop.set()
            await working
        assert begun == ["before", "after"]

    with NodeProcess(short_folder) as node:
        asyncio.run(scene(node))
