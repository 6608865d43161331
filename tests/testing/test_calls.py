"""Tests which calls a report has, and in which words."""

from __future__ import annotations

import asyncio
import gc
import inspect
from collections.abc import Iterator
from contextvars import Context
from types import SimpleNamespace

import pytest

from crdtmem import (
    AgentMemory,
    Client,
    InvalidValue,
    Memory,
    ModelExtractor,
    Policy,
    Unreachable,
    connect,
    connect_sync,
)
from crdtmem.testing import Regions
from crdtmem.testing.origins import Origin
from tests.support.reports import events_of

_UNWATCHED = {
    "open", "close", "commit", "events", "joined", "erasures_digest", "streams_with_key",
    "written_keys",
}  # fmt: skip
"""``commit`` passes through ``_commit``. The others change no data, and serve other methods."""


@pytest.fixture
def regions() -> Iterator[Regions]:
    with Regions("eu", "us") as running:
        yield running


@pytest.fixture(params=["async", "blocking"])
def call(request, regions):
    """Return a function that passes a client in ``eu`` to a function, and waits for its result."""
    if request.param == "blocking":
        memory = connect_sync(regions.url("eu"))
        return lambda use: use(memory)

    async def opened():
        return await connect(regions.url("eu"))

    async def wait(use):
        return await use(client)

    client = regions.run(opened())
    return lambda use: regions.run(wait(use))


def test_log_watches_each_public_method_of_a_backend(regions):
    for backend in connect_sync(regions.url("eu"))._inner, regions["eu"]:
        assert isinstance(backend, Client | Memory)
        waiting = inspect.getmembers(
            type(backend),
            lambda one: inspect.iscoroutinefunction(one) or inspect.isasyncgenfunction(one),
        )
        names = {name for name, _ in waiting if name[0] != "_"} - vars(backend).keys()
        assert names - _UNWATCHED == {"select", "count", "undo"}  # These call watched methods.


def test_report_shows_changes_that_are_no_plain_writes(regions, call):
    call(lambda memory: memory.space("s").set_policy(Policy(quota_keys=9)))
    call(lambda memory: memory.space("s").set_policy(Policy()))
    call(lambda memory: memory.session(author="bot").space("s").put("a", 1))
    call(lambda memory: memory.undo(author="bot", since=1))
    call(lambda memory: memory.move_facts("s", dry_run=True))
    call(lambda memory: memory.erase("ada", reason="asked"))
    assert events_of(regions) == [
        "eu set the policy of s to {'quota_keys': 9}",
        "eu withdrew the policy of s",
        "eu wrote s['a'] = 1",
        "eu called Client.undo(author='bot', since=1)",
        "eu called Client.move_facts('s', dry_run=True)",
        "eu called Client.erase('ada', reason='asked')",
    ]


def test_report_shows_arguments_and_results_of_methods(regions, call):
    call(lambda memory: memory.space("s").files.create("a.md", "hello"))
    call(lambda memory: memory.space("s").files.read("a.md"))
    call(lambda memory: memory.space("s").blob("b").write(b"abc"))
    call(lambda memory: memory.space("s").document("d").append_text("title", "Hi"))
    call(lambda memory: memory.space("s").facts.of(user="ada").add("Ada flies"))
    call(lambda memory: memory.space("s").facts.of(user="ada").recall("flies", count=3))
    call(lambda memory: memory.spaces())
    assert events_of(regions) == [
        "eu called Files.create('a.md', 'hello')",
        "eu called Files.read('a.md') and got 'hello'",
        "eu called Blob.write(b'abc') for key 'b'",
        "eu called Document.append_text('title', 'Hi') for key 'd'",
        "eu called Facts.add('Ada flies') for user 'ada'",
        "eu called Facts.recall('flies', count=3) for user 'ada' and got [Fact('Ada flies')]",
        "eu called Client.spaces() and got [('s',)]",
    ]


