"""The loop behind ``Tasks.work``: claims tasks, runs a handler for each, and reports the outcome.

A worker has ``concurrency`` *slots*. Each slot claims one task at a time, so a worker never holds a
task that it is not working on. Only public methods of ``Tasks`` are used.

Invariants: a slot is taken until its handler has ended, also after the lease was lost; a result is
always reported, since only the task's home knows whether it still counts; a failure is reported
only for a lease that was not lost; a worker that ends leaves the SIGTERM handler as it found it.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import logging
import os
import signal
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, ClassVar, Final, Protocol, TypeVar

from crdtmem.api.places import listed
from crdtmem.backoff import Backoff
from crdtmem.errors import (
    ConditionFailed,
    CrdtmemError,
    Defect,
    DurabilityTimeout,
    InvalidValue,
    LimitExceeded,
    NotCovered,
    Overloaded,
    ReplicaHalted,
    StoreError,
    Unreachable,
)

T = TypeVar("T")

MAX_CONCURRENCY: Final = 1_000
_LONGEST_GRACE_MS: Final = 24 * 3_600_000

_CLAIM_WAIT_MS: Final = 60_000
"""How long one claim waits for a task. Each claim is a write, so an idle worker makes few."""

_STOP_CHECK_S: Final = 0.1
"""How often the stop flag is read. Neither a signal handler nor a thread's event can be awaited."""

_TASK_CHECK_S: Final = 1.0
"""How often the task of a running handler is read, to notice that it was cancelled."""

_CLEAN_UP_S: Final = 1.0
"""How long a worker that ends waits for a cancelled handler."""

_GIVE_BACK_S: Final = 30.0
"""How long a worker that ends tries to give a task back. After that, the lease ends by itself."""

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.1, 5.0

_TRANSIENT: Final = (
    Defect, DurabilityTimeout, NotCovered, Overloaded, ReplicaHalted, StoreError, Unreachable,
)  # fmt: skip
"""Errors that may pass with time: the node is down, busy, behind, or cannot write."""

_log = logging.getLogger("crdtmem.tasks")


class StopFlag(Protocol):
    """Tells a worker to stop; ``asyncio.Event`` and ``threading.Event`` are such flags."""

    def is_set(self) -> bool:
        """Return whether the worker should stop."""


class _Task(Protocol):
    """The fields of ``Task`` that a worker reads."""

    @property
    def id(self) -> str: ...
    @property
    def number(self) -> int: ...
    @property
    def state(self) -> str: ...
    @property
    def home(self) -> str: ...


class _Queue(Protocol):
    """The methods of ``Tasks`` that a worker calls; that class imports this module."""

    async def claim(
        self, *, for_ms: int, kinds: Iterable[str], worker: str, timeout_ms: int
    ) -> _Task | None: ...
    async def get(self, name: str) -> _Task | None: ...
    async def extend(self, task: Any, *, for_ms: int, timeout_ms: int) -> int: ...
    async def done(self, task: Any, result: Any) -> None: ...
    async def done_and_claim(
        self, task: Any, result: Any, *, for_ms: int, kinds: Iterable[str]
    ) -> _Task | None: ...
    async def release(self, task: Any, error: BaseException = ...) -> None: ...


class _Sigterm:
    """The SIGTERM handler that the workers of the main thread share, and their stop flag."""

    installed: ClassVar[_Sigterm | None] = None

    def __init__(self) -> None:
        self.previous = signal.getsignal(signal.SIGTERM)
        self.workers = 0
        self._received = False

    def is_set(self) -> bool:
        return self._received

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self._received = True
        if callable(self.previous):
            # A server around the worker has to learn of the signal too, or it would never end.
            self.previous(number, frame)

    @classmethod
    def uninstall(cls) -> None:
        """Put the program's handler back, unless it has installed another one meanwhile."""
        handler, cls.installed = cls.installed, None
        if handler is None:
            return
        previous = handler.previous
        if signal.getsignal(signal.SIGTERM) is handler:
            signal.signal(signal.SIGTERM, previous)


