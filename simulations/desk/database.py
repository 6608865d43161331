"""The PostgreSQL database beside the desk: an application's table, and the tables of a bridge.

The application knows nothing of crdtmem. It keeps a row for each customer, and each of its
statements is a step of the ledger, so one that fails fails the run.
"""
# ruff: noqa: S608 - the names in these statements are the desk's own

from __future__ import annotations

import asyncio
import json
import time
from itertools import count
from random import Random
from typing import Any, Final, Self

import psycopg

from simulations.desk.app import user_of
from simulations.desk.ledger import Ledger, Step
from simulations.errors import MachineFailed

TABLE: Final = "desk_customers"
SCHEMA: Final = "crdtmem"
_PAUSE_S: Final = 0.5
_KEPT_ERASED: Final = 2
"""How many erased customers keep their rows, as for accounting; no bridge may take them again."""

_CREATE: Final = f"""
CREATE TABLE {TABLE}(
    id int PRIMARY KEY, customer text NOT NULL, mail text, profile json, visits int)
"""

_CATALOGUE: Final = """
SELECT concat_ws(' ', 'schema', nspname, nspacl) FROM pg_namespace WHERE nspname !~ '^pg_'
UNION SELECT concat_ws(' ', 'relation', oid::regclass, relreplident, relacl, reloptions)
    FROM pg_class WHERE oid >= 16384 AND relnamespace <> 'pg_toast'::regnamespace
UNION SELECT 'function ' || oid::regprocedure FROM pg_proc WHERE oid >= 16384
UNION SELECT 'trigger ' || tgname FROM pg_trigger
UNION SELECT 'event trigger ' || evtname FROM pg_event_trigger
UNION SELECT 'extension ' || extname FROM pg_extension
UNION SELECT 'publication ' || pubname FROM pg_publication
UNION SELECT 'slot ' || slot_name FROM pg_replication_slots WHERE database = current_database()
"""


