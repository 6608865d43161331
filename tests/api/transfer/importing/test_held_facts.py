"""An exported claim replaces only what it is about."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import ImportTotals, import_events

EARLY, LATE = {"valid_at": "2019-01-01T00:00Z"}, {"valid_at": "2024-01-01T00:00Z"}


class Spaces:
    """Ann's facts in two spaces of one memory."""

    def __init__(self, memory: Memory, path: Path) -> None:
        self._memory, self._path = memory, path
        self.old, self.new = (memory.space(one).facts.of(user="ann") for one in ("old", "new"))

    async def copy(self, edit: tuple[str, str] = ("", ""), restore: bool = False) -> ImportTotals:
        lines = [f"{json.dumps(one)}\n" async for one in self._memory.export("old")]
        self._path.write_text("".join(lines).replace(*edit))
        events = read_events(self._path)
        return await import_events(self._memory, events, ("new",), redirect=True, restore=restore)

    async def homes(self) -> list[str]:
        return [one.object for fact in await self.new.get_all() for one in fact.claims or (fact,)]


def run(folder: Path, body: Callable[[Spaces], Awaitable[None]]) -> None:
    async def main() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            await body(Spaces(memory, folder / "old.jsonl"))

    asyncio.run(main())


@pytest.mark.parametrize(("exported", "held"), [(EARLY, LATE), ({}, {})])
@pytest.mark.parametrize("forced", [{"edit": ("Rome", "Pisa")}, {"restore": True}], ids=str)
def test_later_value_stays_unless_the_import_is_forced(
    tmp_path: Path, exported: Any, held: Any, forced: Any
) -> None:
    async def body(spaces: Spaces) -> None:
        await spaces.old.set("Ann", "lives in", "Rome", tags=["italy"], **exported)
        await spaces.new.set("Ann", "lives in", "Oslo", **held)
        totals = await spaces.copy()
        assert (await spaces.homes(), totals.operations) == (["Oslo"], 0)
        assert totals.skipped
        await spaces.copy(**forced)
        assert await spaces.homes() == ["Pisa" if "edit" in forced else "Rome"]

    run(tmp_path, body)


def test_later_value_replaces_and_a_later_export_corrects_it(tmp_path: Path) -> None:
    async def body(spaces: Spaces) -> None:
        await spaces.new.set("Ann", "lives in", "Rome", tags=["italy"], **EARLY)
        name = (await spaces.old.set("Ann", "lives in", "Oslo", **LATE)).id
        await spaces.copy()
        assert await spaces.homes() == ["Oslo"]
        await spaces.old.update(name, object="Pisa", **EARLY)
        await spaces.copy()
        assert await spaces.homes() == ["Pisa"]

    run(tmp_path, body)


def test_lifetime_and_other_source_stay(tmp_path: Path) -> None:
    async def body(spaces: Spaces) -> None:
        await spaces.old.add("tea", ttl_ms=600_000)
        await spaces.old.add("milk", source="a")
        await spaces.new.add("tea", tags=["drink"])
        await spaces.new.add("milk", source="z")
        await spaces.copy()
        assert (await spaces.copy()).operations == 0
        assert await spaces.new.count(where={"source": "a"}) == 1
        await spaces.new.delete_all(where={"source": "a"})
        found = {(fact.text, fact.expires_at_us) for fact in await spaces.new.get_all()}
        assert found == {("tea", None), ("milk", None)}

    run(tmp_path, body)
