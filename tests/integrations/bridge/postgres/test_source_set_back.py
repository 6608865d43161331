"""A take of a table goes on after the memory has lost pages that it had taken."""

from __future__ import annotations

import psycopg
import pytest

from tests.integrations.bridge.postgres.taking import events, taker_of, values
from tests.support.inside import run
from tests.support.postgres_server import Postgres
from tests.support.shard_fleet import fleet_of

pytestmark = pytest.mark.deep


@pytest.mark.parametrize("become", ["values", "events"])
def test_taker_lists_the_gap_and_goes_on_after_a_restore_of_the_memory(become):
    async def scenario():
        async with fleet_of(None) as fleet:
            await fleet.start(0)
            client = await fleet.client()

            async def take(change):
                admin.execute(change)
                taker = taker_of(client, server, become=become)
                await taker.run(once=True)
                return taker.progress

            await take("INSERT INTO tickets VALUES (1, 'a'), (2, 'b')")
            backup = await fleet.back_up(0)
            await take("INSERT INTO tickets VALUES (3, 'c')")
            await take("DELETE FROM tickets WHERE id = 1")
            await fleet.restore(0, backup)
            progress = await take("INSERT INTO tickets VALUES (4, 'd')")
            await take("INSERT INTO tickets VALUES (5, 'e')")
            memory = await fleet.client()
            if become == "values":
                assert sorted(await values(memory)) == ["1", "2", "4", "5"]
            else:
                assert sorted(title for *_, title in await events(memory)) == [*"abde"]
            assert progress.lost == 1

    with Postgres() as server, psycopg.connect(server.url, autocommit=True) as admin:
        admin.execute("CREATE TABLE tickets(id int PRIMARY KEY, title text)")
        run(scenario)
