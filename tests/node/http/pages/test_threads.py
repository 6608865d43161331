"""The page of a thread decodes checkpoints as plain data, within bounds, and runs none of it."""

from __future__ import annotations

import json
import pickle
from pathlib import Path
from typing import Any

import msgpack
import pytest

from crdtmem.api.langgraph.plain_data import Allowance, Unreadable, count_items, plain_data
from crdtmem.client.client import connect
from crdtmem.crdt.codec import pack
from crdtmem.errors import LimitExceeded
from simulations.desk.checkpoints import instance, message, put_checkpoint
from tests.node.http.pages.page_reader import look
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run


class _Maker:
    """Makes a folder when it is unpickled."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def __reduce__(self) -> Any:
        return Path.mkdir, (self._folder,)


def _nested(depth: int) -> bytes:
    data = b"\x01"
    for _ in range(depth):
        data = msgpack.packb(msgpack.ExtType(7, data))
    return data


@pytest.mark.parametrize(
    ("stored", "reason"),
    [
        (b"msgpack+aes\n\x01\x02", "encrypted (aes)"),
        (b"avro\n\x01", "unknown form 'avro'"),
        (b"msgpack\n", "malformed"),
        (b"msgpack\n\xc1", "malformed"),
        (b"msgpack\n\xdd\xff\xff\xff\xff\x01", "malformed"),
        (b"msgpack\n" + b"\x91" * 5_000 + b"\x01", "nested too deeply"),
        (b"msgpack\n" + _nested(100), "nested too deeply"),
        (b"json\n" + b"[" * 5_000 + b"]" * 5_000, "nested too deeply"),
        (b"msgpack\n\xdc\xff\xff" + b"\x80" * 65_535, "too large"),
        (b"json\n" + b" " * 100_000 + b"1", "too large"),
    ],
    ids=lambda given: given if type(given) is str else "",
)
def test_value_that_cannot_be_shown_says_why(stored: bytes, reason: str) -> None:
    found = plain_data(stored, Allowance(1 << 20))
    assert isinstance(found, Unreadable)
    assert reason in found.reason


def test_thread_shows_what_a_checkpoint_names_and_calls_none_of_it(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        made = tmp_path / "made"
        old = {"lc": 1, "type": "constructor", "id": ["langchain", "HumanMessage"]}
        old["kwargs"] = {"type": "human", "content": "Old"}
        picture = {"type": "image", "data": "QUJD"}
        await put_checkpoint(
            served.node.memory, "checkpoints", "t", 1,
            messages=[message("human", "Hello"), message("ai", [picture])],
            called=instance("os", "mkdir", str(made), 0),
            key=instance("p", "SecretStr", "sesame", 0),
            pickled=b"pickle\n" + pickle.dumps(_Maker(made)),
            earlier=b"json\n" + json.dumps([old]).encode(),
        )  # fmt: skip
        text = (await look(served, "/threads/checkpoints/t")).text
        for shown in ("user Hello", "user Old", "image not shown", '"mkdir"', "it is a pickle"):
            assert shown in text
        assert not made.exists()
        assert "sesame" not in text
        assert "QUJD" not in text

    run(tmp_path, scene)


def test_record_of_any_shape_or_size_gives_a_page_that_says_so(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        await put_checkpoint(memory, "checkpoints", "t", 1, x=b"msgpack\n" + bytes(100_000))
        repeating = b"\0" + pack((((0, 100_000),) * 10_000, False))
        await memory.space("checkpoints", "channels", "t", "-").put("c/000001", repeating)
        for record, reason in (
            ("text", "does not have the form"),
            ({"versions": {"x": 1}, "tips": {"x": [1, 2, "3"]}}, "does not have the form"),
            ({"versions": {"x": 1}, "tips": {"x": ["x/1", "c", 10**12, 1, 1]}}, "too large"),
            ({"versions": {"x": 1}, "tips": {"x": ["x/1", "c", 1, 1, 1]}}, "too large"),
            ({"versions": {"x": 1}, "tips": {"x": ["gone"]}, "histories": ["x"]}, "No whole"),
        ):
            await memory.space("checkpoints", "threads", "t", "-").put("00000001", record)
            assert reason in (await look(served, "/threads/checkpoints/t")).text, record

    run(tmp_path, scene)


def test_threads_and_messages_come_in_pages_within_the_rights_of_a_key(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        said = [message("human", f"turn {number}.") for number in range(30)]
        for number in range(27):
            await put_checkpoint(memory, "checkpoints", f"t{number:02}", 1, messages=said)
        first = await look(served, "/conversations/checkpoints")
        second = await look(served, first.links["More threads"])
        assert [name for name in second.links if name[0] == "t"] == ["t25", "t26"]
        found = await look(served, "/conversations/checkpoints?thread=t2")
        assert [name for name in found.links if name[0] == "t"] == [f"t2{n}" for n in range(7)]
        values = await look(served, "/values/checkpoints,channels,t03,-")
        latest = await look(served, values.links["Read it as a conversation"])
        assert ("turn 29." in latest.text, "turn 4." in latest.text) == (True, False)
        earlier = (await look(served, latest.links["5 earlier messages"])).text
        assert ("turn 5." in earlier, "turn 4." in earlier) == (False, True)
        async with await connect(served.node.readiness()["control"]) as owner:
            other = bearer(await make_key(owner, "read", "team"))
        assert (await served.ask("GET", "/threads/checkpoints/t03", headers=other)).status == 403

    run(tmp_path, scene)


def test_delta_channel_without_tips_is_read_from_the_ancestors(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        for step in (1, 2):
            await put_checkpoint(memory, "checkpoints", "t", step)
        records = memory.space("checkpoints", "threads", "t", "-")
        write = b"msgpack\n" + msgpack.packb([message("human", "Hello")])
        await records.map("00000001").set(["task", "0"], ["", "messages", write])
        counted = {"counters_since_delta_snapshot": {"messages": [1, 1]}}
        record = {"parent": "00000001", "versions": {"messages": 2}, "metadata": counted}
        await records.put("00000002", record)
        text = (await look(served, "/threads/checkpoints/t")).text
        assert "reducer may differ. user Hello" in text

    run(tmp_path, scene)


def test_small_stored_bytes_that_would_fill_the_memory_are_refused() -> None:
    keys_of_keys = b"msgpack\n" + b"\x81" * 50 + b"\xa1\\" + b"\xc0" * 50
    assert plain_data(keys_of_keys, Allowance(1 << 20)) == Unreadable("it is too large for a page")
    count_items(msgpack.packb([["id", bytes(1 << 20)]] * 3), Allowance(1 << 20))
    with pytest.raises(LimitExceeded):
        count_items(msgpack.packb([{}] * 10_000), Allowance(1 << 20))
