"""Runs long work in short turns of the event loop, so that other tasks run in between.

Reading a value of a million members takes seconds of processor time, during which the node must
still answer clients and probes. The work is a generator that yields after each slice
(``crdt.slices``). It runs for two milliseconds, which is enough for most work, and then lets other
tasks run. Only one of the longer works runs per turn of the loop, so many large reads delay a small
one no more than a single large read does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Iterator
from typing import Final

from crdtmem.common.wall_clock import elapsed_us

_TURN_S: Final = 0.002


class Slicer:
    """Runs the long works of one event loop."""

    def __init__(self, clock_us: Callable[[], int] = elapsed_us) -> None:
        self._clock_us = clock_us
        self._turn = asyncio.Lock()
        self._waited_for = 0
        self._free = asyncio.Event()
        self._free.set()

    async def run[T](self, work: Generator[None, None, T]) -> T:
        """Run a generator to its end and return its result; cancelling the task stops it."""
        end_us = self._clock_us() + _TURN_S * 1e6
        self._waited_for += 1
        self._free.clear()
        try:
            next(work)
            while self._clock_us() < end_us:
                next(work)
            while True:
                async with self._turn:
                    await asyncio.sleep(0)
                    end_us = self._clock_us() + _TURN_S * 1e6
                    next(work)
                    while self._clock_us() < end_us:
                        next(work)
        except StopIteration as done:
            result: T = done.value
            return result
        finally:
            self._waited_for -= 1
            if not self._waited_for:
                self._free.set()

    async def run_when_free(self, work: Iterator[None]) -> None:
        """Run background work a slice at a time, pausing while any call of ``run`` is active."""
        for _ in work:
            await asyncio.sleep(0)
            await self._free.wait()
