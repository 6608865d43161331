"""Nothing is missing and nothing twice after crashes of bridge, node and server, each way."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import psycopg
import pytest

from tests.integrations.bridge.crashes import (
    COUNT,
    Bridge,
    crash_often,
    dots_of,
    events_of,
    node_in,
    write_while_crashing,
)
from tests.support.cluster import make_cluster
from tests.support.postgres_server import Postgres, rows
from tests.support.waiting import wait_until


@pytest.mark.timeout(600)
def test_tables_have_each_change_once_after_crashes(tmp_path: Path) -> None:
    with Postgres() as server, node_in(tmp_path) as node:
        with Bridge(node, server.url) as bridge:
            write_while_crashing(node, [bridge, node, server])
        with psycopg.connect(server.url) as tables:
            values = rows(tables, "SELECT key, value FROM crdtmem.crdtmem_values")
            dots = rows(tables, "SELECT dot FROM crdtmem.crdtmem_events")
        assert sorted(values) == sorted((f"k{one}", one) for one in range(COUNT))
        assert sorted(dots) == sorted(dots_of(node))


@pytest.mark.timeout(600)
@pytest.mark.parametrize("wal_level", ["replica", "logical"])
def test_memory_has_each_row_once_after_crashes(tmp_path: Path, wal_level: str) -> None:
    settings = f"wal_level={wal_level}", "max_slot_wal_keep_size=1GB"
    with Postgres(*settings) as server, node_in(tmp_path) as node:
        with psycopg.connect(server.url) as tables:
            tables.execute("CREATE TABLE jobs(id int PRIMARY KEY)")

        def write(numbers: range) -> None:
            def is_written() -> bool:
                try:
                    with psycopg.connect(server.url) as tables:
                        # The transaction before a crash may have been committed.
                        sql = "INSERT INTO jobs SELECT unnest(%s::int[]) ON CONFLICT DO NOTHING"
                        tables.execute(sql, [list(numbers)])
                except psycopg.OperationalError:
                    return False
                return True

            wait_until(is_written, "answer of the server")

        with Bridge(node, server.url, "--take=jobs", "--as=events", "--space=team") as bridge:
            crash_often([bridge, node, server], write)
        keys = [int(event.key) for event in events_of(node, "team", "jobs")]
        assert sorted(keys) == list(range(COUNT))


def test_takers_at_two_nodes_take_each_row_once(tmp_path: Path) -> None:
    nodes = make_cluster(tmp_path, ("eu", "us"))
    with Postgres() as server, nodes[0], nodes[1], psycopg.connect(server.url) as tables:
        tables.autocommit = True
        tables.execute("CREATE TABLE jobs(id int PRIMARY KEY)")
        asked = "--take=jobs", "--as=events", "--space=team"
        bridges = [Bridge(node, server.url, *asked) for node in nodes]
        left = "SELECT count(*) FROM crdtmem.crdtmem_outbox"
        count = 0

        def insert_until(holds: Callable[[], bool], what: str) -> None:
            nonlocal count

            def is_done() -> bool:
                nonlocal count
                count += 1
                tables.execute("INSERT INTO jobs VALUES (%s)", [count])
                return holds()

            wait_until(is_done, what)

        holder = "SELECT holder FROM crdtmem.crdtmem_takes WHERE holder <> '' AND page > 5"

        def is_held() -> bool:
            there = rows(tables, "SELECT to_regclass('crdtmem.crdtmem_takes') IS NOT NULL")
            return there == [True] and rows(tables, holder) != []

        try:
            bridges[0].start()
            insert_until(is_held, "first taker")
            first = rows(tables, holder)
            bridges[1].start()
            bridges[0].kill()
            insert_until(lambda: rows(tables, holder) != first, "second taker")
            wait_until(lambda: rows(tables, left) == [0], "rest")
        finally:
            for bridge in bridges:
                bridge.kill()
        keys = [int(event.key) for event in events_of(nodes[0], "team", "jobs")]
        assert sorted(keys) == list(range(1, count + 1))
