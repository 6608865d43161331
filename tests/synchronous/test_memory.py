"""The client without ``await``: from threads, with time-outs, over nodes that are lost."""

from __future__ import annotations

import asyncio
import gc
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Shared, connect_sync
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import Closed, ConfigError, CrdtmemError, NotCovered, Unreachable
from crdtmem.memory.memory import Memory
from crdtmem.synchronous import SyncMemory
from crdtmem.synchronous.leases import Lease
from tests.support import inside
from tests.support.linked import linked_nodes
from tests.support.processes import NodeProcess
from tests.support.shard_fleet import fleet_of
from tests.support.waiting import PATIENCE_S, wait_until

SPACE = ("threads",)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """Yield a node for all tests that leave it running."""
    with NodeProcess(tmp_path_factory.mktemp("node"), "--region=here") as started:
        yield started


def in_thread(call: Callable[[], object]) -> tuple[threading.Thread, list[BaseException]]:
    """Make a call in another thread, and keep what it raises."""
    raised: list[BaseException] = []

    def run() -> None:
        try:
            call()
        except CrdtmemError as error:
            raised.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread, raised


def test_threads_share_one_connection(node: NodeProcess) -> None:
    with connect_sync(node.url) as memory:
        counter = memory.space(*SPACE).counter("n")
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(lambda _: counter.increment(), range(200)))
        assert counter.get() == 200
        assert memory.get_many(SPACE, ["absent"]) == [None]
        assert memory.seen.vector


@pytest.mark.slow
def test_threads_continue_at_another_node(tmp_path: Path) -> None:
    def work(urls: tuple[str, str], kill: Callable[[], None]) -> int:
        with connect_sync(*urls) as memory:
            counter = memory.space(*SPACE).counter("n")
            done: list[int] = []

            def count(_: int) -> None:
                for _ in range(50):
                    counter.increment()
                    done.append(1)

            with ThreadPoolExecutor(4) as threads:
                counting = threads.map(count, range(4))
                wait_until(lambda: len(done) > 50, "increments")
                memory.wait_for(memory.seen)
                kill()
                list(counting)
            return int(counter.get())

    async def run() -> None:
        async with linked_nodes(tmp_path, "ab") as pair:
            urls = pair.a.url, pair.b.url

            # It is back soon: what only it holds has been seen.
            def kill() -> None:
                pair.a.kill()
                pair.a.start()

            assert await asyncio.to_thread(work, urls, kill) == 200

    asyncio.run(run())


def test_synchronous_call_has_deadline(node: NodeProcess) -> None:
    with connect_sync(node.url, timeout_ms=5_000) as memory, pytest.raises(NotCovered):
        memory.wait_for(Context({7: 7}), timeout_ms=20)
    with pytest.raises(Unreachable):
        connect_sync(f"{node.url}.not", timeout_ms=50)
    with pytest.raises(ConfigError):
        connect_sync("gopher://node")


def test_synchronous_feed_can_be_polled(node: NodeProcess) -> None:
    with connect_sync(node.url) as memory:
        feed = memory.changes(SPACE)
        assert feed.poll(10) is None
        memory.space(*SPACE).put("key", 1)
        assert feed.poll(20_000).key == "key"
        assert feed.poll(0) is None
        memory.space(*SPACE).put("other", 1)
        assert next(feed).key == "other"
        assert feed.cursor >= memory.seen
        feed.close()
        with pytest.raises(Closed):
            feed.poll(20_000)


@pytest.mark.slow
def test_polled_export_skips_no_record(node: NodeProcess) -> None:
    with connect_sync(node.url) as memory:
        with memory.transaction() as opened:
            opened.put_many(("exported",), {f"{number:04}": number for number in range(2_000)})
        records = memory.export(("exported",))
        found = []
        for _ in range(100_000):
            record = records.poll(0)
            if record is not None:
                found.append(record)
            if len(found) == 2_000:
                break
        assert [record["key"] for record in found] == [f"{number:04}" for number in range(2_000)]
        assert records.poll(20_000) is None
        assert next(records, "end") == "end"


def open_embedded(_: str) -> SyncMemory:
    return SyncMemory.open("memory:", region="here", tune_gc=False)


@pytest.mark.parametrize("open_memory", [open_embedded, connect_sync])
def test_closing_ends_the_calls_of_other_threads(
    node: NodeProcess, open_memory: Callable[[str], Any]
) -> None:
    memory = open_memory(node.url)
    feed = memory.changes(SPACE)
    calls = [
        in_thread(lambda: next(feed)),
        in_thread(lambda: memory.wait_for(Context({5: 5}), timeout_ms=60_000)),
    ]
    # Two calls, and the change that the one waits for.
    wait_until(lambda: len(asyncio.all_tasks(memory._loop.thread._loop)) >= 3, "calls")
    memory.close()
    for thread, raised in calls:
        thread.join(20)
        assert not thread.is_alive()
        assert [type(error) for error in raised] == [Closed]


