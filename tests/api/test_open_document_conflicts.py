"""Concurrent values of one name in a document's map are a conflict until it is settled."""

from __future__ import annotations

from typing import Any

import pycrdt
import pytest

from tests.support.regions import Regions, in_regions


async def _put(handle: Any, name: str, value: Any) -> None:
    async with handle.edit() as document:
        document.get("card", type=pycrdt.Map)[name] = value


async def _write_at_once(regions: Regions, *values: Any) -> list[Any]:
    handles = [regions[at].space("s").document("k") for at in range(len(values))]
    for handle, value in zip(handles, values, strict=True):
        await _put(handle, "notes", value)
    await regions.exchange()
    return handles


@pytest.mark.sampled
@pytest.mark.parametrize("ending", ["settle", "transaction", "write", "new handle", "delete"])
def test_concurrent_lists_are_a_conflict_in_both_regions_until_it_is_ended(ending: str) -> None:
    async def body(regions: Regions) -> None:
        one, other = await _write_at_once(regions, pycrdt.Array(["a"]), pycrdt.Array(["b"]))
        for title in ("Trip", "Tour"):
            await _put(one, "title", title)
        await one.append_text("text", "at 09:30")
        await one.replace_text("text", "09:30", "10:45")
        await regions.exchange()
        (conflict,), reading = await one.conflicts(), await other.read()
        assert await other.conflicts() == [conflict]
        assert sorted([conflict.value, *conflict.displaced]) == [["a"], ["b"]]
        assert reading.value["card"] == {"notes": conflict.value, "title": "Tour"}
        assert (reading.contested, reading.also) == (True, ("displaced value at card/notes",))
        if ending == "settle":
            assert [await one.settle(conflict), await one.settle(conflict)] == [True, False]
            assert await one.get() == reading.value
        elif ending == "transaction":
            async with regions[0].transaction() as both:
                await both.space("s").document("k").settle(conflict)
        elif ending == "delete":
            async with one.edit() as document:
                del document.get("card", type=pycrdt.Map)["notes"]
        else:
            handle = one if ending == "write" else regions[0].space("s").document("k")
            await _put(handle, "notes", "both")
        await regions.exchange()
        assert ((await other.read()).contested, await other.conflicts()) == (False, [])

    in_regions(body, "eu", "us")


def test_equal_values_are_no_conflict_before_or_after_the_next_write() -> None:
    async def body(regions: Regions) -> None:
        one, _ = await _write_at_once(regions, "open", "open")
        assert not (await one.read()).contested
        await _put(one, "notes", "done")
        assert not (await one.read()).contested

    in_regions(body, "eu", "us")


def test_settle_keeps_a_displaced_list_that_has_grown_since_it_was_read() -> None:
    async def body(regions: Regions) -> None:
        handle = regions[0].space("s").document("k")
        copies: list[Any] = [pycrdt.Doc(client_id=client) for client in (1, 2)]
        for copy, note in zip(copies, "ab", strict=True):
            copy["card"] = pycrdt.Map({"notes": pycrdt.Array([note])})
            await handle.update(copy.get_update())
        (conflict,) = await handle.conflicts()
        copies[0]["card"]["notes"].append("late")
        await handle.update(copies[0].get_update())
        assert not await handle.settle(conflict)
        assert (await handle.conflicts())[0].displaced == [["a", "late"]]

    in_regions(body, "eu")


@pytest.mark.parametrize(
    ("author", "left"), [("ada", ["bob"]), ("bob", ["ada"]), ("eve", ["bob", "ada"])]
)
def test_undo_drops_only_the_displaced_values_of_its_author(author: str, left: Any) -> None:
    async def body(regions: Regions) -> None:
        memory = regions[0]
        since = memory.now_us()
        for client, name in enumerate(("ada", "bob", "eve"), 1):
            copy: Any = pycrdt.Doc(client_id=client)
            copy["card"] = pycrdt.Map({"tags" if name == "eve" else "notes": pycrdt.Array([name])})
            handle = memory.session(author=name).space("s").document("k")
            await handle.update(copy.get_update())
        await memory.undo(author=author, since=since)
        assert author not in str(await handle.get())
        displaced = [note for one in await handle.conflicts() for (note,) in one.displaced]
        assert (await handle.get())["card"]["notes"] + displaced == left

    in_regions(body, "eu")
