"""Exports of version 0.1.0, and memories into which that version has imported files."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from crdtmem import Memory
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.old_forms import read_record
from crdtmem.api.transfer.importing.writing import ImportTotals, import_events
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.replica.transaction import Operation, Options, Transaction

NOTES = ("notes",)
WRITER = {"space": ["notes"], "author": "", "region": "eu", "time_us": 1_799_103_001_286_430}
CITY = {
    **WRITER, "type": "register", "key": "city", "operation": "set", "arguments": ["Rome"],
    "dot": "3cb2cc12a935cc33:2",
}  # fmt: skip
VISITS = {
    **WRITER, "type": "counter", "key": "visits", "operation": "increment", "arguments": [3],
    "dot": "3cb2cc12a935cc33:3",
}  # fmt: skip
DIARY = {
    **WRITER, "type": "log", "key": "diary", "operation": "append", "arguments": ["arrived"],
    "dot": "3cb2cc12a935cc33:4",
}  # fmt: skip
MORE_VISITS = {**VISITS, "arguments": [5], "dot": "3cb2cc12a935cc33:5", "time_us": 1 << 51}


def with_memory(scenario: Callable[[Memory], Awaitable[None]]) -> None:
    async def run() -> None:
        async with Memory.open("memory:", region="us", tune_gc=False) as memory:
            await scenario(memory)

    asyncio.run(run())


async def imported(memory: Memory, folder: Path, *lines: Any) -> ImportTotals:
    path = folder / "talk.jsonl"
    path.write_text("".join(f"{json.dumps(line)}\n" for line in lines), encoding="utf-8")
    return await import_events(memory, read_events(path), NOTES)


async def write(memory: Memory, kind: str, key: str, name: str, *given: Any, **noted: str) -> None:
    transaction = Transaction()
    options = Options(metadata=noted)
    transaction.add(Operation(NOTES, DATATYPES[kind].code, key, name, given, options))
    await memory.commit(transaction)


async def held(memory: Memory) -> tuple[Any, ...]:
    space = memory.space(*NOTES)
    visits, diary = await space.counter("visits").get(), await space.log("diary").get()
    return await space.get("city"), visits, diary


def test_export_without_digests_and_shares_is_imported_once(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        await imported(memory, tmp_path, CITY, VISITS, DIARY)
        assert (await imported(memory, tmp_path, CITY, VISITS, DIARY)).operations == 0
        assert await held(memory) == ("Rome", 3, ["arrived"])

        await imported(memory, tmp_path, {**CITY, "arguments": ["Oslo"]}, MORE_VISITS, DIARY)
        assert await held(memory) == ("Oslo", 5, ["arrived"])

    with_memory(scenario)


def test_records_of_the_audit_log_are_skipped(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        totals = await imported(memory, tmp_path, {**DIARY, "space": ["crdtmem", "audit"]}, CITY)
        assert totals.skipped == {"records of the audit log": 1}
        assert await held(memory) == ("Rome", 0, [])

    with_memory(scenario)


def test_extent_of_compacted_update_is_left_out() -> None:
    update = {"$bytes": "AAA="}
    alone = {**CITY, "type": "document", "operation": "update", "arguments": [update, [1, 2]]}
    assert read_record(alone)["arguments"] == [b"\0\0"]
    member = [["plan"], "document", "update"]
    in_map = {**CITY, "type": "map", "operation": "apply", "arguments": [*member, update, [1, 2]]}
    assert read_record(in_map)["arguments"] == [*member, b"\0\0"]


def test_records_imported_without_markers_are_recognised_by_their_origin(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        await write(memory, "register", "city", "set", "Rome", o="3cb2cc12a935cc33:2")
        await write(memory, "counter", "visits", "increment", 3, o="3cb2cc12a935cc33:3")
        await write(memory, "log", "diary", "append", "arrived", o="3cb2cc12a935cc33:4")
        await memory.space(*NOTES).put("city", "Oslo")
        await imported(memory, tmp_path, CITY, VISITS, DIARY)
        assert await held(memory) == ("Oslo", 3, ["arrived"])

        await imported(memory, tmp_path, MORE_VISITS)
        assert await held(memory) == ("Oslo", 5, ["arrived"])

    with_memory(scenario)


def test_turn_imported_without_marker_gets_only_its_fact(tmp_path: Path) -> None:
    async def scenario(memory: Memory) -> None:
        said = {"speaker": "Ada", "text": "I like tea"}
        await write(memory, "map", "fact:talk:D1", "update", said)
        await write(memory, "log", "timeline:talk:0", "append", "D1")
        await write(memory, "counter", "turns:talk:Ada", "increment", 1)
        await write(memory, "set", "speakers:talk", "add", "Ada")
        await imported(memory, tmp_path, {"id": "D1", **said})

        space = memory.space(*NOTES)
        assert await space.log("timeline:talk:0").get() == ["D1"]
        assert await space.counter("turns:talk:Ada").get() == 1
        assert [one.text async for one in space.facts.every(everybody=True)] == ["I like tea"]

    with_memory(scenario)
