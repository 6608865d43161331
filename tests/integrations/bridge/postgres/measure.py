"""Measures pgvector: ``python -m tests.integrations.bridge.postgres.measure [FACTS]``.

It prints their times beside ``recall`` over the same facts. Besides, it has what
``tests.integrations.bridge.measure`` needs of PostgreSQL.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import psycopg

from crdtmem import Memory
from crdtmem.integrations.bridge.follower import Follower
from crdtmem.integrations.bridge.postgres import PostgresTarget, vector_of
from crdtmem.recall.embedders import make_embedder
from tests.support.postgres_server import Postgres

_PARTS = (
    "Ada Bob Cleo Dan Eve Finn Gia Hugo Ida Jon Kim Leo Mia Ned Ola Pia",
    "likes sells repairs paints collects orders returns studies",
    "lamps bicycles stamps violins teapots maps kites clocks boats chairs",
    "Rome Oslo Paris Lima Cairo Delhi Quito Perth Osaka Berlin",
)
"""Who does what where."""

_PER_TRANSACTION = 500
_QUESTIONS = 200


def server(_: Path) -> Postgres:
    """Return a server that syncs each write."""
    return Postgres("fsync=on")


@asynccontextmanager
async def alone(url: str) -> AsyncIterator[Callable[[Mapping[str, str]], Awaitable[None]]]:
    """Yield a function that writes rows like those of a bridge in one transaction."""
    async with await psycopg.AsyncConnection.connect(url, autocommit=True) as connection:
        await connection.execute(
            "CREATE TABLE alone(space text, type text, key text, value jsonb, author text, "
            "region text, written_at timestamptz, PRIMARY KEY (space, key, type))"
        )

        async def write(page: Mapping[str, str]) -> None:
            rows = [("team", "register", key, value, "", "local") for key, value in page.items()]
            async with connection.transaction(), connection.cursor() as cursor:
                await cursor.executemany(
                    "INSERT INTO alone VALUES (%s, %s, %s, %s, %s, %s, now()) "
                    "ON CONFLICT (space, key, type) DO UPDATE SET value = excluded.value",
                    rows,
                )

        yield write


async def measure_questions(url: str, count: int) -> dict[str, Any]:
    """Return how long a question takes, and how often its fact is among the first ten."""
    draw, embedder = random.Random(0), make_embedder()
    words = [part.split() for part in _PARTS]
    parts = [[draw.choice(of) for of in words] for _ in range(count)]
    async with await Memory.open("memory:") as memory:
        for start in range(0, count, _PER_TRANSACTION):
            async with memory.transaction() as transaction:
                for one, (who, does, what, where) in enumerate(parts[start:][:_PER_TRANSACTION]):
                    text = f"{who} {start + one} {does} {what} in {where}"
                    await transaction.space("team").facts.add(text, key=str(start + one))
        began_s = time.perf_counter()
        await Follower(memory, PostgresTarget(url, schema="facts", embedder=embedder)).run(
            once=True
        )
        result: dict[str, Any] = {
            "facts_copied_per_s": round(count / (time.perf_counter() - began_s))
        }
        asked = draw.sample(range(count), min(count, _QUESTIONS))
        questions = [f"who {parts[one][1]} {parts[one][2]} in {parts[one][3]}?" for one in asked]
        facts = memory.space("team").facts
        await facts.recall("to build the index", everybody=True)
        took: dict[str, list[float]] = {"recall": [], "pgvector": []}
        async with await psycopg.AsyncConnection.connect(url, autocommit=True) as connection:
            for question in questions:
                began_s = time.perf_counter()
                await facts.recall(question, everybody=True)
                took["recall"].append(time.perf_counter() - began_s)
                began_s = time.perf_counter()
                cursor = await connection.execute(
                    "SELECT id, text FROM facts.crdtmem_facts ORDER BY embedding <=> %s::vector "
                    "LIMIT 10",
                    [vector_of(question)],
                )
                assert len(await cursor.fetchall()) == min(10, count)
                took["pgvector"].append(time.perf_counter() - began_s)
    for name, times in took.items():
        times.sort()
        result[f"{name}_p50_ms"] = round(times[len(times) // 2] * 1e3, 2)
        result[f"{name}_p99_ms"] = round(times[len(times) * 99 // 100] * 1e3, 2)
    return result


def main() -> None:
    """Run the command."""
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 100_000
    with Postgres() as running:
        print(asyncio.run(measure_questions(running.url, count)))


if __name__ == "__main__":
    main()
