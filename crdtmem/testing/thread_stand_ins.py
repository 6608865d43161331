"""Makes a job of each thread that a program starts, by whichever library.

The threads of the test stay real, and so do those of a memory that a program opens itself.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor, wait
from contextlib import AsyncExitStack, ExitStack
from contextvars import copy_context
from functools import partial
from typing import Any, Final

from crdtmem.testing.guest_loop import GuestLoop
from crdtmem.testing.loop import VirtualLoop
from crdtmem.testing.origins import origin_of_caller
from crdtmem.testing.process import Process, calling_program, outside_process
from crdtmem.testing.replacements import Replacements, replace, wrap
from crdtmem.testing.threads.jobs import (
    JOIN_THREAD,
    START_THREAD,
    Scheduler,
    job_of,
    scheduler_of_caller,
)
from crdtmem.testing.threads.locks import replace_locks, wait_in_turn
from crdtmem.testing.threads.pools import Pool, WatchedFuture

__tracebackhide__ = True  # pytest shows only the frames of the application.

_RUNS_A_COROUTINE_OF_THE_PROGRAM: Final = "crdtmem-call"


def _caller() -> tuple[Scheduler, Process] | None:
    program, scheduler = calling_program(), scheduler_of_caller()
    return None if program is None or scheduler is None else (scheduler, program)


def _start(thread: threading.Thread) -> None:
    name = thread.name
    serves_memory = name.startswith("crdtmem-") and name != _RUNS_A_COROUTINE_OF_THE_PROGRAM
    if (caller := _caller()) is None or serves_memory or thread.ident is not None:
        with outside_process():
            START_THREAD(thread)
    else:
        caller[0].start(thread)


def _join(thread: threading.Thread, timeout: float | None = None) -> None:
    def join_really(timeout_s: float | None) -> bool:
        JOIN_THREAD(thread, timeout_s)
        return not thread.is_alive()

    job = job_of(thread)
    if job is None or thread is threading.current_thread():
        join_really(timeout)
    elif not job.is_dead:
        wait_in_turn(lambda: job.has_ended, job.joiners, timeout, join_really)


def _submit(real: Any, executor: Any, call: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
    outcome: Future[Any]
    if (caller := _caller()) is None:
        outcome = real(executor, call, *args, **kwargs)
    elif isinstance(executor, ProcessPoolExecutor):
        with outside_process():  # Computing takes no virtual time.
            wait([outcome := real(executor, call, *args, **kwargs)])
    else:
        loop: Any = caller[0].loop
        (outcome := WatchedFuture()).add_done_callback(partial(loop.errors.note_future, caller[1]))
        Pool.of(executor, *caller).submit(
            outcome, partial(call, *args, **kwargs), origin_of_caller()
        )
    return outcome


def _shutdown(real: Any, executor: Any, wait: bool = True, *, cancel_futures: bool = False) -> None:
    if (caller := _caller()) is None:
        real(executor, wait, cancel_futures=cancel_futures)
    else:
        Pool.of(executor, *caller).shut_down(wait=wait, cancel_futures=cancel_futures)


def _new_event_loop(real: Callable[[], asyncio.AbstractEventLoop]) -> asyncio.AbstractEventLoop:
    return real() if (caller := _caller()) is None else GuestLoop(*caller)


async def _run_for_anyio(
    real: Any, call: Any, arguments: Any, abandon_on_cancel: bool = False, limiter: Any = None
) -> Any:
    """Run a call of ``anyio.to_thread``, as FastAPI makes it for a plain function, as a job."""
    loop = asyncio.get_running_loop()
    if not isinstance(loop, VirtualLoop | GuestLoop):
        return await real(call, arguments, abandon_on_cancel=abandon_on_cancel, limiter=limiter)
    import anyio
    from anyio._core import _eventloop as internals

    backend = internals.get_async_backend()

    def in_thread() -> Any:
        # These let the call use ``anyio.from_thread``.
        with internals.claim_worker_thread(backend, loop):
            internals.threadlocals.current_cancel_scope = scope
            try:
                return call(*arguments)
            except StopIteration as error:
                raise RuntimeError("a function of the program raised StopIteration") from error

    await anyio.lowlevel.checkpoint()
    async with AsyncExitStack() as stack:
        if limiter is not None:
            await stack.enter_async_context(limiter)
        with anyio.CancelScope(shield=not abandon_on_cancel) as scope:
            return await loop.run_in_executor(None, copy_context().run, in_thread)
    return None


def _replace_anyio(undo: ExitStack) -> None:
    """Replace anyio's pool, whose threads would serve all programs."""
    try:
        from anyio._backends._asyncio import AsyncIOBackend
    except ImportError:
        return
    run = partial(_run_for_anyio, AsyncIOBackend.run_sync_in_worker_thread)
    replace(undo, AsyncIOBackend, "run_sync_in_worker_thread", staticmethod(run))


def _replace_threads(undo: ExitStack) -> None:
    replace_locks(undo)
    replace(undo, threading.Thread, "start", _start)
    replace(undo, threading.Thread, "join", _join)
    wrap(undo, ThreadPoolExecutor, "submit", _submit)
    wrap(undo, ThreadPoolExecutor, "shutdown", _shutdown)
    wrap(undo, ProcessPoolExecutor, "submit", _submit)
    wrap(undo, asyncio, "new_event_loop", _new_event_loop)
    wrap(undo, sys.modules["asyncio.events"], "new_event_loop", _new_event_loop)
    _replace_anyio(undo)


THREADS: Final = Replacements(_replace_threads)
"""Within this context manager, the threads, pools and locks of programs take turns."""
