"""Whatever a table holds or undergoes, its application goes on, and the memory ends up equal."""

from __future__ import annotations

import subprocess
from typing import Any

import psycopg
import pytest

from crdtmem import Memory, Unreachable
from crdtmem.integrations.bridge.comparing import VerificationReport
from crdtmem.integrations.bridge.postgres import ledger as postgres_ledger
from crdtmem.integrations.bridge.postgres import source as postgres_source
from crdtmem.integrations.bridge.postgres.source import PostgresSource
from crdtmem.integrations.bridge.sink import Sink
from crdtmem.integrations.bridge.taker import Taker
from tests.integrations.bridge.postgres.taking import (
    BY_TRIGGERS,
    Take,
    events,
    taken,
    taker_of,
    values,
    verified,
)
from tests.support.postgres_server import Postgres, rows

pytestmark = pytest.mark.usefixtures("way")

PLAIN = "CREATE TABLE tickets(id int PRIMARY KEY, title text)"
PARTED = f"""{PLAIN} PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF tickets FOR VALUES FROM (0) TO (2);
    CREATE TABLE high PARTITION OF tickets FOR VALUES FROM (2) TO (5)"""
FILLED = "INSERT INTO tickets VALUES (1, 'a'), (2, 'b'), (3, 'c')"
FRESH = """CREATE TABLE fresh(LIKE tickets INCLUDING ALL);
    INSERT INTO fresh VALUES (2, 'b'), (3, 'new'), (7, 'new')"""

UPHEAVALS = {
    "swapped": (
        PLAIN, f"{FRESH}; ALTER TABLE tickets RENAME TO old; ALTER TABLE fresh RENAME TO tickets",
        [("delete", "1", None), ("insert", "7", "new"), ("update", "3", "new")],
    ),
    "partitions": (
        PARTED, """TRUNCATE low; ALTER TABLE tickets DETACH PARTITION high;
        CREATE TABLE more(title text, id int NOT NULL); INSERT INTO more VALUES ('new', 7);
        ALTER TABLE tickets ATTACH PARTITION more FOR VALUES FROM (5) TO (9)""",
        [*[("delete", key, None) for key in "123"], ("insert", "7", "new")],
    ),
    "fleeting partition": (
        PARTED, """CREATE TABLE more PARTITION OF tickets DEFAULT;
        INSERT INTO tickets VALUES (7, 'new'); DROP TABLE more""",
        [("delete", "7", None), ("insert", "7", "new")],
    ),
    "replica": (
        PARTED, "SET LOCAL session_replication_role = replica; DELETE FROM tickets WHERE id = 2",
        [("delete", "2", None)],
    ),
    "disabled": (
        PLAIN, """ALTER TABLE tickets DISABLE TRIGGER USER; DELETE FROM tickets WHERE id = 2;
        ALTER TABLE tickets ENABLE TRIGGER USER""",
        [("delete", "2", None)],
    ),
    "added column": (
        PLAIN, "ALTER TABLE tickets ADD note text; CLUSTER tickets USING tickets_pkey", [],
    ),
    "other key": (
        PLAIN, "ALTER TABLE tickets DROP CONSTRAINT tickets_pkey, ADD PRIMARY KEY (title)",
        [*[("delete", key, None) for key in "123"], *[("insert", key, key) for key in "abc"]],
    ),
}  # fmt: skip


@pytest.mark.parametrize("case", UPHEAVALS)
def test_next_run_mends_each_row_once(server: Postgres, tables: Any, case: str) -> None:
    made, upheaval, expected = UPHEAVALS[case]
    tables.execute(f"{made}; {FILLED}")

    async def body(memory: Memory, take: Take) -> None:
        await take()
        tables.execute(upheaval)
        await take()
        assert sorted((await events(memory))[3:]) == expected
        if case == "swapped":
            tables.execute("DELETE FROM old; UPDATE tickets SET title = 'later' WHERE id = 2")
            expected_later = [("update", "2", "later")]
        else:
            expected_later = []
        assert not (await verified(memory, server)).outcomes
        assert (await events(memory))[3 + len(expected) :] == expected_later

    taken(server, body)