def close_after_an_empty_poll(
    open_memory: Callable[[], Any], space: tuple[str] | None, closes_feed: bool
) -> None:
    """Close a feed, or only its memory, and wait until the feed's open request has been freed."""
    with open_memory() as memory:
        feed = memory.changes(space)
        assert feed.poll(10) is None
        request = weakref.ref(feed._next_item)
        if closes_feed:
            feed.close()
            wait_until(request().done, "the end of the open request")
    del feed, memory

    def is_freed() -> bool:
        gc.collect()
        return request() is None

    # asyncio reports an error that was never retrieved only when it frees the task.
    wait_until(is_freed, "the request to be freed")


@pytest.mark.parametrize("closes_feed", [True, False], ids=["feed", "memory"])
@pytest.mark.parametrize("open_memory", [open_embedded, connect_sync])
def test_closing_after_an_empty_poll_logs_no_error(
    node: NodeProcess,
    caplog: pytest.LogCaptureFixture,
    open_memory: Callable[[str], Any],
    closes_feed: bool,
) -> None:
    close_after_an_empty_poll(partial(open_memory, node.url), ("quiet",), closes_feed)
    assert "SyncFeed" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("closes_feed", [True, False], ids=["feed", "memory"])
def test_closing_after_an_empty_poll_of_two_shards_logs_no_error(
    caplog: pytest.LogCaptureFixture, closes_feed: bool
) -> None:
    async def play() -> None:
        async with fleet_of({"": [0], "shop": 1}) as fleet:
            connecting = partial(connect_sync, fleet.url(0))
            await asyncio.to_thread(close_after_an_empty_poll, connecting, None, closes_feed)

    inside.run(play)
    assert "never retrieved" not in caplog.text


def test_handles_are_made_without_a_call_on_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    with SyncMemory.open("memory:") as memory:
        with monkeypatch.context() as patch:
            patch.setattr(memory._loop, "run", None)
            space = memory.session(author="ada").space("a")
            counter = space.counter("n")
            space.facts.of(user="bob")
        counter.increment()
        assert counter.get() == 1
    with pytest.raises(Closed):
        space.counter("n")


def interrupted(call: Callable[[], object], after: int) -> bool:
    """Make a call, and interrupt it after so many calls within it, where Python handles signals."""
    left = after

    def count(_frame: object, kind: str, _what: object) -> None:
        nonlocal left
        left -= kind in ("call", "c_return")
        if left < 0:
            sys.setprofile(None)
            raise KeyboardInterrupt

    sys.setprofile(count)
    try:
        call()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
    return False


def test_next_write_succeeds_wherever_the_one_before_was_interrupted() -> None:
    with SyncMemory.open("memory:") as memory:
        space, place = memory.space("a"), 0
        while interrupted(lambda: space.put("k", "interrupted"), after=place):
            space.put("k", place)
            assert space.get("k") == place
            place += 1
        assert place > 20


@pytest.mark.parametrize("is_lease", [False, True])
def test_other_thread_goes_on_wherever_a_shared_call_was_interrupted(
    tmp_path: Path, is_lease: bool
) -> None:
    shared = Lease(f"sqlite:///{tmp_path}/a.db") if is_lease else Shared("memory:")
    with shared, ThreadPoolExecutor(1) as other:
        ask, place = partial(shared.run, lambda memory: memory.space("a").get("k")), 0
        ask()
        while interrupted(ask, after=place):
            assert other.submit(ask).result(PATIENCE_S) is None
            place += 1
        assert place > 10


def test_store_can_be_opened_again_after_an_interrupt_of_its_opening_or_closing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, opens, closes = f"sqlite:///{tmp_path}/a.db", Memory.open, Memory.close

    def interrupt() -> None:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR2)

    async def opened(url: str) -> Memory:
        memory = await opens(url)
        interrupt()
        return memory

    async def closed(memory: Memory) -> None:
        interrupt()
        await closes(memory)

    before = signal.signal(signal.SIGUSR2, signal.default_int_handler)
    try:
        with monkeypatch.context() as patches:
            patches.setattr(Memory, "open", opened)
            with pytest.raises(KeyboardInterrupt):
                SyncMemory.open(url)
        memory = SyncMemory.open(url)
        with monkeypatch.context() as patches:
            patches.setattr(Memory, "close", closed)
            with pytest.raises(KeyboardInterrupt):
                memory.close()
        SyncMemory.open(url).close()
    finally:
        signal.signal(signal.SIGUSR2, before)
