"""Lets ``time`` and ``datetime`` show the clocks of simulated regions, and simulates sleeping.

time-machine redirects every reading of the wall clock, in all threads. It leaves ``time.sleep``,
``time.monotonic`` and ``time.perf_counter`` alone, so these are replaced here.

The standard library keeps the real ones, since it uses them to wait for real sockets and processes.
Its waits between a program's threads are the exception. The test's runner keeps them too, and so do
threads that the regions do not schedule, whose polling would race through virtual time.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from contextlib import ExitStack
from typing import Any, Final

from crdtmem.errors import ConfigError
from crdtmem.testing.driver import Driver
from crdtmem.testing.process import CURRENT, calling_program
from crdtmem.testing.replacements import References, Replacements
from crdtmem.testing.threads.jobs import current_job

_WAITING_PACKAGES: Final = frozenset({"concurrent", "queue", "sched", "threading"})
_REAL_PACKAGES: Final = sys.stdlib_module_names | {"_pytest", "hypothesis", "pytest_timeout"}

_RUNNING: Final[list[SimulatedTime]] = []
"""The open regions that simulate time; the test's own code reads the newest."""


class SimulatedTime:
    """Simulates sleeping and the monotonic clocks for the loop and its jobs, until ``close``."""

    def __init__(self, driver: Driver) -> None:
        self._driver, self._heap = driver, driver.loop.heap
        self._threads: set[int | None] = set()
        # The monotonic clock goes on from the real one. Whole seconds round alike in every run.
        self._began_us = (int(_MONOTONIC.real()) + 1) * 1_000_000 - self._heap.now_us
        self._undo = ExitStack()
        self._undo.enter_context(_MONOTONIC_CLOCKS)
        _RUNNING.append(self)
        self._undo.callback(_RUNNING.remove, self)

    def include_test(self) -> None:
        """Simulate these for the calling thread too, and the wall clock for all threads."""
        if not self._threads:
            self._undo.enter_context(_WALL_CLOCK)
            self._threads = {threading.get_ident(), threading.main_thread().ident}

    def close(self) -> None:
        """Give the real time back, unless other regions simulate it."""
        self._undo.close()

    def schedules_caller(self) -> bool:
        """Return whether the calling thread is the test's, the loop's or a job's."""
        loop, job = self._driver.loop, current_job()
        if job is not None:
            return job.scheduler is loop.jobs
        return loop.is_current or threading.get_ident() in self._threads

    def time_ns(self) -> int:
        """Return the clock of the caller's region, or the true time for the test's own code."""
        process = CURRENT.get()
        return 1_000 * (self._heap.now_us if process is None else process.clock.now_us())

    def monotonic_ns(self) -> int:
        """Return the virtual time, which no skew changes."""
        return 1_000 * (self._began_us + self._heap.now_us)

    def monotonic(self) -> float:
        """Return the same in seconds."""
        return self.monotonic_ns() / 1e9

    perf_counter, perf_counter_ns = monotonic, monotonic_ns

    def sleep(self, seconds: float) -> None:
        """Let virtual time pass. In a coroutine of the test, all regions stand still."""
        if seconds < 0:
            raise ValueError("sleep length must be non-negative")
        if (job := current_job()) is not None:
            job.sleep(seconds)
        elif (loop := self._driver.loop).is_current and calling_program() is not None:
            loop.block(bool, loop.jobs.deadline_us(max(seconds, 1e-6)))
        elif loop.is_current:
            self._heap.skip(round(seconds * 1e6))
        else:
            self._driver.wait(lambda: asyncio.sleep(seconds), seconds * 1_000)


class _StandIn:
    """A function of ``time``. It is no Python function, which a class would make its method."""

    __slots__ = ("__name__", "real")

    def __init__(self, name: str) -> None:
        self.__name__, self.real = name, getattr(time, name)

    def __call__(self, *arguments: Any) -> Any:
        package = (sys._getframe(1).f_globals.get("__name__") or "").partition(".")[0]
        if package not in _REAL_PACKAGES or (package in _WAITING_PACKAGES and calling_program()):
            for one in reversed(_RUNNING):
                if one.schedules_caller():
                    return getattr(one, self.__name__)(*arguments)
        return self.real(*arguments)


_MONOTONIC: Final = _StandIn("monotonic")
_OTHERS: Final = ("monotonic_ns", "perf_counter", "perf_counter_ns", "sleep")
_REFERENCES: Final = References(
    time,
    [(one.__name__, one.real, one) for one in (_MONOTONIC, *map(_StandIn, _OTHERS))],
    within=_WAITING_PACKAGES,
)


def _replace_wall_clock(undo: ExitStack) -> None:
    try:
        import time_machine
    except ImportError as error:
        raise ConfigError(
            "simulated clocks need the package time-machine", hint="pip install 'crdtmem[testing]'"
        ) from error
    traveller: Any = undo.enter_context(time_machine.travel(0, tick=False))
    real_ns = time_machine.escape_hatch.time.time_ns
    traveller.time_ns = lambda: next(
        (one.time_ns for one in reversed(_RUNNING) if one._threads), real_ns
    )()


_WALL_CLOCK: Final = Replacements(_replace_wall_clock)
_MONOTONIC_CLOCKS: Final = Replacements(_REFERENCES.replace)
