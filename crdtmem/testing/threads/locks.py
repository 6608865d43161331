"""Locks that park a program's thread, and that a kill releases.

A lock of ``threading`` or ``asyncio`` lies in the memory of one process, and is gone with it. Where
programs share one through a global, a killed holder must therefore not block the others.

``Event``, ``Queue``, ``Semaphore`` and ``Future`` all wait in ``Condition.wait``, on a new lock.
``notify`` passes over such a lock if a kill has released it, and wakes the next waiter.
"""

from __future__ import annotations

import asyncio
import queue
import sys
import threading
from _thread import LockType, allocate_lock
from _thread import RLock as RLockType
from asyncio import mixins
from collections.abc import Callable, Container, Iterator
from contextlib import ExitStack
from functools import lru_cache, partial
from traceback import walk_stack
from typing import Any, Final

from crdtmem.testing.process import Process, calling_program, context_of
from crdtmem.testing.replacements import replace, wrap
from crdtmem.testing.sources import source_of, source_of_frame
from crdtmem.testing.threads.jobs import Job, current_job, scheduler_of_caller

__tracebackhide__ = True  # pytest shows only the frames of the application.

_NESTED_OBJECTS: Final = 2
_THREADING: Final[Any] = threading


def wait_in_turn(
    is_met: Callable[[], bool],
    waiters: list[Job],
    timeout_s: float | None,
    wait_really: Callable[[float | None], bool],
) -> bool:
    """Wait for a condition, and return whether it holds. Its cause has to wake the ``waiters``.

    A program waits in virtual time. Any other caller uses ``wait_really``, with a time-out.
    """
    program, scheduler = calling_program(), scheduler_of_caller()
    if program is None or scheduler is None:
        return wait_really(timeout_s)
    until_us = scheduler.deadline_us(timeout_s)
    if (job := current_job()) is not None:
        return job.wait(is_met, waiters, until_us)
    loop: Any = scheduler.loop
    # Without any job, only a real thread can end the wait.
    has_jobs = bool(scheduler.running)
    return bool(loop.block(is_met, until_us)) if has_jobs else wait_really(timeout_s)


class ParkingLock:
    """A ``threading.Lock``."""

    def __init__(self) -> None:
        self._lock = allocate_lock()
        self.locked = self._lock.locked
        self._waiters: list[Job] = []
        self._holder: Process | None = None

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Take the lock, and return whether that has succeeded."""
        take, timeout_s = partial(self._lock.acquire, False), None if timeout < 0 else timeout
        if not take() and not (
            blocking and timeout and wait_in_turn(take, self._waiters, timeout_s, self._take_within)
        ):
            return False
        if (holder := calling_program()) is not None:
            self._holder, holder.releases[self] = holder, self.release
        return True

    def _take_within(self, timeout_s: float | None) -> bool:
        return self._lock.acquire(timeout=-1 if timeout_s is None else timeout_s)

    def release(self) -> None:
        """Release the lock, from any thread."""
        holder, self._holder = self._holder, None
        if holder is not None:
            holder.releases.pop(self, None)
        self._lock.release()
        for job in [*self._waiters]:
            job.wake()

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *_: object) -> None:
        if self.is_callers:
            self.release()

    @property
    def is_callers(self) -> bool:
        """Whether the caller may release the lock: a kill has done so for the blocks it ended."""
        program = calling_program()
        return program is None or not program.is_dead or program is self._holder

    def _at_fork_reinit(self) -> None:
        ParkingLock.__init__(self)


class _ParkingRLock(_THREADING._PyRLock):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self._block = _BlockOfRLock(self)

    def __exit__(self, *_: object) -> None:
        if self._block.is_callers:
            self.release()


class _BlockOfRLock(ParkingLock):
    def __init__(self, whole: Any) -> None:
        super().__init__()
        self._whole = whole

    def release(self) -> None:
        # After a kill, a later thread may get the id of the holder.
        self._whole._owner, self._whole._count = None, 0
        super().release()


class _Signal(ParkingLock):
    """The lock of one ``Condition.wait``, which takes it twice and then drops it."""

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        waiter = self._holder
        is_taken = super().acquire(blocking, timeout)
        if waiter is not None:
            waiter.releases.pop(self, None)
        return is_taken


class _Factory(type):
    """Makes the stand-in for the application and its libraries, and else the ``real`` class."""

    real: Any
    stand_in: Any

    def __call__(cls) -> Any:
        source = source_of_frame(sys._getframe(1))
        parks = source == "application" or (source == "library" and calling_program())
        return cls.stand_in() if parks else cls.real()

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, cls.real | cls.stand_in)

    def __getitem__(cls, _item: object) -> type:
        return cls


def _factory(real: type, stand_in: type) -> Any:
    return _Factory(real.__name__, (), {"real": real, "stand_in": stand_in})


_LOCK: Final = _factory(LockType, ParkingLock)
_RLOCK: Final = _factory(RLockType, _ParkingRLock)
_QUEUE: Final = _factory(queue.SimpleQueue, vars(queue)["_PySimpleQueue"])
_FACTORIES: Final = {
    id(threading.Lock): _LOCK,
    id(threading.RLock): _RLOCK,
    id(_QUEUE.real): _QUEUE,
}


def replace_locks(undo: ExitStack) -> None:
    """Replace the makers of locks until ``undo`` closes."""
    replace(undo, threading, "Lock", _LOCK)
    replace(undo, threading, "RLock", _RLOCK)
    replace(undo, queue, "SimpleQueue", _QUEUE)
    replace(undo, threading, "_allocate_lock", _new_signal)
    for kind in asyncio.Lock, asyncio.Semaphore:
        replace(undo, kind, "__aenter__", _enter)
        replace(undo, kind, "__aexit__", _exit)
    wrap(undo, vars(mixins)["_LoopBoundMixin"], "_get_loop", _loop_of_lock)
    replace(undo, threading.Semaphore, "__enter__", _enter_semaphore)
    replace(undo, threading.Semaphore, "__exit__", _release)


def _new_signal() -> object:
    return allocate_lock() if calling_program() is None else _Signal()


def replace_earlier_locks(undo: ExitStack) -> None:
    """Replace the locks that the application has made or imported before the regions opened."""
    stand_ins: dict[int, object] = {}  # Several modules may have imported one lock.
    stand_in: object
    for names in _namespaces():
        for name, value in [*names.items()]:
            if type(value) is LockType and not value.locked():
                stand_in = ParkingLock()
            elif type(value) is RLockType and not value.locked():
                stand_in = _ParkingRLock()
            elif (stand_in := _FACTORIES.get(id(value))) is None:
                continue
            names[name] = stand_ins.setdefault(id(value), stand_in)
            undo.callback(names.__setitem__, name, value)


def _namespaces() -> Iterator[Any]:
    """Yield the application's globals, the variables of the test, and their objects' attributes."""
    modules = _modules_of_application(len(sys.modules))
    frames = (frame for frame, _ in walk_stack(None) if source_of_frame(frame) == "application")
    found: list[Any] = [*modules.values(), *(frame.f_locals for frame in frames)]
    for _ in range(_NESTED_OBJECTS):
        yield from found
        values = (value for names in found for value in [*names.values()])
        found = [vars(one) for one in values if _is_object_of(modules, one)]
    yield from found


@lru_cache(maxsize=1)
def _modules_of_application(_imported: int) -> dict[str, dict[str, Any]]:
    """Return the globals of the application's modules, which change with the number of all."""
    return {
        name: vars(module)
        for name, module in [*sys.modules.items()]
        if type(module) is type(sys)
        and source_of(name, vars(module).get("__file__") or "site-packages") == "application"
    }


