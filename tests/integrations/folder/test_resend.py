"""Folders lose no file to another memory, an older one, or one that is behind."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path

import pytest

from crdtmem.api.files import reader
from crdtmem.errors import ConditionFailed
from crdtmem.integrations.folder.driver import Folder
from crdtmem.memory.memory import Memory
from tests.integrations.folder.machines import Machine, meet
from tests.support.memories import fresh_url, opened, store_of
from tests.support.regions import Regions


@pytest.fixture(autouse=True)
def _short_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait briefly for writes that never arrive."""
    monkeypatch.setattr(reader, "_CATCH_UP_MS", 50)


class Worlds:
    """Memories, of which a machine uses one at a time."""

    def __init__(self) -> None:
        self.memories: list[Memory] = []

    async def open(self, url: str = "", region: str = "eu") -> Memory:
        memory = await opened(url or fresh_url(), region=region)
        self.memories.append(memory)
        return memory

    async def restored(self, memory: Memory) -> Callable[[], Awaitable[Memory]]:
        """Take a backup of a memory, and return how to open it."""
        url = fresh_url()
        store_of(memory).backup(url.removeprefix("memory:"))
        return lambda: self.open(url)


def use(memory: Memory, *machines: Machine) -> None:
    """Let machines use a memory from now on."""
    for machine in machines:
        machine.files = memory.space("notes").files


def forget_memory(machine: Machine) -> None:
    """Leave a journal that names only its space, and not its memory."""
    with closing(sqlite3.connect(machine.root / ".crdtmem" / "journal.db")) as journal:
        journal.execute("DELETE FROM settings WHERE name != 'space'")
        journal.commit()


def play(
    tmp_path: Path, body: Callable[[Worlds, Memory, Machine, Machine], Awaitable[None]]
) -> None:
    async def run() -> None:
        worlds = Worlds()
        try:
            memory = await worlds.open()
            files = memory.space("notes").files
            machines = Machine(tmp_path / "one", files), Machine(tmp_path / "two", files)
            async with asyncio.timeout(60):
                await body(worlds, memory, *machines)
        finally:
            for memory in worlds.memories:
                await memory.close()

    asyncio.run(run())


def test_new_memory_receives_the_files_of_a_folder(tmp_path: Path) -> None:
    async def body(worlds: Worlds, memory: Memory, one: Machine, two: Machine) -> None:
        one.write("a.md", "one\n")
        one.write("picture", "\0\1")
        await meet([one, two])
        one.write("a.md", "two\n")
        (one.root / "a.md").rename(one.root / "b.md")
        files = await meet([one, two])
        use(await worlds.open(), one, two)
        assert await meet([one, two]) == files == {"b.md": "two\n", "picture": "\0\1"}

    play(tmp_path, body)


def test_folder_returns_from_another_memory_with_its_edits(tmp_path: Path) -> None:
    async def body(worlds: Worlds, memory: Memory, one: Machine, two: Machine) -> None:
        one.write("a.md", "I like tea a lot\n")
        one.write("b.md", "old\n")
        await meet([one, two])
        use(await worlds.open(), one)
        one.write("a.md", "I like coffee a lot\n")
        await one.sync()
        one.write("c.md", "new\n")
        await one.sync()
        two.write("a.md", "I like tea\n")
        (two.root / "b.md").unlink()
        await two.sync()
        use(memory, one)
        assert await meet([one, two]) == {"a.md": "I like coffee\n", "c.md": "new\n"}

    play(tmp_path, body)


def test_restored_backup_receives_what_came_after_it(tmp_path: Path) -> None:
    async def body(worlds: Worlds, memory: Memory, one: Machine, two: Machine) -> None:
        one.write("edited.md", "first\nmiddle\nlast\n")
        one.write("renamed.md", "name\n")
        one.write("picture", "\0\1")
        await meet([one, two])
        restore = await worlds.restored(memory)
        one.write("edited.md", "first\n2\nlast\n")
        one.write("new/file.md", "new\n")
        one.write("picture", "\0\2")
        (one.root / "renamed.md").rename(one.root / "name.md")
        files = await meet([one, two])
        two.write("edited.md", "first\n2\nlast\nend\n")
        use(await restore(), one, two)
        assert await meet([one, two]) == {**files, "edited.md": "first\n2\nlast\nend\n"}

    play(tmp_path, body)


@pytest.mark.slow
def test_region_that_is_cut_off_receives_each_word_once(tmp_path: Path) -> None:
    async def body(worlds: Worlds, memory: Memory, one: Machine, two: Machine) -> None:
        far = await worlds.open(region="us")
        regions = await Regions.met([memory, far])
        for name in ("a.md", "deleted.md", "deleted here.md"):
            one.write(name, "one\n")
        await one.sync()
        await regions.exchange()
        use(far, two)
        await two.sync()
        for text in ("one two\n", "zero one two\n", "zero two\nthree\n"):
            one.write("a.md", text)
            await one.sync()
        one.write("new.md", "new\n")
        await one.sync()
        (two.root / "deleted.md").unlink()
        await two.sync()
        (one.root / "deleted here.md").unlink()
        # The folder now uses the region that lacks its last edits.
        use(far, one)
        files = {"a.md": "zero two\nthree\n", "new.md": "new\n"}
        assert await meet([one, two]) == files
        await regions.exchange()
        assert await meet([one, two]) == files
        use(memory, one)
        assert await meet([one, two]) == files

    play(tmp_path, body)


def test_journal_of_an_earlier_version_loses_no_file_to_a_new_memory(tmp_path: Path) -> None:
    async def body(worlds: Worlds, memory: Memory, one: Machine, two: Machine) -> None:
        one.write("a.md", "one\n")
        one.write("b.md", "two\n")
        files = await meet([one, two])
        for machine in (one, two):
            forget_memory(machine)
        (one.root / "b.md").unlink()
        await one.sync()
        assert (await two.sync(), two.tree()) == ({}, {"a.md": "one\n"})
        use(await worlds.open(), one, two)
        assert await meet([one, two]) == {"a.md": files["a.md"]}

    play(tmp_path, body)


@pytest.mark.parametrize("is_old", [False, True])
def test_folder_refuses_an_empty_memory_that_was_not_named(tmp_path: Path, is_old: bool) -> None:
    async def body(worlds: Worlds, memory: Memory, one: Machine, two: Machine) -> None:
        one.write("a.md", "one\n")
        await one.sync()
        for used in (memory, await worlds.open()):
            use(used, one)
            if is_old:
                forget_memory(one)
            with closing(Folder(one.root, one.files, is_named=False)) as folder:
                if used is memory:
                    assert await folder.begin() == 0
                    continue
                with pytest.raises(ConditionFailed, match="another memory"):
                    await folder.begin()
            assert await one.files.list() == []

    play(tmp_path, body)


def test_folder_refuses_a_memory_with_other_files(tmp_path: Path) -> None:
    async def body(worlds: Worlds, memory: Memory, one: Machine, two: Machine) -> None:
        one.write("a.md", "one\n")
        await one.sync()
        other = await worlds.open()
        use(other, one, two)
        two.write("b.md", "two\n")
        await two.sync()
        with pytest.raises(ConditionFailed, match="another memory"):
            await one.sync()
        assert one.tree() == {"a.md": "one\n"}
        assert [file.path for file in await two.files.list()] == ["b.md"]
        use(memory, one)
        assert await meet([one]) == {"a.md": "one\n"}

    play(tmp_path, body)
