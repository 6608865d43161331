"""The data of a person, exported to be taken along, and imported into another memory."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem import InvalidValue, Memory
from crdtmem.api.transfer.export import to_json
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import ImportTotals, import_events
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.errors import LocalError
from crdtmem.replica.transaction import OVERWRITTEN, Operation, Transaction
from tests.api.transfer.importing.event_files import write_lines
from tests.support.memories import opened


async def _exported(memory: Memory, path: Path, **chosen: Any) -> list[dict[str, Any]]:
    records = [record async for record in memory.export(**chosen)]
    write_lines(path, *map(to_json, records))
    return records


async def _imported(memory: Memory, path: Path, **how: Any) -> ImportTotals:
    return await import_events(memory, read_events(path), ("imported",), **how)


async def _write(memory: Memory) -> str:
    space = memory.session(author="bot", about="alice").space("notes")
    await space.put("city", "Rome")
    await space.put("city", "Oslo")
    await space.put("pet", "a dog that died")
    await space.delete("pet")
    await space.set("friends").add("Tom")
    await space.set("friends").add("Ann")
    await space.set("friends").remove("Ann")
    await space.map("plan").set("food", "rice")
    await space.map("plan").set("food", "soup")
    await space.log("talk").append("hello")
    fact = await space.facts.add("Alice likes tea", metadata={"cups": 1})
    await space.facts.update(fact.id, metadata={"cups": 2})
    for number in range(3):
        await space.stream("calls").publish(number, kind="call", key=str(number))
    await memory.space("notes").put("weather", "rain")
    await memory.space("other").put("city", "Bergen")
    return str(fact.id)


async def _versions(memory: Memory, datatype: str, key: str) -> list[Any]:
    history = await memory.history("notes", datatype, key)
    return [version.value for version in history.versions if not version.removed]


async def _events(memory: Memory) -> list[Any]:
    page = await memory.space("notes").stream("calls").read()
    return [(event.value, event.kind, event.key, event.at_us, event.about) for event in page.events]


def test_data_of_a_person_keeps_its_times_history_and_subject_elsewhere(tmp_path: Path) -> None:
    async def scene() -> None:
        path = tmp_path / "alice.jsonl"
        async with await opened("memory:") as here, await opened("memory:") as there:
            fact = await _write(here)
            await there.space("notes").put("city", "Paris")
            records = await _exported(here, path, about="alice", history=True)
            assert {record["key"] for record in records}.isdisjoint({"weather"})
            totals = await _imported(there, path)
            assert totals.events == len(records)
            assert not totals.repeated

            held, taken = [await one.mentions(about="alice") for one in (here, there)]
            places = [
                {(one.datatype, one.key, str(one.field), one.text, one.time_us) for one in found}
                for found in (held, taken)
            ]
            assert places[0] == places[1]
            assert len(held) == len(taken) == 9
            notes = there.space("notes")
            assert await notes.get("city") == "Oslo"
            assert await notes.get("pet") is None
            assert await notes.set("friends").get() == ["Tom"]
            assert await _versions(there, "register", "city") == ["Paris", "Rome", "Oslo"]
            assert await _versions(there, "register", "pet") == ["a dog that died"]
            assert await _versions(there, "map", "plan") == ["rice", "soup"]
            assert {1, 2} <= {
                value for value in await _versions(there, "fact", fact) if type(value) is int
            }
            assert await _events(here) == await _events(there)

            again = await _imported(there, path)
            assert (again.repeated, again.operations) == (len(records), 0)
            assert (await _imported(there, path, restore=True)).operations == 0

    asyncio.run(scene())


def test_export_of_a_person_is_checked() -> None:
    async def scene() -> None:
        async with await opened("memory:") as memory:
            assert [one async for one in memory.export(about="alice")] == []
            with pytest.raises(InvalidValue, match="history of one person"):
                [one async for one in memory.export(history=True)]
            for arguments in ([], [1], [["set"]], ["_erase", None, []], ["set"]):
                transaction = Transaction()
                given = ("notes",), DATATYPES["register"].code, "city", OVERWRITTEN
                transaction.add(Operation(*given, tuple(arguments)))
                with pytest.raises(LocalError):
                    await memory.commit(transaction)
            assert await memory.spaces() == []

    asyncio.run(scene())


def test_import_says_what_was_erased_with_its_person(tmp_path: Path) -> None:
    async def scene() -> None:
        path = tmp_path / "alice.jsonl"
        async with await opened("memory:") as memory:
            await _write(memory)
            await memory.space("notes").put("weather", "rain")
            records = await _exported(memory, path, space="notes")
            await memory.erase("alice", reason="asked for it")
            await memory.space("notes").delete("weather")
            totals = await _imported(memory, path, restore=True)
            ((reason, count),) = totals.skipped.items()
            assert "erased" in reason
            # All but the rain, and the three events: their stream is still there.
            assert count == len(records) - 4
            assert await memory.mentions(about="alice") == []
            assert await memory.space("notes").get("weather") == "rain"

    asyncio.run(scene())
