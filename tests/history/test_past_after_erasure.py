"""An erased write still supersedes what it overwrote, also in reads of the past."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.support.memories import opened
from tests.support.waiting import eventually_answered


@pytest.mark.sampled
@pytest.mark.parametrize("datatype", ["register", "map"])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_past_does_not_show_the_value_that_an_erased_write_replaced(
    tmp_path: Path, datatype: str, is_deleted: bool
) -> None:
    member = ("city",) if datatype == "map" else ()

    async def scene() -> None:
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:

            async def are_complete() -> bool:
                return all(erasure["complete"] for erasure in await memory.erasures())

            plan = memory.space("notes").handle(datatype, "plan")
            first = await plan.set(*member, "Rome")
            marked = memory.session(author="Alice-bot", about="Alice-name").space("notes")
            later = [await marked.handle(datatype, "plan").set(*member, "Alice-text")]
            if is_deleted:
                later.append(await plan.delete())
            # The second erasure makes another pass over what the first has redacted.
            for person in ("Alice-name", "bob"):
                await memory.erase(person, reason="asked for it")
                await eventually_answered(are_complete, "erased bytes")
                assert await plan.get(*member, as_of=first.context) == "Rome"
                for written in later:
                    assert await plan.get(*member, as_of=written.context) is None

    asyncio.run(scene())
    files = [path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()]
    assert any(b"Rome" in data for data in files)
    assert not any(b"Alice-" in data for data in files)