# A child of a handler, such as a process of ``multiprocessing``, has to end at SIGTERM.
os.register_at_fork(after_in_child=_Sigterm.uninstall)


@contextmanager
def stop_flag(given: StopFlag | None) -> Iterator[StopFlag]:
    """Yield the flag that ends a worker: ``given``, or else one that SIGTERM sets.

    Off the main thread Python allows no signal handlers, so that flag is never set. Neither is it
    if the program ignores SIGTERM, or handles it outside of Python.
    """
    if given is not None:
        if not callable(getattr(given, "is_set", None)):
            raise InvalidValue(
                f"stop must be an event, not {given!r:.40}",
                hint="pass an asyncio.Event or a threading.Event",
            )
        yield given
        return
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or signal.getsignal(signal.SIGTERM) in (signal.SIG_IGN, None):
        yield threading.Event()
        return
    if _Sigterm.installed is None:
        _Sigterm.installed = _Sigterm()
        signal.signal(signal.SIGTERM, _Sigterm.installed)
    handler = _Sigterm.installed
    handler.workers += 1
    try:
        yield handler
    finally:
        handler.workers -= 1
        if not handler.workers:
            _Sigterm.uninstall()


class _Attempt:
    """One call of the handler."""

    def __init__(self, handler: Callable[[Any], Any], task: _Task) -> None:
        self.task = task
        self.is_lost = False
        """Whether the task was cancelled, or its lease has ended."""
        self.is_interrupted = False
        """Whether the worker has cancelled the handler."""
        self._in_thread = not inspect.iscoroutinefunction(handler)
        self.running = asyncio.create_task(self._call(handler))

    async def _call(self, handler: Callable[[Any], Any]) -> Any:
        try:
            if not self._in_thread:
                return await handler(self.task)
            result, error = await _call_in_thread(handler, self.task)
            self._in_thread = False
            if error is not None:
                raise error
            if not inspect.isawaitable(result):
                return result
            # A plain function such as ``lambda task: fetch(task.value)`` has returned a coroutine.
            if self.is_interrupted:
                self.running.cancel()
            return await result
        except SystemExit as error:
            # It would stop the event loop, and with it all other handlers.
            raise RuntimeError(f"the handler called exit({error.code!r})") from error

    def interrupt(self) -> None:
        """Cancel the handler, once. A thread cannot be cancelled, and goes on."""
        if not (self.is_interrupted or self._in_thread):
            self.running.cancel()
        self.is_interrupted = True

    def error(self) -> BaseException | None:
        """Return the exception of a handler that has ended, or ``None`` if it returned."""
        return asyncio.CancelledError() if self.running.cancelled() else self.running.exception()


def _call_in_thread(
    handler: Callable[[Any], Any], task: _Task
) -> asyncio.Future[tuple[Any, BaseException | None]]:
    """Start a handler in a new thread; return a future of its result and its exception.

    The thread is a daemon, unlike those of an executor, so that it does not keep a stopped worker's
    process alive.
    """
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[tuple[Any, BaseException | None]] = loop.create_future()

    def finish(result: Any, error: BaseException | None) -> None:
        if not ended.done():
            ended.set_result((result, error))

    def call() -> None:
        outcome: tuple[Any, BaseException | None]
        try:
            outcome = handler(task), None
        except BaseException as error:  # noqa: BLE001 - it is raised again on the event loop
            outcome = None, error
        with suppress(RuntimeError):  # The worker has ended, and its loop is closed.
            loop.call_soon_threadsafe(finish, *outcome)

    context, name = contextvars.copy_context(), f"crdtmem-task-{task.id}"
    threading.Thread(target=context.run, args=(call,), name=name, daemon=True).start()
    return ended


