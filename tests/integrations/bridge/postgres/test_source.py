"""Rows of a table become values, facts and events of a memory, each change once and in order."""

from __future__ import annotations

from typing import Any

import psycopg
import pytest

from crdtmem import ConfigError, Memory
from crdtmem.integrations.bridge.postgres import ledger as postgres_ledger
from crdtmem.integrations.bridge.postgres.source import PostgresSource
from crdtmem.integrations.bridge.sink import Sink
from crdtmem.integrations.bridge.taker import Taker
from tests.integrations.bridge.postgres.taking import (
    BY_TRIGGERS,
    Take,
    events,
    running,
    taken,
    taker_of,
)
from tests.support.postgres_server import Postgres, rows
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("way")


@pytest.fixture(autouse=True)
def tickets(tables: Any) -> None:
    tables.execute("CREATE TABLE tickets(id int PRIMARY KEY, title text)")


@pytest.mark.smoke
def test_rows_that_are_there_come_first_then_each_change(server: Postgres, tables: Any) -> None:
    async def body(memory: Memory, take: Take) -> None:
        tables.execute("INSERT INTO tickets SELECT i, 'old' FROM generate_series(1, 3) AS i")
        await take()
        tables.execute("INSERT INTO tickets VALUES (4, 'new')")
        tables.execute("UPDATE tickets SET title = 'changed' WHERE id = 1")
        tables.execute("UPDATE tickets SET title = 'changed' WHERE id = 1")
        tables.execute("UPDATE tickets SET id = 9 WHERE id = 2")
        tables.execute("DELETE FROM tickets WHERE id = 3")
        await take()
        await take()
        assert await events(memory) == [
            *[("insert", str(number), "old") for number in (1, 2, 3)],
            ("insert", "4", "new"), ("update", "1", "changed"),
            ("delete", "2", None), ("insert", "9", "old"), ("delete", "3", None),
        ]  # fmt: skip
        tables.execute("TRUNCATE tickets")
        await take()
        assert sorted(await events(memory))[1:4] == [("delete", key, None) for key in "234"]

    taken(server, body)
    assert rows(tables, "SELECT count(*) FROM crdtmem.crdtmem_outbox") == [0]


@pytest.mark.smoke
def test_rows_become_values_and_facts_of_their_keys(server: Postgres, tables: Any) -> None:
    columns = """a int, "b %" text, n numeric, PRIMARY KEY (a, "b %")"""
    tables.execute(f"""CREATE TABLE "Odd %s ""x"({columns})""")
    held = "(1, 'y/z', 12345678901234567890.5), (1, 'ä', 0.5)"
    tables.execute(f"""INSERT INTO "Odd %s ""x" VALUES {held}""")
    tables.execute("ALTER TABLE tickets ADD COLUMN tags text[], ADD COLUMN customer text")

    async def body(memory: Memory, take: Take) -> None:
        await take('"Odd %s ""x"', "values")
        support = memory.space("support")
        assert await support.get('[1, "y/z"]') == {
            "a": 1,
            "b %": "y/z",
            "n": "12345678901234567890.5",
        }
        assert await support.get('[1, "ä"]') == {"a": 1, "b %": "ä", "n": 0.5}
        tables.execute("INSERT INTO tickets VALUES (17, 'printer burns', '{hot}', 'ada')")
        await take(become="facts")
        (fact,) = (await support.facts.get_all(everybody=True)).facts
        assert fact.text == "title: printer burns; customer: ada"
        assert (fact.tags, fact.metadata["id"]) == (("hot",), 17)
        tables.execute("DELETE FROM tickets")
        await take(become="facts")
        assert not (await support.facts.get_all(everybody=True)).facts

    taken(server, body)


def test_changes_during_copy_count_once(
    server: Postgres, tables: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_ledger, "STEP_ROWS", 10)

    async def body(memory: Memory, take: Take) -> None:
        tables.execute("INSERT INTO tickets SELECT 2 * i, 'old' FROM generate_series(1, 50) AS i")
        source = PostgresSource(server.url, "tickets", name="events")
        await source.begin()
        await source.open(None)
        page = await source.next(wait=True)
        assert page is not None
        assert len(page.items) == 10
        # Before, at and behind what was copied.
        for number in (1, 2, 20, 21, 60, 61):
            tables.execute("DELETE FROM tickets WHERE id = %s", [number])
            tables.execute("INSERT INTO tickets VALUES (%s, 'new')", [number])
        await source.close()
        await take()
        found = await events(memory)
        assert len(found) == 50 + 1 + 2 + 2 + 1 + 0 + 1

    taken(server, body)


