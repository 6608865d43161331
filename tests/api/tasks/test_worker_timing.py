"""The worker's leases, retries and shutdown in virtual time, against a scripted queue."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from crdtmem import ConditionFailed, Forbidden, Task, Unreachable
from crdtmem.api.tasks.worker import TaskWorker


class _JumpingSelector(selectors.DefaultSelector):
    now_s = 0.0

    def select(self, timeout: float | None = None) -> Any:
        assert timeout is not None, "everything waits, and no timer is set"
        self.now_s += timeout
        assert self.now_s < 10_000, "the scene does not end"
        return super().select(0)


class _VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer."""

    def __init__(self) -> None:
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)

    def time(self) -> float:
        return self._jumping.now_s


async def _after(seconds: float) -> None:
    loop, over = asyncio.get_running_loop(), asyncio.Event()
    loop.call_later(seconds, over.set)
    await over.wait()


class Queue:
    """Hands out a task for each duration, and records what the worker and its handlers do."""

    def __init__(self, *durations_s: float) -> None:
        self.waiting = [
            Task(f"t{at}", seconds, state="claimed", number=1)
            for at, seconds in enumerate(durations_s)
        ]
        self.held = {task.id: task for task in self.waiting}
        self.log: list[tuple[int, str]] = []
        self.errors: dict[str, Exception] = {}
        """By method, the error that it raises now."""
        self.stop = asyncio.Event()

    def note(self, what: str) -> None:
        self.log.append((round(asyncio.get_running_loop().time()), what))

    def _call(self, method: str, what: str = "") -> None:
        if method in self.errors:
            raise self.errors[method]
        if what:
            self.note(f"{method} {what}")

    async def claim(self, **options: Any) -> Task | None:
        self._call("claim")
        if self.waiting:
            return self.waiting.pop(0)
        await _after(options["timeout_ms"] / 1_000)
        return None

    async def get(self, name: str) -> Task | None:
        self._call("get")
        return self.held.get(name)

    async def extend(self, task: Task, **_: Any) -> None:
        self._call("extend", task.id)

    async def done(self, task: Task, result: Any) -> None:
        self._call("done", task.id)

    async def done_and_claim(self, task: Task, result: Any, **_: Any) -> Task | None:
        await self.done(task, result)
        return self.waiting.pop(0) if self.waiting else None

    async def release(self, task: Task, error: BaseException | None = None) -> None:
        self._call("release", task.id if error is None else f"{task.id} {error!r}")

    async def handle(self, task: Task) -> None:
        try:
            await _after(task.value)
        except asyncio.CancelledError:
            self.note(f"interrupted {task.id}")
            raise

    def play(
        self,
        events: dict[float, Callable[[], object]],
        handler: Callable[[Task], Awaitable[Any]] | None = None,
        concurrency: int = 1,
    ) -> list[tuple[int, str]]:
        """Run a worker with leases of 30 s and a grace of 5 s, with events at their seconds."""

        async def scene() -> None:
            for at_s, event in events.items():
                asyncio.get_running_loop().call_later(at_s, event)
            tasks: Any = self
            worker = TaskWorker(tasks, handler or self.handle, (), concurrency, 30_000, "", 5_000)
            try:
                await worker.run(self.stop)
            finally:
                self.note("ended")

        with asyncio.Runner(loop_factory=_VirtualLoop) as runner:
            runner.run(scene())
        return self.log

    def failing(self, error: Exception, *methods: str) -> Callable[[], None]:
        return lambda: self.errors.update(dict.fromkeys(methods, error))


_DOWN = Unreachable("no node answers")
_ALL = ("claim", "get", "extend", "done", "release")


def test_lease_is_extended_at_each_third_while_the_handler_runs() -> None:
    queue = Queue(35)
    extended = [(at_s, "extend t0") for at_s in (10, 20, 30)]
    assert queue.play({99: queue.stop.set}) == [*extended, (35, "done t0"), (99, "ended")]


def test_worker_runs_as_many_handlers_as_its_concurrency() -> None:
    queue = Queue(2, 3, 2, 2, 2)
    log = queue.play({9: queue.stop.set}, concurrency=2)
    assert [at_s for at_s, _ in log] == [2, 3, 4, 5, 6, 9]


