"""Takes tables of the tests' server into a memory, and reads what has arrived."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.integrations.bridge.comparing import VerificationReport
from crdtmem.integrations.bridge.postgres.source import PostgresSource
from crdtmem.integrations.bridge.sink import Sink
from crdtmem.integrations.bridge.taker import Taker
from tests.support.memories import fresh_url, with_memory
from tests.support.postgres_server import Postgres

BY_TRIGGERS = pytest.mark.parametrize("way", ["triggers"], indirect=True)
BY_DECODING = pytest.mark.parametrize("way", ["decoding"], indirect=True)

Take = Callable[..., Awaitable[None]]


def taken(server: Postgres, body: Callable[[Memory, Take], Awaitable[None]]) -> None:
    """Run a test's body on a memory, with a function that takes over what is there."""

    async def run(memory: Memory) -> None:
        async def take(table: str = "tickets", become: str = "events") -> None:
            await taker_of(memory, server, table, become).run(once=True)

        await body(memory, take)

    with_memory(fresh_url(), run)


def taker_of(
    memory: Memory, server: Postgres, table: str = "tickets", become: str = "events"
) -> Taker:
    source = PostgresSource(server.url, table, name=become)
    return Taker(memory, source, Sink(("support",), become, "tickets"), f"{become} {table}")


@asynccontextmanager
async def running(taker: Taker) -> AsyncIterator[Taker]:
    task = asyncio.create_task(taker.run())
    try:
        yield taker
    finally:
        task.cancel()
        await asyncio.wait([task])


async def events(memory: Memory) -> list[tuple[str, str, Any]]:
    """Return kind, key and title of all events."""
    stream, found, after = memory.space("support").stream("tickets"), [], None
    while True:
        page = await stream.read(after=after)
        found += [(one.kind, one.key, one.value and one.value["title"]) for one in page.events]
        if page.ended:
            return found
        after = page.cursor


async def values(memory: Memory) -> dict[str, Any]:
    """Return all values by their keys."""
    keys = await memory.keys(("support",), "register")
    return {key: await memory.space("support").get(key) for key in keys}


async def verified(memory: Memory, server: Postgres, become: str = "events") -> VerificationReport:
    """Verify the take of the tickets, and return the report."""
    taker = taker_of(memory, server, become=become)
    await taker.run(verify=True)
    assert taker.progress.report is not None
    return taker.progress.report
