"""A bridge waits for a server that takes no writes, and finds the new primary."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import psycopg
import psycopg_pool
import pytest

from crdtmem import Memory
from crdtmem.integrations.bridge.follower import Follower
from crdtmem.integrations.bridge.postgres.target import PostgresTarget
from tests.support.memories import fresh_url, with_memory
from tests.support.postgres_server import Postgres, Replica, rows
from tests.support.waiting import eventually

VALUES = "SELECT value FROM crdtmem.crdtmem_values"


@asynccontextmanager
async def following(memory: Memory, server: Any) -> AsyncIterator[Follower]:
    """Run a bridge during a block; raises the error that has ended it."""
    bridge = Follower(memory, PostgresTarget(server))
    async with asyncio.TaskGroup() as group:
        running = group.create_task(bridge.run())
        yield bridge
        running.cancel()


@pytest.mark.parametrize("pooled", [False, True])
def test_bridge_leaves_session_that_only_reads(server: Postgres, tables: Any, pooled: bool) -> None:
    """The session never takes writes again, like one of a primary that was demoted."""

    async def body(memory: Memory) -> None:
        await memory.space("team").put("city", "Rome")
        async with AsyncExitStack() as stack:
            given: Any = server.url
            if pooled:
                pool = psycopg_pool.AsyncConnectionPool(server.url, min_size=1, open=False)
                given = await stack.enter_async_context(pool)
            bridge = await stack.enter_async_context(following(memory, given))
            await eventually(lambda: bridge.progress.state == "follows", "copy")
            tables.execute(
                "CREATE FUNCTION demote() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "
                "PERFORM set_config('default_transaction_read_only', 'on', false); "
                "RETURN NULL; END $$; CREATE TRIGGER demote AFTER UPDATE OF value "
                "ON crdtmem.crdtmem_values FOR EACH ROW WHEN (NEW.value = '\"Oslo\"') "
                "EXECUTE FUNCTION demote()"
            )
            for city in ("Oslo", "Bern"):
                await memory.space("team").put("city", city)
                await eventually(lambda: rows(tables, VALUES) == [city], city)  # noqa: B023
            assert bridge.progress.failures == 1

    with_memory(fresh_url(), body)


def test_bridge_finds_primary_and_waits_at_start_for_promotion(
    server: Postgres, tables: Any
) -> None:
    async def body(memory: Memory) -> None:
        await memory.space("team").put("city", "Rome")
        standby_first = f"{standby.url},{server.folder}"
        bridge = Follower(memory, PostgresTarget(standby_first))
        await bridge.run(once=True)
        assert (rows(tables, VALUES), bridge.progress.failures) == (["Rome"], 0)
        with psycopg.connect(standby.url, autocommit=True) as reader:
            sent = rows(tables, "SELECT pg_current_wal_lsn()::text")[0]
            replayed = "SELECT pg_last_wal_replay_lsn() >= %s::pg_lsn"
            await eventually(lambda: rows(reader, replayed, sent) == [True], "replication")
            await memory.space("team").put("city", "Oslo")
            primary_gone = f"{standby.url},{server.folder}/gone&target_session_attrs=read-write"
            async with following(memory, primary_gone) as bridge:
                await eventually(lambda: "takes no writes" in bridge.progress.reason, "wait")
                await asyncio.to_thread(standby.promote)
                await eventually(lambda: rows(reader, VALUES) == ["Oslo"], "change")

    with Replica(server) as standby:
        with_memory(fresh_url(), body)
