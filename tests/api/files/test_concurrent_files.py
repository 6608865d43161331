"""Concurrent changes of files in two regions merge, whatever they are."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem import ConditionFailed, InvalidValue, UnknownName
from crdtmem.api.files import Files
from crdtmem.api.files.paths import conflict_path
from crdtmem.api.files.records import content_hash
from tests.support.regions import Regions, in_regions


def play(body: Callable[[Regions, Files, Files], Awaitable[None]]) -> None:
    """Run a test's body over the files of one space in two regions."""

    async def run(regions: Regions) -> None:
        one, other = [memory.space("notes").files for memory in regions.memories]
        await body(regions, one, other)

    in_regions(run, "eu", "us")


async def contents(files: Files) -> dict[str, str | bytes]:
    return {file.path: await files.read(file.path) for file in await files.list()}


async def agreed(regions: Regions, one: Files, other: Files) -> dict[str, str | bytes]:
    """Exchange all batches, and return the files, which are the same in both regions."""
    await regions.exchange()
    found = await contents(one)
    assert found == await contents(other)
    return found


def copy_of(path: str, text: str) -> dict[str, str]:
    return {conflict_path(path, content_hash(text)): text}


def test_edits_of_two_regions_merge_by_lines() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        await one.write("a", "I like tea.\nBob calls.\n")
        await agreed(regions, one, other)
        await one.write("a", "I like coffee.\nBob calls.\n")
        await other.write("a", "I like tea.\nBob calls today.\n")
        merged = {"a": "I like coffee.\nBob calls today.\n"}
        assert await agreed(regions, one, other) == merged

    play(body)


def test_same_change_in_two_regions_counts_once() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        for text in ("one\ntwo\n", "one\n2\nthree\n", "zero\none\n2\n"):
            await asyncio.gather(one.write("a", text), other.write("a", text))
            assert await agreed(regions, one, other) == {"a": text}

    play(body)


def test_same_change_in_two_regions_counts_once_beside_others() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        text = "- [ ] buy milk\n- [ ] call Bob\nI recieve mail.\n"
        await one.write("a", text)
        await agreed(regions, one, other)
        changed = text.replace("[ ] buy", "[x] buy").replace("recieve", "receive")
        await one.write("a", changed + "- [ ] pay rent\n")
        await other.write("a", text.replace("Bob", "Ann"))
        await other.write("a", changed.replace("Bob", "Ann") + "- [ ] pay rent\n- [ ] cook\n")
        merged = changed.replace("Bob", "Ann") + "- [ ] pay rent\n- [ ] cook\n"
        assert await agreed(regions, one, other) == {"a": merged}

    play(body)


def test_line_that_was_deleted_can_be_inserted_again() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        for text in ("tea\nmilk\n", "tea\nsalt\nmilk\n") * 3:
            await one.write("a", text)
            assert await agreed(regions, one, other) == {"a": text}

    play(body)


@pytest.mark.slow
def test_one_of_two_values_leads_and_the_other_is_kept() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        edited = {
            "at 09:30\n": ("at 09:45\n", "at 10:30\n"),
            "v1.4.0\n": ("v1.4.1\n", "v1.5.0\n"),
            "see https://a.org/x\n": ("see https://a.org/y\n", "see https://b.org/x\n"),
            "Tea, please\n": ("Milk, please\n", "Water, please\n"),
        }
        for path, text in enumerate(edited):
            await one.write(str(path), text)
        await agreed(regions, one, other)
        for path, texts in enumerate(edited.values()):
            await asyncio.gather(one.write(str(path), texts[0]), other.write(str(path), texts[1]))
        merged = await agreed(regions, one, other)
        for path, texts in enumerate(edited.values()):
            (lost,) = {*texts} - {merged.pop(str(path))}
            assert copy_of(str(path), lost).items() <= merged.items()
        assert len(merged) == len(edited)

    play(body)