def test_truncation_keeps_its_place_among_changes(server: Postgres, tables: Any) -> None:
    tables.execute(f"{PARTED}; INSERT INTO tickets VALUES (1, 'a')")

    async def body(memory: Memory, take: Take) -> None:
        await take()
        tables.execute("TRUNCATE tickets; INSERT INTO tickets VALUES (1, 'a')")
        await take()
        assert [kind for kind, _, _ in await events(memory)] == ["insert", "delete", "insert"]

    taken(server, body)


def test_rows_follow_a_key_that_is_renamed_or_deferrable(server: Postgres, tables: Any) -> None:
    tables.execute(f"{PLAIN.replace('KEY', 'KEY DEFERRABLE')}; {FILLED}")

    async def body(memory: Memory, take: Take) -> None:
        await take(become="values")
        tables.execute("UPDATE tickets SET id = id + 1")
        await take(become="values")
        assert {key: row["title"] for key, row in (await values(memory)).items()} == {
            "2": "a", "3": "b", "4": "c"
        }  # fmt: skip
        tables.execute("ALTER TABLE tickets RENAME id TO n; DELETE FROM tickets WHERE n > 2")
        await take(become="values")
        assert await values(memory) == {"2": {"n": 2, "title": "a"}}

    taken(server, body)


def test_names_do_not_depend_on_the_writers_settings(server: Postgres, tables: Any) -> None:
    tables.execute("""
        CREATE TABLE tickets(at timestamptz, span interval, days daterange, raw bytea, f float8,
            code char(3), title text, PRIMARY KEY (at, span, days, raw, f, code) INCLUDE (title));
        INSERT INTO tickets VALUES
            ('2026-01-02Z', '26h', '[2026-01-02,)', 'a', 0.1::float8 + 0.2, 'EU', 'old')""")

    async def body(memory: Memory, take: Take) -> None:
        await take()
        with psycopg.connect(server.url) as writer:
            writer.execute("""SET TimeZone = 'Asia/Tokyo'; SET DateStyle = German;
                SET IntervalStyle = iso_8601; SET bytea_output = escape; SET extra_float_digits = 0;
                UPDATE tickets SET title = 'new'""")
            assert rows(writer, "SHOW TimeZone") == ["Asia/Tokyo"]
        await take()
        key = (
            '["2026-01-02T00:00:00+00:00", "26:00:00", "[2026-01-02,)", "\\\\x61", '
            '0.30000000000000004, "EU "]'
        )
        assert await events(memory) == [("insert", key, "old"), ("update", key, "new")]

    taken(server, body)


@BY_TRIGGERS
@pytest.mark.parametrize(
    ("kind", "keys"),
    [("hstore", ["a=>1", "b=>1", "a=>2"]), ("citext", ["a", "B", "c"]), ("code", ["z", "b", "a"])],
)
def test_copy_walks_a_key_in_the_order_of_its_own_type(
    server: Postgres, tables: Any, monkeypatch: pytest.MonkeyPatch, kind: str, keys: list[str]
) -> None:
    monkeypatch.setattr(postgres_ledger, "STEP_ROWS", 1)
    own = "CREATE TYPE other.e AS ENUM ('z', 'b', 'a'); CREATE DOMAIN other.code AS other.e"
    made = own if kind == "code" else f"CREATE EXTENSION {kind} SCHEMA other"
    tables.execute(f"CREATE SCHEMA other; {made}; {PLAIN.replace('int', f'other.{kind}')}")
    tables.execute("INSERT INTO tickets VALUES (%s), (%s), (%s)", keys)

    async def body(memory: Memory, take: Take) -> None:
        await take()
        assert len({key for _, key, _ in await events(memory)}) == 3

    taken(server, body)


def test_row_that_jsonb_cannot_hold_is_rejected_until_corrected(
    server: Postgres, tables: Any
) -> None:
    tables.execute("CREATE TABLE tickets(id int PRIMARY KEY, title text, extra json, at point)")
    insert = r"""INSERT INTO tickets VALUES (%s, 'bad', '"\u0000"', '(1,2)')"""
    tables.execute(insert, [1])

    async def body(memory: Memory, take: Take) -> None:
        await take()
        tables.execute(insert, [2])
        tables.execute("INSERT INTO tickets VALUES (3, 'good', '{}', '(1,2)')")
        report = await verified(memory, server)
        assert [one[:3] for one in report.differences] == [("rejected", n, "left") for n in "12"]
        tables.execute("UPDATE tickets SET extra = '1', title = 'mended' WHERE id = 1")
        tables.execute("DELETE FROM tickets WHERE id = 2")
        assert not (await verified(memory, server)).outcomes
        assert await events(memory) == [
            ("insert", "3", "good"), ("update", "1", "mended"), ("delete", "2", None)
        ]  # fmt: skip

    taken(server, body)


