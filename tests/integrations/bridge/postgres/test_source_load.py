"""Writers run during the first copy and during verifications, and each change still counts once."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from typing import Any

import psycopg
import pytest

from crdtmem.integrations.bridge.comparing import VerificationReport
from crdtmem.integrations.bridge.postgres import ledger as postgres_ledger
from crdtmem.integrations.bridge.postgres.source import PostgresSource
from tests.support.depth import deep
from tests.support.postgres_server import Postgres, rows

CHANGES = (
    "INSERT INTO jobs VALUES (%(id)s, 0) ON CONFLICT DO NOTHING",
    "UPDATE jobs SET n = n + 1 WHERE id = %(id)s",
    "UPDATE jobs SET n = n + 1 WHERE id = %(id)s",
    "DELETE FROM jobs WHERE id = %(id)s",
)


@pytest.mark.usefixtures("way")
def test_changes_under_load_are_no_differences(
    server: Postgres, tables: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_ledger, "STEP_ROWS", 8)
    tables.execute("CREATE TABLE jobs(id int PRIMARY KEY, n int)")
    tables.execute("INSERT INTO jobs SELECT i, 0 FROM generate_series(0, 29) AS i")
    source, report = PostgresSource(server.url, "jobs"), VerificationReport()
    held: dict[str, int] = {}
    # A row that is deleted before the copy reaches it has changes, but no insertion.
    uncopied: set[str] = set()

    async def write(seed: int, stop: asyncio.Event) -> None:
        chance = random.Random(seed)
        async with await psycopg.AsyncConnection.connect(server.url) as writer:
            for _ in range(deep(2_000)):
                await writer.execute(chance.choice(CHANGES), {"id": chance.randrange(30)})
                await writer.commit()
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.01):
                        await stop.wait()
                    return

    async def take_page() -> bool:
        page = await source.next(wait=False)
        for item in page.items if page else ():
            if item.kind == "delete":
                uncopied.discard(item.key)
                held.pop(item.key, None)
                continue
            before = held.get(item.key)
            if before is None and item.kind == "update":
                uncopied.add(item.key)
            else:
                assert before == (None if item.kind == "insert" else item.value["n"] - 1)
            held[item.key] = item.value["n"]
        if page:
            await source.taken(page.position, "")
        return page is not None

    async def run() -> None:
        await source.begin()
        await source.open(None)
        stop = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            for seed in (1, 2):
                group.create_task(write(seed, stop))
            while rows(tables, "SELECT is_copying FROM crdtmem.crdtmem_takes") == [True]:
                await take_page()
            for _ in range(deep(1)):
                await source.verify(report)
                await take_page()
            stop.set()
        while await take_page():
            continue
        await source.close()

    asyncio.run(run())
    assert held == dict(rows(tables, "SELECT id::text, n FROM jobs"))
    assert (report.differences, uncopied) == ([], set())
