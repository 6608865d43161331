"""Memories and clients after a fork, and on another event loop: an error at once, no hang."""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Closed, LocalError, Memory, StoreLocked, SyncMemory, connect, connect_sync
from tests.support.processes import NodeProcess

FORK = multiprocessing.get_context("fork")


def in_child(call: Callable[[], Any]) -> str:
    """Make a call in a forked child; return its result or its error as text."""
    ours, theirs = FORK.Pipe()

    def run() -> None:
        try:
            theirs.send(repr(call()))
        except LocalError as error:
            theirs.send(f"{error.code}: {error.message}")

    child = FORK.Process(target=run)
    child.start()
    try:
        assert ours.poll(20), "the child hangs"
        return str(ours.recv())
    finally:
        child.kill()
        child.join()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Any:
    with NodeProcess(tmp_path_factory.mktemp("node")) as started:
        yield started


def test_memory_refuses_calls_in_a_forked_child(tmp_path: Path) -> None:
    with SyncMemory.open(f"sqlite:///{tmp_path}/a.db", tune_gc=False) as memory:
        space = memory.space("team")
        space.put("city", "Rome")
        assert "before the process was forked" in in_child(lambda: space.get("city"))
        assert in_child(memory.close) == "None"
        assert space.get("city") == "Rome"


def test_client_refuses_calls_in_a_forked_child(node: NodeProcess) -> None:
    with connect_sync(node.url) as memory:
        space = memory.space("team")
        space.put("city", "Rome")
        assert "before the process was forked" in in_child(lambda: space.get("city"))
        assert space.get("city") == "Rome"


def test_child_can_open_a_client_of_its_own(node: NodeProcess) -> None:
    def read() -> Any:
        with connect_sync(node.url) as memory:
            return memory.space("team").put("child", 1) and memory.space("team").get("child")

    with connect_sync(node.url):
        assert in_child(read) == "1"


def test_forked_child_does_not_keep_the_store_locked(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/b.db"
    memory = SyncMemory.open(url, tune_gc=False)
    memory.space("team").put("city", "Rome")
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(writing)
        os.read(reading, 1)
        os._exit(0)
    try:
        memory.close()
        with SyncMemory.open(url, tune_gc=False) as again:
            assert again.space("team").get("city") == "Rome"
    finally:
        os.close(writing)
        os.close(reading)
        os.waitpid(child, 0)


def test_memory_used_on_another_event_loop_is_refused_and_frees_its_store(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/c.db"
    memory = asyncio.run(Memory.open(url, tune_gc=False))
    for call in (
        lambda: memory.space("team").put("city", "Rome"),
        lambda: memory.space("team").get("city"),
    ):
        with pytest.raises(LocalError, match="another event loop"):
            asyncio.run(_awaited(call))
    asyncio.run(memory.close())
    asyncio.run(memory.close())
    with SyncMemory.open(url, tune_gc=False) as again:
        assert again.space("team").get("city") is None


# ``asyncio.run`` ended with the client's connection open.
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
def test_client_used_on_another_event_loop_is_refused(node: NodeProcess) -> None:
    def use() -> None:
        client = asyncio.run(connect(node.url))
        space = client.space("team")
        with pytest.raises(LocalError, match="another event loop"):
            asyncio.run(_awaited(lambda: space.put("city", "Rome")))
        asyncio.run(client.close())

    use()
    gc.collect()


def test_memory_is_closed_from_another_loop_while_its_own_runs(tmp_path: Path) -> None:
    async def scene() -> None:
        memory = await Memory.open(f"sqlite:///{tmp_path}/d.db", tune_gc=False)
        await memory.space("team").put("city", "Rome")
        await asyncio.to_thread(lambda: asyncio.run(memory.close()))
        with pytest.raises(Closed):
            await memory.space("team").get("city")

    asyncio.run(scene())


def test_store_that_this_process_has_open_is_named_as_such(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/e.db"
    locked = pytest.raises(StoreLocked, match="already open in this process")
    with SyncMemory.open(url, tune_gc=False), locked:
        SyncMemory.open(url, tune_gc=False)


async def _awaited(call: Callable[[], Any]) -> Any:
    return await call()
