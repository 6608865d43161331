"""Measures a bridge: ``python -m tests.integrations.bridge.measure SYSTEM [COUNT]``.

Run it by the interpreter of that integration, such as ``.integrations/kafka/bin/python``. It prints
how many changes a second the bridge copies and follows beside the client of the system writing
alone, and the lag of single changes. ``NAME/measure.py`` has what differs between
the systems. Both sides write pages of one size, and durably.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import time
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from crdtmem import Memory
from crdtmem.integrations.bridge.follower import Follower
from crdtmem.integrations.bridge.systems import open_target
from crdtmem.integrations.bridge.target import PAGE, Target, TargetPart, TargetPosition
from tests.support.waiting import eventually, every

_SYSTEMS: Final = ("postgres", "kafka", "redis")
_SINGLE: Final = 1_000
_EVERY_S: Final = 0.02
"""How often a single change is written: any bridge keeps up with that."""


class TimedTarget:
    """A target that notes when it has each key for the first time."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self.begin, self.finish_copy, self.close = target.begin, target.finish_copy, target.close
        self.had_s: dict[str, float] = {}

    async def write(self, part: TargetPart, position: TargetPosition) -> None:
        """Write a part, and note its keys."""
        await self._target.write(part, position)
        now_s = time.perf_counter()
        for held in part.keys:
            self.had_s.setdefault(held.key, now_s)


def _pages(prefix: str, count: int) -> Iterator[dict[str, Any]]:
    """Yield values by key, as many as one write of a bridge has."""
    for start in range(0, count, PAGE):
        yield {f"{prefix}{one}": {"n": one} for one in range(start, min(start + PAGE, count))}


async def write_alone(system: Any, url: str, count: int) -> float:
    """Return the seconds that the client of a system takes to write without a bridge."""
    async with system.alone(url) as write:
        began_s = time.perf_counter()
        for page in _pages("k", count):
            await write({key: json.dumps(value) for key, value in page.items()})
        return time.perf_counter() - began_s


async def write_by_bridge(url: str, count: int) -> tuple[float, float, list[float]]:
    """Return the seconds for a copy, and for changes of the feed; and those of single changes."""
    took_s = []
    async with await Memory.open("memory:") as memory:
        team = memory.space("team")
        for prefix in ("copied", "followed"):
            for page in _pages(prefix, count):
                async with memory.transaction() as transaction:
                    for key, value in page.items():
                        transaction.space("team").put(key, value)
            began_s = time.perf_counter()
            await Follower(memory, open_target(url)).run(once=True)
            took_s.append(time.perf_counter() - began_s)
        target = TimedTarget(open_target(url))
        follower = Follower(memory, target)
        running = asyncio.create_task(follower.run())
        await eventually(lambda: running.done() or follower.progress.state == "follows", "start")
        written_s: dict[str, float] = {}
        pace = every(_EVERY_S)
        for one in range(_SINGLE):
            await anext(pace)
            written_s[f"single{one}"] = time.perf_counter()
            await team.put(f"single{one}", one)
        await eventually(lambda: running.done() or written_s.keys() <= target.had_s.keys(), "end")
        running.cancel()
        await asyncio.wait([running])
    return *took_s, sorted(target.had_s[key] - at_s for key, at_s in written_s.items())


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="python -m tests.integrations.bridge.measure")
    parser.add_argument("system", choices=_SYSTEMS)
    parser.add_argument("count", nargs="?", type=int, default=100_000)
    parser.add_argument("--json", action="store_true", help="print [name, value, unit] for each")
    chosen = parser.parse_args()
    system = import_module(f"tests.integrations.bridge.{chosen.system}.measure")
    with tempfile.TemporaryDirectory() as folder, system.server(Path(folder)) as server:
        alone_s = asyncio.run(write_alone(system, server.url, chosen.count))
        copied_s, followed_s, lags_s = asyncio.run(write_by_bridge(server.url, chosen.count))
    speeds = {"alone": alone_s, "copied": copied_s, "followed": followed_s}
    figures = [(name, chosen.count / seconds, "changes/s") for name, seconds in speeds.items()]
    figures += [(f"lag p{n}", lags_s[len(lags_s) * n // 100] * 1e3, "ms") for n in (50, 99)]
    lines = (f"{name:<9}{value:>9,.1f} {unit}" for name, value, unit in figures)
    print(json.dumps(figures) if chosen.json else "\n".join(lines))


if __name__ == "__main__":
    main()
