"""Lets ``time`` and ``datetime`` show the clocks of simulated regions, and simulates sleeping.

time-machine redirects every reading of the wall clock, in all threads. It leaves ``time.sleep`` and
``time.monotonic`` alone, so these are replaced here, also where a module has imported them by name.
The standard library keeps the real ones, since it uses them to wait for real threads and processes.
So do threads that the regions do not schedule, whose polling would race through virtual time.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from types import ModuleType
from typing import Any, Final

from crdtmem.errors import ConfigError
from crdtmem.testing.driver import Driver
from crdtmem.testing.process import CURRENT

_REAL: Final[dict[str, Callable[..., Any]]] = {
    "sleep": time.sleep,
    "monotonic": time.monotonic,
    "monotonic_ns": time.monotonic_ns,
}

_RUNNING: Final[list[SimulatedTime]] = []
"""The open regions that simulate time; the test's own code reads the newest."""

_PATCHES: Final = ExitStack()


class SimulatedTime:
    """Simulates time for the calling thread, the loop and its jobs, until ``close``."""

    def __init__(self, driver: Driver) -> None:
        self._driver, self._heap = driver, driver.loop.heap
        self._threads = {threading.get_ident(), threading.main_thread().ident}
        # The monotonic clock goes on from the real one. Whole seconds round alike in every run.
        self._began_us = (int(_REAL["monotonic"]()) + 1) * 1_000_000 - self._heap.now_us
        if not _RUNNING:
            _patch()
        _RUNNING.append(self)

    def close(self) -> None:
        """Give the real time back, unless other regions simulate it."""
        _RUNNING.remove(self)
        if not _RUNNING:
            _PATCHES.close()

    def schedules_caller(self) -> bool:
        """Return whether the calling thread is the test's, the loop's or a job's."""
        loop, thread = self._driver.loop, threading.get_ident()
        return loop.is_current or thread in self._threads or thread in loop.job_threads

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

    def sleep(self, seconds: float) -> None:
        """Let virtual time pass. In a coroutine this stops the loop, and with it all regions."""
        if seconds < 0:
            raise ValueError("sleep length must be non-negative")
        if self._driver.loop.is_current:
            self._heap.skip(round(seconds * 1e6))
        else:
            self._driver.wait(lambda: asyncio.sleep(seconds), seconds * 1_000)


def _stand_in(name: str) -> Callable[..., Any]:
    real = _REAL[name]

    @wraps(real)
    def call(*arguments: Any) -> Any:
        package = sys._getframe(1).f_globals.get("__name__", "").partition(".")[0]
        if package not in sys.stdlib_module_names:
            for one in reversed(_RUNNING):
                if one.schedules_caller():
                    return getattr(one, name)(*arguments)
        return real(*arguments)

    return call


_STAND_INS: Final = {name: _stand_in(name) for name in _REAL}


def _patch() -> None:
    try:
        import time_machine
    except ImportError as error:
        raise ConfigError(
            "simulated clocks need the package time-machine", hint="pip install 'crdtmem[testing]'"
        ) from error
    traveller: Any = _PATCHES.enter_context(time_machine.travel(0, tick=False))
    real_ns = time_machine.escape_hatch.time.time_ns
    traveller.time_ns = lambda: next((one.time_ns for one in reversed(_RUNNING)), real_ns)()
    _replace(_REAL, _STAND_INS)
    _PATCHES.callback(_replace, _STAND_INS, _REAL)


def _replace(old: dict[str, Callable[..., Any]], new: dict[str, Callable[..., Any]]) -> None:
    """Replace functions in ``time``, and in each module that has imported them from there."""
    for module in [*sys.modules.values()]:
        if type(module) is ModuleType:
            names = module.__dict__
            for name, function in old.items():
                if names.get(name) is function:
                    names[name] = new[name]
