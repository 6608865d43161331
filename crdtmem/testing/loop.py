"""An asyncio event loop in virtual time, on the simulator's event heap.

Where a real loop would sleep, this one moves the clock to its next timer or to the heap's next
event. Computing takes no virtual time.

Each task and callback belongs to the ``Process`` in its context. The loop holds back the callbacks
of a frozen or dead process. A call of ``run_in_executor`` gets a real thread, since it may call a
memory and block: see ``threads.jobs``.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator
from concurrent.futures import Executor, Future, ProcessPoolExecutor, ThreadPoolExecutor, wait
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from itertools import count
from random import Random
from types import BuiltinMethodType
from typing import Any, Final

from crdtmem.api.working import Attempt
from crdtmem.common.daemon_threads import DaemonThreads, fulfil
from crdtmem.common.event_loops import OWN_LOOPS
from crdtmem.errors import Closed, Unreachable
from crdtmem.synchronous.reach import outside_blocking_call
from crdtmem.testing.origins import Origin, origin_of_caller
from crdtmem.testing.process import CURRENT, IS_OFF_LOOP, calling_program, outside_process
from crdtmem.testing.remains import SILENCE
from crdtmem.testing.threads.jobs import Scheduler
from crdtmem.testing.threads.pools import Pool
from crdtmem.testing.unhandled import UnhandledErrors
from crdtmem.testing.world.event_heap import EventHeap

_FREE_TURNS: Final = 5_000
"""After so many turns without a pause, turns take time, so that polling by ``sleep(0)`` ends."""

_OF_DEAD_PROGRAMS: Final = (Closed, Unreachable, GeneratorExit, asyncio.CancelledError)
_LONGEST_US: Final = 1e15
_HANDLER: Final = Attempt._call.__code__


class InlineExecutor(Executor):
    """An executor without a thread."""

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Make a call at once."""
        outcome: Future[T] = Future()
        fulfil(outcome, partial(fn, *args, **kwargs))
        return outcome


class NumberedTask(asyncio.Task[Any]):
    """A task that is not hashed by its address, so that a set of tasks has a repeatable order."""

    def __init__(self, loop: Any, coroutine: Any, **options: Any) -> None:
        self._number: int = next(loop.task_numbers)
        context = options.get("context")
        self.process = CURRENT.get() if context is None else context.get(CURRENT, CURRENT.get())
        if context is not None and self.process is not None and CURRENT not in context:
            # A new context, as that of a learner, does not leave the process.
            context.run(CURRENT.set, self.process)
        self.origin: Origin | None = origin_of_caller()
        """The application's call that has led to this task."""
        self.item: Any = None
        """The task or event, if this runs the handler of a worker."""
        if getattr(coroutine, "cr_code", None) is _HANDLER:
            self.item = coroutine.cr_frame.f_locals["self"].item
        super().__init__(coroutine, loop=loop, **options)
        for tell in loop.on_handler if self.item is not None else ():
            tell(self)
        self.add_done_callback(loop.note_end, context=loop.own_context)
        if self.process is not None:
            self.process.adopt(self)

    def __hash__(self) -> int:
        return self._number


