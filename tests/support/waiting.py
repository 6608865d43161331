"""Waits for conditions: the only place in the tests where time passes.

A test that sleeps is slow on a fast machine, and fails on a slow one. These functions check a
condition every few milliseconds, and name it if it does not become true in time.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import pytest

_SHORTEST_PAUSE_S, _LONGEST_PAUSE_S = 0.005, 0.05

PATIENCE_S = 50.0
"""How long anything may take on a machine that is busy with other work: less than a test may."""


class Scenario:
    """The time limit of the running test's asynchronous body; ``tests/conftest.py`` sets it.

    It ends shortly before pytest's own limit, since a cancelled body shows where it waited.
    """

    limit_s = PATIENCE_S


def _pause_s(began: float, timeout_s: float, what: str) -> float:
    """Return the pause before the next check, or raise ``AssertionError`` if the time is over.

    Pauses grow after the first second: each check takes processor time from the awaited work.
    """
    waited_s = time.monotonic() - began
    if waited_s >= timeout_s:
        raise AssertionError(f"after {timeout_s} s there was still no {what}")
    return min(max(waited_s / 200, _SHORTEST_PAUSE_S), _LONGEST_PAUSE_S)


def assert_in_time(took_s: float, limit_s: float, what: str) -> None:
    """Raise ``AssertionError`` if work that has ended with the right result took too long."""
    if took_s >= limit_s:
        raise AssertionError(f"{what} took {took_s:.2f} s; the limit is {limit_s:.2f} s")


def wait_until[T](condition: Callable[[], T], what: str, *, timeout_s: float = PATIENCE_S) -> T:
    """Return the first true result of ``condition``; ``AssertionError`` after ``timeout_s``."""
    began = time.monotonic()
    while not (result := condition()):
        time.sleep(_pause_s(began, timeout_s, what))
    return result


async def eventually[T](
    condition: Callable[[], T], what: str, *, timeout_s: float = PATIENCE_S
) -> T:
    """Do as ``wait_until``, and let the event loop run meanwhile."""
    began = time.monotonic()
    while not (result := condition()):
        pause_s = _pause_s(began, timeout_s, what)
        await asyncio.sleep(pause_s)
    return result


async def eventually_answered[T](
    question: Callable[[], Awaitable[T]], what: str, *, timeout_s: float = PATIENCE_S
) -> T:
    """Do as ``eventually``, for a question that has to be awaited."""
    began = time.monotonic()
    while not (result := await question()):
        pause_s = _pause_s(began, timeout_s, what)
        await asyncio.sleep(pause_s)
    return result


async def pass_virtual_time(seconds: float) -> None:
    """Take time on the loop of simulated regions, as a model does; fail on a real loop."""
    from crdtmem.testing.loop import SocketlessLoop

    assert isinstance(asyncio.get_running_loop(), SocketlessLoop), "this loop would really sleep"
    await asyncio.sleep(seconds)


def pass_virtual_time_sync(seconds: float) -> None:
    """Do as ``pass_virtual_time`` in a function; fail unless regions simulate ``time.sleep``."""
    assert not inspect.isbuiltin(time.sleep), "this call would really sleep"
    time.sleep(seconds)


def set_clock_ahead(monkeypatch: pytest.MonkeyPatch, by_ms: int) -> None:
    """Let time pass for this process until the test ends, as if its machine had been suspended.

    A lifetime of an hour can so end at once. One of seconds may end too early on a busy machine.
    """
    time_ns, uptime_ns, by_ns = time.time_ns, time.clock_gettime_ns, by_ms * 1_000_000
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + by_ns)
    monkeypatch.setattr(time, "clock_gettime_ns", lambda clock: uptime_ns(clock) + by_ns)


def set_machine_clock_wrong(monkeypatch: pytest.MonkeyPatch, memory: Any, ahead_ms: int) -> None:
    """Set this process's wall clock wrong until the test ends, while a memory keeps the right date.

    So it is at a node whose peers outvote its clock, and for a client on another machine.
    """
    time_ns, ahead_ns = time.time_ns, ahead_ms * 1_000_000
    monkeypatch.setattr(memory.runtime, "wall_us", lambda: time_ns() // 1_000)
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + ahead_ns)
    monkeypatch.setattr(time, "time", lambda: (time_ns() + ahead_ns) / 1e9)


async def every(seconds: float) -> AsyncIterator[float]:
    """Yield the elapsed seconds at a fixed interval; for loads and samples, not for tests."""
    began = time.monotonic()
    while True:
        yield time.monotonic() - began
        await asyncio.sleep(seconds)
