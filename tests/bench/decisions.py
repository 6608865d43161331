"""Measures the loop of an agent that decides: recall facts, read recent ones, write the decision.

A node holds 100,000 facts of 1,000 users. Clients query it over its socket, while another client
adds fifty facts per second. Measured is how long an agent waits for one round, and for a value that
it reads repeatedly.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Final

from crdtmem.api.facts import Facts
from crdtmem.client.client import Client, connect
from tests.bench.clocks import pin
from tests.bench.report import Row
from tests.bench.service_peers import a_node
from tests.support.waiting import every

ROUND_LIMIT_MS: Final = 30.0
HOT_LIMIT_MS: Final = 1.0
_USERS: Final = 1_000
_TOGETHER: Final = 200
_EVENTS: Final = 50
_RECENT: Final = 20
_ROUNDS: Final = 500
_ADDED_PER_S: Final = 50
_ASKED_BEFORE: Final = 200


def decisions(texts: Sequence[str], slower: float) -> list[Row]:
    """Measure decisions and repeated reads, with the node and its clients on one core each.

    ``texts`` are the facts. Limits are ``slower`` times as long: see ``yardstick``.
    """
    with tempfile.TemporaryDirectory(prefix="cm-") as name, a_node(Path(name), 0) as node:
        pin(1)
        return asyncio.run(_measured(f"unix://{node.address}", texts, slower))


async def _measured(url: str, texts: Sequence[str], slower: float) -> list[Row]:
    async with await connect(url, timeout_ms=120_000) as agent, await connect(url) as other:
        await _fill(agent, texts)
        space = agent.session(author="agent").space("all")
        events = space.log("events")
        await events.extend([{"event": number, "text": texts[number]} for number in range(_EVENTS)])
        # A node that has been asked before: the first question of all waits for the index.
        for number in range(_ASKED_BEFORE):
            await _facts_of(agent, number).recall(texts[number * 101 % len(texts)])
        questions = (" ".join(text.split()[:8]) for text in itertools.cycle(texts[::7]))

        async def decide(number: int) -> None:
            facts = _facts_of(agent, number)
            found = await facts.recall(next(questions))
            recent = (await events.get())[-_RECENT:]
            assert len(recent) == _RECENT
            text = f"decision {number}, from {len(found.hits)} facts"
            await facts.add(text, source=f"decisions/{number}")

        async def read(number: int) -> None:
            assert await space.register("hot").get() == "value"

        async def again(number: int) -> None:
            await _facts_of(agent, 0).recall(texts[0])

        await space.register("hot").set("value")
        async with _somebody_adds(other, texts):
            rounds = await _waits_ms(decide)
            hot = await _waits_ms(read)
        quiet = await _waits_ms(decide)
        same = await _waits_ms(again)
    size = f"{len(texts):,} facts"
    return [
        _row(f"{size}: decision while others write, p99", rounds, 0.99, ROUND_LIMIT_MS * slower),
        _row(f"{size}: decision while nobody does, p99", quiet, 0.99, None),
        _row(f"{size}: hot read while others write, p50", hot, 0.5, HOT_LIMIT_MS * slower),
        _row(f"{size}: question asked again, p50", same, 0.5, None),
    ]


def _row(name: str, waited_ms: list[float], share: float, limit_ms: float | None) -> Row:
    """Return the wait that ``share`` of all waits stay within, judged if there is a limit."""
    at = sorted(waited_ms)[int(share * len(waited_ms))]
    return Row(name, at, "ms", "limit", limit_ms, extra={"p50": round(median(waited_ms), 3)})


async def _waits_ms(work: Callable[[int], Awaitable[None]]) -> list[float]:
    waited = []
    for number in range(_ROUNDS):
        began = perf_counter()
        await work(number)
        waited.append((perf_counter() - began) * 1e3)
    return waited


def _facts_of(client: Client, number: int) -> Facts:
    return client.session(author="agent").space("all").facts.of(user=f"u{number % _USERS}")


async def _fill(client: Client, texts: Sequence[str]) -> None:
    firsts: Iterator[int] = iter(range(0, len(texts), _TOGETHER))

    async def committer() -> None:
        for first in firsts:
            async with client.session(author="agent").transaction() as transaction:
                facts = transaction.space("all").facts
                for number, text in enumerate(texts[first : first + _TOGETHER], first):
                    await facts.of(user=f"u{number % _USERS}").add(text)

    await asyncio.gather(*(committer() for _ in range(4)))


@contextlib.asynccontextmanager
async def _somebody_adds(client: Client, texts: Sequence[str]) -> AsyncIterator[None]:
    async def add() -> None:
        number = 0
        async for _ in every(1 / _ADDED_PER_S):
            number += 1
            text = texts[number * 13 % len(texts)]
            await _facts_of(client, number).add(f"{text} ({number})")

    task = asyncio.create_task(add())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
