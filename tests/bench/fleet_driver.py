"""Loads one node over its socket at given rates, as the agents of its region would.

A client that waits for each answer slows down with the node and so hides its backlog. In the node's
own process, it would be counted as work of the node. So this is a process of its own, which starts
calls by the clock, up to a limit of unanswered ones.

Each transaction writes a hundred registers that only this driver writes, and adds their number to a
counter that all regions share. The driver remembers the last acknowledged value of each key, so
that the final state can be compared exactly.

``tests.bench.fleet`` runs it, and writes a line per window: writes and reads per second, and its
seconds. The driver prints a JSON object for each, and at the end what was acknowledged.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import sys
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, Final

from crdtmem.client.client import Client, connect
from tests.support.waiting import every

SPACE: Final = ("fleet",)
"""Where everything is written."""

COUNTER: Final = "writes"
"""The counter that every transaction counts its writes in."""

PER_CALL: Final = 100
"""Registers per transaction, and per read."""

_UNDER_WAY: Final = 64
_TICK_S: Final = 0.005
_COUNTER_DATATYPE: Final = 6
_REGISTER: Final = 1


def key_of(driver: str, number: int) -> str:
    """Return the name of a driver's key with this number."""
    return f"{driver}:{number}"


@dataclass
class Load:
    """The load of one driver, and its results."""

    client: Client
    driver: str
    keys: int
    written: int = 0
    read: int = 0
    missing: int = 0
    acknowledged: dict[int, int] = field(default_factory=dict)
    """By key, the highest value that was acknowledged."""
    write_ms: list[float] = field(default_factory=list)
    read_ms: list[float] = field(default_factory=list)
    _round: int = 0
    _chance: random.Random = field(default_factory=lambda: random.Random(7))

    async def write(self) -> None:
        """Commit one transaction: the next hundred keys, and the counter."""
        first, value = self._round * PER_CALL, self._round
        self._round += 1
        numbers = [number % self.keys for number in range(first, first + PER_CALL)]
        began = time.perf_counter()
        async with self.client.transaction() as transaction:
            transaction.put_many(SPACE, {key_of(self.driver, n): value for n in numbers})
            transaction.count_many(SPACE, {COUNTER: PER_CALL})
        self.write_ms.append((time.perf_counter() - began) * 1e3)
        self.written += PER_CALL
        for number in numbers:
            self.acknowledged[number] = max(value, self.acknowledged.get(number, -1))

    async def look(self) -> None:
        """Read a hundred keys that have been written."""
        numbers = self._chance.sample(range(self.keys), PER_CALL)
        began = time.perf_counter()
        found = await self.client.call(
            "get", (SPACE, [key_of(self.driver, number) for number in numbers], None, 0)
        )
        self.read_ms.append((time.perf_counter() - began) * 1e3)
        self.read += len(found)
        self.missing += sum(value is None for value in found)

    async def fill(self) -> None:
        """Write every key once, so that each read finds a value."""
        for _ in range(0, self.keys, PER_CALL * 8):
            await asyncio.gather(*(self.write() for _ in range(8)))

    async def run(self, writes_per_s: float, reads_per_s: float, seconds: float) -> dict[str, Any]:
        """Write and read at fixed rates for some time; return the results as plain data."""
        written, read, missing = self.written, self.read, self.missing
        self.write_ms.clear()
        self.read_ms.clear()
        async with asyncio.TaskGroup() as both:
            both.create_task(_paced(self.write, writes_per_s / PER_CALL, seconds))
            both.create_task(_paced(self.look, reads_per_s / PER_CALL, seconds))
        return {
            "written": self.written - written,
            "read": self.read - read,
            "missing": self.missing - missing,
            "write_ms": sorted(self.write_ms),
            "read_ms": sorted(self.read_ms),
        }


async def _paced(
    call: Callable[[], Coroutine[Any, Any, None]], per_s: float, seconds: float
) -> None:
    """Start calls at a rate, at most ``_UNDER_WAY`` at once; return when all have ended."""
    begun = 0
    running: set[asyncio.Task[None]] = set()
    async for elapsed_s in every(_TICK_S):
        for task in [task for task in running if task.done()]:
            running.remove(task)
            task.result()
        if elapsed_s >= seconds:
            break
        due = int(elapsed_s * per_s) - begun
        for _ in range(min(due, _UNDER_WAY - len(running))):
            begun += 1
            running.add(asyncio.create_task(call()))
    await asyncio.gather(*running)


async def _drive(given: argparse.Namespace) -> None:
    async with await connect(given.socket, timeout_ms=60_000) as client:
        load = Load(client, given.driver, given.keys)
        await load.fill()
        _say("filled")
        while line := await asyncio.to_thread(sys.stdin.readline):
            _say(await load.run(*map(float, line.split())))
        _say({"written": load.written, "acknowledged": sorted(load.acknowledged.items())})


def _say(result: Any) -> None:
    sys.stdout.write(json.dumps(result) + "\n")
    sys.stdout.flush()


def main() -> None:
    """Load one node, as the command line describes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("socket")
    parser.add_argument("driver")
    parser.add_argument("--keys", type=int, required=True)
    asyncio.run(_drive(parser.parse_args()))


if __name__ == "__main__":
    main()
