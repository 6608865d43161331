"""Concurrent insertions into a document's text never repeat the text around them."""

from __future__ import annotations

from typing import Any

import pycrdt
import pytest

from tests.support.regions import Regions, in_regions


async def _add(handle: Any, how: str, addition: str) -> None:
    if how == "append_text":
        await handle.append_text("text", addition)
        return
    async with handle.edit() as document:
        text = document.get("text", type=pycrdt.Text)
        if how == "beside a replacement":
            text[3:5] = "10"
        text += addition


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["append_text", "edit", "beside a replacement"])
@pytest.mark.parametrize(
    ("line", "additions"),
    [
        ("会议定在周一", ("。带上合同", "。地点在上海")),
        ("id=17", (";paid", ";sent")),
        ('{"a":1}', ('{"b":2}', '{"c":3}')),
    ],
)
def test_concurrent_additions_follow_the_text(how: str, line: str, additions: Any) -> None:
    async def body(regions: Regions) -> None:
        handles = [memory.space("s").document("k") for memory in regions.memories]
        await handles[0].append_text("text", f"um 09:30 früh\n{line}")
        await regions.exchange()
        for handle, addition in zip(handles, additions, strict=True):
            await _add(handle, how, addition)
        await regions.exchange()
        first = "um 10:30 früh" if how == "beside a replacement" else "um 09:30 früh"
        wanted = [f"{first}\n{line}{''.join(order)}" for order in (additions, additions[::-1])]
        assert (await handles[0].get())["text"] in wanted

    in_regions(body, "eu", "us")


def test_appended_digits_do_not_repeat_a_number() -> None:
    async def body(regions: Regions) -> None:
        one, other = [memory.space("s").document("k") for memory in regions.memories]
        await one.append_text("text", "314")
        await regions.exchange()
        await one.append_text("text", "1")
        await other.append_text("text", "5")
        await regions.exchange()
        assert (await one.get())["text"] in ("31415", "31451")

    in_regions(body, "eu", "us")