def test_edits_of_two_regions_merge_by_lines_when_they_are_read() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        await asyncio.gather(one.write("a", "tea\n- milk 1\nsalt\n"), one.write("b", "open"))
        await agreed(regions, one, other)
        await asyncio.gather(one.write("a", "tea\nsalt\n"), one.write("b", "done"))
        await asyncio.gather(other.write("a", "tea\n- milk 2\nsalt\n"), other.write("b", "blocked"))
        await regions.exchange()
        await asyncio.gather(*[files.read(path) for files in (one, other) for path in "ab"])
        merged = {"a": "tea\n- milk 2\nsalt\n", "b": "blocked"}
        merged |= copy_of("a", "tea\nsalt\n") | copy_of("b", "done")
        assert await agreed(regions, one, other) == merged
        assert await agreed(regions, one, other) == merged

    play(body)


def test_next_write_merges_edits_of_two_regions_by_lines() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        await one.write("a", "tea\n- milk 1\nsalt\n- [ ] call\n")
        await agreed(regions, one, other)
        await one.write("a", "tea\nsalt\n- [x] call\n")
        await other.write("a", "tea\n- milk 2\nsalt\n- [ ] call\n")
        await regions.exchange()
        # Both write at once: equal merges count once.
        await asyncio.gather(one.insert("a", 1, "rice"), other.insert("a", 4, "wine"))
        text = "tea\nrice\n- milk 2\nsalt\n- [x] call\nwine\n"
        copy = copy_of("a", "tea\nsalt\n- [x] call\n")
        assert await agreed(regions, one, other) == {"a": text, **copy}

    play(body)


def test_merge_does_not_depend_on_earlier_cluster_with_the_same_dots() -> None:
    def check(base: str, ours: str, theirs: str, merged: str, **copy: str) -> None:
        async def body(regions: Regions, one: Files, other: Files) -> None:
            await one.write("a", base)
            await agreed(regions, one, other)
            await one.write("a", ours)
            await other.write("a", theirs)
            assert await agreed(regions, one, other) == {"a": merged, **copy}

        play(body)

    check("tea\nBob\n", "rice\nBob\n", "tea\nAnn\n", "rice\nAnn\n")
    removed, edited = "tea\nsalt\n", "tea\n- milk 2\nsalt\n"
    check("tea\n- milk 1\nsalt\n", removed, edited, edited, **copy_of("a", removed))


def test_same_file_created_in_two_regions_is_known_exactly() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        await asyncio.gather(one.write("a", "one\n"), other.write("a", "one\n"))
        assert await agreed(regions, one, other) == {"a": "one\n"}
        assert [file.size for file in await one.list()] == [4]
        await one.write("a", "two\n")
        await other.write("a", "one\nand more\n")
        await agreed(regions, one, other)
        assert [file.size for file in await one.list()] == [None]

    play(body)


def test_different_files_created_at_one_path_merge_by_lines() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        await one.write("a", "# Tea\n- green\n")
        await other.write("a", "# Tea\n- black\n")
        merged = await agreed(regions, one, other)
        assert sorted(str(merged["a"]).splitlines()) == ["# Tea", "- black", "- green"]
        await one.insert("a", 3, "- white")
        text = str((await agreed(regions, one, other))["a"])
        assert text == f"{merged['a']}- white\n"
        assert len(await one.list()) == 1

    play(body)


def test_edit_survives_concurrent_delete_with_whole_text() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        await one.write("a", "one\ntwo\n")
        await agreed(regions, one, other)
        await one.delete("a")
        await other.insert("a", 2, "three")
        assert await agreed(regions, one, other) == {"a": "one\ntwo\nthree\n"}

    play(body)


def test_edit_follows_concurrent_rename() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        await one.write("a/b", "one\n")
        await agreed(regions, one, other)
        await one.rename("a", "c")
        await other.insert("a/b", 1, "two")
        assert await agreed(regions, one, other) == {"c/b": "one\ntwo\n"}
        await other.write("a/b", "new\n")
        await other.rename("c/b", "d")
        await one.delete("c/b")
        assert await agreed(regions, one, other) == {"a/b": "new\n", "d": "one\ntwo\n"}

    play(body)