class TaskWorker:
    """One call of ``Tasks.work``, whose docstring explains the arguments."""

    def __init__(
        self,
        tasks: _Queue,
        handler: Callable[[Any], Any],
        kinds: Iterable[str],
        concurrency: int,
        for_ms: int,
        worker: str,
        grace_ms: int,
    ) -> None:
        if not callable(handler):
            raise InvalidValue(
                f"the handler must be callable, and {handler!r:.40} is not",
                hint="pass a function that takes a task",
            )
        _check_range(concurrency, 1, MAX_CONCURRENCY, "concurrency")
        _check_range(grace_ms, 0, _LONGEST_GRACE_MS, "grace_ms")
        self._tasks = tasks
        self._handler = handler
        self._kinds = listed(kinds, "kinds")
        self._concurrency = concurrency
        self._for_ms = for_ms
        self._name = worker
        self._grace_s = grace_ms / 1_000
        # The slots that have no task: they are cancelled as soon as the worker stops.
        self._claiming: set[asyncio.Task[Any] | None] = set()
        self._is_waiting_for_node = False

    async def run(self, stop: StopFlag | None) -> None:
        """Work until ``stop`` is set or, without one, until SIGTERM."""
        with stop_flag(stop) as flag:
            slots = [asyncio.create_task(self._run_slot(flag)) for _ in range(self._concurrency)]
            try:
                while not flag.is_set():
                    await _wait_for_slots(slots, _STOP_CHECK_S)
                for slot in slots:
                    if slot in self._claiming:
                        slot.cancel()
                await _wait_for_slots(slots, self._grace_s)
            finally:
                for slot in slots:
                    # A second cancellation would keep the slot from giving its task back.
                    if not slot.cancelling():
                        slot.cancel()
                await asyncio.gather(*slots, return_exceptions=True)

    async def _run_slot(self, stop: StopFlag) -> None:
        slot = asyncio.current_task()
        while not stop.is_set():
            self._claiming.add(slot)
            try:
                task = await self._retrying(self._claim)
            finally:
                self._claiming.discard(slot)
            while task is not None:
                task = await self._work_on(task, stop)

    async def _claim(self) -> _Task | None:
        try:
            return await self._tasks.claim(
                for_ms=self._for_ms, kinds=self._kinds, worker=self._name, timeout_ms=_CLAIM_WAIT_MS
            )
        except ConditionFailed as error:
            # The lease was too short for this link, or the node is too old for tasks.
            _log.warning("the worker got no task: %s", error)
            await asyncio.sleep(_LONGEST_PAUSE_S)
            return None

    async def _work_on(self, task: _Task, stop: StopFlag) -> _Task | None:
        """Run the handler under a lease, and report; return the next task if that claimed one."""
        attempt = _Attempt(self._handler, task)
        keeping = asyncio.create_task(self._keep_lease(task))
        try:
            await asyncio.wait([attempt.running, keeping], return_when=asyncio.FIRST_COMPLETED)
            if not attempt.running.done():
                _log.warning("the task %s is no longer this worker's: %s", task, keeping.result())
                attempt.is_lost = True
                attempt.interrupt()
                await asyncio.wait([attempt.running])
            keeping.cancel()
            return await self._retrying(lambda: self._report(attempt, and_claim=not stop.is_set()))
        except (asyncio.CancelledError, CrdtmemError):
            keeping.cancel()
            await self._give_back(attempt)
            raise

    async def _keep_lease(self, task: _Task) -> str:
        """Extend a lease whenever a third of it is over; once it is lost, return the reason.

        Without an answer of the task's home, the lease is over by this process's clock ``for_ms``
        after the last extension was requested, which is no later than by the clock of the home.
        """
        clock, lease_s = asyncio.get_running_loop().time, self._for_ms / 1_000
        extended_s = clock()

        async def extend() -> float:
            asked_s = clock()
            await self._tasks.extend(task, for_ms=self._for_ms, timeout_ms=self._for_ms)
            return asked_s

        try:
            async with asyncio.timeout(lease_s) as lease:
                while True:
                    due_in_s = extended_s + lease_s / 3 - clock()
                    await asyncio.sleep(min(due_in_s, _TASK_CHECK_S))
                    if due_in_s <= _TASK_CHECK_S:
                        extended_s = await self._retrying(extend)
                        lease.reschedule(extended_s + lease_s)
                        continue
                    held = await self._retrying(lambda: self._tasks.get(task.id))
                    if held is None:
                        return "it was removed"
                    if held.number != task.number or held.state != "claimed":
                        return f"it is {held.state} now"
        except TimeoutError:
            return "its lease could not be extended in time"
        except ConditionFailed as error:
            return error.message

    async def _report(self, attempt: _Attempt, *, and_claim: bool = False) -> _Task | None:
        """Finish the task of an attempt, fail it, or give it back if the worker interrupted it.

        With ``and_claim``, the request that finishes a task may also claim the next one.
        """
        task = attempt.task
        error = attempt.error() if attempt.running.done() else asyncio.CancelledError()
        try:
            if error is None:
                try:
                    return await self._finish(task, attempt.running.result(), and_claim)
                except (InvalidValue, LimitExceeded) as unstorable:
                    error = unstorable
            if attempt.is_lost:
                return None
            if attempt.is_interrupted:
                await self._tasks.release(task)
            else:
                _log.warning("the task %s failed: %r", task, error, exc_info=error)
                await self._tasks.release(task, error)
        except ConditionFailed as refusal:
            _log.warning("the outcome of the task %s does not count: %s", task, refusal.message)
        except Unreachable as silence:
            if not silence.details.get("kept"):
                raise
            _log.warning("the outcome of the task %s waits for its home %s", task, task.home)
        return None

    async def _finish(self, task: _Task, result: Any, and_claim: bool) -> _Task | None:
        if and_claim:
            return await self._tasks.done_and_claim(
                task, result, for_ms=self._for_ms, kinds=self._kinds
            )
        await self._tasks.done(task, result)
        return None

    async def _give_back(self, attempt: _Attempt) -> None:
        """End an attempt because the worker ends; report its outcome, or else release its task."""
        if not attempt.running.done():
            attempt.interrupt()
            await asyncio.wait([attempt.running], timeout=_CLEAN_UP_S)
        elif attempt.running.cancelled():
            # ``asyncio.run`` ends by cancelling all tasks of its loop, handlers included.
            attempt.is_interrupted = True
        try:
            async with asyncio.timeout(_GIVE_BACK_S):
                await self._report(attempt)
        except (CrdtmemError, TimeoutError) as error:
            _log.warning("the task %s waits for the end of its lease: %r", attempt.task, error)
        finally:
            attempt.running.cancel()

    async def _retrying(self, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call, after growing pauses, for as long as its error may pass with time."""
        pauses = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
        while True:
            try:
                result = await call()
            except _TRANSIENT as error:
                if not self._is_waiting_for_node:
                    _log.warning("the worker waits for its node: %s", error)
                self._is_waiting_for_node = True
            else:
                self._is_waiting_for_node = False
                return result
            await pauses.wait()


async def _wait_for_slots(slots: list[asyncio.Task[None]], timeout_s: float) -> None:
    """Wait until all slots have ended, at most ``timeout_s``; raise the first error of any."""
    ended, _ = await asyncio.wait(slots, timeout=timeout_s, return_when=asyncio.FIRST_EXCEPTION)
    for slot in ended:
        if not slot.cancelled():
            slot.result()


def _check_range(number: Any, least: int, most: int, what: str) -> None:
    if type(number) is not int or not least <= number <= most:
        raise InvalidValue(
            f"{what} is out of range", hint=f"pass a whole number from {least} to {most:,}"
        )