def _is_object_of(modules: Container[str], value: object) -> bool:
    kind = type(value)
    return kind.__module__ in modules and bool(kind.__dictoffset__) and not issubclass(kind, type)


def _loop_of_lock(real: Any, lock: Any) -> Any:
    """Let a global lock, event or queue of asyncio serve the next example too."""
    if hasattr(lock._loop, "jobs") and lock._loop.is_closed():
        lock._loop = None
    return real(lock)


async def _enter(lock: asyncio.Lock | asyncio.Semaphore) -> None:
    program, loop = calling_program(), asyncio.get_running_loop()
    if program is None or not hasattr(loop, "jobs"):
        await lock.acquire()
        return
    if lock.locked() or lock._waiters:
        # The waiter belongs to no process, so a dead program does not keep its place in the queue.
        waiting = loop.create_task(lock.acquire(), context=context_of(None))
        program.releases[waiting] = give_up = partial(_give_up, lock, waiting)
        try:
            await waiting
        except asyncio.CancelledError:
            if not program.is_dead:
                give_up()
            raise
        finally:
            program.releases.pop(waiting, None)
    else:
        await lock.acquire()
    program.releases[lock, object()] = lock.release


def _give_up(lock: asyncio.Lock | asyncio.Semaphore, waiting: asyncio.Task[Any]) -> None:
    if not (waiting.cancel() or waiting.cancelled() or waiting.exception()):
        lock.release()


async def _exit(lock: asyncio.Lock | asyncio.Semaphore, *_: object) -> None:
    _release(lock)


def _enter_semaphore(semaphore: threading.Semaphore) -> bool:
    semaphore.acquire()
    if (program := calling_program()) is not None:
        program.releases[semaphore, object()] = semaphore.release
    return True


def _release(lock: asyncio.Lock | asyncio.Semaphore | threading.Semaphore, *_: object) -> None:
    """End a ``with`` block, unless a kill has released its lock."""
    if (program := calling_program()) is not None:
        held = (key for key in program.releases if type(key) is tuple and key[0] is lock)
        if program.releases.pop(next(held, None), None) is None and program.is_dead:
            return
    lock.release()
