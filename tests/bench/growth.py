"""Measures how the cost of each public method grows with the size of the memory.

Three memories of different sizes have the same structure (see ``growth_world``), and each method is
called in all of them (see ``growth_verbs``). A method may cost in proportion to what it returns or
changes, but not to what else there is. The growth between the two largest sizes is judged.

The figure is the median processor time of all threads. The first call is not measured, because it
may build an index. Before each call, another client writes a little, so that the figure includes
the cost of invalidated caches.

At the largest size, an import is compared with direct writes (see ``imports``).
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import math
import os
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import crdtmem
from crdtmem.api.handles import Handle
from crdtmem.errors import CrdtmemError
from tests.bench.growth_verbs import APART, CASES
from tests.bench.growth_world import Case, World, filled
from tests.bench.imports import compared
from tests.bench.report import Row
from tests.support.waiting import every

_FACES: Final = (
    "MemoryProtocol", "OpenTransaction", "Space", "Facts", "ChangeFeed", "Tasks", "Stream",
    "Subscription", "SharedSubscription",
)  # fmt: skip
_TOLERATED: Final = 2.5
"""So many times the allowed factor passes: caches of the processor hold less of a larger world."""

_ENOUGH_S: Final = 0.25
_IDLE_LOOK_S: Final = 0.05
_IDLE_MOST_S: Final = 20.0


@dataclass(frozen=True)
class Plan:
    """The sizes of a run."""

    sizes: tuple[int, ...] = (1_000, 10_000, 100_000)
    calls: int = 15
    directory: str = ""
    only: str = ""
    """The beginnings of the rows to measure, such as ``Tasks,Stream.view``; by default all."""

    @classmethod
    def quick(cls, directory: str = "") -> Plan:
        """Return a small plan that ends in seconds, to try the benchmark itself."""
        return cls((60, 600, 6_000), 3, directory)


def public_verbs() -> set[str]:
    """Return every public method, as ``Class.method``."""
    exported = [getattr(crdtmem, name) for name in crdtmem.__all__]
    handles = [kind for kind in exported if inspect.isclass(kind) and issubclass(kind, Handle)]
    return {
        f"{kind.__name__}.{name}"
        for kind in (*(getattr(crdtmem, name) for name in _FACES), *handles)
        for name in dir(kind)
        if not name.startswith("_") and inspect.isfunction(getattr(kind, name))
    }


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    forgotten = public_verbs() - {case.verb for case in CASES} - APART.keys()
    assert not forgotten, f"not measured: {sorted(forgotten)}"
    cases = [case for case in CASES if str(case).startswith(tuple(plan.only.split(",")))]
    assert cases, f"no row begins with {plan.only}"
    took = {size: asyncio.run(_measured(cases, size, plan)) for size in plan.sizes}
    rows = [grown(case, [took[size][case] for size in plan.sizes]) for case in cases]
    if not plan.only:
        with tempfile.TemporaryDirectory(prefix="cm-", dir=plan.directory or None) as folder:
            rows += compared(plan.sizes[-1], Path(folder))
    return rows, {
        "sizes": list(plan.sizes),
        "cores": os.cpu_count(),
        "grow faster than what they return or change": [
            row.name for row in rows if row.passes is False
        ],
    }


def grown(case: Case, seconds: list[float | str]) -> Row:
    """Judge how a method's time grew. A text is the code of the error that it raised."""
    times = [one for one in seconds if not isinstance(one, str)]
    factor = times[-1] / times[-2] if len(times) == len(seconds) else math.inf
    shown = [one if isinstance(one, str) else f"{one * 1e3:.3g}" for one in seconds]
    allowed = 10.0 if case.whole else 1.0
    extra = {"ms": shown}
    unit = f"× ({' → '.join(shown)} ms)"
    return Row(str(case), factor, unit, "allowed", allowed, 1 / _TOLERATED, extra)


async def _measured(cases: list[Case], size: int, plan: Plan) -> dict[Case, float | str]:
    """Return the time of each case in a memory of one size."""
    with tempfile.TemporaryDirectory(prefix="cm-", dir=plan.directory or None) as folder:
        _say(f"filling a world of {size}")
        async with await crdtmem.Memory.open(f"sqlite:///{folder}/store.db") as memory:
            world = await filled(memory, size)
            gc.collect()
            took: dict[Case, float | str] = {}
            for case in cases:
                _say(f"{size}: {case}")
                took[case] = await _timed(case, world, plan.calls)
            return took


async def _timed(case: Case, world: World, calls: int) -> float | str:
    """Return the median processor time of a case, or the code of the error that it raised."""
    took: list[float] = []
    await _idle()
    try:
        if not (case.once or case.whole):
            await case.call(world)
        while len(took) < (1 if case.once else calls) and sum(took) < _ENOUGH_S:
            if not case.once:
                await world.touch()
            began = time.process_time()
            await case.call(world)
            took.append(time.process_time() - began)
    except CrdtmemError as error:
        return error.code
    return statistics.median(took)


async def _idle() -> None:
    """Return when the memory's background work has ended, such as a checkpoint or an index."""
    before = float("-inf")
    async for elapsed_s in every(_IDLE_LOOK_S):
        spent = time.process_time()
        if spent - before < _IDLE_LOOK_S / 20 or elapsed_s > _IDLE_MOST_S:
            return
        before = spent


def _say(words: str) -> None:
    """Print the progress, if standard error is a terminal."""
    if sys.stderr.isatty():
        print(f"\r\x1b[K{words}", end="", file=sys.stderr, flush=True)