class Database:
    """One connection to the database. Use ``async with``, which makes and drops the table."""

    def __init__(self, url: str, ledger: Ledger, seed: int) -> None:
        self.url, self._ledger = url, ledger
        self._chance = Random(f"database {seed}")
        self._rows = ledger.rows
        self._ids = count(100_001)
        self.frozen_key = ""
        """The key of a row that the application leaves alone for now."""
        self.works = True

    async def __aenter__(self) -> Self:
        try:
            self._connection = await psycopg.AsyncConnection.connect(self.url, autocommit=True)
            await self.query("SET statement_timeout = '60s'")
            if await self.query("SELECT FROM pg_namespace WHERE nspname = %s", SCHEMA):
                raise MachineFailed(f"the database has a schema {SCHEMA}; name an empty database")
            await self.query(_CREATE)
        except psycopg.Error as error:
            raise MachineFailed(f"the desk needs an empty database: {error}") from None
        return self

    async def __aexit__(self, *_: object) -> None:
        async with self._connection:
            await self.query(f"DROP TABLE {TABLE}")

    async def query(self, sql: Any, *values: Any) -> list[tuple[Any, ...]]:
        """Run a statement, and return its rows."""
        cursor = await self._connection.execute(sql, values or None)
        return [] if cursor.description is None else await cursor.fetchall()

    # ------------------------------------------------------------------ the application

    async def _statement(self, sql: str, *values: Any) -> None:
        step = Step("statement", worker="application", began_s=time.time())
        try:
            await self.query(sql, *values)
        except psycopg.Error as error:
            step.error, step.message = type(error).__name__, f"{sql}: {error}"
        step.ended_s = time.time()
        self._ledger.add(step)

    async def work(self, customers: list[str]) -> None:
        """Give each customer a row, and change one after the other while ``works`` holds."""
        while self.works:
            known = {row["mail"] for row in self._rows.values()}
            for mail in [mail for mail in customers if mail not in known]:
                await self._insert(mail)
            await self.delete_erased(keep=_KEPT_ERASED)
            key = self.draw(customers)
            if key != self.frozen_key:
                await self._update(key)
            await asyncio.sleep(_PAUSE_S)

    def draw(self, customers: list[str]) -> str:
        """Return the key of a random row of these customers."""
        return self._chance.choice(
            [key for key, row in self._rows.items() if row["mail"] in customers]
        )

    async def _insert(self, mail: str) -> None:
        number = next(self._ids)
        row = {"id": number, "customer": user_of(mail), "mail": mail, "profile": None, "visits": 0}
        self._rows[str(number)] = row
        await self._statement(f"INSERT INTO {TABLE} VALUES (%s, %s, %s, %s, %s)", *row.values())

    async def _update(self, key: str) -> None:
        row = self._rows[key]
        pages = self._chance.sample(["cart", "help", "größen", "orders"], 2)
        row.update(visits=row["visits"] + 1, profile={"pages": pages, "reply_to": row["mail"]})
        sql = f"UPDATE {TABLE} SET visits = visits + 1, profile = %s WHERE id = %s"
        await self._statement(sql, json.dumps(row["profile"]), row["id"])

    async def delete_erased(self, keep: int = 0) -> None:
        """Delete the rows of all erased customers but the latest ones."""
        erased = {one.mail for one in self._ledger.erased[: -keep or None]}
        for key in [key for key, row in self._rows.items() if row["mail"] in erased]:
            await self._statement(f"DELETE FROM {TABLE} WHERE id = %s", self._rows.pop(key)["id"])

    # ------------------------------------------------------------------ behind the bridges' backs

    async def migrate(self, key: str) -> None:
        """Change a row by rewriting the table, which no trigger or logical decoding reports."""
        self._rows[key]["visits"] += 1_000
        changed = f"visits + CASE id WHEN {key} THEN 1000 ELSE 0 END"
        await self._statement(f"ALTER TABLE {TABLE} ALTER visits TYPE int USING {changed}")

    async def followed_until_us(self) -> int:
        """Return the time of the follower's newest fact, or of its last page if it has no fact.

        A follower that catches up writes pages of changes that are minutes old.
        """
        ((at_us,),) = await self.query(
            "SELECT extract(epoch FROM coalesce("
            f"(SELECT max(written_at) FROM {SCHEMA}.crdtmem_facts), "
            f"(SELECT min(written_at) FROM {SCHEMA}.crdtmem_bridges))) * 1e6"
        )
        return int(at_us)

    async def damage_copy(self) -> list[str]:
        """Change a fact in the bridge's tables, and add a value; return their names.

        The fact is the one nearest to an age of three minutes. A new fact is written again if its
        ticket is retried, and an old one expires: either mends the row before the verification.
        For the same reason the value is the copy of a row that does not expire. The follower may
        still lack an erasure, and would delete its rows before it verifies. So the fact belongs to
        no erased customer, and the value to no thread.
        """
        stray = f"stray-{time.time_ns()}"
        changed = await self.query(
            f"UPDATE {SCHEMA}.crdtmem_facts SET text = 'I owe nothing.' WHERE id = "
            f"(SELECT id FROM {SCHEMA}.crdtmem_facts WHERE user_id <> ALL(%s) "
            "ORDER BY abs(extract(epoch FROM now() - written_at) - 180) LIMIT 1) RETURNING id",
            [one.user for one in self._ledger.erased],
        )
        added = await self.query(
            f"INSERT INTO {SCHEMA}.crdtmem_values SELECT (jsonb_populate_record(held, %s)).* "
            f"FROM {SCHEMA}.crdtmem_values AS held WHERE expires_at IS NULL "
            "AND split_part(space, '/', 2) NOT IN ('threads', 'channels') LIMIT 1 RETURNING key",
            json.dumps({"key": stray}),
        )
        return [name for (name,) in changed + added]

    # ------------------------------------------------------------------ for the checks

    async def table(self) -> dict[str, Any]:
        """Return the rows of the application by their keys."""
        return dict(await self.query(f"SELECT id::text, to_jsonb(held) FROM {TABLE} AS held"))

    async def catalogue(self) -> set[str]:
        """Return a description of each database object that a bridge could create or change."""
        return {words for (words,) in await self.query(_CATALOGUE)}

    async def search(self, texts: list[str]) -> dict[str, list[str]]:
        """Return, for each text, the tables of the bridges that have it in any row."""
        found: dict[str, list[str]] = {}
        tables = await self.query("SELECT tablename FROM pg_tables WHERE schemaname = %s", SCHEMA)
        for (table,) in tables:
            rows = await self.query(f"SELECT held::text FROM {SCHEMA}.{table} AS held")
            whole = "\n".join(row for (row,) in rows)
            for text in texts:
                if text in whole or text.encode().hex() in whole:
                    found.setdefault(text, []).append(table)
        return found
