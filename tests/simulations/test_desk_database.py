"""Tests the desk's tampering with the tables of an outbound bridge, on a real PostgreSQL."""

from __future__ import annotations

import asyncio
from pathlib import Path

from crdtmem.integrations.bridge.follower import Follower
from crdtmem.integrations.bridge.postgres.target import PostgresTarget
from simulations.desk.checks import verifications
from simulations.desk.database import SCHEMA, Database
from simulations.desk.ledger import ErasedCustomer, Ledger, Verification
from tests.support.memories import opened
from tests.support.postgres_server import Postgres


def test_tampering_is_found_when_the_follower_still_lacks_an_erasure(tmp_path: Path) -> None:
    async def body(url: str) -> None:
        ledger = Ledger()
        memory = await opened(f"sqlite:///{tmp_path}/memory.db")
        async with memory, Database(url, ledger, seed=1) as database:
            # The older fact is nearer to the age that the desk prefers.
            for user in ("erased", "kept"):
                await memory.space("desk").facts.of(user=user).add("My budget is 5 euros.")
            await Follower(memory, PostgresTarget(url)).run(once=True)
            await memory.erase("erased", reason="asked by mail")
            ledger.erased.append(ErasedCustomer("erased@mail.example", "erased"))

            damaged = await database.damage_copy()
            follower = Follower(memory, PostgresTarget(url))
            await follower.run(verify=True)

            rows = await database.query(f"SELECT user_id, text FROM {SCHEMA}.crdtmem_facts")
            assert rows == [("kept", "My budget is 5 euros.")]
            report = follower.progress.report.as_value()
            ledger.verified.append(Verification("follower", damaged, report))
            assert list(verifications(ledger)) == []
            assert report["mended"] == len(damaged) == 1

    with Postgres() as server:
        asyncio.run(body(server.url))
