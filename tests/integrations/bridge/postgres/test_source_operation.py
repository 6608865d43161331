"""A take on a server that is busy, loses rights or is upgraded; its application always goes on."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

from crdtmem import ConfigError, Memory, SyncMemory
from crdtmem.integrations.bridge.postgres import slot
from crdtmem.integrations.bridge.postgres.source import PostgresSource
from crdtmem.integrations.bridge.sink import Sink
from crdtmem.integrations.bridge.taker import Taker
from tests.compatibility.released_node import unpacked
from tests.integrations.bridge.postgres.random_migrations import WAYS, run_trial
from tests.integrations.bridge.postgres.taking import events, running
from tests.support.capabilities import needs
from tests.support.depth import deep
from tests.support.memories import fresh_url, with_memory
from tests.support.postgres_server import DECODING, USER, Postgres, rows
from tests.support.waiting import eventually

DECODES = "SELECT decodes FROM crdtmem.crdtmem_takes"
SLOTS = "SELECT plugin::text FROM pg_replication_slots"


@pytest.fixture
def own() -> Iterator[Postgres]:
    """Yield a server on which the role ``bridge`` owns a table, and may decode."""
    with Postgres(*DECODING, "logical_decoding_work_mem=64kB") as server:
        with psycopg.connect(server.url) as admin:
            admin.execute("""CREATE ROLE bridge LOGIN REPLICATION;
                GRANT CREATE ON DATABASE postgres TO bridge;
                CREATE TABLE tickets(id int PRIMARY KEY, title text, body text);
                ALTER TABLE tickets OWNER TO bridge; INSERT INTO tickets VALUES (1, 'old')""")
        yield server


@pytest.fixture
def admin(own: Postgres) -> Iterator[Any]:
    with psycopg.connect(own.url, autocommit=True) as connection:
        yield connection


def taker(memory: Memory, server: Postgres, **options: Any) -> Taker:
    source = PostgresSource(server.url_of("bridge"), "tickets", **options)
    return Taker(memory, source, Sink(("support",), "events", "tickets"), "memory tickets")


async def titles_after_take(memory: Memory, server: Postgres, **options: Any) -> list[str]:
    await taker(memory, server, **options).run(once=True)
    return [title for _, _, title in await events(memory)]


@pytest.mark.timeout(deep(600))
@pytest.mark.parametrize("way", WAYS)
def test_random_migrations_neither_fail_nor_falsify(
    own: Postgres, way: str, tmp_path: Path
) -> None:
    for seed in range(deep(2)):
        counts = run_trial(own, way, seed, tmp_path, 100)
        assert counts["migrations"]
        assert counts["changes looked for"]


@pytest.mark.smoke
@pytest.mark.parametrize("decode", [True, False], ids=WAYS[::-1])
def test_application_migrates_and_writes_beside_a_stopped_take(
    own: Postgres, admin: Any, decode: bool
) -> None:
    async def body(memory: Memory) -> None:
        await titles_after_take(memory, own, decode=decode)
        assert rows(admin, DECODES) == [decode]
        for migration in (
            "REPLICA IDENTITY FULL, ADD twice int GENERATED ALWAYS AS (2 * id) STORED",
            "REPLICA IDENTITY DEFAULT, DROP CONSTRAINT tickets_pkey",
            "SET UNLOGGED",
            "SET LOGGED, ADD PRIMARY KEY (id)",
        ):
            admin.execute(f"ALTER TABLE tickets {migration}")
            admin.execute("UPDATE tickets SET title = title || '!'")
        assert (await titles_after_take(memory, own, decode=decode))[-1] == "old!!!!"

    with_memory(fresh_url(), body)


@pytest.mark.parametrize(
    "harm",
    [
        "DROP TABLE crdtmem.crdtmem_outbox",
        "ALTER SCHEMA crdtmem RENAME TO other",
        "REVOKE ALL ON crdtmem.crdtmem_outbox FROM bridge",
    ],
)
def test_triggers_warn_and_let_writes_pass_without_their_outbox(
    own: Postgres, admin: Any, harm: str
) -> None:
    with_memory(fresh_url(), lambda memory: titles_after_take(memory, own, decode=False))
    warnings = []
    admin.add_notice_handler(lambda notice: warnings.append(notice.message_primary))
    admin.execute(f"UPDATE tickets SET title = 'before'; {harm}; UPDATE tickets SET title = 'new'")
    assert [one[:33] for one in warnings] == ["crdtmem cannot record this change"]


def test_change_that_missed_a_closed_outbox_is_found_once_that_opens(
    own: Postgres, admin: Any
) -> None:
    async def body(memory: Memory) -> None:
        await titles_after_take(memory, own, decode=False)
        admin.execute("""REVOKE ALL ON crdtmem.crdtmem_outbox FROM bridge;
            UPDATE tickets SET title = 'new'; GRANT ALL ON crdtmem.crdtmem_outbox TO bridge""")
        assert await titles_after_take(memory, own, decode=False) == ["old", "new"]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("decode", [True, False])
@pytest.mark.parametrize("table", ["outbox", "ledger", "gaps"])
def test_take_that_has_lost_a_table_says_so_and_can_be_removed(
    own: Postgres, admin: Any, decode: bool, table: str, tmp_path: Path
) -> None:
    def bridge(option: str) -> subprocess.CompletedProcess[str]:
        given = own.url_of("bridge", "postgres"), "--take=tickets", "--as=values", "--space=shop"
        command = [sys.executable, "-m", "crdtmem", "bridge", *given, f"--node={store}", option]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    SyncMemory.open(store := f"sqlite:///{tmp_path}/memory.db").close()
    admin.execute(f"ALTER ROLE bridge {'' if decode else 'NO'}REPLICATION")
    assert bridge("--once").returncode == 0
    admin.execute(f"DROP TABLE crdtmem.crdtmem_{table}; UPDATE tickets SET title = 'new'")
    assert "--remove" in bridge("--once").stderr
    assert (removed := bridge("--remove")).returncode == 0, removed
    assert (
        rows(admin, f"{SLOTS} UNION SELECT tgname FROM pg_trigger WHERE tgname ~ 'crdtmem'") == []
    )
    assert rows(admin, "SELECT to_regnamespace('crdtmem')") == [None]


@pytest.mark.parametrize("decode", [True, False])
def test_row_whose_virtual_column_fails_stops_the_take_until_it_is_corrected(
    own: Postgres, admin: Any, decode: bool
) -> None:
    async def body(memory: Memory) -> None:
        await titles_after_take(memory, own, decode=decode)
        admin.execute("ALTER TABLE tickets ADD share int GENERATED ALWAYS AS (9 / id) VIRTUAL")
        admin.execute("INSERT INTO tickets VALUES (0, 'zero')")
        with pytest.raises(ConfigError, match=r"cannot be read: division by zero.*virtual"):
            await titles_after_take(memory, own, decode=decode)
        admin.execute("UPDATE tickets SET id = 3 WHERE id = 0")
        assert "zero" in await titles_after_take(memory, own, decode=decode)

    with_memory(fresh_url(), body)


def test_trigger_function_records_nothing_for_another_table(own: Postgres, admin: Any) -> None:
    async def body(memory: Memory) -> None:
        await titles_after_take(memory, own, decode=False)
        (name,) = rows(admin, "SELECT trigger_name FROM crdtmem.crdtmem_takes")
        admin.execute(f"""CREATE TABLE forged(LIKE tickets);
            CREATE TRIGGER {name} AFTER INSERT ON forged FOR EACH ROW
                EXECUTE FUNCTION crdtmem.crdtmem_take('memory public.tickets', 'id');
            INSERT INTO forged VALUES (2, 'forged')""")
        assert await titles_after_take(memory, own) == ["old"]

    with_memory(fresh_url(), body)


def test_serializable_writers_do_not_conflict_by_a_full_outbox(own: Postgres, admin: Any) -> None:
    with_memory(fresh_url(), lambda memory: titles_after_take(memory, own, decode=False))
    admin.execute("UPDATE crdtmem.crdtmem_takes SET most_changes = -1")
    with psycopg.connect(own.url) as first, psycopg.connect(own.url) as second:
        for number, writer in enumerate((first, second), 2):
            writer.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
            writer.execute(f"INSERT INTO tickets VALUES ({number})")
    assert rows(admin, "SELECT count(*) FROM tickets") == [3]


@pytest.mark.parametrize("waits", [True, False])
def test_take_begins_beside_an_open_transaction(
    own: Postgres, admin: Any, waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slot, "_CREATION_S", 600 if waits else 1)
    admin.execute("ALTER ROLE bridge SET lock_timeout = '100ms'")
    waiting = """SELECT 1 FROM pg_stat_activity
        WHERE wait_event = 'transactionid' AND query_start < now() - interval '1 s'"""

    async def body(memory: Memory) -> None:
        with psycopg.connect(own.url) as job:
            job.execute("SELECT pg_current_xact_id()")
            taking = asyncio.ensure_future(titles_after_take(memory, own))
            await eventually(lambda: rows(admin, waiting) if waits else taking.done(), "the wait")
        assert await taking == ["old"]
        assert (rows(admin, DECODES), len(rows(admin, SLOTS))) == ([waits], waits)

    with_memory(fresh_url(), body)


def test_open_transaction_is_decoded_once(own: Postgres, admin: Any) -> None:
    admin.execute("CREATE TABLE clicks(n int)")
    spilled = "SELECT spill_bytes FROM pg_stat_replication_slots"

    async def body(memory: Memory) -> None:
        async with running(taker(memory, own)) as working:
            await eventually(lambda: working.progress.written == 1, "copy")
            with psycopg.connect(own.url) as job:
                job.execute("INSERT INTO clicks SELECT generate_series(1, 10000)")
                for number in range(2, 8):
                    admin.execute(f"INSERT INTO tickets VALUES ({number})")
                    await eventually(lambda n=number: working.progress.written == n, "change")
                await eventually(lambda: rows(admin, spilled)[0], "statistics")
                # A change takes about 130 bytes there.
                assert 1_000_000 < rows(admin, spilled)[0] < 2_000_000

    with_memory(fresh_url(), body)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("ALTER ROLE bridge NOREPLICATION", "An administrator has to run: SELECT pg_drop_repl"),
        ("ALTER SYSTEM SET synchronous_standby_names = '*'", "commits would wait for the bridge"),
        ("ALTER SYSTEM SET max_wal_senders = 0", "the connection for replication fails"),
    ],
)
def test_take_turns_to_triggers_and_can_be_removed(
    own: Postgres, change: str, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def body(memory: Memory) -> None:
        await titles_after_take(memory, own)
        with psycopg.connect(own.url, autocommit=True) as admin:
            for statement in ("ALTER SYSTEM SET synchronous_commit = local", change):
                admin.execute(statement)
            admin.execute("INSERT INTO tickets VALUES (2, 'new')")
        own.kill()
        own.start()
        assert await titles_after_take(memory, own) == ["old", "new"]
        assert reason in caplog.text
        if "ROLE" in change:
            with pytest.raises(ConfigError, match="goes on retaining WAL") as refusal:
                await taker(memory, own).remove()
            with psycopg.connect(own.url, autocommit=True) as admin:
                admin.execute(refusal.value.hint.partition(" run ")[2].partition(";")[0])
        assert "the schema crdtmem" in await taker(memory, own).remove()
        with psycopg.connect(own.url) as admin:
            assert not rows(admin, SLOTS)

    with_memory(fresh_url(), body)


def test_take_names_the_right_that_its_triggers_lack(own: Postgres, admin: Any) -> None:
    async def body(memory: Memory) -> None:
        await titles_after_take(memory, own)
        admin.execute("ALTER TABLE tickets OWNER TO test; GRANT SELECT ON tickets TO bridge")
        with pytest.raises(ConfigError, match="needs triggers, since the role does not own"):
            await titles_after_take(memory, own)
        assert "the schema crdtmem" in await taker(memory, own).remove()
        assert not rows(admin, SLOTS)

    with_memory(fresh_url(), body)


def test_server_is_upgraded_after_a_take_has_caught_up(own: Postgres, caplog: Any) -> None:
    def run(program: str, *arguments: Any) -> None:
        command = [own.programs / program, *arguments]
        done = subprocess.run(command, user=USER, cwd=own.folder, capture_output=True, check=False)
        assert not done.returncode, done.stdout + done.stderr

    async def body(memory: Memory) -> None:
        await titles_after_take(memory, own)
        with psycopg.connect(own.url) as admin:
            admin.execute("INSERT INTO tickets VALUES (2, 'before')")
        await titles_after_take(memory, own)
        await titles_after_take(memory, own)
        assert "compared" not in caplog.text
        run("pg_ctl", "stop", "-D", "data")
        own.kill()
        run("initdb", "-D", "new", "--auth=trust", "-EUTF8", "--locale=C.UTF-8", "-N", "-Utest")
        both = "-c wal_level=logical"
        folders = "-b", own.programs, "-B", own.programs, "-d", "data", "-D", "new"
        run("pg_upgrade", *folders, "-U", "test", "-o", both, "-O", both)
        (own.folder / "data").rename(own.folder / "old")
        (own.folder / "new").rename(own.folder / "data")
        own.start()
        with psycopg.connect(own.url) as admin:
            admin.execute("INSERT INTO tickets VALUES (3, 'after')")
        assert await titles_after_take(memory, own) == ["old", "before", "after"]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("way", WAYS)
def test_take_of_0_4_0_goes_on_without_its_publication_and_loses_no_change(
    own: Postgres, admin: Any, way: str, tmp_path: Path
) -> None:
    needs("releases")
    store, long = f"sqlite:///{tmp_path}/store.db", "(SELECT string_agg(md5(i::text), '') "
    admin.execute(f"UPDATE tickets SET body = {long} FROM generate_series(1, 300) AS i)")
    admin.execute("ALTER ROLE bridge NOREPLICATION" if way == "triggers" else "SELECT")
    released = unpacked("0.4.0", tmp_path / "program")
    opening = f"import crdtmem; crdtmem.SyncMemory.open('{store}').close()"
    bridge = ["-m", "crdtmem", "bridge", own.url_of("bridge"), "--take=tickets", "--as=events"]
    for command in (["-c", opening], [*bridge, "--space=support", f"--node={store}", "--once"]):
        subprocess.run([sys.executable, *command], env=released, cwd=tmp_path, check=True)
    assert rows(admin, SLOTS) == ["pgoutput"] * (way == "decoding")
    for title in ("first", "second"):
        admin.execute(f"UPDATE tickets SET title = '{title}'")

    async def body(memory: Memory) -> None:
        assert await titles_after_take(memory, own) == ["old", "first", "second"]
        admin.execute("UPDATE tickets SET title = 'third'")
        assert (await titles_after_take(memory, own))[3:] == ["third"]

    with_memory(store, body)
    assert rows(admin, SLOTS) == ["test_decoding"] * (way == "decoding")
    assert not rows(admin, "SELECT pubname FROM pg_publication")
