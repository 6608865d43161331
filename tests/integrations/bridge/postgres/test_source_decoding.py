"""Takes decode the WAL where that is safe, get what triggers get, and outlive their slot."""

from __future__ import annotations

from typing import Any

import psycopg
import pytest

from crdtmem import Memory
from crdtmem.integrations.bridge.postgres import source as postgres_source
from crdtmem.integrations.bridge.postgres.source import PostgresSource
from crdtmem.integrations.bridge.sink import Sink
from crdtmem.integrations.bridge.taker import Taker
from tests.integrations.bridge.postgres.taking import (
    BY_DECODING,
    Take,
    events,
    running,
    taken,
    taker_of,
)
from tests.support.postgres_server import REVOKE_AS_MANAGED, Postgres, rows
from tests.support.waiting import eventually, wait_until

pytestmark = [pytest.mark.usefixtures("way"), BY_DECODING]

TRIGGERS = "SELECT count(*) FROM pg_trigger WHERE tgrelid = 'tickets'::regclass"
PLUGINS = "SELECT plugin::text FROM pg_replication_slots"
LARGE = "(SELECT string_agg(md5(i::text || '{}'), '') FROM generate_series(1, 300) AS i)"


def wait_for_free_slot(tables: Any) -> None:
    """The server's WAL sender holds the slot for a moment after the taker has disconnected."""
    wait_until(lambda: not rows(tables, f"{PLUGINS} WHERE active"), "free slot")


@pytest.fixture(autouse=True)
def tickets(tables: Any) -> None:
    tables.execute("CREATE TABLE tickets(id int PRIMARY KEY, title text, body text)")
    tables.execute("INSERT INTO tickets VALUES (1, 'old')")


@pytest.mark.parametrize("identity", ["DEFAULT", "FULL"])
def test_large_values_that_the_wal_leaves_out_are_those_of_their_time(
    server: Postgres, tables: Any, identity: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_source, "_PAGE", 2)
    tables.execute(f"ALTER TABLE tickets REPLICA IDENTITY {identity}")
    tables.execute(f"UPDATE tickets SET body = {LARGE.format('a')}")

    async def body(memory: Memory, take: Take) -> None:
        async def both() -> list[list[Any]]:
            found = []
            for name in ("decoded", "triggered"):
                source = PostgresSource(server.url, "tickets", name=name, decode=name == "decoded")
                await Taker(memory, source, Sink((name,), "events", "t"), name).run(once=True)
                page = await memory.space(name).stream("t").read()
                found.append([(one.kind, one.key, one.value) for one in page.events])
            return found

        await both()
        for change in ("title = 'x'", "id = 2", "title = 'x'", f"body = {LARGE.format('b')}"):
            tables.execute(f"UPDATE tickets SET {change}")
        tables.execute("UPDATE tickets SET title = 'y'; DELETE FROM tickets")
        decoded, triggered = await both()
        assert decoded == triggered
        assert len(decoded) == 7

    taken(server, body)
    assert rows(tables, PLUGINS) == ["test_decoding"]


def test_owner_with_replication_decodes_on_a_managed_server(server: Postgres, tables: Any) -> None:
    tables.execute("DROP ROLE IF EXISTS decoder; CREATE ROLE decoder LOGIN REPLICATION")
    tables.execute("CREATE DATABASE managed OWNER decoder")
    url = server.url_of("decoder", "managed")
    with psycopg.connect(server.url_of("test", "managed"), autocommit=True) as admin:
        admin.execute(REVOKE_AS_MANAGED)

    async def body(memory: Memory, _: Take) -> None:
        def taker() -> Taker:
            sink = Sink(("support",), "events", "tickets")
            return Taker(memory, PostgresSource(url, "tickets"), sink, "t")

        with psycopg.connect(url, autocommit=True) as owner:
            owner.execute("CREATE TABLE tickets(id int PRIMARY KEY, title text)")
            await taker().run(once=True)
            owner.execute("SET synchronous_commit = off; INSERT INTO tickets VALUES (1, 'new')")
            await taker().run(once=True)
            assert await events(memory) == [("insert", "1", "new")]
            assert (rows(owner, TRIGGERS), rows(owner, PLUGINS)) == ([0], ["test_decoding"])
            await taker().remove()

    taken(server, body)
    tables.execute("DROP DATABASE managed WITH (FORCE)")