def test_report_names_the_members_and_keys_of_plain_calls(regions, call):
    call(lambda memory: memory.space("s").map("m").set("a", 1))
    call(lambda memory: memory.space("s").map("m").get("a"))
    call(lambda memory: memory.space("s").map("m").remove("a"))
    call(lambda memory: memory.space("s").set("x").contains(7))
    call(lambda memory: memory.space("s").get_many(["a", "b"]))
    assert events_of(regions) == [
        "eu wrote s['m']['a'] = 1",
        "eu read s['m']['a'] and got 1",
        "eu deleted s['m']['a']",
        "eu looked for 7 in s['x'] and got False",
        "eu read the keys ['a', 'b'] of s and got [None, None]",
    ]


def test_report_shows_an_export_and_a_count_of_tasks(regions):
    memory = connect_sync(regions.url("eu"))
    memory.space("s").put_many({"a": 1, "b": 2})
    assert {"a", "b"} <= {record.get("key") for record in memory.export("s")}
    memory.space("s").tasks.counts()
    export, counts = events_of(regions)[1:]
    assert export == "eu called Client.export('s')"
    assert counts.startswith("eu called Tasks.counts() and got TaskCounts(waiting=0, ")


def test_report_shows_an_erasure_that_has_failed(regions):
    memory = connect_sync(regions.url("eu"), timeout_ms=200)
    regions.crash("eu")
    with pytest.raises(Unreachable):
        memory.erase("ada", reason="asked")
    assert "Client.erase('ada', reason='asked'), which raised Unreachable" in events_of(regions)[-1]


def test_recording_leaves_the_error_for_a_malformed_fact_as_it_is(regions):
    with pytest.raises(InvalidValue):
        connect_sync(regions.url("eu")).space("s").handle("fact", "f").write("no parts")
    assert events_of(regions) == ["eu changed the fact s['f'], which raised InvalidValue"]


def test_report_keeps_a_value_that_the_application_changes_later(regions):
    tasks, order = connect_sync(regions.url("eu")).space("s").tasks, {"seats": [1]}
    tasks.add(order)
    order["seats"].append(2)
    assert events_of(regions) == ["eu called Tasks.add({'seats': [1]})"]


def test_learner_is_reported_apart_from_the_call_that_has_started_it(regions):
    found = '{"facts": [{"quote": "moved to Oslo", "text": "Lives in Oslo."}]}'
    with AgentMemory(regions.url("eu"), ModelExtractor.using(lambda *_: found, "model")) as memory:
        memory.of("ada").find("start")
        chat = memory.of("bob", "monday")
        chat.after("Nice.", chat.before("I moved to Oslo."))
        regions.advance(3_000)
        events = events_of(regions)
    assert [one for one in events if "'ada'" in one] == [events[0]]
    (learned,) = (one for one in events if one.startswith("eu in the background"))
    assert "stored the fact 'Lives in Oslo.' for user 'bob' in memories" in learned


def test_handler_is_interrupted_if_its_task_never_ends_in_a_dead_process(regions):
    process = SimpleNamespace(name="eu", is_dead=False)
    running = SimpleNamespace(
        process=process,
        origin=Origin("shop.py:1", "Stream.work"),
        item=SimpleNamespace(value="order"),
        done=lambda: False,
        cancelled=lambda: False,
        _exception=None,
    )
    regions._calls.note_handler(running)
    assert events_of(regions) == ["eu worker handled the event 'order'"]
    process.is_dead = True
    assert events_of(regions) == ["eu worker handled the event 'order', and was interrupted"]


def test_call_stays_open_if_its_coroutine_is_dropped(regions):
    async def begin():
        memory = await connect(regions.url("eu"))
        read = memory.space("s").get("a")
        assert asyncio.isfuture(read.send(None))
        return [read]

    Context().run(regions.run(begin()).clear)
    gc.collect(0)
    assert events_of(regions) == ["eu read s['a'], and got no answer"]
