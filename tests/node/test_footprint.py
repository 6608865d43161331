"""What a node says of its disk and its memory: by kind, and when the disk is full."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory, connect
from crdtmem.crdt.text.counted import growth_text, kinds_text
from crdtmem.node import footprint
from crdtmem.node.footprint import Footprint, Growth
from crdtmem.node.health.metrics import Exposition
from crdtmem.store.sqlite import sizes
from tests.support.serving import Served, run

_HOUR_US = 3_600_000_000
_MIB = 1 << 20


def test_growth_is_that_of_the_last_day_and_passes_over_a_peak() -> None:
    growth = Growth()
    growth.note(5, 0)
    growth.note(900, 59_000_000)
    assert growth.bytes_per_day is None
    for hour in range(1, 49):
        growth.note(hour * _MIB + (500 * _MIB if hour == 48 else 0), hour * _HOUR_US)
    assert growth.bytes_per_day == 24 * _MIB
    for hour in range(49, 74):
        growth.note(48 * _MIB, hour * _HOUR_US)
    assert growth.bytes_per_day == 0


async def _fill(memory: Any) -> None:
    team = memory.space("team")
    for turn in range(6):
        async with memory.transaction() as writes:
            for number in range(100):
                await writes.space("team").put(f"key {number}", f"{turn} {number} " * 200)
                await writes.space("team").stream("calls").publish(f"{turn} {number} " * 100)
    await team.tasks.add("open")


def test_kinds_of_a_sqlite_store_are_near_the_pages_of_its_tables(tmp_path: Path) -> None:
    async def measured() -> dict[str, int]:
        async with Memory.open(tmp_path / "a.db") as memory:
            await _fill(memory)
            runtime = memory.runtime
            await runtime.perform(runtime.checkpointer.checkpoint_when_free())
            # In one call, since the files grow when an idle store moves its WAL into the database.
            store = runtime.store
            found, total = await runtime.in_store(lambda: (store.sizes(), store.size_bytes()))
            assert sum(found.values()) == total
            return found

    found = asyncio.run(measured())
    with closing(sqlite3.connect(tmp_path / "a.db")) as database:
        for kind, table in (("history", "log"), ("checkpoints", "chunk"), ("events", "event")):
            asked = f"SELECT sum(length(data)) FROM {table}"
            assert 1 <= found[kind] / database.execute(asked).fetchone()[0] < 1.7, (kind, found)


@pytest.mark.sampled
@pytest.mark.parametrize("runs", [1, 3, 40])
def test_sample_of_a_table_passes_over_the_gaps_between_its_keys(runs: int) -> None:
    class Database:
        def rows(self, sql: str, parameters: Any = ()) -> Any:
            found = connection.execute(sql, parameters).fetchall()
            read.append(found[0][0] if "count(" in sql else 1)
            return found

        def value(self, sql: str, parameters: Any = ()) -> Any:
            return self.rows(sql, parameters)[0][0]

    read: list[int] = []
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("CREATE TABLE event(position INTEGER PRIMARY KEY, data BLOB)")
        keys = [((run << 32) + at,) for run in range(runs) for at in range(1, 40_000 // runs + 1)]
        connection.executemany("INSERT INTO event VALUES (?, zeroblob(100))", keys)
        estimate = sizes._table_bytes(Database(), "event", "position", 0)
    assert estimate == pytest.approx(100 * len(keys), rel=0.02)
    assert sum(read) < 4_000


@pytest.mark.slow
def test_days_until_full_follow_from_the_growth_and_the_free_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with Memory.open(tmp_path / "a.db") as memory:
            watched, used = Footprint(memory), []
            for hour in (0, 12):
                monkeypatch.setattr(footprint, "elapsed_us", lambda hour=hour: hour * _HOUR_US)
                await _fill(memory)
                await watched.measure()
                watched.note_growth()
                disk = watched.as_value()["disk"]
                used.append(sum(disk.values()) - disk["reusable"] - disk["write_ahead_log"])
            rate = 2 * (used[1] - used[0])
            assert rate > _MIB
            assert watched.as_value()["days_until_full"] is None
            watched.free_bytes = 30 * rate - disk["reusable"]
            found = watched.as_value()
            assert (found["growth_bytes_per_day"], found["days_until_full"]) == (rate, 30)
            assert growth_text(found).endswith("a day, full in 30 days at this rate")

    asyncio.run(scenario())


@pytest.mark.slow
def test_status_metrics_and_console_name_what_a_node_holds(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            await _fill(owner)
            status = await owner.call("status", (True,))
        disk, memory = status["footprint"]["disk"], status["footprint"]["memory"]
        assert disk["history"] > disk["events"] > 200_000
        assert 120_000 < memory["tables"] < 250_000
        assert min(memory["tasks"], memory["operation_ids"], memory["other"]) > 0
        assert kinds_text(memory).startswith("other ")
        metrics = Exposition(served.node).text("")[0].decode()
        assert f'crdtmem_disk_held_bytes{{kind="events"}} {float(disk["events"])}' in metrics
        assert 'crdtmem_memory_held_bytes{kind="operation_ids"}' in metrics
        page = await served.ask("GET", "/cluster", None, {"Accept": "text/html"})
        assert "operation ids" in str(page.value)

    run(tmp_path, scene, store=f"sqlite:///{tmp_path}/node.db")