@pytest.mark.parametrize(
    "change",
    ["REPLICA IDENTITY NOTHING", "SET UNLOGGED", "ADD twice int GENERATED ALWAYS AS (2 * id)"],
)
def test_table_that_no_longer_suits_decoding_gets_triggers(
    server: Postgres, tables: Any, change: str
) -> None:
    if "twice" in change and tables.info.server_version < 180_000:
        change = "REPLICA IDENTITY NOTHING"

    async def body(memory: Memory, take: Take) -> None:
        await take()
        tables.execute(f"UPDATE tickets SET title = 'before'; ALTER TABLE tickets {change}")
        await take()
        tables.execute("UPDATE tickets SET title = 'after'")
        await take()
        titles = [title for _, _, title in await events(memory)]
        assert titles == ["old", *["before"] * (2 if "twice" in change else 1), "after"]

    taken(server, body)
    assert (rows(tables, TRIGGERS), rows(tables, PLUGINS)) == ([2], [])


def test_running_bridge_waits_for_a_table_without_key(server: Postgres, tables: Any) -> None:
    async def body(memory: Memory, _: Take) -> None:
        async with running(taker_of(memory, server)) as taker:
            await eventually(lambda: taker.progress.written == 1, "copy")
            tables.execute("ALTER TABLE tickets DROP CONSTRAINT tickets_pkey")
            await eventually(lambda: "no primary key" in taker.progress.reason, "refusal")
            tables.execute("UPDATE tickets SET title = 'keyless'")
            tables.execute("ALTER TABLE tickets ADD PRIMARY KEY (id)")
            await eventually(lambda: taker.progress.written == 2, "mend")
        assert (await events(memory))[1] == ("update", "1", "keyless")

    taken(server, body)
    assert (rows(tables, TRIGGERS), rows(tables, PLUGINS)) == ([0], ["test_decoding"])


def test_slot_warns_of_its_wal_and_is_replaced_once_lost(
    server: Postgres, tables: Any, caplog: pytest.LogCaptureFixture
) -> None:
    tables.execute("ALTER SYSTEM SET max_slot_wal_keep_size = '64MB'")
    tables.execute("SELECT pg_reload_conf()")
    wait_until(lambda: rows(tables, "SHOW max_slot_wal_keep_size") == ["64MB"], "reload")

    def fill(segments: int) -> None:
        for _ in range(segments):
            tables.execute("SELECT pg_logical_emit_message(true, 'x', 'x'), pg_switch_wal()")

    async def body(memory: Memory, take: Take) -> None:
        await take()
        fill(3)
        taker = taker_of(memory, server)
        await taker.run(once=True)
        assert 32 << 20 < taker.progress.held_bytes < 80 << 20
        assert "holds back" in caplog.text
        tables.execute("UPDATE tickets SET title = 'new'; INSERT INTO tickets VALUES (2, 'new')")
        fill(6)
        tables.execute("CHECKPOINT")
        assert rows(tables, "SELECT wal_status FROM pg_replication_slots") == ["lost"]
        await take()
        # As after a failover.
        wait_for_free_slot(tables)
        tables.execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
        tables.execute("DELETE FROM tickets WHERE id = 1")
        await take()
        assert (await events(memory))[1:] == [
            ("update", "1", "new"), ("insert", "2", "new"), ("delete", "1", None)
        ]  # fmt: skip

    taken(server, body)
    assert rows(tables, TRIGGERS) == [0]