def change_unseen(tables: Any, change: str) -> None:
    """Change the tickets, and lose what was recorded of it, whichever way."""
    tables.execute(f"{change}; DELETE FROM crdtmem.crdtmem_outbox")
    tables.execute("UPDATE crdtmem.crdtmem_takes SET lsn = pg_current_wal_lsn() WHERE decodes")


def test_verification_mends_what_changed_unseen_but_no_erased_row(
    server: Postgres, tables: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_ledger, "STEP_ROWS", 2)
    tables.execute(f"{PLAIN}; {FILLED}; INSERT INTO tickets VALUES (4, 'd')")

    async def body(memory: Memory, take: Take) -> None:
        await take(become="values")
        await memory.space("support").delete("4")
        change_unseen(tables, "DELETE FROM tickets WHERE id = 1")
        report = await verified(memory, server, "values")
        assert [one[:3] for one in report.differences] == [
            ("surplus", "1", "mended"), ("missing", "4", "kept")
        ]  # fmt: skip
        change_unseen(tables, "UPDATE tickets SET title = 'x' WHERE id = 2")
        change_unseen(tables, "INSERT INTO tickets VALUES (9, 'new')")
        report = await verified(memory, server, "values")
        assert [one[:2] for one in report.differences[:2]] == [("changed", "2"), ("missing", "9")]
        assert (report.compared, report.outcomes["mended"]) == (4, 2)
        held = {key: row["title"] for key, row in (await values(memory)).items()}
        assert held == {"2": "x", "3": "c", "9": "new"}

    taken(server, body)


def test_verification_takes_no_change_on_its_way_for_a_difference(
    server: Postgres, tables: Any
) -> None:
    tables.execute(f"{PLAIN}; {FILLED}")

    async def body(memory: Memory, take: Take) -> None:
        await take()
        change_unseen(tables, "UPDATE tickets SET title = 'unseen' WHERE id = 3")
        source, report = PostgresSource(server.url, "tickets", name="events"), VerificationReport()
        await source.begin()
        tables.execute("UPDATE tickets SET id = 5 WHERE id = 1")
        tables.execute("UPDATE tickets SET title = 'x' WHERE id = 2")
        with psycopg.connect(server.url) as running:
            running.execute("UPDATE tickets SET title = 'last' WHERE id = 3")
            await source.verify(report)
        await source.close()
        assert [one[:2] for one in report.differences] == [("changed", "3")]
        await take()
        assert (await events(memory))[3:] == [
            ("update", "3", "unseen"), ("delete", "1", None), ("insert", "5", "a"),
            ("update", "2", "x"), ("update", "3", "last"),
        ]  # fmt: skip

    taken(server, body)


@BY_TRIGGERS
def test_verification_with_many_mends_leaves_the_rest_to_pages(
    server: Postgres, tables: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_ledger, "STEP_ROWS", 1)
    monkeypatch.setattr(postgres_source, "_MENDS_BYTES", 1)
    tables.execute(PLAIN)

    async def body(memory: Memory, take: Take) -> None:
        await take()
        change_unseen(tables, FILLED)
        report = await verified(memory, server)
        assert any("the rest of the table" in one.detail for one in report.differences)
        assert [key for _, key, _ in await events(memory)] == ["1", "2", "3"]

    taken(server, body)