@pytest.mark.parametrize("change", [{"state": "cancelled"}, {"number": 2}, None])
def test_handler_is_cancelled_within_a_second_when_its_task_is_taken(change: Any) -> None:
    queue = Queue(100, 2)
    held = None if change is None else replace(queue.held["t0"], **change)
    log = queue.play({3.5: lambda: queue.held.update(t0=held), 9: queue.stop.set})
    assert log == [(4, "interrupted t0"), (6, "done t1"), (9, "ended")]


def test_handler_is_cancelled_when_an_extension_is_refused() -> None:
    queue = Queue(100)
    refuse = queue.failing(ConditionFailed("claimed again"), "extend")
    assert queue.play({1: refuse, 50: queue.stop.set}) == [(10, "interrupted t0"), (50, "ended")]


def test_handler_is_cancelled_at_the_end_of_its_lease_when_the_home_is_cut_off() -> None:
    queue = Queue(100)
    log = queue.play({15: queue.failing(_DOWN, "extend"), 90: queue.stop.set})
    assert log == [(10, "extend t0"), (40, "interrupted t0"), (90, "ended")]


def test_handler_outlasts_an_outage_that_is_shorter_than_its_lease() -> None:
    queue = Queue(28)
    log = queue.play({5: queue.failing(_DOWN, *_ALL), 19: queue.errors.clear, 50: queue.stop.set})
    assert [what for _, what in log] == ["extend t0", "done t0", "ended"]


def test_result_is_reported_once_the_node_is_back() -> None:
    queue = Queue(2, 2)
    log = queue.play({1: queue.failing(_DOWN, *_ALL), 200: queue.errors.clear, 210: queue.stop.set})
    assert [what for _, what in log] == ["done t0", "done t1", "ended"]


def test_worker_goes_on_when_a_result_waits_for_its_home() -> None:
    queue = Queue(2, 2)
    silent = queue.failing(Unreachable("the home is silent", kept=True), "done")
    log = queue.play({1: silent, 3: queue.errors.clear, 9: queue.stop.set})
    assert log == [(4, "done t1"), (9, "ended")]


def test_result_of_a_handler_that_survives_its_cancellation_is_reported() -> None:
    queue = Queue(100)

    async def stubborn(task: Task) -> None:
        await asyncio.wait([asyncio.create_task(_after(1))])
        with pytest.raises(asyncio.CancelledError):
            await queue.handle(task)
        await _after(7)

    log = queue.play({0.5: queue.failing(_DOWN, "extend"), 50: queue.stop.set}, stubborn)
    assert log == [(30, "interrupted t0"), (37, "done t0"), (50, "ended")]


def test_stopped_worker_finishes_within_its_grace_and_gives_the_rest_back() -> None:
    queue = Queue(4, 100, 1)
    assert queue.play({2: queue.stop.set}, concurrency=2) == [
        (4, "done t0"), (7, "interrupted t1"), (7, "release t1"), (7, "ended"),
    ]  # fmt: skip
    assert [task.id for task in queue.waiting] == ["t2"]


def test_stopped_worker_ends_after_its_grace_though_its_node_is_down() -> None:
    queue = Queue(2, 100)
    log = queue.play({1: queue.failing(_DOWN, *_ALL), 3: queue.stop.set}, concurrency=3)
    assert log == [(8, "interrupted t1"), (8, "ended")]


def test_handler_that_cancels_itself_has_failed() -> None:
    queue = Queue(1)

    async def handle(_: Task) -> None:
        raise asyncio.CancelledError

    log = queue.play({9: queue.stop.set}, handle)
    assert log == [(0, "release t0 CancelledError()"), (9, "ended")]


def test_lasting_error_ends_the_worker_and_gives_other_tasks_back() -> None:
    queue = Queue(2, 100)
    with pytest.raises(Forbidden):
        queue.play({1: queue.failing(Forbidden("read only"), "claim")}, concurrency=2)
    assert queue.log == [(2, "done t0"), (2, "interrupted t1"), (2, "release t1"), (2, "ended")]
