"""The measurements of the suite ``history``, each in a process of its own: see ``worker``."""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from crdtmem.crdt.version_vector import Context
from crdtmem.memory.memory import Memory
from tests.bench import subject
from tests.bench.clocks import Timing, timed
from tests.bench.shapes import PER_TRANSACTION, SHAPES

_KEY = "the key"
_COMMITTERS = 4
_SLICE = 100
_LOOKS = 7
_MOMENTS = {"newest": 1.0, "middle": 0.5, "early": 0.1}


def written(shape_name: str, operations: int, directory: Path) -> dict[str, Any]:
    """Return microseconds per durable operation, with the index of the history and without one.

    Two stores are written by turns, a slice at a time, so that disturbances affect both. The index
    is complete at the end of every slice.
    """
    shape = SHAPES[shape_name]
    transactions = shape.transactions(operations)
    slices = [transactions[at : at + _SLICE] for at in range(0, len(transactions), _SLICE)]

    async def write(memory: Memory, part: subject.Transactions, *, indexed: bool) -> Timing:
        with timed() as timing:
            await subject.write(memory, shape, part)
            if indexed:
                await memory.histories.catch_up()
        return timing

    async def run(name: str, parts: list[subject.Transactions]) -> dict[str, dict[str, float]]:
        spent: dict[bool, list[Timing]] = {True: [], False: []}
        async with (
            subject.subscribed(f"sqlite:///{directory}/{name}-indexed.db") as indexed,
            subject.subscribed(f"sqlite:///{directory}/{name}-plain.db") as plain,
        ):
            plain.runtime.on_landed = None
            for number, part in enumerate(parts):
                for which in (True, False) if number % 2 else (False, True):
                    memory = indexed if which else plain
                    spent[which].append(await write(memory, part, indexed=which))
        return {
            title: {
                "wall": sum(timing.wall_s for timing in spent[which]) / operations * 1e6,
                "cpu": sum(timing.cpu_s for timing in spent[which]) / operations * 1e6,
            }
            for title, which in (("indexed", True), ("plain", False))
        }

    asyncio.run(run("warm", slices[: max(1, len(slices) // 10)]))
    return asyncio.run(run("store", slices))


def looked_up(others: int, versions: int, directory: Path) -> dict[str, Any]:
    """Return milliseconds for reading a key as of three moments, and for a page of its versions.

    The versions are scattered among ``others`` other writes, in commits of some hundred deltas.
    """
    path = directory / "store.db"

    async def run() -> dict[str, Any]:
        async with await Memory.open(f"sqlite:///{path}") as memory:
            moments = await _scatter(memory, others, versions)
            await memory.histories.catch_up()
            result: dict[str, Any] = dict(await _looks(memory, moments))
        size = path.with_name("store.db-index").stat().st_size
        result["bytes"] = size / (others + versions)
        path.with_name("store.db-index").unlink()
        async with await Memory.open(f"sqlite:///{path}") as memory:
            with timed() as timing:
                await memory.histories.catch_up()
            result["rebuilt"] = timing.wall_s
            result["after"] = await _looks(memory, moments)
        return result

    return asyncio.run(run())


async def _scatter(memory: Memory, others: int, versions: int) -> list[tuple[Context, int]]:
    """Write versions of one key among other writes; return some contexts and the value at each."""
    starts = iter(range(0, others, PER_TRANSACTION))
    every = others // versions
    moments: list[tuple[Context, int]] = []

    async def committer() -> None:
        for start in starts:
            numbers = range(start, start + PER_TRANSACTION)
            items: dict[str, Any] = {f"k{n * 7_919 % (others // 2)}": f"v{n}" for n in numbers}
            is_due = start % every < PER_TRANSACTION
            if is_due:
                items[_KEY] = start
            async with memory.transaction() as transaction:
                transaction.put_many(subject.SPACE, items)
            if is_due:
                assert transaction.committed is not None
                moments.append((transaction.committed.context, start))

    await asyncio.gather(*(committer() for _ in range(_COMMITTERS)))
    return moments


async def _looks(memory: Memory, moments: list[tuple[Context, int]]) -> dict[str, list[float]]:
    """Return the milliseconds of each kind of read: the first one, and the median."""
    register = memory.space(*subject.SPACE).register(_KEY)
    found: dict[str, list[float]] = {}

    async def measure(name: str, look: Callable[[], Awaitable[Any]]) -> None:
        taken: list[float] = []
        for _ in range(_LOOKS):
            with timed() as timing:
                await look()
            taken.append(1e3 * timing.wall_s)
        found[name] = [taken[0], statistics.median(taken)]

    for name, part in _MOMENTS.items():
        context, _ = moments[round((len(moments) - 1) * part)]
        held = await register.read(as_of=context)
        # Of a group commit the last write is shown, which may be another's.
        assert held.exists, name
        await measure(name, lambda at=context: register.read(as_of=at))  # type: ignore[misc]
    await measure("versions", lambda: register.history(limit=100))
    middle = moments[len(moments) // 2][0].vector[memory.replica_id]
    await measure("event", lambda: memory.moment(dot=f"{memory.replica_id:016x}:{middle}"))
    return found


TASKS: dict[str, Callable[..., dict[str, Any]]] = {"written": written, "looked_up": looked_up}