@BY_TRIGGERS
def test_triggers_neither_block_nor_abort_writers_when_the_outbox_fills(
    server: Postgres, tables: Any
) -> None:
    tables.execute(PLAIN)

    async def body(memory: Memory, take: Take) -> None:
        await take(become="values")
        tables.execute("UPDATE crdtmem.crdtmem_takes SET most_changes = 1200")
        with psycopg.connect(server.url) as one, psycopg.connect(server.url) as two:
            for writer in (one, two):
                writer.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
                writer.execute("SET lock_timeout = '10s'; SELECT 1")
            # As the bridge renews its lease.
            tables.execute("UPDATE crdtmem.crdtmem_takes SET held_until = now()")
            for writer, first in ((one, 0), (two, 100)):
                large = "SELECT %s + i, repeat('x', 50000) FROM generate_series(1, 20) AS i"
                writer.execute(f"INSERT INTO tickets {large}", [first])
        assert rows(tables, "SELECT count(*) < 30 FROM crdtmem.crdtmem_outbox") == [True]
        await take(become="values")
        assert len(await values(memory)) == 40

    taken(server, body)


@BY_TRIGGERS
def test_triggers_give_way_to_a_long_transaction(server: Postgres, tables: Any) -> None:
    tables.execute(PLAIN)

    async def body(memory: Memory, take: Take) -> None:
        with psycopg.connect(server.url) as writer:
            writer.execute(FILLED)
            with pytest.raises(Unreachable, match=r"keeps public\.tickets locked"):
                await taker_of(memory, server).run(once=True, give_up_s=0)
        await take()
        assert len(await events(memory)) == 3

    taken(server, body)


def dump(server: Postgres, tables: Any) -> list[str]:
    command = [str(server.programs / "pg_dump"), server.url]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    # The key of \restrict is random.
    slots = rows(tables, "SELECT slot_name::text FROM pg_replication_slots")
    return [line for line in lines if "restrict " not in line] + slots


@pytest.mark.parametrize("schema", ["", "CREATE SCHEMA crdtmem"])
def test_removal_leaves_the_database_as_it_was(server: Postgres, tables: Any, schema: str) -> None:
    tables.execute(f"{PARTED}; {FILLED}; {schema}")
    before = dump(server, tables)

    async def body(memory: Memory, take: Take) -> None:
        await take()
        await take(become="values")
        assert await taker_of(memory, server).remove()
        tables.execute("UPDATE tickets SET title = 'x' WHERE id = 1")
        await take(become="values")
        assert (await values(memory))["1"]["title"] == "x"
        tables.execute("DELETE FROM tickets; " + FILLED)
        await taker_of(memory, server, become="values").remove()

    taken(server, body)
    assert dump(server, tables) == before


def test_take_of_a_dropped_table_is_removed(server: Postgres, tables: Any) -> None:
    before = dump(server, tables)
    tables.execute(PLAIN)

    async def body(memory: Memory, take: Take) -> None:
        await take()
        tables.execute("DROP TABLE tickets")
        await taker_of(memory, server).remove()

    taken(server, body)
    assert dump(server, tables) == before


@BY_TRIGGERS
def test_role_that_owns_nothing_takes_and_deletes_no_hidden_row(
    server: Postgres, tables: Any
) -> None:
    tables.execute(f"""{PLAIN}; {FILLED}; DROP ROLE IF EXISTS guest; CREATE ROLE guest LOGIN;
        CREATE SCHEMA crdtmem AUTHORIZATION guest; GRANT USAGE ON SCHEMA public TO guest;
        GRANT SELECT, TRIGGER ON tickets TO guest""")
    before = dump(server, tables)

    async def body(memory: Memory, _: Take) -> None:
        def taker() -> Taker:
            source = PostgresSource(server.url_of("guest"), "tickets")
            return Taker(memory, source, Sink(("support",), "values"), "t")

        await taker().run(once=True)
        tables.execute("""ALTER TABLE tickets ENABLE ROW LEVEL SECURITY;
            CREATE POLICY few ON tickets USING (id = 1); DELETE FROM tickets WHERE id = 3""")
        verifier = taker()
        await verifier.run(verify=True)
        assert verifier.progress.differences == {"left": 1}
        assert sorted(await values(memory)) == ["1", "2"]
        await taker().remove()

    taken(server, body)
    tables.execute("""DROP POLICY few ON tickets; ALTER TABLE tickets DISABLE ROW LEVEL SECURITY;
        INSERT INTO tickets VALUES (3, 'c')""")
    assert dump(server, tables) == before
    tables.execute("DROP OWNED BY guest")
