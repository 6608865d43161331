"""Handles that give keys a lifetime, prolong them, and pop the last entry of a log."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem import SyncMemory
from crdtmem.api.session import MemoryBase
from crdtmem.api.space import Space
from crdtmem.client.client import connect
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue
from crdtmem.memory.memory import Memory
from crdtmem.replica.transaction import Committed
from tests.support.memories import fresh_url, with_memory
from tests.support.served_memory import play, served

HOUR_MS = 3_600_000


@pytest.mark.parametrize(
    ("datatype", "name", "first", "second"),
    [
        ("set", "add", ["a"], ["b"]),
        ("set", "update", [["a"]], [["b"]]),
        ("map", "set", ["a", 1], ["b", 2]),
        ("map", "update", [{"a": 1}], [{"b": 2}]),
        ("log", "append", [1], [2]),
        ("log", "extend", [[1]], [[2]]),
    ],
)
def test_write_renews_entries_of_its_lifetime_and_prolong_reaches_all(
    datatype: str, name: str, first: list[Any], second: list[Any]
) -> None:
    with SyncMemory.open("memory:") as memory:
        handle: Any = memory.space("team").handle(datatype, "k")
        getattr(handle, name)(*first, ttl_ms=HOUR_MS)
        getattr(handle, name)(*second, ttl_ms=HOUR_MS * (2 if datatype == "log" else 1))
        ends = {sibling.expires_at_us for sibling in handle.read().siblings}
        assert len(ends) == 1
        handle.prolong(ttl_ms=3 * HOUR_MS)
        (later,) = {sibling.expires_at_us for sibling in handle.read().siblings}
        assert later > max(ends)


def test_expiring_writes_of_a_transaction_expire_together() -> None:
    """A stamp for each write made a transaction of 10,000 hold up other writes for 200 ms."""

    async def body(memory: Memory) -> None:
        async with memory.transaction() as transaction:
            team = transaction.space("team")
            for number in range(300):
                team.put(f"k{number}", number, ttl_ms=HOUR_MS)
                team.set("members").add(f"m{number}", ttl_ms=HOUR_MS)
        committed = transaction.committed
        assert committed is not None
        # Each result is the dot of one write; the prolongation of the set has none.
        assert len(committed.results) == 600
        readings = [await memory.space("team").register(f"k{number}").read() for number in (0, 299)]
        readings.append(await memory.space("team").set("members").read())
        assert len({entry[2].expires_at_us for one in readings for entry in one.entries}) == 1

    with_memory(fresh_url(), body)


def test_lifetimes_of_a_transaction_count_from_its_stamp() -> None:
    async def body(memory: Memory) -> None:
        async with memory.transaction() as transaction:
            team = transaction.space("team")
            for number in range(100):
                team.put(f"long {number}", 1, ttl_ms=HOUR_MS)
                team.put(f"longer {number}", 1, ttl_ms=2 * HOUR_MS)
        for key, ttl_ms in ("long 0", HOUR_MS), ("long 99", HOUR_MS), ("longer 7", 2 * HOUR_MS):
            (entry,) = (await memory.space("team").register(key).read()).siblings
            assert entry.expires_at_us == entry.physical_us + ttl_ms * 1_000

    with_memory(fresh_url(), body)


def _add_and_delete(team: Space[None]) -> None:
    team.set("k").add("gone", ttl_ms=2 * HOUR_MS)
    team.set("k").delete()


EARLIER: dict[str, Any] = {
    "an empty update": lambda team: team.set("k").update([], ttl_ms=2 * HOUR_MS),
    "a delete": _add_and_delete,
    "the same lifetime": lambda team: team.set("k").add("first", ttl_ms=2 * HOUR_MS),
}


@pytest.mark.parametrize("earlier", EARLIER)
def test_write_with_ttl_prolongs_key_whatever_its_transaction_did_before(earlier: str) -> None:
    async def body(memory: Memory) -> None:
        async with memory.transaction() as transaction:
            EARLIER[earlier](transaction.space("team"))
            transaction.space("team").set("k").add("a", ttl_ms=2 * HOUR_MS)
        written = await memory.space("team").set("k").add("b", ttl_ms=2 * HOUR_MS)
        assert len(written.results) == 1
        reading = await memory.space("team").set("k").read()
        assert len({sibling.expires_at_us for sibling in reading.siblings}) == 1

    with_memory(fresh_url(), body)


def test_ttl_must_be_positive_number() -> None:
    with SyncMemory.open("memory:") as memory:
        for wrong in (0, -1, 1.5, "1h", None):
            with pytest.raises(InvalidValue, match="ttl_ms must be"):
                memory.space("team").register("k").prolong(ttl_ms=wrong)  # type: ignore[arg-type]


async def pop_at_once(memory: MemoryBase, size: int) -> None:
    """Let more tasks pop than there are entries; each entry is returned once."""
    log = memory.space("team").log("items")
    await log.extend(range(size))
    popped = await asyncio.gather(*[log.pop("none") for _ in range(size + 3)])
    assert sorted(value for value in popped if value != "none") == list(range(size))
    assert popped.count("none") == 3
    assert await log.get() == []


@pytest.mark.sampled
@pytest.mark.parametrize("size", [20, 1_500])
def test_concurrent_pops_never_return_same_entry(size: int) -> None:
    with_memory(fresh_url(), lambda memory: pop_at_once(memory, size))


def test_pops_of_client_and_value_of_repeated_one(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served("unix", tmp_path) as here, await connect(here.url) as client:
            await pop_at_once(client, 20)
            log = client.space("team").log("items")
            await log.extend(["first", "last"])
            done = await log._do("pop", ())

            async def answer_lost() -> Committed:
                return Committed(Context(), [], done.first, done.count, repeated=True)

            assert await log._popped(answer_lost(), None) == "last"

    play(scenario)


def test_pop_removes_last_entry_even_within_open_transaction() -> None:
    async def body(memory: Memory) -> None:
        await memory.space("team").log("items").extend([1, 2])
        async with memory.transaction() as both:
            log = both.space("team").log("items")
            log.append(3)
            log.pop()
            log.pop()
        assert both.committed is not None
        assert both.committed.results[1:] == [[3], [2]]
        assert await memory.space("team").log("items").get() == [1]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize(
    ("datatype", "write", "value"), [("register", "set", 1), ("set", "add", "a")]
)
def test_prolongation_is_no_version_and_keeps_key_among_selected(
    datatype: str, write: str, value: Any
) -> None:
    with SyncMemory.open("memory:") as memory:
        handle: Any = memory.space("team").handle(datatype, "k")
        getattr(handle, write)(value, ttl_ms=HOUR_MS)
        handle.prolong(ttl_ms=2 * HOUR_MS)
        assert len(handle.history().versions) == 1
        assert [item.key for item in memory.select(("team",), datatype=datatype).items] == ["k"]
