"""Starts the threads of crdtmem's own event loops, and tells which loop a caller runs on.

A blocking call may stop a loop of the program, such as a notebook's, as any blocking library does.
It is refused on crdtmem's own loops, which have to answer it and to extend leases meanwhile.

gevent turns threads into greenlets, but asyncio allows one loop per thread of the system. So each
loop gets such a thread. The threads that a loop starts in turn are greenlets beside it.
"""

from __future__ import annotations

import asyncio
import math
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from functools import cache, partial
from importlib import import_module
from typing import Any, Final
from weakref import WeakSet

from crdtmem.common.daemon_threads import fulfil
from crdtmem.errors import LocalError

OWN_LOOPS: Final[WeakSet[asyncio.AbstractEventLoop]] = WeakSet()
"""The loops on which blocking calls are refused."""

_WAKE_S: Final = 0.2
_POLL_S: Final = 0.005
_END_S: Final = 5.0


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs the caller; under gevent, not that of another greenlet."""
    loop, caller = asyncio._get_running_loop(), threading.get_ident()
    return loop if getattr(loop, "_thread_id", caller) == caller else None


def deadline_after(timeout_ms: float) -> float:
    """Return the time of the running loop, in seconds, at which a time-out from now on ends."""
    return asyncio.get_running_loop().time() + timeout_ms / 1_000


def is_own_loop(loop: asyncio.AbstractEventLoop | None) -> bool:
    """Return whether a running loop serves a memory; a simulated one also runs programs."""
    return loop in OWN_LOOPS and not getattr(loop, "runs_program", False)


def refuse_on_own_loop(instead: str = "await the asynchronous methods") -> None:
    """Raise ``LocalError`` on the event loop of a memory; ``instead`` is part of its hint."""
    if (loop := running_loop()) is not None and is_own_loop(loop):
        raise LocalError(
            "a blocking call was made on the event loop of a memory, which it would stop",
            hint=f"{instead} there, or call from another thread",
        )


async def cancel_and_wait(tasks: set[asyncio.Task[Any]]) -> None:
    """Cancel tasks other than the caller's, and give them some seconds to end."""
    if others := tasks - {asyncio.current_task()}:
        for task in others:
            task.cancel()
        await asyncio.wait(others, timeout=_END_S)


def retrieve_error(done: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the error of a finished future that may never be awaited."""
    if not done.cancelled():
        done.exception()


def _has_green_threads() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def on_system_thread[T](name: str, call: Callable[[], T]) -> Future[T]:
    """Start a call on a daemon thread of the operating system, also under gevent."""
    outcome: Future[T] = Future()
    if not _has_green_threads():
        threading.Thread(target=fulfil, args=(outcome, call), name=name, daemon=True).start()
        return outcome
    gevent = sys.modules["gevent"]
    ended: Future[None] = Future()

    def run() -> None:
        hub = gevent.get_hub()
        _keep_awake(hub, outcome)
        fulfil(outcome, call)
        hub.join()  # The program's exit waits for the greenlets of executors.
        ended.set_result(None)
        hub.destroy(destroy_loop=True)

    _poll_joins_at_exit()
    _keep_awake(gevent.get_hub(), ended)
    gevent.monkey.get_original("_thread", "start_new_thread")(run, ())
    return outcome


@cache
def _poll_joins_at_exit() -> None:
    """Make ``Thread.join`` poll once the program ends, before the executors join their workers.

    gevent raises when it joins a greenlet of another thread of the system.
    """
    join = threading.Thread.join

    def poll(thread: threading.Thread, timeout: float | None = None) -> None:
        end_s = math.inf if timeout is None else time.monotonic() + timeout
        while thread.is_alive() and thread is not threading.current_thread():
            if time.monotonic() >= end_s:
                return
            sys.modules["gevent"].sleep(_POLL_S)
        join(thread, timeout)

    register = getattr(threading, "_register_atexit", None)
    if register is not None:
        with suppress(RuntimeError):  # The program is ending already.
            # This module registers the executors' call, and the last one registered comes first.
            import_module("concurrent.futures.thread")
            register(setattr, threading.Thread, "join", poll)


def _keep_awake(hub: Any, until: Future[Any]) -> None:
    """Let a hub of gevent tick until a future is done.

    A hub that only waits for another thread raises ``LoopExit``, and a queue does not wake it.
    """
    timer, done = hub.loop.timer(_WAKE_S, _WAKE_S), list[object]()
    until.add_done_callback(done.append)  # ``until.done`` takes a lock, which a hub may not.
    timer.start(lambda: done and timer.close())


def run_on_new_loop[T](work: Coroutine[Any, Any, T]) -> T:
    """Do the same as ``asyncio.run``, also on a thread that has a running loop."""
    if asyncio._get_running_loop() is None:
        return asyncio.run(work)
    return on_system_thread("crdtmem-call", lambda: asyncio.run(work)).result()


class OwnLoop:
    """A new event loop, and a daemon thread for ``serve``, which has to run and close the loop."""

    def __init__(
        self,
        name: str,
        serve: Callable[[], None],
        new_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop,
    ) -> None:
        self.start: Callable[[], object]
        """Lets the thread call ``serve``."""
        self.join: Callable[[], object]
        """Waits until ``serve`` has returned."""
        if _has_green_threads():
            made, started = Future[asyncio.AbstractEventLoop](), threading.Event()
            ended = on_system_thread(name, partial(_serve_under_gevent, made, started, serve))
            self.loop, self.start, self.join = made.result(), started.set, ended.result
        else:
            thread = threading.Thread(target=serve, name=name, daemon=True)
            self.loop, self.start, self.join = new_loop(), thread.start, thread.join
        OWN_LOOPS.add(self.loop)


def _serve_under_gevent(
    made: Future[asyncio.AbstractEventLoop], started: threading.Event, serve: Callable[[], None]
) -> None:
    # A selector of gevent works only on the thread that has made it.
    fulfil(made, asyncio.SelectorEventLoop)
    made.result()
    started.wait()
    serve()