def test_binary_files_are_whole_values() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        await one.write("a", b"\0one")
        await agreed(regions, one, other)
        await one.write("a", b"\0two")
        await other.write("a", b"\0three")
        latest = await agreed(regions, one, other)
        assert latest["a"] in (b"\0two", b"\0three")
        await one.write("a", "now a text\n")
        assert await agreed(regions, one, other) == {"a": "now a text\n"}

    play(body)


def test_binary_file_that_is_renamed_while_it_changes_its_kind_has_a_content() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        written: dict[str, str | bytes] = {"text": "one\n", "large": bytes(2 << 20)}
        for path in written:
            await one.write(path, b"\0old")
        await agreed(regions, one, other)
        for path, content in written.items():
            await one.write(path, content)
        for path in written:
            await other.rename(path, f"new/{path}")
        found = await agreed(regions, one, other)
        assert found["new/text"] == "one\n"
        assert found["new/large"] in (b"\0old", written["large"])

    play(body)


def test_conflicts_list_only_files_that_lost_a_content() -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        names = ("text", "both", "gone", "short", "large", "kind")
        for path in names:
            await one.write(path, b"\0" if path == "short" else "one\n")
        await agreed(regions, one, other)
        await one.write("text", "zero\none\n")
        await other.write("text", "one\ntwo\n")
        await asyncio.gather(one.write("both", "2\n"), other.write("both", "2\n"))
        await one.delete("gone")
        await other.write("gone", "back\n")
        await one.write("short", b"\0one")
        await other.write("short", b"\0two")
        await one.write("large", "a" * (2 << 20))
        await other.write("large", "b" * (2 << 20))
        await one.write("kind", "two\n")
        await other.write("kind", b"\0two")
        await agreed(regions, one, other)
        for memory in regions.memories:
            found = await memory.space("notes").conflicts()
            listed = [(one.datatype, one.key.partition("//")[0]) for one in found]
            assert listed == [("register", "kind"), ("register", "large"), ("multi_value", "short")]
            assert {one.key for one in found} == {one.key for one in await memory.conflicts()}
        for path in ("kind", "large", "short"):
            await one.write(path, "settled\n")
        await agreed(regions, one, other)
        assert await regions.memories[1].conflicts() == []

    play(body)


NAMES = st.sampled_from(["a", "b", "c", "d/e"])
STEPS = st.lists(
    st.tuples(
        st.integers(0, 1), st.sampled_from(["add", "delete", "rename", "meet"]), NAMES, NAMES
    ),
    max_size=14,
)


async def _step(files: Files, kind: str, path: str, target: str, word: str) -> bool:
    """Make one change; return whether it added its word."""
    try:
        if kind == "add":
            old = [file.path for file in await files.list() if file.path == path]
            text = str(await files.read(path)) if old else ""
            await files.write(path, f"{text}{word}\n")
            return True
        await (files.delete(path) if kind == "delete" else files.rename(path, target))
        return False
    except UnknownName, ConditionFailed, InvalidValue:
        # There is no such file, or there is one of that name.
        return False


@settings(deadline=None)
@given(STEPS)
def test_random_changes_lose_no_word_that_was_not_deleted(steps: list[Any]) -> None:
    async def body(regions: Regions, one: Files, other: Files) -> None:
        written: set[str] = set()
        gone: set[str] = set()
        for number, (who, kind, path, target) in enumerate(steps):
            files = (one, other)[who]
            if kind == "meet":
                await agreed(regions, one, other)
                continue
            before = await contents(files)
            if await _step(files, kind, path, target, f"word{number}"):
                written.add(f"word{number}")
            if kind == "delete":
                left = "".join(map(str, (await contents(files)).values())).split()
                gone |= {word for text in before.values() for word in str(text).split()} - {*left}
        found = " ".join(map(str, (await agreed(regions, one, other)).values())).split()
        assert written - gone <= {*found}

    play(body)