def test_changes_of_a_row_keep_order_of_commits(server: Postgres, tables: Any) -> None:
    async def body(memory: Memory, take: Take) -> None:
        tables.execute("INSERT INTO tickets VALUES (1, 'old'), (2, 'old')")
        async with running(taker_of(memory, server)) as taker:
            await eventually(lambda: taker.progress.written == 2, "copy")
            with psycopg.connect(server.url) as early, psycopg.connect(server.url) as late:
                early.execute("UPDATE tickets SET title = 'early' WHERE id = 2")
                late.execute("UPDATE tickets SET title = 'late' WHERE id = 1")
                late.commit()
                await eventually(lambda: taker.progress.written == 3, "first commit")
                early.execute("UPDATE tickets SET title = 'last' WHERE id = 1")
                early.commit()
            await eventually(lambda: taker.progress.written == 5, "second commit")
        assert (await events(memory))[2:] == [
            ("update", "1", "late"), ("update", "2", "early"), ("update", "1", "last")
        ]  # fmt: skip

    taken(server, body)


@BY_TRIGGERS
def test_outbox_has_a_limit_after_which_all_is_copied(server: Postgres, tables: Any) -> None:
    async def body(memory: Memory, take: Take) -> None:
        await take(become="values")
        tables.execute("UPDATE crdtmem.crdtmem_takes SET most_changes = 1500")
        for start in range(0, 9_000, 1_000):
            tables.execute(
                "INSERT INTO tickets SELECT i, 'x' FROM generate_series(%s::int, %s::int) AS i",
                [start, start + 999],
            )
        assert rows(tables, "SELECT count(*) < 4000 FROM crdtmem.crdtmem_outbox") == [True]
        await take(become="values")
        assert len(await memory.keys(("support",), "register")) == 9_000

    taken(server, body)


def test_recreated_table_is_copied_again(server: Postgres, tables: Any) -> None:
    async def body(memory: Memory, take: Take) -> None:
        tables.execute("INSERT INTO tickets VALUES (1, 'old')")
        await take(become="values")
        tables.execute("DROP TABLE tickets")
        tables.execute("CREATE TABLE tickets(id int PRIMARY KEY, title text)")
        tables.execute("INSERT INTO tickets VALUES (1, 'new')")
        await take(become="values")
        assert await memory.space("support").get("1") == {"id": 1, "title": "new"}

    taken(server, body)


def test_writers_of_the_table_need_no_rights_on_the_outbox(server: Postgres, tables: Any) -> None:
    tables.execute("DROP ROLE IF EXISTS clerk")
    tables.execute("CREATE ROLE clerk LOGIN")
    tables.execute("GRANT USAGE ON SCHEMA public TO clerk")
    tables.execute("GRANT INSERT ON tickets TO clerk")

    async def body(memory: Memory, take: Take) -> None:
        await take()
        with psycopg.connect(server.url_of("clerk"), autocommit=True) as clerk:
            clerk.execute("INSERT INTO tickets VALUES (1, 'new')")
        await take()
        assert await events(memory) == [("insert", "1", "new")]

    taken(server, body)
    tables.execute("DROP OWNED BY clerk")


def test_table_without_primary_key_is_refused(server: Postgres, tables: Any) -> None:
    tables.execute("CREATE TABLE loose(a int)")

    async def body(memory: Memory, take: Take) -> None:
        with pytest.raises(ConfigError, match="has no primary key"):
            await take("loose")
        with pytest.raises(ConfigError, match="no table 'absent'"):
            await take("absent")

    taken(server, body)


def test_memory_that_was_set_back_is_refused(server: Postgres, tables: Any) -> None:
    async def body(memory: Memory, take: Take) -> None:
        tables.execute("INSERT INTO tickets VALUES (1, 'old')")
        await take()
        tables.execute("UPDATE crdtmem.crdtmem_takes SET page = 7")
        with pytest.raises(ConfigError, match="choose another --name"):
            await take()

    taken(server, body)


