"""A document's texts are edited by characters, whatever their size in bytes."""

from __future__ import annotations

import random
from typing import Any

import pycrdt
import pytest

from crdtmem.api.texts.updates import text_of, text_update
from crdtmem.errors import ConditionFailed, InvalidValue
from crdtmem.memory.memory import Memory
from tests.support.memories import fresh_url, with_memory


@pytest.mark.sampled
@pytest.mark.parametrize("path", ["text", ["cards", 0, "title"]])
def test_splices_and_whole_texts_agree_with_str_in_any_script(path: Any) -> None:
    async def body(memory: Memory) -> None:
        handle, chance = memory.space("s").document("k"), random.Random(1)
        async with handle.edit() as document:
            document["cards"] = pycrdt.Array([pycrdt.Map({"title": pycrdt.Text()})])
        expected, of_file = "", list[bytes]()
        for _ in range(40):
            start = chance.randint(0, len(expected))
            end = min(len(expected), start + chance.randrange(4))
            new = "".join(chance.choices("a1 \nü東🚆\u0301\u200d", k=chance.randrange(7)))
            expected = expected[:start] + new + expected[end:]
            await handle.splice_text(path, start, end, new)
            value = await handle.get()
            assert (value.get("text") or value["cards"][0]["title"]) == expected
            of_file += filter(None, [text_update(of_file, expected)])
            assert text_of(of_file) == expected

    with_memory(fresh_url(), body)


def test_replacement_keeps_formats_and_embedded_objects_beside_it() -> None:
    async def body(memory: Memory) -> None:
        handle, image = memory.space("s").document("k"), {"image": "map.png"}
        async with handle.edit() as document:
            document.get("text", type=pycrdt.Text).insert_embed(0, image)
        await handle.append_text("text", "Jürgen 09:30")
        async with handle.edit() as document:
            text = document.get("text", type=pycrdt.Text)
            text.insert_embed(len(text), image)
            text.format(1, 7, {"bold": True})
        await handle.replace_text("text", "09:30", "10:45")
        parts = (await handle.load()).get("text", type=pycrdt.Text).diff()
        assert parts == [(image, None), ("Jürgen", {"bold": True}), (" 10:45", None), (image, None)]

    with_memory(fresh_url(), body)


def test_refused_edits_write_nothing() -> None:
    async def body(memory: Memory) -> None:
        handle: Any = memory.space("s").document("k")
        async with handle.edit() as document:
            document["text"], document["list"] = pycrdt.Text("üüü"), pycrdt.Array([{"a": "b"}])
            document["map"] = pycrdt.Map({"plain": "a"})
        for path in ("list", "map", ["map", "plain"], ["list", 1], ["text", 0], [], None):
            with pytest.raises(InvalidValue):
                await handle.append_text(path, "x")
        for arguments in ((0, 4), (-1, 1), (2, 1), (0.0, 1), (0, 1, b"x"), (0, 1, "\ud800")):
            with pytest.raises(InvalidValue):
                await handle.splice_text("text", *arguments)
        for old in ("x", "üü", ""):
            with pytest.raises(ConditionFailed):
                await handle.replace_text("text", old, "y")
        assert len((await handle.read()).entries) == 1

    with_memory(fresh_url(), body)
