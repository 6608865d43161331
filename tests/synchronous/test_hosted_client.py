"""Tests ``attach_sync`` and ``Shared`` in the process that hosts the store."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http import HTTPMethod

import pytest

from crdtmem import Client, Closed, Memory, Shared, Unreachable, attach_sync
from crdtmem.client.connection import NodeConnection
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue, LocalError
from crdtmem.hosting.candidate import CANDIDATES
from crdtmem.synchronous import handles, loops, shell
from crdtmem.synchronous.hosted import HostedCalls
from crdtmem.synchronous.loops import LoopCalls
from crdtmem.synchronous.reach import AdapterMemory, sync_method
from tests.support.waiting import PATIENCE_S, wait_until


@pytest.fixture
def store(tmp_path):
    return tmp_path.resolve() / "a.db"


@pytest.fixture
def memory(store):
    with attach_sync(store) as attached:
        yield attached


@pytest.fixture
def counts(memory, monkeypatch):
    """Count the requests over sockets, and the changes of threads."""
    counted = Counter()

    def counting(plain, label):
        return lambda *args, **options: counted.update([label]) or plain(*args, **options)

    monkeypatch.setattr(NodeConnection, "call", counting(NodeConnection.call, "requests"))
    monkeypatch.setattr(LoopCalls, "run", counting(LoopCalls.run, "changes"))
    return counted


def test_plain_calls_change_threads_once_and_send_no_request(memory, counts):
    space = memory.session(author="ada").space("a")
    space.put("k", {"n": 1})
    space.counter("n").increment()
    space.stream("s").publish("hello")
    assert (space.get("k"), memory.count("a")) == ({"n": 1}, 1)
    assert counts == {"changes": 5}
    space.tasks.add("job")
    space.files.write("notes.md", "text")
    assert space.update("k", lambda old: {"n": old["n"] + 1}) == {"n": 2}
    assert (space.tasks.claim().value, space.register("k").read().siblings[0].author) == (
        "job",
        "ada",
    )
    assert not counts["requests"]


@pytest.mark.sampled
@pytest.mark.parametrize("options", [{}, {"timeout_ms": 60_000}], ids=["direct", "socket"])
@pytest.mark.parametrize("key", [None, 0, 7, ("a", "b"), {"a": 1}, b"ada"])
def test_key_that_is_no_text_is_refused_and_harms_no_later_call(store, options, key):
    with attach_sync(store, **options) as memory:
        space = memory.space("a")
        (stream := space.stream("s")).publish("hello", key="ada")
        for read in (
            lambda: stream.read(key=key),
            lambda: stream.read(key=key, last=1),
            lambda: space.get_many(["ada", key]),
        ):
            with pytest.raises(InvalidValue, match="must be text"):
                read()
        space.put("GET", 1)
        assert (len(stream.read(key="ada").events), space.get_many([HTTPMethod.GET])) == (1, [1])


def test_seen_covers_direct_writes_also_after_closing(store):
    with attach_sync(store) as memory, Shared(store) as shared:
        written = memory.space("a").put("k", 1).context
        assert written == memory.context <= memory.seen
        assert written <= shared.run(lambda client: client.seen)
    assert written <= memory.seen


def test_host_shows_none_of_the_methods_that_only_an_embedded_memory_has(memory):
    assert not any(hasattr(memory, name) for name in ("engine", "runtime", "reader", "evict"))
    memory.forget_seen()


@pytest.mark.slow
def test_code_of_the_program_never_runs_on_the_loop_of_the_host(memory, store):
    seen, stop = {}, threading.Event()

    def note(name, result=None):
        seen[name] = asyncio.get_running_loop()
        return result

    def entries():
        yield note("generator", 1)

    async def handler(_task):
        note("handler", stop.set())

    async def judge(_earlier, _later):
        return note("judge", "compatible")

    space = memory.space("a")
    space.log("l").extend(entries())
    space.tasks.add("job")
    space.tasks.work(handler, stop=stop)
    facts = space.facts.of(user="ada")
    for city in ("Oslo", "Rome"):
        facts.add(f"Ada lives in {city}.")
    facts.judge(judge)
    facts.assemble(
        "Where does Ada live?",
        budget_tokens=99,
        count_tokens=lambda text: note("tokens", len(text)),
    )
    with Shared(store) as shared:
        shared.run(lambda client: note("shared", client.region))
    assert seen.keys() == {"generator", "handler", "judge", "tokens", "shared"}
    assert CANDIDATES.of(store).loop not in seen.values()


def test_every_method_that_opens_a_feed_stays_on_the_own_loop():
    feeds = [name for name, one in vars(handles).items() if shell.SyncFeed in _bases(one)]
    opening = {
        (kind, name)
        for kind, twin in shell.SHELLS.items()
        for name, method in vars(twin).items()
        if callable(method) and method.__annotations__.get("return") in feeds
    }
    opening.add((shell.MemoryProtocol, "export"))
    assert opening == {one for one, how in shell._FORWARDS.items() if how is shell.Shell._call}


def _bases(one):
    return one.__mro__[1:] if isinstance(one, type) else ()


def test_write_that_a_blocked_host_has_not_begun_is_refused_for_good(memory, store, monkeypatch):
    freed, counter = threading.Event(), memory.space("a").counter("n")
    CANDIDATES.of(store).loop.call_soon_threadsafe(freed.wait, PATIENCE_S)
    with monkeypatch.context() as patch:
        patch.setattr(HostedCalls, "_patience_s", 0.01)
        with pytest.raises(Unreachable, match="has not begun"):
            counter.increment()
    freed.set()
    counter.increment(10)
    assert counter.get() == 10


def test_call_that_has_begun_may_take_longer_than_the_patience(memory, monkeypatch):
    def shorten_after_the_start(lock, timeout_s):
        monkeypatch.setattr(loops, "_acquire_interruptibly", acquire)
        wait_until(lambda: memory._inner._calls._calls, "the call")
        threading.Thread(target=memory.space("a").put, args=("k", 1)).start()
        return False

    acquire, written = loops._acquire_interruptibly, memory.space("a").put("k", 0).context
    awaited = Context({name: last + 1 for name, last in written.vector.items()})
    monkeypatch.setattr(loops, "_acquire_interruptibly", shorten_after_the_start)
    assert awaited <= memory.wait_for(awaited, timeout_ms=60_000)


@pytest.mark.slow
def test_timeout_bounds_a_write_while_the_loop_of_the_host_is_blocked(store):
    freed = threading.Event()
    with attach_sync(store), attach_sync(store, timeout_ms=2_000) as memory:
        CANDIDATES.of(store).loop.call_soon_threadsafe(freed.wait, PATIENCE_S)
        with pytest.raises(Unreachable) as raised:
            memory.session(timeout_ms=1).space("a").put("k", 1)
        freed.set()
    assert raised.value.details["operation_id"]


@pytest.mark.parametrize("given", ["shared", "attached", "session", "bounded"])
def test_adapter_calls_the_host_unless_its_memory_has_a_timeout(store, memory, given):
    class Adapter(AdapterMemory):
        ask_now = sync_method(AdapterMemory.ask)

    async def kind(one):
        return type(one)

    with Shared(store) as shared, Shared(store, timeout_ms=10_000) as bounded:
        memories = {"shared": shared, "attached": memory, "bounded": bounded}
        adapter = Adapter(memories.get(given) or memory.session(author="ada"))
        kinds = {adapter.ask_now(kind), adapter.ask_now(kind), asyncio.run(adapter.ask(kind))}
    (found,) = kinds
    assert issubclass(found, Client if given == "bounded" else Memory)


def test_handles_and_feeds_go_on_after_a_defect_of_the_host(memory, store):
    space, candidate = memory.space("a"), CANDIDATES.of(store)
    tasks, former = space.tasks, candidate.hosted
    with memory.changes("a") as feed:
        space.put("before", 1)
        candidate.loop.call_soon_threadsafe(
            former.runtime.stop_for, RuntimeError("a test's defect")
        )
        wait_until(lambda: candidate.hosted is not former, "the end of the host")
        space.put("after", 2)
        assert [next(feed).key, next(feed).key] == ["before", "after"]
    assert (space.get("before"), tasks.counts().waiting) == (1, 0)


def test_call_that_waits_at_the_host_raises_closed(store):
    with ThreadPoolExecutor() as threads, attach_sync(store), attach_sync(store) as memory:
        waiting = threads.submit(memory.wait_for, Context({7: 1}), timeout_ms=60_000)
        wait_until(lambda: memory._inner._calls._calls, "the call")
        memory.close()
        assert isinstance(waiting.exception(PATIENCE_S), Closed)


def test_transaction_changes_threads_only_to_commit(memory, counts):
    with memory.transaction() as together:
        space = together.space("a")
        for number in range(50):
            space.put(f"key {number}", number)
            space.counter("n").increment()
            space.log("l").append(number)
        space.map("m").set("name", "Ada")
        space.set("s").add("tag")
        space.delete("key 0")
    assert counts == {"changes": 1}
    read = memory.space("a")
    assert (len(read.keys()), read.counter("n").get(), len(read.log("l").get())) == (49, 50, 50)
    assert together.committed.context <= memory.context
    with pytest.raises(LocalError, match="has ended"):
        space.put("late", 1)


@pytest.mark.slow
def test_threads_may_fill_one_transaction(memory):
    def fill(name):
        for number in range(100):
            together.space("a").put(f"{name} {number}", f"{name} {number}")
            together.space("a").get("other")

    with memory.transaction() as together, ThreadPoolExecutor() as threads:
        [*threads.map(fill, "abcd")]
    items = memory.select("a")
    assert len(items) == 400
    assert all(item.key == item.value for item in items)


def test_function_of_the_program_may_add_a_step_during_a_call_of_the_transaction(memory):
    def extract(_messages):
        together.space("a").put("from the function", 1)
        return ["Ada lives in Oslo."]

    with memory.transaction() as together:
        together.space("a").facts.of(user="ada").add(["I live in Oslo."], extract=extract)
    assert memory.space("a").get("from the function") == 1


def test_step_that_an_interrupt_has_cut_in_half_commits_nothing(memory):
    def write():
        with memory.transaction() as together:
            together.space("a").put("first", 1)
            together.transaction.steps[-1].keys.append("without its value")
            together.space("a").put("third", 3)

    with pytest.raises(InvalidValue, match="interrupted"):
        write()
    assert memory.space("a").keys() == []


def test_listing_and_feed_change_threads_for_many_items_at_once(memory, counts, monkeypatch):
    monkeypatch.setattr(shell, "_READING_AHEAD_S", PATIENCE_S)
    values = {f"key {number:03}": number for number in range(300)}
    with memory.changes("a") as feed:
        before, written = feed.cursor, memory.space("a").put_many(values).context
        assert [next(feed).key for _ in range(299)] == [*values][:299]
        assert feed.cursor == before
        assert (next(feed).key, feed.cursor) == ("key 299", written)
    assert sorted(record["key"] for record in memory.export("a")) == [*values]
    assert counts["changes"] < 15


def test_small_export_shows_no_half_of_a_transaction_that_commits_meanwhile(memory):
    space = memory.space("a")
    space.put_many({f"key {number:03}": 100 for number in range(200)})
    listing = memory.export("a")
    first = next(listing)
    space.put_many({"key 000": 50, "key 199": 150})
    assert sum(record["arguments"][0] for record in (first, *listing)) == 200 * 100


def test_listing_raises_its_error_after_the_items_before_it(memory):
    async def failing():
        yield 1
        yield 2
        raise InvalidValue("the third")

    listing = shell.SyncListing(memory._loop, failing())
    assert [next(listing), listing.poll(1_000)] == [1, 2]
    with pytest.raises(InvalidValue, match="the third"):
        next(listing)
    assert [*listing] == []
