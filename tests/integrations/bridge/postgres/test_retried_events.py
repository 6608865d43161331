"""The table of events keeps the row of a retried event, although the bridge moves between nodes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from crdtmem.integrations.bridge.postgres.target import PostgresTarget
from tests.integrations.bridge import retried_events
from tests.integrations.bridge.retried_events import Retried, verify_everywhere
from tests.support.postgres_server import Postgres, rows


def play(server: Postgres, tables: Any, scene: Callable[[Retried], Awaitable[None]]) -> None:
    async def read() -> list[tuple[str, Any]]:
        found = tables.execute("SELECT dot, value FROM crdtmem.crdtmem_events ORDER BY dot")
        return list(found.fetchall())

    retried_events.play(scene, lambda: PostgresTarget(server.url), read)


def test_verification_at_another_node_keeps_the_rows(server: Postgres, tables: Any) -> None:
    play(server, tables, verify_everywhere)


def test_erased_author_leaves_the_row_of_another_copy(server: Postgres, tables: Any) -> None:
    async def scene(retried: Retried) -> None:
        await retried.retry("pay", author="vera")
        await retried.verify(1)
        await retried.regions[0].erase("vera", reason="asked", replace=["vera"])
        await retried.regions.exchange()
        await retried.verify(0)
        (author,) = rows(tables, "SELECT author FROM crdtmem.crdtmem_events")
        assert author.startswith("erased-")

    play(server, tables, scene)