def test_deleted_row_is_marked_by_a_column_of_its_key(server: Postgres, tables: Any) -> None:
    tables.execute("CREATE TABLE lists(mail text, name text, PRIMARY KEY (mail, name))")
    tables.execute("INSERT INTO lists VALUES ('wanda', 'ads')")

    async def body(memory: Memory, _: Take) -> None:
        for _step in range(2):
            sink = Sink(("support",), "events", "lists", about="mail")
            await Taker(memory, PostgresSource(server.url, "lists"), sink, "lists").run(once=True)
            tables.execute("DELETE FROM lists")
        found = (await memory.space("support").stream("lists").read()).events
        assert [(one.kind, one.about) for one in found] == [
            ("insert", ("wanda",)), ("delete", ("wanda",))
        ]  # fmt: skip

    taken(server, body)


@pytest.mark.smoke
@pytest.mark.parametrize("option", ["once", "verify"])
def test_taker_ends_after_its_backlog_although_the_table_never_rests(
    server: Postgres, tables: Any, monkeypatch: pytest.MonkeyPatch, option: str
) -> None:
    monkeypatch.setattr("crdtmem.integrations.bridge.postgres.source._PAGE", 2)
    acknowledge, later = PostgresSource.taken, iter(range(100, 140))

    async def write_meanwhile(source: PostgresSource, *arguments: str) -> None:
        await acknowledge(source, *arguments)
        tables.execute("INSERT INTO tickets VALUES (%s, 'later')", [next(later)])

    async def body(memory: Memory, take: Take) -> None:
        await take()
        monkeypatch.setattr(PostgresSource, "taken", write_meanwhile)
        for first in (1, 8):
            tables.execute(f"INSERT INTO tickets SELECT generate_series({first}, {first + 6})")
            await taker_of(memory, server).run(**{option: True})
            keys = {int(key) for _, key, _ in await events(memory)}
            assert keys >= set(range(1, first + 7))

    taken(server, body)


@pytest.mark.smoke
@pytest.mark.parametrize(("step_rows", "step_bytes"), [(3, 1 << 20), (100, 60)])
def test_first_copy_ends_and_updates_arrive_although_rows_keep_being_appended(
    server: Postgres, tables: Any, monkeypatch: pytest.MonkeyPatch, step_rows: int, step_bytes: int
) -> None:
    monkeypatch.setattr(postgres_ledger, "STEP_ROWS", step_rows)
    monkeypatch.setattr(postgres_ledger, "_STEP_BYTES", step_bytes)
    tables.execute("INSERT INTO tickets SELECT i, 'old' FROM generate_series(1, 7) AS i")
    acknowledge, later = PostgresSource.taken, iter(range(8, 40))

    async def write_meanwhile(source: PostgresSource, *arguments: str) -> None:
        await acknowledge(source, *arguments)
        tables.execute("INSERT INTO tickets VALUES (%s, 'later')", [next(later)])
        tables.execute("UPDATE tickets SET title = 'changed' WHERE id = 1")

    async def body(memory: Memory, take: Take) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(PostgresSource, "taken", write_meanwhile)
            await take()
            assert {int(key) for _, key, _ in await events(memory)} >= set(range(1, 8))
            await take()
            assert ("update", "1", "changed") in await events(memory)
        await take()
        inserted = [int(key) for kind, key, _ in await events(memory) if kind == "insert"]
        assert inserted == rows(tables, "SELECT id FROM tickets ORDER BY id")

    taken(server, body)


@pytest.mark.smoke
def test_listing_of_rows_ends_although_rows_keep_being_appended(
    server: Postgres, tables: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("crdtmem.integrations.bridge.postgres.source._PAGE", 4)
    tables.execute("INSERT INTO tickets SELECT generate_series(1, 3)")

    async def body(memory: Memory, take: Take) -> None:
        await take()
        source, keys, later = PostgresSource(server.url, "tickets"), [], iter(range(4, 40))
        try:
            await source.begin()
            async for item in source.rows():
                keys.append(item.key)
                tables.execute("INSERT INTO tickets VALUES (%s)", [next(later)])
        finally:
            await source.close()
        assert keys == ["1", "2", "3"]

    taken(server, body)
