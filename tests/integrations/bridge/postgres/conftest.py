"""One server for all tests of a process, and an empty schema for each of them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from tests.support.postgres_server import Postgres, rows
from tests.support.waiting import wait_until


@pytest.fixture(scope="session")
def server() -> Iterator[Postgres]:
    """Yield a running server."""
    with Postgres("wal_level=logical") as running:
        yield running


@pytest.fixture
def tables(server: Postgres) -> Iterator[Any]:
    """Yield a connection to the server, without the schemas of earlier tests."""
    with psycopg.connect(server.url, autocommit=True) as connection:
        for schema in ("crdtmem", "other", "public"):
            connection.execute(f"DROP SCHEMA IF EXISTS {schema} CASCADE")
        connection.execute("CREATE SCHEMA public")
        yield connection


@pytest.fixture(params=["triggers", "decoding"])
def way(request: pytest.FixtureRequest, tables: Any) -> Iterator[str]:
    """Yield how takes record changes: they decode only if the server limits the WAL of slots."""

    def limit(size: str) -> None:
        tables.execute(f"ALTER SYSTEM SET max_slot_wal_keep_size = '{size}'")
        tables.execute("SELECT pg_reload_conf()")
        wait_until(lambda: rows(tables, "SHOW max_slot_wal_keep_size") == [size], "reload")

    if request.param == "decoding":
        limit("1GB")
    yield request.param
    limit("-1")
    wait_until(lambda: not rows(tables, "SELECT 1 FROM pg_replication_slots WHERE active"), "end")
    tables.execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