class _ReadyCallbacks(deque[Any]):
    """The loop's queue of callbacks, which hands those of a halted process over to that process."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self._skipped = asyncio.Handle(print, (), loop)
        self._skipped.cancel()

    def popleft(self) -> Any:
        if not self:  # A call of ``VirtualLoop.block`` has run the rest of this round.
            return self._skipped
        handle = super().popleft()
        if (process := handle._context.get(CURRENT)) is None:
            return handle
        if process.is_unwinding:
            return handle if _may_unwind(handle) else self._skipped
        is_blocked = process.blocks and not handle._context.get(IS_OFF_LOOP)
        if process.freezes or process.is_dead or is_blocked:
            process.held.append(handle)
            return self._skipped
        return handle


def _may_unwind(handle: Any) -> bool:
    """Return whether a dead process runs a callback: no timer, and none like ``mails.append``."""
    call = handle._callback
    is_built_in = type(call) is BuiltinMethodType and not asyncio.isfuture(call.__self__)
    return not (is_built_in or isinstance(handle, asyncio.TimerHandle))


class SocketlessLoop(asyncio.BaseEventLoop):
    """An event loop without sockets, whose clock is that of ``heap``. It waits in ``select``."""

    def __init__(self, heap: EventHeap, chance: Random) -> None:
        super().__init__()
        self.heap, self.chance = heap, chance
        # ``BaseEventLoop`` sleeps in ``_selector.select``, and rounds timers by this resolution.
        self._selector = self
        self._clock_resolution = 0.6e-6

    def time(self) -> float:
        """Return the virtual seconds since the start."""
        return self.heap.elapsed_us / 1e6

    def call_later(self, delay: float, *call: Any, **options: Any) -> asyncio.TimerHandle:  # type: ignore[override]
        """Schedule a call at least a microsecond ahead, so a wait for a rounding error ends."""
        return super().call_later(max(delay, 1e-6), *call, **options)

    def _asyncgen_firstiter_hook(self, generator: AsyncGenerator[Any]) -> None:
        if (program := calling_program()) is None:
            super()._asyncgen_firstiter_hook(generator)  # type: ignore[misc]
        else:
            program.suspended[generator] = None

    def add_signal_handler(self, *_: Any) -> None:  # type: ignore[override]
        """Do nothing: a program gets no signal that it could handle."""

    def remove_signal_handler(self, sig: int) -> bool:
        """Return ``False``."""
        return False

    def _process_events(self, _events: None) -> None:
        """Do nothing: there are no sockets."""

    async def _refuse_network(self, *_: Any, **__: Any) -> Any:
        """Raise ``RuntimeError``, since this loop has no sockets."""
        raise RuntimeError(
            "code in Regions.run has no real network: replace the service by a function, or call "
            "it with a blocking client through asyncio.to_thread"
        )

    create_connection = create_unix_connection = create_server = _refuse_network
    getaddrinfo = sock_connect = _refuse_network


class VirtualLoop(SocketlessLoop):
    """The loop of the regions, which runs the events of ``heap`` and moves its clock."""

    hint_for_other_loops = (
        "on a loop of your own, use connect(regions.url(name)); regions[name] works within "
        "regions.run(…), and in an async test with the marker crdtmem_virtual_time"
    )

    def __init__(self, heap: EventHeap) -> None:
        super().__init__(heap, heap.random("clients"))
        OWN_LOOPS.add(self)
        self.own_context = Context()
        """The context of callbacks that belong to no process."""
        self.on_handler: list[Callable[[NumberedTask], None]] = []
        """Are called with each new task that runs the handler of a worker."""
        self.on_callback: list[Callable[[object, BaseException | None], None]] = []
        self.errors = UnhandledErrors()
        self.jobs = Scheduler(self, heap, self.errors.note)
        self._ready = _ReadyCallbacks(self)
        self.task_numbers = count()
        self.set_task_factory(NumberedTask)
        # The number of blocks of ``advancing`` that are open, and that were ever begun.
        self.advances = self.begun_advances = 0
        # The seconds that the loop has waited for loose jobs since a thread last woke it.
        self.silent_s = 0.0
        self._busy_turns = 0
        self._woken = threading.Event()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs on this loop."""
        return asyncio._get_running_loop() is self

    @property
    def runs_program(self) -> bool:
        """Whether production would run the caller on a program's loop, which it may block."""
        return calling_program() is not None and not IS_OFF_LOOP.get()

    def block(self, is_met: Callable[[], bool], until_us: float = math.inf) -> bool:
        """Block a program's loop until a condition holds or a time comes; return whether it holds.

        This loop goes on within the call, without that program's coroutines. A program that blocks
        meanwhile lies above the caller on the stack, so its wait has to end first.
        """
        program, task = calling_program(), asyncio.current_task()
        assert program is not None
        delay_s = min(until_us - self.heap.now_us, _LONGEST_US) / 1e6
        timer = self.call_later(delay_s, bool, context=self.own_context)
        if task is not None:
            asyncio._leave_task(self, task)
        program.blocks += 1
        try:
            with outside_blocking_call(self):
                while not program.is_dead:
                    if not program.freezes and is_met():
                        return True
                    if not program.freezes and self.heap.now_us >= until_us:
                        return False
                    Context().run(self._run_once)  # type: ignore[attr-defined]
        finally:
            timer.cancel()
            program.blocks -= 1
            if task is not None:
                asyncio._enter_task(self, task)
            if not program.is_dead:
                program.resume()
        if program.is_killed:
            # The stack cannot wait for the close of the regions, since the loop is beneath it.
            SILENCE.__enter__()
            self._ready.appendleft(asyncio.Handle(SILENCE.__exit__, (), self, self.own_context))
        raise asyncio.CancelledError

    def note_end(self, task: NumberedTask) -> None:
        """Take a task off its process, and keep its error."""
        if task.process is not None:
            del task.process.tasks[task]
        self.errors.note_task(task.process, task, task.item)

    def note_callback(self, function: object, error: BaseException | None) -> None:
        """Take the outcome of a function that a program has given to crdtmem, such as its model."""
        if (process := CURRENT.get()) is not None:
            if isinstance(error, AssertionError):
                self.errors.note(error, process)
            for tell in self.on_callback:
                tell(function, error)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Keep the error of a callback for the test, and log it as asyncio does."""
        error = context.get("exception")
        handle, future = context.get("handle"), context.get("future")
        process = (
            getattr(future, "process", None) if handle is None else handle._context.get(CURRENT)
        )
        if process is not None and process.is_dead:
            return
        if future is not None and isinstance(error, _OF_DEAD_PROGRAMS):
            return  # A killed program has left a call behind.
        if error is not None and handle is not None:
            self.errors.note(error, process)
        super().call_exception_handler(context)

    def resume(self, handles: list[asyncio.Handle]) -> None:
        """Run the callbacks that were held back while their process was halted."""
        self._ready.extend(handles)

    @contextmanager
    def advancing(self) -> Iterator[None]:
        """Mark a block that lets time pass on purpose: loose jobs do not slow it down."""
        self.advances += 1
        self.begun_advances += 1
        try:
            yield
        finally:
            self.advances -= 1

    def select(self, timeout_s: float | None) -> None:
        """Move the clock on by at most ``timeout_s``, and run the heap's events of that moment."""
        heap = self.heap
        if timeout_s == 0:
            self._busy_turns += 1
            pause_us = max(0, self._busy_turns - _FREE_TURNS) // 10
        else:
            self._busy_turns = 0
            pause_us = max(1, round((timeout_s or 1) * 1e6))
        if (next_us := heap.next_us()) is not None:
            pause_us = min(pause_us, next_us - heap.now_us)
        if timeout_s != 0 and self.jobs.loose and self.jobs.awaits_loose_job and not self.advances:
            if self._woken.wait(pause_us / 1e6):
                self._woken.clear()
                return
            self.silent_s += pause_us / 1e6
        heap.now_us += pause_us
        while heap.next_us() == heap.now_us:
            heap.step()

    def _write_to_self(self) -> None:
        """Wake the loop, after ``call_soon_threadsafe``."""
        if not self.is_current:
            self.silent_s = 0.0
            if not self._woken.is_set():
                self._woken.set()

    def run_in_executor[T](  # type: ignore[override]
        self, executor: Any, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Make a call in a job of the caller's process."""
        process, program = CURRENT.get(), calling_program()
        outcome: Future[T] = Future()
        call = partial(_reporting_assertions, self, partial(func, *args))
        if isinstance(executor, InlineExecutor | ProcessPoolExecutor):
            with outside_process():
                wait([outcome := executor.submit(func, *args)])
        elif isinstance(executor, ThreadPoolExecutor) and program is not None:
            Pool.of(executor, self.jobs, program).submit(outcome, call, origin_of_caller())
        elif executor is None or isinstance(executor, DaemonThreads) or program is None:
            outcome.set_running_or_notify_cancel()
            thread = threading.Thread(target=fulfil, args=(outcome, call), name="crdtmem-job")
            job = self.jobs.start(thread, is_awaited=True)
            # After ``to_thread(store.put, …)``, the job's stack has no line of the application.
            if program is not None and (origin := origin_of_caller()) and not origin.method:
                job.origin = origin
        else:
            outcome = executor.submit(call)
        future = asyncio.wrap_future(outcome, loop=self)
        future.add_done_callback(partial(self.errors.note_task, process), context=self.own_context)
        return future


def _reporting_assertions[T](loop: VirtualLoop, call: Callable[[], T]) -> T:
    """Make a call whose failed ``assert`` fails the test, even if no task waits for it."""
    try:
        return call()
    except AssertionError as error:
        if (process := CURRENT.get()) is not None:
            loop.errors.note(error, process)
        raise
