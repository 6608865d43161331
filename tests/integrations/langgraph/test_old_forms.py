"""Threads that earlier releases have stored are read, continued and pruned."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgpack
import pytest
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

from crdtmem import Shared, Task
from crdtmem.api.langgraph.threads import Namespace
from crdtmem.api.langgraph.view import view_of
from crdtmem.integrations.langgraph import CrdtSaver
from crdtmem.integrations.langgraph.serializer import load_value
from tests.integrations.langgraph.chats import chat_graph, ids, say, text
from tests.integrations.langgraph.scenes import config_of, joined, keys_below, with_regions

PICKLE = base64.b64decode(
    "gASVYgEAAAAAAABdlCiMEWNyZHRtZW0uYXBpLnRhc2tzlIwEVGFza5STlCmBlF2UKIwDdC0xlIwGcmVmdW5klIwAlIwH"
    "d2FpdGluZ5RoCEsASwBLA0sATmgIaAhLAEsASwBLAGgIZWKMG2NyZHRtZW0uY3JkdC52ZXJzaW9uX3ZlY3RvcpSMB0Nv"
    "bnRleHSUk5QpgZROfZSMBnZlY3RvcpRoCowNVmVyc2lvblZlY3RvcpSTlCmBlEsFSwNzc4aUYn2UjARzZWVulGgKjAhP"
    "YnNlcnZlZJSTlCmBlE59lIwEZG90c5QoihACAAAAAAAAAKO0XZMHSVE8kZRzhpRic4wbY3JkdG1lbS5yZXBsaWNhLnRy"
    "YW5zYWN0aW9ulIwJQ29tbWl0dGVklJOUKYGUXZQoaAwpgZROfZRoD2gRKYGUigijtF2TB0lRPEsCc3OGlGJdlIoQAgAA"
    "AAAAAACjtF2TB0lRPEsBiWViZS4="
)
"""Pickled by 0.4.0: a ``Task``, a ``Context``, a dict with an ``Observed``, and a ``Committed``."""

TOKENS = ["c1.kgUD", "o1.ks88UUkHk120owI", "c1.ks88UUkHk120owI"]


def test_pickled_results_get_their_new_fields_and_tokens_their_text() -> None:
    serde = JsonPlusSerializer(pickle_fallback=True)
    task, context, more, committed = load_value(serde, ("pickle", PICKLE))
    assert task == Task("t-1", "refund")
    assert json.loads(json.dumps([context, more["seen"], committed.context])) == TOKENS


RECORDS, VALUES = ("checkpoints", "threads", "a", "-"), ("checkpoints", "channels", "a", "-")
FIRST, SECOND, THIRD = (f"1e000000-0000-6000-8000-00000000000{number}" for number in (1, 2, 3))
VERSION = f"{1:032}.0123456789abcdef"


@pytest.fixture
def memory() -> Iterator[Shared]:
    with Shared("memory:") as shared:
        yield shared


def packed(value: Any) -> bytes:
    return b"msgpack\n" + msgpack.packb(value)


def store(
    memory: Shared, key: str, record: dict[str, Any], values: dict[str, bytes], notice: bytes = b""
) -> None:
    """Store a checkpoint whose ``files`` have a version, and some values by their keys."""
    data = {"v": 4, "id": key, "ts": "2026-01-01T00:00:00+00:00", "versions_seen": {}}
    record = {"parent": None, "versions": {"files": VERSION}, "metadata": {"step": 1}, **record}
    values = {**values, f"/{key}": notice + packed(data)}
    memory.run(lambda held: held.space(*VALUES).put_many(values))
    memory.run(lambda held: held.space(*RECORDS).put(key, record))


def state_of(memory: Shared, *names: str) -> list[Any]:
    values = chat_graph(CrdtSaver(memory)).get_state(config_of("a")).values
    return [values[name] for name in names]


def test_record_without_tips_keeps_the_ancestors_that_have_its_writes(memory: Shared) -> None:
    saver, counters = CrdtSaver(memory), {"counters_since_delta_snapshot": {"notes": [1, 1]}}
    later = {"versions": {"files": VERSION, "notes": VERSION}, "metadata": {"step": 2, **counters}}
    store(memory, FIRST, {}, {f"files/{VERSION}": packed({"plan": "old"})})
    write = ["", "notes", packed(["first"])]
    memory.run(lambda held: held.space(*RECORDS).map(FIRST).set(["task", "0"], write))
    store(memory, SECOND, {"parent": FIRST, **later}, {})
    store(memory, THIRD, {"parent": SECOND, **later}, {})
    saver.prune(["a"])
    assert state_of(memory, "files", "notes") == [{"plan": "old"}, ["first"]]
    view = memory.run(lambda held: view_of(held, held, "checkpoints", Namespace("a", ""), THIRD))
    assert any("first" in one.text for one in view.values)
    say(chat_graph(saver), 0, notes=["second"])
    saver.prune(["a"])
    assert len([*saver.list(config_of("a"))]) == 1
    assert state_of(memory, "files", "notes") == [{"plan": "old"}, ["first", "second"]]


def test_value_whose_tip_was_pruned_is_read_and_kept_at_its_plain_key(memory: Shared) -> None:
    store(memory, FIRST, {"tips": {"files": []}}, {f"files/{VERSION}": packed({"plan": "old"})})
    store(memory, SECOND, {"parent": FIRST, "tips": {"files": ["files/~gone"]}}, {})
    CrdtSaver(memory).prune(["a"])
    assert keys_below(memory, *RECORDS) == [SECOND]
    assert state_of(memory, "files") == [{"plan": "old"}]
    assert say(chat_graph(CrdtSaver(memory)), 0)["files"] == {"plan": "old"}


def test_notice_before_the_data_is_skipped(memory: Shared) -> None:
    notice = b"a checkpoint with store_once, which needs crdtmem 0.5.0 or later\n"
    record = {"once": True, "tips": {"files": ["files/~1"]}}
    store(memory, FIRST, record, {"files/~1": packed({"plan": "old"})}, notice)
    assert state_of(memory, "files") == [{"plan": "old"}]


@pytest.mark.parametrize("is_marked", [True, False])
def test_chain_is_continued_only_if_it_keeps_text(memory: Shared, is_marked: bool) -> None:
    async def newest(held: Any) -> tuple[str, dict[str, Any]]:
        (key,) = await held.space(*RECORDS).keys(reverse=True, limit=1)
        return key, await held.space(*RECORDS).get(key)

    for number in range(8):
        say(chat_graph(CrdtSaver(memory, store_once=True)), number)
    key, record = memory.run(newest)
    if not is_marked:
        del record["keeps_text"]
        memory.run(lambda held: held.space(*RECORDS).put(key, record))
    say(graph := chat_graph(CrdtSaver(memory)), 8)
    first_piece = memory.run(newest)[1]["tips"]["messages"][0]
    assert (first_piece == record["tips"]["messages"][0]) == is_marked
    assert ids(graph) == [*range(9)]


@pytest.mark.slow
def test_wrapped_head_keeps_content_until_its_node_writes_again(tmp_path: Path) -> None:
    async def wrap(held: Any) -> None:
        space = held.space(*VALUES)
        for key in await space.keys(prefix="/"):
            if key.startswith(("/heads/", "/remainders/")):
                await space.put(f"/wrapped-{key[1:]}", [await space.get(key)])
                await space.delete(key)

    async def scene(_: Any, here: Shared, there: Shared) -> None:
        async def turn(memory: Shared, plan: str) -> None:
            graph = chat_graph(CrdtSaver(memory))
            await graph.ainvoke({"files": {"plan": plan}}, config_of("a"))
            await graph.checkpointer.aprune(["a"])
            await joined(here, there)

        async def count(prefix: str) -> int:
            return len(await here.ask(lambda held: held.space(*VALUES).keys(prefix=prefix)))

        await turn(there, text(1))
        await there.ask(wrap)
        await joined(here, there)
        await turn(here, text(2))
        await here.ask(wrap)
        await turn(here, text(3))
        assert await count("/wrapped-remainders/") == 1
        assert await here.ask(lambda held: held.mentions("word1x"))
        await turn(there, text(4))
        assert await count("/wrapped-") == 0
        assert await here.ask(lambda held: held.mentions("word1x")) == []

    with_regions(tmp_path, scene)
