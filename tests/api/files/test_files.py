"""Files of a space: verbs, merges of concurrent changes, and the past."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from crdtmem import (
    ConditionFailed,
    InvalidValue,
    LimitExceeded,
    LocalError,
    Memory,
    UnknownName,
)
from crdtmem.api.files.copies import Copies
from tests.support.memories import fresh_url, with_memory


def play(body: Callable[[Memory], Awaitable[None]]) -> None:
    with_memory(fresh_url(), body)


def test_verbs_of_one_file() -> None:
    async def body(memory: Memory) -> None:
        files = memory.space("me", "notes").files
        await files.create("/todo.md", "buy tea\ncall Bob\n")
        await files.str_replace("todo.md", "tea", "coffee")
        await files.insert("./todo.md", 1, "write")
        assert await files.read("a/../todo.md") == "buy coffee\nwrite\ncall Bob\n"
        assert await files.view("todo.md", lines=(2, 3)) == "     2\twrite\n     3\tcall Bob"
        await files.rename("todo.md", "lists/todo.md")
        (info,) = await files.list()
        assert (info.path, info.size, info.is_text) == ("lists/todo.md", 26, True)
        await files.delete("lists/todo.md")
        assert await files.list() == []
        with pytest.raises(UnknownName):
            await files.read("lists/todo.md")

    play(body)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("base", "one", "other"),
    [
        ("on 2026-01-01\n", "on 2026-01-02\n", "on 2026-01-03\n"),
        ("v1.4.0\n", "v1.4.1\n", "v1.5.0\n"),
        ("at 09:30\n", "at 09:45\n", "at 10:30\n"),
        ("12 kg of tea\n", "13 kg of tea\n", "14 kg of tea\n"),
        ("- http://a/x\n", "- http://a/y\n", "- http://b/x\n"),
        ('in "New York"\n', 'in "San Jose"\n', 'in "Los Angeles"\n'),
        ("count=10\n", "count=12\n", "count=30\n"),
        ("価格100円です\n", "価格200円です\n", "価格300円です\n"),
        ("Tea, please\n", "Milk, please\n", "Water, please\n"),
        ("open", "done", "blocked"),
        ("- [ ] call\n", "- [x] call\n", "- [-] call\n"),
        ("the cat sat\n", "a dog lay\n", "no pets here\n"),
    ],
)
def test_later_edit_of_one_value_leads_and_earlier_one_is_kept(
    base: str, one: str, other: str
) -> None:
    async def body(memory: Memory) -> None:
        files = memory.space("notes").files
        for folder, (earlier, later) in {"a": (one, other), "b": (other, one)}.items():
            await files.write(f"{folder}/f", base)
            for text in (earlier, later, later):
                await files.write(f"{folder}/f", text, base=base)
            assert [await files.read(it.path) for it in await files.list(folder)] == [
                later,
                earlier,
            ]

    play(body)


def test_same_edit_beside_others_counts_once() -> None:
    async def body(memory: Memory) -> None:
        files = memory.space("notes").files
        base = "- [ ] buy milk\n- [ ] call Bob\nI recieve mail.\n"
        one = "- [x] buy milk\n- [ ] call Bob\nI receive mail.\n- [ ] pay rent\n"
        other = "- [x] buy milk\n- [ ] call Bob soon\nI receive mail.\n- [ ] pay rent\n- [ ] cook\n"
        await files.write("a", base)
        await files.write("a", one, base=base)
        await files.write("a", other, base=base)
        assert await files.read("a") == other

    play(body)


@pytest.mark.slow
def test_large_files_are_written_whole_and_kept_in_history() -> None:
    async def body(memory: Memory) -> None:
        files = memory.space("notes").files
        first, second = b"\0" + b"a" * (3 << 20), "b" * (2 << 20)
        await files.write("a", first)
        (before,) = await files.history("a")
        await files.rename("a", "b")
        await files.write("b", second)
        assert await files.read("b") == second
        then = files.as_of(await memory.moment(dot=before.dot))
        assert await then.read("a") == first
        await files.write("b", "short\n")
        assert await files.read("b") == "short\n"
        assert [file.size for file in await files.list()] == [6]
        with pytest.raises(LimitExceeded):
            await files.write("c", bytes(65 << 20))

    play(body)


def test_binary_file_that_changed_since_its_base_is_kept_beside() -> None:
    async def body(memory: Memory) -> None:
        space = memory.space("notes")
        await space.files.write("a.png", b"\0base")
        for content in (b"\0one", b"\0two", b"\0two"):
            await space.files.write("a.png", content, base=b"\0base")
        (aside,) = [file.path for file in await space.files.list() if file.path != "a.png"]
        assert aside.startswith("a (conflict ")
        assert await space.files.read(aside) == b"\0one"
        assert await space.files.read("a.png") == b"\0two"
        assert len(await space.conflicts()) == 1
        await space.files.write("a.png", b"\0two")
        assert await space.conflicts() == []

    play(body)


def test_past_of_files_is_read_only() -> None:
    async def body(memory: Memory) -> None:
        files = memory.session(author="ada").space("notes").files
        await files.write("a", "one\n")
        await files.write("a", "two\n")
        await files.delete("a")
        versions = await files.history("a")
        assert [(one.exists, one.size, one.author) for one in versions] == [
            (True, 4, "ada"),
            (True, 4, "ada"),
            (False, 4, "ada"),
        ]
        then = files.as_of(await memory.moment(dot=versions[0].dot))
        assert await then.read("a") == "one\n"
        assert [file.path for file in await then.list()] == ["a"]
        with pytest.raises(LocalError, match="read only"):
            await then.write("a", "three\n")
        async with memory.transaction() as transaction:
            with pytest.raises(LocalError, match="transaction"):
                await transaction.space("notes").files.write("a", "three\n")

    play(body)


def test_paths_stay_below_root() -> None:
    async def body(memory: Memory) -> None:
        files = memory.space("notes").files
        for path in ("../a", "/a/../../b", "a\0b", "", "/", "a/.."):
            with pytest.raises(InvalidValue):
                await files.write(path, "text")
        await files.write("/a//b/./c", "text")
        assert await files.view() == "a/\na/b/"
        assert await files.view("a") == "b/\nb/c"
        with pytest.raises(InvalidValue, match="within"):
            await files.rename("a", "a/b")
        with pytest.raises(ConditionFailed, match="exists"):
            await files.create("a/b/c", "text")
        with pytest.raises(InvalidValue, match="2 times"):
            await files.str_replace("a/b/c", "t", "")

    play(body)


def test_file_below_a_file_is_refused() -> None:
    async def body(memory: Memory) -> None:
        files = memory.space("notes").files
        await files.create("trip", "no nuts\n")
        await files.create("a/b/c", "deep\n")
        for write in (files.create, files.write):
            for path in ("trip/hotel", "trip/hotel/room", "a/b", "a"):
                with pytest.raises(ConditionFailed, match=r"is a (file|folder)"):
                    await write(path, "text\n")
        for old in ("a/b/c", "a"):
            with pytest.raises(ConditionFailed, match="'trip' is a file"):
                await files.rename(old, "trip/c")
        assert [file.path for file in await files.list()] == ["a/b/c", "trip"]
        await files.delete("trip")
        await files.create("trip/hotel", "Miramar\n")
        # Two machines that are apart may still make both: then the name means the file.
        await Copies(files).add({"trip": b"no nuts\n"})
        await files.rename("trip", "food")
        await Copies(files).add({"trip": b"no fish\n"})
        await files.delete("trip")
        assert [file.path for file in await files.list()] == ["a/b/c", "food", "trip/hotel"]

    play(body)


def test_purge_removes_deleted_files_alone() -> None:
    async def body(memory: Memory) -> None:
        space = memory.space("notes")
        files = space.files
        for path, content in {"a": "one\n", "b": b"\0", "c": bytes(2 << 20), "d": "kept\n"}.items():
            await files.write(path, content)
            await files.rename(path, f"{path}{path}")
        for path in ("aa", "bb", "cc"):
            await files.delete(path)
        assert (await files.purge(), await files.purge()) == (3, 0)
        assert await files.read("dd") == "kept\n"
        assert {key[0] for key in await space.all_keys()} == {"d"}
        await files.write("a", "one\n")
        assert await files.read("a") == "one\n"

    play(body)