def test_value_that_no_longer_fits_is_rejected_alone_and_then_compared(
    server: Postgres, tables: Any
) -> None:
    tables.execute("""CREATE TYPE spot AS (x int); CREATE DOMAIN email AS text;
        ALTER TABLE tickets ADD at spot, ADD mail email DEFAULT 'unknown'""")

    async def body(memory: Memory, take: Take) -> None:
        await take()
        tables.execute("""ALTER DOMAIN email ADD CHECK (VALUE LIKE '%@%') NOT VALID;
            UPDATE tickets SET title = 'kept';
            INSERT INTO tickets VALUES (2, 'unfit', '', ROW(1), NULL), (3, 'fit', '', NULL, NULL);
            ALTER TYPE spot ADD ATTRIBUTE y int""")
        await take()
        assert [one[1:] for one in await events(memory)][1:] == [
            ("1", "kept"), ("3", "fit"), ("2", "unfit")
        ]  # fmt: skip
        assert await rejections(memory) == [("2", "a value no longer fits its type")]

    taken(server, body)


@pytest.mark.parametrize(
    "redaction",
    [
        """ADD fresh text; UPDATE tickets SET fresh = replace(body, 'card', '****');
        ALTER TABLE tickets DROP body; ALTER TABLE tickets RENAME fresh TO body""",
        "ALTER body TYPE text USING replace(body, 'card', '****')",
    ],
    ids=["replaced", "rewritten"],
)
def test_redacted_long_value_never_returns(server: Postgres, tables: Any, redaction: str) -> None:
    tables.execute(f"UPDATE tickets SET body = 'card' || {LARGE.format('a')}")

    async def body(memory: Memory, take: Take) -> None:
        await take()
        for title in ("closed", "archived"):
            tables.execute(f"ALTER TABLE tickets {redaction}" if title == "closed" else "SELECT")
            tables.execute(f"UPDATE tickets SET title = '{title}'")
            await take()
        page = await memory.space("support").stream("tickets").read()
        later = [(one.value["title"], one.value["body"][:4]) for one in page.events]
        assert later[-2:] == [("closed", "****"), ("archived", "****")]
        assert ("closed", "card") not in later
        assert {*await rejections(memory)} == {("1", "the WAL omits the long value of")}

    taken(server, body)


async def rejections(memory: Memory) -> list[tuple[str, str]]:
    page = await memory.space("support", "bridges").stream("rejected").read()
    return [(one.value["key"], one.value["reason"][:31]) for one in page.events]


def test_large_transaction_has_the_time_of_its_commit(server: Postgres, tables: Any) -> None:
    async def body(memory: Memory, take: Take) -> None:
        await take()
        tables.execute(
            "INSERT INTO tickets SELECT i, '', repeat('x', 1000) FROM generate_series(2, 3000) AS i"
        )
        source = PostgresSource(server.url, "tickets", name="events")
        await source.begin()
        await source.next(wait=False)
        await source.close()
        times = "SELECT count(*), count(DISTINCT changed_at) FROM crdtmem.crdtmem_outbox"
        assert rows(tables, times) == [(2_999, 1)]

    taken(server, body)


def test_slot_that_another_program_advanced_causes_a_comparison(
    server: Postgres, tables: Any
) -> None:
    async def body(memory: Memory, take: Take) -> None:
        await take()
        tables.execute("UPDATE tickets SET title = 'skipped'")
        wait_for_free_slot(tables)
        tables.execute(
            "SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) "
            "FROM pg_replication_slots"
        )
        await take()
        assert (await events(memory))[1:] == [("update", "1", "skipped")]

    taken(server, body)


def test_taker_frees_the_slot_of_a_suspended_one(server: Postgres, tables: Any) -> None:
    async def body(memory: Memory, take: Take) -> None:
        await take()
        suspended = PostgresSource(server.url, "tickets", name="events")
        await suspended.begin()
        await suspended.next(wait=False)
        tables.execute("UPDATE crdtmem.crdtmem_takes SET held_until = now()")
        tables.execute("UPDATE tickets SET title = 'new'")
        await take()
        await suspended.close()
        assert (await events(memory))[1:] == [("update", "1", "new")]

    taken(server, body)
