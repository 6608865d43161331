"""An export holds nothing that was deleted, and all that can be read."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.api.transfer.export import to_json
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.testing import Regions
from tests.api.transfer.importing.event_files import write_lines
from tests.support.memories import opened

_LARGE = "x" * 1_100_000
_FILES = {"setup.md": "Log in.\nDone.\n", "photo": b"kept", "note": "kept", "new.md": "kept\n"}


async def _write(memory: Memory) -> None:
    space = memory.session(author="bot", about="alice").space("notes")
    files = space.files
    await files.write("setup.md", "Log in.\nThe password is GONE-line.\nDone.\n")
    await memory.session(author="admin").space("notes").files.write("setup.md", "Log in.\nDone.\n")
    for path, content in ("GONE.md", "GONE text"), ("a.png", b"GONE bytes"), ("b.md", "GONE too"):
        await files.write(path, content)
    await files.rename("b.md", "GONE-renamed.md")
    for path in "GONE.md", "a.png", "GONE-renamed.md":
        await files.delete(path)
    await files.write("photo", "GONE when it became binary")
    await files.write("photo", b"kept")
    await files.write("note", b"GONE when it became text")
    await files.write("note", "kept")
    await files.write("old.md", "kept\n")
    await files.rename("old.md", "GONE-name.md")
    await files.rename("GONE-name.md", "new.md")
    for name in "set", "set_remove_wins":
        held = space.handle(name, name)
        await held.add("kept")
        await held.add("GONE element")
        await held.remove("GONE element")
    await space.log("talk").extend(["kept", "GONE entry"])
    await space.log("talk").pop()
    await space.map("plan").set("kept", 1)
    await space.map("plan").set(["GONE name", "inner"], "GONE member")
    await space.map("plan").remove("GONE name")
    fact = await space.facts.add("Alice is GONE", tags=["GONE-tag"], metadata={"note": "GONE"})
    await space.facts.update(fact.id, text="Alice is here", tags=[], metadata={"note": None})
    await space.facts.delete((await space.facts.add("A GONE fact", tags=["GONE-tag"])).id)


async def _records(memory: Memory, **chosen: Any) -> list[dict[str, Any]]:
    return [record async for record in memory.export(**chosen)]


async def _import(memory: Memory, records: list[dict[str, Any]], folder: Path) -> None:
    write_lines(folder / "export.jsonl", *map(to_json, records))
    await import_events(memory, read_events(folder / "export.jsonl"), ("imported",))


async def _files(memory: Memory) -> dict[str, Any]:
    files = memory.space("notes").files
    return {one.path: await files.read(one.path) for one in await files.list()}


@pytest.mark.sampled
@pytest.mark.parametrize("chosen", [{}, {"space": "notes"}, {"about": "alice"}])
def test_export_has_nothing_deleted_and_restores_the_rest(chosen: Any, tmp_path: Path) -> None:
    async def main() -> None:
        async with await opened("memory:") as memory, await opened("memory:") as other:
            await _write(memory)
            records = await _records(memory, **chosen)
            assert [one for one in records if "GONE" in repr(one)] == []
            for target in other, other, memory:
                await _import(target, records, tmp_path)
                assert await _files(target) == _FILES
            updates = [one for one in await _records(other) if one["key"].startswith("setup.md")]
            authors = [one["author"] for one in updates if one["type"] == "document"]
            assert authors == ["bot", "admin"]
            assert len(await _records(other, about="alice")) == len(records)

    asyncio.run(main())


def test_history_of_a_person_has_deleted_files_and_text() -> None:
    async def main() -> None:
        async with await opened("memory:") as memory:
            await _write(memory)
            exported = repr(await _records(memory, about="alice", history=True))
            assert all(text in exported for text in ("GONE-line", "GONE text", "GONE bytes"))

    asyncio.run(main())


def test_later_export_continues_an_imported_file(tmp_path: Path) -> None:
    async def main() -> None:
        async with await opened("memory:") as memory, await opened("memory:") as other:
            for text in "a\nb\nc\n", "a\nc\n", "a\nb\nc\n", "c\nd\n":
                await memory.space("notes").files.write("f", text)
                await _import(other, await _records(memory), tmp_path)
                assert await _files(other) == {"f": text}
            await other.space("notes").files.write("f", "a\nc\nd\n")
            await _import(memory, await _records(other), tmp_path)
            assert await _files(memory) == {"f": "a\nc\nd\n"}

    asyncio.run(main())


def test_file_that_is_deleted_during_an_export_arrives_whole(tmp_path: Path) -> None:
    async def main() -> None:
        async with await opened("memory:") as memory, await opened("memory:") as other:
            await memory.space("notes").files.write("f", "whole")
            records = []
            async for record in memory.export("notes"):
                records.append(record)
                if record["type"] == "register":
                    await memory.space("notes").files.delete("f")
            await _import(other, records, tmp_path)
            assert await _files(other) == {"f": "whole"}

    asyncio.run(main())


def test_large_contents_are_exported_only_while_they_can_be_read(tmp_path: Path) -> None:
    async def main() -> None:
        async with await opened("memory:") as memory, await opened("memory:") as other:
            space = memory.space("notes")
            await space.files.write("grown", "GONE when it became a blob")
            await space.files.write("grown", _LARGE)
            await space.files.write("deleted", "GONE" + _LARGE)
            await space.files.delete("deleted")
            await space.blob("cut short").write(b"GONE" + _LARGE.encode())
            # The first step of a deletion, after which its client has crashed.
            await space.register("cut short").delete()
            records = await _records(memory)
            assert not any("GONE" in repr(one) for one in records)
            await _import(other, records, tmp_path)
            assert await _files(other) == {"grown": _LARGE}

    asyncio.run(main())


def test_values_that_only_look_like_leftovers_are_exported() -> None:
    async def main() -> None:
        async with await opened("memory:") as memory:
            space = memory.space("slack", "channels", "general", "today")
            await space.put("a//0123456789ab", {"exists": False})
            await space.put("b//0123456789ab", {"file": "elsewhere"})
            await space.multi_value("a//0123456789ab").set(b"bytes")
            await space.map("jobs").set(["writes", "0123456789abcdef"], 3)
            assert len(await _records(memory)) == 4

    asyncio.run(main())


@pytest.mark.slow
def test_file_that_outlives_a_concurrent_delete_is_exported() -> None:
    with Regions("eu", "us") as regions:
        eu, us = (regions.sync(name).space("notes").files for name in ("eu", "us"))
        eu.write("f", "first\n")
        regions.converge()
        regions.cut("eu", "us")
        eu.delete("f")
        us.write("f", "first\nsecond\n")
        regions.heal()
        regions.converge()
        exported = repr(list(regions.sync("eu").export(("notes",))))
    assert "first" in exported
    assert "second" in exported


def test_persons_export_lacks_an_element_that_a_concurrent_removal_hides() -> None:
    with Regions("eu", "us") as regions:
        eu, us = regions.sync("eu"), regions.sync("us")
        us.space("notes").handle("set_remove_wins", "pets").add("GONE")
        regions.converge()
        regions.cut("eu", "us")
        pets = eu.session(about="alice").space("notes").handle("set_remove_wins", "pets")
        pets.add("GONE")
        pets.add("kept")
        us.space("notes").handle("set_remove_wins", "pets").remove("GONE")
        regions.heal()
        regions.converge()
        assert [one["arguments"] for one in eu.export(about="alice")] == [["kept"]]


@pytest.mark.parametrize("chosen", [{}, {"about": "alice"}])
def test_events_that_were_cut_are_not_exported(chosen: Any) -> None:
    async def main() -> None:
        async with await opened("memory:") as memory:
            space = memory.session(about="alice").space("notes")
            for name in "emptied", "continued":
                await space.stream(name).publish("GONE")
                await space.stream(name).cut(await space.stream(name).end())
            await space.stream("continued").publish("kept")
            assert [one["arguments"][0] for one in await _records(memory, **chosen)] == ["kept"]

    asyncio.run(main())


@pytest.mark.slow
def test_two_regions_that_import_one_export_apart_have_each_line_once(tmp_path: Path) -> None:
    async def exported() -> list[dict[str, Any]]:
        async with await opened("memory:") as memory:
            await _write(memory)
            return await _records(memory)

    records = asyncio.run(exported())
    with Regions("eu", "us") as regions:
        regions.cut("eu", "us")
        for name in "eu", "us":
            regions.run(regions.shared(name).ask(lambda held: _import(held, records, tmp_path)))
        regions.heal()
        regions.converge()
        files = regions.sync("eu").space("notes").files
        assert {one.path: files.read(one.path) for one in files.list()} == _FILES
