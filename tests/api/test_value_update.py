"""``Space.update`` loses no update at one node, and merges across regions like a put."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from crdtmem import ConditionFailed, InvalidValue, Memory, SyncMemory, connect
from crdtmem.testing import Regions
from tests.support.memories import fresh_url, with_memory
from tests.support.served_memory import play, served


def increment(count: int) -> int:
    return count + 1


def test_tasks_lose_no_update() -> None:
    async def slowly(count: int) -> int:
        await asyncio.sleep(0)
        return count + 1

    async def body(memory: Memory) -> None:
        space = memory.space("team")
        updates = [space.update("n", one, default=0) for one in [increment, slowly] * 15]
        assert sorted(await asyncio.gather(*updates)) == [*range(1, 31)]
        assert await space.get("n") == 30

    with_memory(fresh_url(), body)


def test_clients_of_one_node_lose_no_update(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with (
            served("unix", tmp_path) as here,
            await connect(here.url) as one,
            await connect(here.url) as other,
        ):
            spaces = [client.space("team") for client in (one, other)] * 10
            await asyncio.gather(*[space.update("n", increment, 0) for space in spaces])
            assert await spaces[0].get("n") == 20

    play(scenario)


def test_threads_lose_no_update_and_call_the_function_themselves() -> None:
    with SyncMemory.open("memory:") as memory, ThreadPoolExecutor(8) as threads:
        space = memory.space("team")

        def append(number: int) -> None:
            caller = threading.current_thread()

            def appended(numbers: list[int]) -> list[int]:
                assert threading.current_thread() is caller
                numbers.append(number)
                return numbers

            space.update("numbers", appended, default=empty)

        empty: list[int] = []
        list(threads.map(append, range(40)))
        assert (sorted(space.get("numbers")), empty) == ([*range(40)], [])


_PROCESS = """
import sys
from crdtmem import Shared
with Shared(sys.argv[1]) as shared:
    for _ in range(50):
        shared.run(lambda memory: memory.space("team").update("n", lambda n: n + 1, default=0))
"""


@pytest.mark.slow
def test_processes_that_share_a_store_lose_no_update(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/a.db"
    processes = [subprocess.Popen([sys.executable, "-c", _PROCESS, url]) for _ in range(3)]
    assert [process.wait() for process in processes] == [0] * 3
    with SyncMemory.open(url) as memory:
        assert memory.space("team").get("n") == 150


def test_plain_function_runs_off_the_event_loop() -> None:
    async def body(memory: Memory) -> None:
        thread = await memory.space("team").update("k", lambda _: threading.get_ident())
        assert thread != threading.get_ident()

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_function_is_called_again_after_another_write(is_deleted: bool) -> None:
    with SyncMemory.open("memory:") as memory:
        space, seen = memory.space("team"), []
        space.put("n", 1)

        def disturbed(count: int) -> int:
            if not seen:
                space.delete("n") if is_deleted else space.put("n", 10)
            seen.append(count)
            return count + 1

        assert space.update("n", disturbed, default=0) == space.get("n") == seen[1] + 1
        assert seen == [1, 0 if is_deleted else 10]


def test_update_gives_up_after_its_attempts() -> None:
    with SyncMemory.open("memory:") as memory:
        space = memory.space("team")

        def disturbed(count: int) -> int:
            space.put("n", count + 1)
            return -1

        with pytest.raises(ConditionFailed, match="'n' during each of 3 attempts"):
            space.update("n", disturbed, 0, attempts=3)
        assert space.get("n") == 3


def test_update_writes_nothing_for_an_error_an_equal_value_or_none() -> None:
    with SyncMemory.open("memory:") as memory:
        space = memory.space("team")
        written = space.put("k", {"a": 1}).context
        assert space.update("k", lambda old: old) == {"a": 1}
        with pytest.raises(KeyError):
            space.update("k", lambda old: old["b"])
        with pytest.raises(InvalidValue, match="returned None"):
            space.update("k", lambda old: old.update(b=1))
        assert (memory.joined(), space.get("k")) == (written, {"a": 1})
        space.update("k", lambda _: {"a": True})
        assert space.get("k")["a"] is True


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"function": {"a": 1}}, "takes a function"),
        ({"function": increment, "attempts": 0}, "attempts must be"),
        ({"function": increment, "ttl_ms": 0}, "ttl_ms must be"),
    ],
)
def test_update_refuses_wrong_arguments(given: dict[str, Any], message: str) -> None:
    with SyncMemory.open("memory:") as memory, pytest.raises(InvalidValue, match=message):
        memory.space("team").update("k", **given)


def test_update_is_refused_in_a_transaction_also_without_await() -> None:
    async def body(memory: Memory) -> None:
        async with memory.transaction() as both:
            with pytest.raises(InvalidValue, match="transactions of its own"):
                both.space("team").update("n", increment, 0)

    with_memory(fresh_url(), body)


def test_update_keeps_the_expiry_unless_it_has_a_ttl() -> None:
    with Regions("eu") as regions:
        space = regions.sync("eu").space("team")
        for key in "ab":
            space.put(key, 1, ttl_ms=1_000)
            space.register(key).prolong(ttl_ms=10_000)
        regions.advance(ms=6_000)
        space.update("a", increment)
        space.update("b", increment, ttl_ms=10_000)
        regions.advance(ms=3_000)
        assert space.get_many(["a", "b"]) == [2, 2]
        regions.advance(ms=3_000)
        assert space.get_many(["a", "b"]) == [None, 2]
        assert space.update("a", increment, default=0) == 1
        regions.advance(ms=60_000)
        assert space.get_many(["a", "b"]) == [1, None]


def test_erasure_removes_a_value_that_was_updated_without_about() -> None:
    with SyncMemory.open("memory:") as memory:
        space = memory.space("team")
        memory.session(about="ada").space("team").put("ada", {"city": "Rome"})
        for key in ("ada", "other"):
            space.update(key, lambda old: {**old, "seen": True}, default={})
        memory.erase("ada", reason="asked")
        assert space.get_many(["ada", "other"]) == [None, {"seen": True}]


def test_updates_of_two_regions_merge_and_keep_an_unrelated_conflict() -> None:
    with Regions("eu", "us") as regions:
        eu, us = (regions.sync(name).space("team") for name in regions)
        rest = {"name": "Ada", "city": "Rome", "language": "it", "since": 2020}
        eu.put("ada", {**rest, "seat": "any", "likes": ["tea"]})
        regions.converge()
        regions.cut("eu")
        eu.update("ada", lambda old: {**old, "seat": "aisle", "likes": ["figs", *old["likes"]]})
        regions.advance(ms=1_000)
        us.update("ada", lambda old: {**old, "seat": "window", "likes": [*old["likes"], "rye"]})
        regions.heal()
        regions.converge()
        eu.update("ada", lambda old: {**old, "paid": True})
        regions.converge()
        merged = {**rest, "seat": "window", "likes": ["figs", "tea", "rye"], "paid": True}
        assert eu.get("ada") == us.get("ada") == merged
        assert [conflict.key for conflict in us.conflicts()] == ["ada"]
        us.update("ada", lambda old: {**old, "seat": "middle"})
        assert list(us.conflicts()) == []
